//! Moves data between the legs of a covered relay.

use super::delivery::Action;
use super::table::Covered;
use super::{Coverage, ReplayCause};
use crate::buffer::{BLOCK_BYTES, Buffers, Chain, SendQueue};
use crate::relay::RelayContext;
use crate::relay::replay::failover::{
    arm_probe_timer, check_backend, give_up, handle_backend_loss,
};
use crate::relay::replay::work::end_turn;
use crate::relay::replay::{backend_leg, drop_journal, end_coverage, replay_limits, set_coverage};
use crate::service::relay::EndReason;
use crate::settings::Replay;
use crate::settings::ReplaySettings;
use crate::tcp::stream::blocks_for;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{State, context, sizing};
use crate::time::Instant;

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

/// How a backend's response relates to what the client has received.
struct Standing {
    /// The backend is out of step with the client.
    behind: bool,
    /// The backend has just caught up after a failover.
    replayed: bool,
    /// The response cannot continue the one that the client has begun to receive.
    differs: bool,
}

/// Processes one leg of a covered relay. Returns false if the ordinary relay code must run.
#[inline(never)]
pub(in crate::relay) fn advance_replay(cx: &mut RelayContext<'_>, client: u32, id: u32) -> bool {
    let Some(backend) = backend_leg(cx, client, id) else { return false };
    if id == backend {
        check_backend(cx, client, backend);
    }
    if cx.slots.tcb(id).is_none_or(is_closed) {
        // A closed leg is not removed while it has deferred work, so its last data can take several steps.
        if id == backend && cx.slots.has(backend, TcbFlags::ACCEPTED) {
            forward_responses(cx, client, backend, true);
        }
        return id == backend && cx.slots.has(id, TcbFlags::DEFERRED);
    }
    if !cx.slots.has(backend, TcbFlags::ACCEPTED) {
        return true;
    }
    let drained = forward_responses(cx, client, backend, false);
    let differs = cx.replays.covered(client).is_some_and(|covered| covered.status.differs);
    let closed = differs || drained && cx.slots.has(backend, TcbFlags::FIN_RECEIVED);
    if !closed && !cx.slots.tcb(backend).is_none_or(is_closed) {
        forward_requests(cx, client, backend);
    } else if id == backend {
        handle_backend_loss(cx, client, backend);
    } else {
        // The client cannot be woken while it is being processed, so let the backend leg handle the loss.
        cx.enqueue(backend);
    }
    if id == backend {
        arm_probe_timer(cx, client, backend);
    }
    cx.replays.fold_into(client, &mut cx.shared.digest);
    cx.replays.covers(client)
}

/// Moves backend data to the client, ignoring the send limit if `all` is set. Returns whether more data is needed.
pub(super) fn forward_responses(
    cx: &mut RelayContext<'_>,
    client: u32,
    backend: u32,
    all: bool,
) -> bool {
    let settings = replay_limits(cx, client);
    let Some((source, target)) = cx.slots.pair_mut(backend, client) else { return false };
    if !accepts_data(target) {
        drop_journal(cx, client);
        return false;
    }
    let Some(mut covered) = cx.replays.covered(client) else { return false };
    if covered.status.differs {
        return false;
    }

    let mut context = context!(cx);
    context.charge_to(source);
    let limit = sizing::send_limit(target, &context);
    let received = source.recv.len();
    let queued = target.send.len();
    let max_queued = if all { u64::MAX } else { limit };
    let buffers = &mut context.shared.buffers;
    let stop = pump(&mut covered, source, target, max_queued, &settings, buffers);
    let consumed = received - source.recv.len();
    let forwarded = target.send.len() - queued;

    if forwarded > 0 {
        covered.status.losses = 0;
    }
    // The head sent to the client announced a close, but this backend will not send a FIN.
    if stop == Stop::Finished && !covered.journal.backend_closes() {
        target.set(TcbFlags::CLOSING);
    }
    let Standing { behind, replayed, differs } = update_status(covered, stop, consumed, cx.now);

    if consumed > 0 {
        // A catch-up discards its data, so the client's pace does not apply.
        sizing::on_relayed(source, &mut context, consumed, |cx| {
            if behind { u64::MAX } else { sizing::demand(target, cx) }
        });
    }
    let is_widened = stop == Stop::Drained && sizing::make_room_for_head(source);

    if consumed > 0 || is_widened {
        if let Some(counts) = cx.counts_of(client, backend) {
            counts.bytes_from += consumed as u64;
        }
        // Skip a closed leg, because its removal may be in progress.
        if !all {
            cx.enqueue(backend);
        }
    }
    end_turn(cx, backend);
    if forwarded > 0 {
        cx.enqueue(client);
    }

    if differs {
        // `handle_backend_loss` runs when the backend leg is processed.
        return false;
    }
    if replayed {
        set_coverage(cx, client, Coverage::Replayed);
    }
    match stop {
        // A backend that is in step with the client can continue as an ordinary relay.
        Stop::Failed(cause) if !behind => end_coverage(cx, client, Coverage::Uncovered, cause),
        Stop::Failed(_) | Stop::PartialFraming => {
            give_up(cx, client, EndReason::Limit, ReplayCause::Memory)
        }
        Stop::Finished => drop_journal(cx, client),
        _ => {}
    }
    stop == Stop::Drained
}

