//! Moves data between the legs of a covered relay.

use super::delivery::Action;
use super::table::Covered;
use super::{Coverage, ReplayCause};
use crate::buffer::{BLOCK_BYTES, Buffers, Chain, SendQueue};
use crate::relay::RelayContext;
use crate::service::relay::Why;
use crate::settings::Replay;
use crate::tcp::stream::{Stream, blocks_for};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{State, context};

/// The reason why the transfer of a backend's data stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// More data is needed from the backend.
    Drained,
    /// The client's send queue is full.
    Full,
    /// The connection has reached its work limit, and continues in a later step.
    Deferred,
    /// The last response is complete.
    Finished,
    /// The journal cannot track the data, or the data differs from the original response.
    Failed(ReplayCause),
    /// Only part of a framing element could be queued for the client.
    PartialFraming,
}

impl RelayContext<'_> {
    /// Processes one leg of a covered relay. Returns false if the ordinary relay code must run.
    #[inline(never)]
    pub(in crate::relay) fn advance_replay(&mut self, client: u32, id: u32) -> bool {
        let Some(backend) = self.backend_leg(client, id) else { return false };
        if id == backend {
            self.check_backend(client, backend);
        }
        if self.slots.tcb(id).is_none_or(is_closed) {
            // A closed leg is not removed while it has deferred work, so its last data can take several steps.
            if id == backend && self.slots.has(backend, TcbFlags::ACCEPTED) {
                self.forward_responses(client, backend, true);
            }
            return id == backend && self.slots.has(id, TcbFlags::DEFERRED);
        }
        if !self.slots.has(backend, TcbFlags::ACCEPTED) {
            return true;
        }
        let drained = self.forward_responses(client, backend, false);
        let differs = self.replays.covered(client).is_some_and(|covered| covered.status.differs);
        let closed = differs || drained && self.slots.has(backend, TcbFlags::FIN_RECEIVED);
        if !closed && !self.slots.tcb(backend).is_none_or(is_closed) {
            self.forward_requests(client, backend);
        } else if id == backend {
            self.handle_backend_loss(client, backend);
        } else {
            // The client cannot be woken while it is being processed, so let the backend leg handle the loss.
            self.enqueue(backend);
        }
        if id == backend {
            self.arm_probe_timer(client, backend);
        }
        self.replays.fold_into(client, &mut self.shared.digest);
        self.replays.covers(client)
    }

    /// Moves backend data to the client, ignoring the send limit if `all` is set. Returns whether more data is needed.
    pub(super) fn forward_responses(&mut self, client: u32, backend: u32, all: bool) -> bool {
        let compares_validators = self.replay_limits(client).compares_validators;
        let Some((source, target)) = self.slots.pair_mut(backend, client) else { return false };
        if !accepts_data(target) {
            self.drop_journal(client);
            return false;
        }
        let Some(mut covered) = self.replays.covered(client).filter(|entry| !entry.status.differs)
        else {
            return false;
        };
        let mut context = context!(self);
        context.charge_to(source);
        let limit = u64::from(context.service(target).send_buffer_bytes);
        let (received, queued) = (source.recv.len(), target.send.len());
        let max_queued = if all { u64::MAX } else { limit };
        let stop = pump(
            &mut covered,
            source,
            target,
            max_queued,
            compares_validators,
            &mut context.shared.buffers,
        );
        let (consumed, forwarded) = (received - source.recv.len(), target.send.len() - queued);
        let Covered { status, journal, .. } = covered;
        if forwarded > 0 {
            status.losses = 0;
        }
        // The head sent to the client announced a close, but this backend will not send a FIN.
        if stop == Stop::Finished && !journal.backend_closes() {
            target.set(TcbFlags::CLOSING);
        }
        let (behind, is_skipping) = (journal.is_behind(), journal.catching_up().is_some());
        status.skipping_since =
            (is_skipping && journal.has_begun()).then(|| status.skipping_since.unwrap_or(self.now));
        let replayed = status.failing_over && !is_skipping && consumed > 0;
        match stop {
            // `handle_backend_loss` runs when the backend leg is processed.
            Stop::Failed(cause) if behind && cause != ReplayCause::Memory => {
                (status.differs, status.cause) = (true, Some(cause))
            }
            _ if replayed => status.cause = None,
            _ => {}
        }
        let differs = status.differs;
        if consumed > 0 {
            Stream::new(source, context).on_consumed(consumed);
            self.counts_of(client, backend)
                .into_iter()
                .for_each(|counts| counts.bytes_from += consumed as u64);
            // Skip a closed leg, because its removal may be in progress.
            if !all {
                self.enqueue(backend);
            }
        }
        self.end_turn(backend);
        if forwarded > 0 {
            self.enqueue(client);
        }
        if differs {
            return false;
        }
        if replayed {
            self.set_coverage(client, Coverage::Replayed);
        }
        match stop {
            Stop::Failed(cause) if !behind => self.end_coverage(client, Coverage::Uncovered, cause),
            Stop::Failed(_) | Stop::PartialFraming => {
                self.give_up(client, Why::Limit, ReplayCause::Memory)
            }
            Stop::Finished => self.drop_journal(client),
            _ => {}
        }
        stop == Stop::Drained
    }

    /// Copies the client's data into the journal and moves it to the backend leg.
    fn forward_requests(&mut self, client: u32, backend: u32) {
        let limit = self
            .pool_settings(client)
            .map_or(0, |pool| pool.replay_limits().max_kib as usize * 1024);
        let Some(Covered { journal, scratch, work, .. }) = self.replays.covered(client) else {
            return;
        };
        let Some((source, target)) = self.slots.pair_mut(client, backend) else { return };
        if !source.recv.is_empty() {
            // Coverage must not end during a catch-up, and any HTTP request could end it, so hold requests back. Raw
            // data is forwarded if it fits, because the backend may wait for it before responding.
            let behind = journal.is_behind();
            if behind && journal.protocol() == Replay::Http || !accepts_data(target) {
                return;
            }
            let mut context = context!(self);
            context.charge_to(source);
            let buffers = &mut context.shared.buffers;
            let (mut moved, mut result) = (0, Ok(()));
            while result.is_ok() && !source.recv.is_empty() && !work.ends_turn() {
                // The journal's size limit already bounds the amount of data moved.
                result = journal
                    .append(&source.recv, limit, &mut buffers.blocks, scratch, work)
                    .map(|len| {
                        moved += target.send.take_blocks(buffers, &mut source.recv, len as u64)
                    });
            }
            let has_more = !source.recv.is_empty();
            if moved > 0 {
                Stream::new(source, context).on_consumed(moved);
                self.counts_of(client, backend)
                    .into_iter()
                    .for_each(|counts| counts.bytes_to += moved as u64);
                self.enqueue(client);
                self.enqueue(backend);
            }
            self.end_turn(client);
            if let (Err(cause), false) = (result, behind) {
                self.end_coverage(client, Coverage::Uncovered, cause);
            }
            if has_more {
                return;
            }
        }
        // Only a FIN can remain to be forwarded.
        self.transfer(client, backend);
    }
}

