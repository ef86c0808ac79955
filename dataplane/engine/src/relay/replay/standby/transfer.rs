//! Moves data between a client, its two backend legs and their comparison.

use super::comparison::{Comparison, Sink};
use super::table::Mirror;
use super::{ReplayCause, Role};
use crate::buffer::{BLOCK_BYTES, SendQueue};
use crate::connections::{End, NONE, end};
use crate::relay::RelayContext;
use crate::relay::replay::failover::detach_backend;
use crate::relay::replay::head::MAX_BYTES;
use crate::relay::replay::standby::missed::guard_refused;
use crate::relay::replay::standby::wake;
use crate::relay::replay::transfer::{accepts_data, is_closed};
use crate::relay::replay::work::end_turn;
use crate::service::relay::EndReason;
use crate::tcp::stream::blocks_for;
use crate::tcp::tcb::TcbFlags;
use crate::tcp::{context, sizing};

impl Mirror {
    /// Moves a backend's received data to the comparison, and detaches its leg if that has closed. Returns whether
    /// there was any data.
    pub(super) fn collect_output(
        &mut self,
        cx: &mut RelayContext<'_>,
        owner: u32,
        role: Role,
    ) -> bool {
        let room = cx.slots.tcb(owner).map_or(0, |tcb| sizing::demand(tcb, &context!(cx)));
        let (leg, output) = (&mut self.legs[role as usize], self.comparison.output(role));
        let Some((id, tcb)) = leg.id.and_then(|id| Some((id, cx.slots.tcb_mut(id)?))) else {
            return false;
        };
        // Leave further data in the receive queue, where it closes the window, once any head can be complete.
        let len = if output.len() < MAX_BYTES || is_closed(tcb) { tcb.recv.len() } else { 0 };
        if len > 0 {
            output.append(&mut cx.shared.buffers.blocks, std::mem::take(&mut tcb.recv));
            sizing::on_relayed(tcb, &mut context!(cx), len, |_| room);
        }
        leg.fin = tcb.has(TcbFlags::FIN_RECEIVED) && tcb.recv.is_empty();
        if let Some(end) = end(tcb, cx.now, cx.config) {
            leg.failure = match end {
                End::Closed => None,
                End::TimedOut => Some(EndReason::BackendSilent),
                End::Aborted => Some(EndReason::Limit),
                End::Reset | End::Refused => Some(EndReason::BackendReset),
            };
            leg.lacks_input = !tcb.send.is_empty();
            if !tcb.has(TcbFlags::ACCEPTED)
                && let Some((pool, backend)) = cx.slots.backend_of(id, id)
            {
                cx.record_failure(pool, backend);
                guard_refused(cx, id);
            }
        }
        if len > 0 {
            cx.counts_of(id, id).into_iter().for_each(|counts| counts.bytes_from += len as u64);
            wake(cx, id);
        }
        if cx.slots.tcb(id).is_some_and(is_closed) {
            self.detach_role(cx, owner, role);
        }
        len > 0
    }

    /// Detaches a backend's leg from its mirror, and returns the leg, which the caller must end if it is still open.
    pub(super) fn detach_role(
        &mut self,
        cx: &mut RelayContext<'_>,
        owner: u32,
        role: Role,
    ) -> Option<u32> {
        let id = self.legs[role as usize].id.take()?;
        detach_backend(cx, id);
        if let Some((_, relay)) = cx.slots.leg(owner).filter(|_| owner != id) {
            relay.other = self.leg(role.other()).id.unwrap_or(NONE);
        }
        wake(cx, id);
        Some(id)
    }

    /// Sends the client's data and FIN to the backends. Fails if one cannot be given the data.
    ///
    /// `is_final_flush` is set once the client's connection is in CLOSED or TIME-WAIT. All remaining
    /// data is then queued, regardless of throttling and of the limits on queues and work.
    pub(super) fn forward_to_both(
        &mut self,
        cx: &mut RelayContext<'_>,
        client: u32,
        is_final_flush: bool,
    ) -> Result<(), (Role, ReplayCause)> {
        // Restart the work limit, so that the work done on responses cannot starve the requests.
        end_turn(cx, client);
        if cx.slots.tcb(client).is_some_and(|tcb| !tcb.recv.is_empty()) {
            self.forward_data_to_both(cx, client, is_final_flush)?;
        }

        let is_at_fin = cx
            .slots
            .tcb(client)
            .is_some_and(|tcb| tcb.recv.is_empty() && tcb.has(TcbFlags::INPUT_ENDED));
        if is_at_fin {
            self.comparison.record_client_fin();
            for role in Role::BOTH {
                if self.comparison.is_fin_due(role)
                    && let Some(id) = self.leg(role).id
                {
                    // The receive queue is empty, so this forwards only the FIN.
                    cx.transfer(client, id);
                }
            }
        }
        Ok(())
    }