/// Copies the client's data into the journal and moves it to the backend leg.
fn forward_requests(cx: &mut RelayContext<'_>, client: u32, backend: u32) {
    let limit =
        cx.pool_settings(client).map_or(0, |pool| pool.replay_limits().max_kib as usize * 1024);
    let Some(Covered { journal, scratch, work, .. }) = cx.replays.covered(client) else {
        return;
    };
    let Some((source, target)) = cx.slots.pair_mut(client, backend) else { return };
    if source.recv.is_empty() {
        // Only a FIN can remain to be forwarded.
        return cx.transfer(client, backend);
    }

    // Coverage must not end during a catch-up, and any HTTP request could end it, so hold
    // requests back. Raw data is forwarded if it fits, because the backend may wait for it
    // before responding.
    let behind = journal.is_behind();
    let holds_back = behind && journal.protocol() == Replay::Http;
    if holds_back || !accepts_data(target) {
        return;
    }

    let mut context = context!(cx);
    context.charge_to(source);
    let buffers = &mut context.shared.buffers;
    let mut moved = 0;
    let mut failure = None;
    while failure.is_none() && !source.recv.is_empty() && !work.ends_turn() {
        // The journal's size limit already bounds the amount of data moved.
        match journal.append(&source.recv, limit, &mut buffers.blocks, scratch, work) {
            Ok(len) => moved += target.send.take_blocks(buffers, &mut source.recv, len as u64),
            Err(cause) => failure = Some(cause),
        }
    }
    let has_more = !source.recv.is_empty();

    if moved > 0 {
        sizing::on_relayed(source, &mut context, moved, |cx| sizing::demand(target, cx));
        sizing::prepare_for_response(target, source, &context);
        if let Some(counts) = cx.counts_of(client, backend) {
            counts.bytes_to += moved as u64;
        }
        cx.enqueue(client);
        cx.enqueue(backend);
    }
    end_turn(cx, client);

    if !behind && let Some(cause) = failure {
        end_coverage(cx, client, Coverage::Uncovered, cause);
    }
    if !has_more {
        // A FIN may follow the data.
        cx.transfer(client, backend);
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
    settings: &ReplaySettings,
    buffers: &mut Buffers,
) -> Stop {
    let Covered { journal, scratch, work, .. } = covered;
    while !journal.is_finished() {
        if backend.recv.is_empty() && !journal.is_behind() {
            return Stop::Drained;
        }
        // A catch-up discards its data, so it needs no space in the send queue.
        if journal.catching_up().is_none() && client.send.len() + BLOCK_BYTES as u64 > max_queued {
            return Stop::Full;
        }
        if work.ends_turn() {
            return Stop::Deferred;
        }

        match journal.read(&backend.recv, settings, &mut buffers.blocks, scratch, work) {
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
            Ok(Action::Wait) => return hold_back(backend, buffers),
        }
    }
    Stop::Finished
}

/// Waits for the rest of a head or line. Fails if there may be no buffer space to receive it.
#[inline(always)]
fn hold_back(backend: &Tcb, buffers: &Buffers) -> Stop {
    if backend.recv.len() > backend.rcv_limit as usize / 2 {
        Stop::Failed(ReplayCause::BadResponse)
    } else if (buffers.blocks.free() as usize) < blocks_for(backend.mss.into()) {
        Stop::Failed(ReplayCause::Memory)
    } else {
        Stop::Drained
    }
}

/// Records the progress of a failover after [`pump`] has consumed `consumed` bytes.
#[inline(always)]
fn update_status(covered: Covered<'_>, stop: Stop, consumed: usize, now: Instant) -> Standing {
    let Covered { status, journal, .. } = covered;
    let behind = journal.is_behind();
    let is_skipping = journal.catching_up().is_some();
    if is_skipping && journal.has_begun() {
        status.skipping_since.get_or_insert(now);
    } else {
        status.skipping_since = None;
    }

    let replayed = status.failing_over && !is_skipping && consumed > 0;
    if let Stop::Failed(cause) = stop
        && behind
        && cause != ReplayCause::Memory
    {
        status.differs = true;
        status.cause = Some(cause);
    } else if replayed {
        status.cause = None;
    }
    Standing { behind, replayed, differs: status.differs }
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
