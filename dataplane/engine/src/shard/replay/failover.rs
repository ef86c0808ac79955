//! When the backend of a covered relay is lost, and what follows. The kernel of a killed backend
//! sends a FIN. That counts as a loss only where no living backend would close.
//!
//! | the backend's leg ends | what follows |
//! |---|---|
//! | with a request unanswered | another backend, at once |
//! | between two requests | another backend at the next request, or a FIN after [`PARKED_US`] |
//! | with a FIN, in a response without a length | the end of an ordinary relay |
//! | with a FIN or RST, after the client's FIN | the same: many backends take that FIN as a cancellation |
//! | after the last response | the same |

use super::table::Covered;
use super::transfer::is_closed;
use super::{Coverage, ReplayCause};
use crate::config::Replay;
use crate::pool::Choice;
use crate::service::relay::{Relay, Side};
use crate::shard::opening::{MAX_TRIES, age_ms};
use crate::shard::{NONE, Shard, Why};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::timers::NEVER;

/// Changes of server without a new byte for the client. Its request may be what kills them.
const MAX_LOSSES: u8 = 3;
/// Changes of backend for one request, whatever its progress.
const MAX_FAILOVERS: u8 = 7;
/// How long an idle client outlives its server's connection.
const PARKED_US: u64 = 10_000_000;
/// Silence after which a server that owes an answer is probed. Linux answers two probes a second.
const PROBE_US: u64 = 1_000_000;
/// Unanswered probes after which a server is lost. One is enough if it fails its health checks.
const MAX_PROBES: u8 = 4;
/// The rate at which a backend catches up is judged after this fraction of the longest pause.
const RATE_CHECK_DIVISOR: u64 = 5;

impl Shard {
    /// Handles the end of a leg before it is detached as that of an ordinary relay.
    #[inline(never)]
    pub(in crate::shard) fn detach_covered(&mut self, id: u32) {
        let Some((client, backend)) = self.covered_legs(id) else { return };
        if id == client {
            self.drop_journal(client);
        } else if self.slots.has(backend, TcbFlags::ACCEPTED) {
            self.forward_responses(client, backend, true);
            self.handle_backend_loss(client, backend);
        }
    }

    /// Decides what follows a server's last byte.
    pub(super) fn handle_backend_loss(&mut self, client: u32, backend: u32) {
        let Some(Covered { status, journal, .. }) = self.replays.covered(client) else { return };
        let Some((client_tcb, backend_tcb)) = self.slots.pair_mut(client, backend) else { return };
        let fin = backend_tcb.has(TcbFlags::FIN_RECEIVED);
        let client_done = client_tcb.has(TcbFlags::FIN_RECEIVED) && client_tcb.recv.is_empty();
        let idle_timeout = backend_tcb.has(TcbFlags::CLOSING) && !client_done;
        let is_canceled = client_done && (fin || !backend_tcb.has(TcbFlags::RESET));
        let (idle, behind) = (journal.is_idle(), journal.is_behind());
        if idle && client_done && !fin {
            self.drop_backend(client, backend);
            return self.end_client(client, true, Why::ClientClosed);
        }
        if !behind && (fin && journal.may_end_here() || is_canceled || idle_timeout) {
            return self.drop_journal(client);
        }
        let differs = std::mem::take(&mut status.differs);
        if status.losses >= MAX_LOSSES || !idle && journal.failovers() >= MAX_FAILOVERS {
            return match behind {
                true => self.give_up(client, Why::ServerReset, ReplayCause::TooManyBackends),
                false => {
                    self.end_coverage(client, Coverage::Uncovered, ReplayCause::TooManyBackends)
                }
            };
        }
        journal.rewind();
        status.losses += 1;
        (status.failing_over, status.parked, status.probes, status.skipping_since) =
            (true, idle, 0, None);
        status.waited_ms = status.waited_ms.or(self.slots.relay(client).map(|leg| leg.waited_ms));
        let tried = match differs {
            true => self.slots.relay(client).map(|relay| (relay.first, relay.tries.max(1))),
            // A backend that may have closed an idle connection is as good as any other.
            false => self
                .backend_of(client, backend)
                .filter(|_| !(fin && idle))
                .map(|(_, lost)| (lost, 1)),
        };
        let pool = self.backend_of(client, backend).map(|(pool, _)| &self.pools[pool]);
        let has_next = |(first, tries): &(u16, u8)| {
            *tries < MAX_TRIES
                && pool.is_some_and(|pool| pool.next_after(*first, *tries) != Choice::Unavailable)
        };
        let tried = tried.filter(has_next);
        if differs && tried.is_none() {
            return self.give_up(client, Why::Diverged, ReplayCause::Body);
        }
        self.drop_backend(client, backend);
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        (relay.first, relay.tries) = tried.unwrap_or((0, 0));
        relay.waited_ms = age_ms(tcb, self.now);
        if idle {
            (relay.side, tcb.deadlines.service) = (Side::Pausing, self.now.plus_us(PARKED_US));
        }
    }