    /// Does the part of [`forward_to_both`](Self::forward_to_both) that concerns received data.
    #[inline(always)]
    fn forward_data_to_both(
        &mut self,
        cx: &mut RelayContext<'_>,
        client: u32,
        is_final_flush: bool,
    ) -> Result<(), (Role, ReplayCause)> {
        let is_open = |id: &u32| cx.slots.tcb(*id).is_some_and(accepts_data);
        let (first, copy) = match self.legs.map(|leg| leg.id.filter(is_open)) {
            [Some(active), standby] => (active, standby),
            [None, Some(standby)] => (standby, None),
            [None, None] => return Ok(()),
        };

        // A leg that has reached its idle timeout is still attached, but would miss the data.
        let misses = |role: &Role| self.leg(*role).id.is_some_and(|id| !is_open(&id));
        if let Some(role) = Role::BOTH.into_iter().find(misses) {
            return Err((role, role.lost()));
        }
        if self.throttled && !is_final_flush {
            return Ok(());
        }

        let (len, fits) =
            move_requests(cx, client, &mut self.comparison, (first, copy), is_final_flush);
        if len > 0 {
            for id in [Some(first), copy].into_iter().flatten() {
                if let Some(counts) = cx.counts_of(id, id) {
                    counts.bytes_to += len as u64;
                }
                wake(cx, id);
                wake(cx, client);
            }
            self.guard_forwarded(cx, client);
        }
        if fits { Ok(()) } else { Err((Role::Standby, ReplayCause::Memory)) }
    }

    /// Delivers all of a backend's collected output without comparing it, regardless of the limit of the send queue.
    pub(super) fn flush_output(&mut self, cx: &mut RelayContext<'_>, client: u32, role: Role) {
        with_sink(cx, client, &mut self.comparison, |comparison, sink| {
            if sink.max_queued > 0 {
                sink.queue.take_blocks(sink.buffers, comparison.output(role), u64::MAX);
            }
        });
    }
}

/// Moves the client's data to the leg `first`, and copies it to the leg `copy`. Returns the number of bytes moved,
/// and whether there was enough memory.
fn move_requests(
    cx: &mut RelayContext<'_>,
    client: u32,
    comparison: &mut Comparison,
    (first, copy): (u32, Option<u32>),
    all: bool,
) -> (usize, bool) {
    let (block, scratch) = cx.replays.standbys.scratch.split_at_mut(MAX_BYTES);
    let (mut context, mut moved) = (context!(cx), 0);
    let work = &mut cx.replays.work;
    while let Some((source, target)) = cx.slots.pair_mut(client, first) {
        let limit = sizing::send_limit(target, &context);
        let buffers = &mut context.shared.buffers;
        let len = source.recv.front(&buffers.blocks).len();
        if len == 0 || !all && (target.send.len() + len as u64 > limit || work.ends_turn()) {
            break;
        }
        // The copy needs one block, and the request parser needs the rest.
        if copy.is_some() && (buffers.blocks.free() as usize) <= blocks_for(BLOCK_BYTES) {
            return (moved, false);
        }
        source.recv.peek(&buffers.blocks, 0, &mut block[..len]);
        moved += target.send.take_blocks(buffers, &mut source.recv, len as u64);
        sizing::on_relayed(source, &mut context, len, |cx| sizing::demand(target, cx));
        let buffers = &mut context.shared.buffers;
        if let Some(standby) = copy.and_then(|id| cx.slots.tcb_mut(id)) {
            standby.send.push_bytes(buffers, &block[..len]);
        }
        comparison.set_has_response(false);
        // The responses to the last requests of a client that has ended are never compared.
        if !all {
            comparison.requests.observe(&block[..len], &mut buffers.blocks, scratch, work);
        }
    }
    (moved, true)
}

/// Calls `deliver` with the comparison and the client's send queue, and schedules the client if anything was
/// queued. The queue counts as full if the client cannot receive data or has ended.
pub(super) fn with_sink<R>(
    cx: &mut RelayContext<'_>,
    owner: u32,
    comparison: &mut Comparison,
    deliver: impl FnOnce(&mut Comparison, &mut Sink<'_>) -> R,
) -> R {
    let is_client = !cx.slots.has(owner, TcbFlags::ACTIVE);
    let mut unused = SendQueue::new();
    let (queue, max_queued) =
        match cx.slots.tcb_mut(owner).filter(|tcb| is_client && accepts_data(tcb)) {
            Some(tcb) => {
                let limit = sizing::send_limit(tcb, &context!(cx));
                (&mut tcb.send, limit)
            }
            None => (&mut unused, 0),
        };
    let (before, buffers) = (queue.len(), &mut cx.shared.buffers);
    let mut sink = Sink {
        queue,
        max_queued,
        buffers,
        scratch: &mut cx.replays.standbys.scratch,
        work: &mut cx.replays.work,
    };
    let result = deliver(comparison, &mut sink);
    if sink.queue.len() > before {
        comparison.set_has_response(true);
        wake(cx, owner);
    }
    result
}