pub(super) fn is_closed(tcb: &Tcb) -> bool {
    matches!(tcb.state, State::Closed | State::TimeWait)
}

pub(super) fn accepts_data(tcb: &Tcb) -> bool {
    tcb.state.can_send() && !tcb.has(TcbFlags::CLOSING)
}

/// Parses a backend's data and forwards or discards it, until the client's send queue holds `max_queued` bytes.
fn pump(
    covered: &mut Covered<'_>,
    backend: &mut Tcb,
    client: &mut Tcb,
    max_queued: u64,
    compares_validators: bool,
    buffers: &mut Buffers,
) -> Stop {
    let Covered { journal, scratch, work, .. } = covered;
    while !journal.is_finished() {
        if backend.recv.is_empty() && !journal.is_behind() {
            return Stop::Drained;
        }
        if journal.catching_up().is_none() && client.send.len() + BLOCK_BYTES as u64 > max_queued {
            return Stop::Full;
        }
        if work.ends_turn() {
            return Stop::Deferred;
        }
        match journal.read(&backend.recv, compares_validators, &mut buffers.blocks, scratch, work) {
            Err(cause) => return Stop::Failed(cause),
            Ok(Action::Skip(len)) => backend.recv.consume(&mut buffers.blocks, len),
            Ok(Action::Insert(framing)) => {
                if client.send.push_bytes(buffers, framing.as_bytes()) < framing.len() {
                    return Stop::PartialFraming;
                }
            }
            Ok(Action::Pass(len)) => {
                if let Err(cause) = pass(&mut backend.recv, len, &mut client.send, buffers, scratch)
                {
                    return Stop::Failed(cause);
                }
            }
            Ok(Action::Wait) if journal.is_behind() => return Stop::Drained,
            // Data that is held back must leave enough buffer space for the rest of the head or line.
            Ok(Action::Wait) if backend.recv.len() > backend.rcv_limit as usize / 2 => {
                return Stop::Failed(ReplayCause::BadResponse);
            }
            Ok(Action::Wait)
                if (buffers.blocks.free() as usize) < blocks_for(backend.mss.into()) =>
            {
                return Stop::Failed(ReplayCause::Memory);
            }
            Ok(Action::Wait) => return Stop::Drained,
        }
    }
    Stop::Finished
}

/// Moves the first `len` bytes of `from` to a send queue. Only the part of a block that is split is copied.
#[inline(always)]
pub(super) fn pass(
    from: &mut Chain,
    len: usize,
    to: &mut SendQueue,
    buffers: &mut Buffers,
    scratch: &mut [u8],
) -> Result<(), ReplayCause> {
    let rest = len - to.take_blocks(buffers, from, len as u64);
    if rest == 0 {
        return Ok(());
    }
    from.peek(&buffers.blocks, 0, &mut scratch[..rest]);
    let copied = to.push_bytes(buffers, &scratch[..rest]);
    from.consume(&mut buffers.blocks, copied);
    if copied == rest { Ok(()) } else { Err(ReplayCause::Memory) }
}