    /// Detaches a server leg and ends it. The client stays.
    fn drop_backend(&mut self, client: u32, backend: u32) {
        // It comes before the clients in the pool's queue.
        self.enqueue(client);
        self.counts_of(client, backend).into_iter().for_each(|counts| counts.connections -= 1);
        if let Some((pool, _)) = self.backend_of(client, backend) {
            self.wake_first(pool);
        }
        if let Some((_, relay)) = self.slots.leg(client) {
            relay.other = NONE;
        }
        let Some((tcb, relay)) = self.slots.leg(backend) else { return };
        relay.detach();
        tcb.deadlines.service = NEVER;
        self.shared.buffers.blocks.bill(tcb.service);
        tcb.recv.clear(&mut self.shared.buffers.blocks);
        if is_closed(tcb) {
            return;
        }
        // Without HTTP's framing, a FIN would make a part of the client's bytes look like all.
        let framed =
            self.replays.journal(client).is_some_and(|journal| journal.protocol() == Replay::Http);
        if tcb.has(TcbFlags::FIN_RECEIVED) && (framed || tcb.has(TcbFlags::CLOSING)) {
            tcb.set(TcbFlags::CLOSING);
            self.enqueue(backend);
        } else {
            self.abort(backend);
        }
    }

    /// Whether a client that has lost its server needs another one now.
    #[cold]
    pub(in crate::shard) fn needs_backend(&mut self, client: u32) -> bool {
        let Some(Covered { status, journal, .. }) = self.replays.covered(client) else {
            // It takes no more bytes.
            self.end_client(client, true, Why::Limit);
            return false;
        };
        let Some((tcb, relay)) = self.slots.leg(client) else { return false };
        if status.parked && journal.is_idle() && tcb.recv.is_empty() {
            if relay.timer_fired || tcb.has(TcbFlags::FIN_RECEIVED) {
                self.end_client(client, true, Why::ServerClosed);
            }
            return false;
        }
        if relay.pool().is_none() {
            self.give_up(client, Why::NoBackend, ReplayCause::NoBackend);
            return false;
        }
        // A lost backend's bytes are queued beyond the limit. Without this wait, each further
        // backend could add as much for a client that does not read.
        let limit = self.config.services[usize::from(tcb.service)].send_buffer_bytes;
        if tcb.send.len() > u64::from(limit) {
            (status.parked, relay.side) = (true, Side::Pausing);
            return false;
        }
        if std::mem::take(&mut status.parked) {
            (relay.side, relay.timer_fired, tcb.deadlines.service) = (Side::Client, false, NEVER);
            relay.waited_ms = age_ms(tcb, self.now);
        }
        true
    }

    /// Resets a client for which no backend goes on. If a backend's response has differed, that is the cause.
    pub(in crate::shard) fn give_up(&mut self, client: u32, reason: Why, cause: ReplayCause) {
        let difference = self.replays.covered(client).and_then(|covered| covered.status.cause);
        let (coverage, reason) = if difference.is_some() {
            (Coverage::Diverged, Why::Diverged)
        } else {
            (Coverage::Uncovered, reason)
        };
        self.end_coverage(client, coverage, difference.unwrap_or(cause));
        if let Some(backend) = self.slots.relay(client).and_then(Relay::other) {
            self.drop_backend(client, backend);
        }
        self.end_client(client, false, reason);
    }

    /// Sends a FIN or a RST behind what is queued for a client without a server.
    fn end_client(&mut self, client: u32, fin: bool, reason: Why) {
        self.leave_queue(client);
        self.drop_journal(client);
        self.slots.set_end_reason(client, reason);
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        tcb.deadlines.service = NEVER;
        if fin {
            relay.timer_fired = false;
            tcb.set(TcbFlags::CLOSING);
            relay.detach();
        } else {
            relay.detach_for_reset();
        }
        self.end_detached(client);
    }

    /// Starts the timer of a server that owes an answer or a FIN. In a download nothing is in
    /// flight to it, so no retransmission would find that its machine is gone.
    pub(super) fn arm_probe_timer(&mut self, client: u32, backend: u32) {
        let closing = self.slots.has(backend, TcbFlags::CLOSING);
        let expects_reply =
            self.replays.journal(client).is_some_and(|journal| closing || !journal.is_idle());
        let Some((tcb, relay)) = self.slots.leg(backend) else { return };
        let backend_is_open = relay.side == Side::Backend && !tcb.has(TcbFlags::FIN_RECEIVED);
        if expects_reply && backend_is_open && tcb.deadlines.service == NEVER {
            tcb.deadlines.service = self.now.plus_us(PROBE_US);
        }
    }

    /// Probes or resets a silent backend, and gives up on one that catches up too slowly, if that timer has fired.
    pub(super) fn check_backend(&mut self, client: u32, backend: u32) {
        if !self.slots.leg(backend).is_some_and(|(_, relay)| std::mem::take(&mut relay.timer_fired))
        {
            return;
        }
        let max_pause_us = self.options_of(client).replay_pause_us;
        let down = self.counts_of(client, backend).is_some_and(|counts| counts.down);
        let Some(Covered { status, journal, .. }) = self.replays.covered(client) else { return };
        let Some(tcb) = self.slots.tcb_mut(backend).filter(|tcb| !is_closed(tcb)) else { return };
        // Timers fire late, so an answer to the last probe can be older than the interval.
        let silent_us = self.now.since_us(tcb.active_at);
        if silent_us < PROBE_US * (u64::from(status.probes) + 1) {
            status.probes = 0;
        }
        let skipping_us = status.skipping_since.map_or(0, |since| self.now.since_us(since));
        let (skipped, len) = journal.catching_up().unwrap_or_default();
        let would_exceed = u128::from(skipping_us) * u128::from(len)
            > u128::from(max_pause_us) * u128::from(skipped);
        if status.probes >= if down { 1 } else { MAX_PROBES } {
            tcb.reset();
        } else if skipping_us >= max_pause_us / RATE_CHECK_DIVISOR && would_exceed {
            self.give_up(client, Why::ServerReset, ReplayCause::Pause);
        } else if silent_us >= PROBE_US {
            status.probes += 1;
            tcb.set(TcbFlags::PROBE);
        }
    }
}
