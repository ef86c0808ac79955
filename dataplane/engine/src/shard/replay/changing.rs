//! When the server of a covered relay is lost, and what follows. The kernel of a killed server
//! sends a FIN, so a FIN alone is no proof of a regular end.
//!
//! | the server's leg ends | what follows |
//! |---|---|
//! | with a request unanswered | another server, at once |
//! | between two requests | another server at the next request, or a FIN after [`PARKED_US`] |
//! | with a FIN, in an answer without a length | another server; a FIN unless that one has more |
//! | after the last answer | the end of an ordinary relay |

use super::Coverage;
use super::moving::is_over;
use super::table::Covered;
use crate::config::Replay;
use crate::pool::Choice;
use crate::service::relay::{Relay, Side};
use crate::shard::opening::age_ms;
use crate::shard::{NONE, Shard, Why};
use crate::tcp::tcb::TcbFlags;
use crate::tcp::timers::NEVER;

/// Changes of server without a new byte for the client. Its request may be what kills them.
const MOST_LOSSES: u8 = 3;
/// How long an idle client outlives its server's connection.
const PARKED_US: u64 = 10_000_000;
/// Silence after which a server that owes an answer is probed. Linux answers two probes a second.
const PROBE_US: u64 = 1_000_000;
/// Unanswered probes after which a server is lost. One is enough if it fails its health checks.
const MOST_PROBES: u8 = 4;
/// How long a server that is behind the client may send no data.
const STALL_US: u64 = 60_000_000;

impl Shard {
    /// Handles the end of a leg before it is detached as that of an ordinary relay.
    #[inline(never)]
    pub(in crate::shard) fn part_covered(&mut self, id: u32) {
        let Some((client, server)) = self.covered_legs(id) else { return };
        if id == client {
            self.drop_journal(client);
        } else if self.slots.has(server, TcbFlags::ACCEPTED) {
            self.pass_answers(client, server, true);
            self.lose_server(client, server);
        }
    }

    /// Decides what follows a server's last byte.
    pub(super) fn lose_server(&mut self, client: u32, server: u32) {
        let Some(Covered { status, journal, .. }) = self.replays.covered(client) else { return };
        let Some((front, back)) = self.slots.pair_mut(client, server) else { return };
        let fin = back.has(TcbFlags::FIN_RECEIVED);
        let client_done = front.has(TcbFlags::FIN_RECEIVED) && front.recv.is_empty();
        let idle_timeout = back.has(TcbFlags::CLOSING) && !client_done;
        let (may_end, idle) = (fin && journal.may_end_here(), journal.is_idle());
        if idle && client_done && !fin {
            self.dismiss(client, server);
            return self.end_client(client, true, Why::ClientClosed);
        }
        if may_end && status.saw_fin || idle && client_done || idle_timeout && !journal.is_behind()
        {
            return self.drop_journal(client);
        }
        if status.losses >= MOST_LOSSES {
            if journal.is_behind() || status.saw_fin {
                return self.give_up(client, Why::ServerReset);
            }
            return self.set_coverage(client, Coverage::Uncovered);
        }
        journal.rewind();
        status.losses += 1;
        status.saw_fin |= may_end;
        (status.changing, status.parked, status.probes) = (true, idle, 0);
        status.waited_ms = status.waited_ms.or(self.slots.relay(client).map(|leg| leg.waited_ms));
        // A server that may have closed regularly is as good as any other.
        let avoided = self.server_of(client, server).filter(|&(pool, lost)| {
            !(may_end || fin && idle)
                && matches!(self.pools[pool].next_after(lost, 1), Choice::Server(_))
        });
        self.dismiss(client, server);
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        (relay.first, relay.tries) = avoided.map_or((0, 0), |(_, lost)| (lost, 1));
        relay.waited_ms = age_ms(tcb, self.now);
        if idle {
            (relay.side, tcb.deadlines.service) = (Side::Pausing, self.now.plus_us(PARKED_US));
        }
    }

    /// Detaches a server leg and ends it. The client stays.
    fn dismiss(&mut self, client: u32, server: u32) {
        // It comes before the clients in the pool's queue.
        self.enqueue(client);
        self.counts_of(client, server).into_iter().for_each(|counts| counts.connections -= 1);
        if let Some((pool, _)) = self.server_of(client, server) {
            self.wake_first(pool);
        }
        if let Some((_, relay)) = self.slots.leg(client) {
            relay.other = NONE;
        }
        let Some((tcb, relay)) = self.slots.leg(server) else { return };
        relay.part();
        tcb.deadlines.service = NEVER;
        self.shared.buffers.blocks.bill(tcb.service);
        tcb.recv.clear(&mut self.shared.buffers.blocks);
        if is_over(tcb) {
            return;
        }
        // Without HTTP's framing, a FIN would make a part of the client's bytes look like all.
        let framed = self.replays.journal(client).is_some_and(|it| it.protocol() == Replay::Http);
        if tcb.has(TcbFlags::FIN_RECEIVED) && (framed || tcb.has(TcbFlags::CLOSING)) {
            tcb.set(TcbFlags::CLOSING);
            self.enqueue(server);
        } else {
            self.abort(server);
        }
    }

    /// Whether a client that has lost its server needs another one now.
    #[cold]
    pub(in crate::shard) fn needs_server(&mut self, client: u32) -> bool {
        let Some(Covered { status, journal, .. }) = self.replays.covered(client) else {
            // It takes no more bytes.
            self.end_client(client, true, Why::Limit);
            return false;
        };
        let Some((tcb, relay)) = self.slots.leg(client) else { return false };
        if status.parked && journal.is_idle() && tcb.recv.is_empty() {
            if relay.late || tcb.has(TcbFlags::FIN_RECEIVED) {
                self.end_client(client, true, Why::ServerClosed);
            }
            return false;
        }
        if relay.pool().is_none() {
            self.give_up(client, Why::NoBackend);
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
            (relay.side, relay.late, tcb.deadlines.service) = (Side::Client, false, NEVER);
            relay.waited_ms = age_ms(tcb, self.now);
        }
        true
    }

    /// Ends a client for which no server goes on. A FIN that may have been regular is passed on.
    pub(in crate::shard) fn give_up(&mut self, client: u32, why: Why) {
        let fin = self.replays.covered(client).is_some_and(|covered| covered.status.saw_fin);
        let coverage = if why == Why::Diverged { Coverage::Diverged } else { Coverage::Uncovered };
        self.set_coverage(client, coverage);
        if let Some(server) = self.slots.relay(client).and_then(Relay::other) {
            self.dismiss(client, server);
        }
        self.end_client(client, fin, if fin { Why::ServerClosed } else { why });
    }

    /// Sends a FIN or a RST behind what is queued for a client without a server.
    fn end_client(&mut self, client: u32, fin: bool, why: Why) {
        self.drop_journal(client);
        self.slots.set_end_reason(client, why);
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        tcb.deadlines.service = NEVER;
        if fin {
            relay.late = false;
            tcb.set(TcbFlags::CLOSING);
            relay.part();
        } else {
            relay.cut();
        }
        self.end_alone(client);
    }

    /// Starts the timer of a server that owes an answer or a FIN. In a download nothing is in
    /// flight to it, so no retransmission would find that its machine is gone.
    pub(super) fn arm_watch(&mut self, client: u32, server: u32) {
        let closing = self.slots.has(server, TcbFlags::CLOSING);
        let owes =
            self.replays.journal(client).is_some_and(|journal| closing || !journal.is_idle());
        let Some((tcb, relay)) = self.slots.leg(server) else { return };
        let sends = relay.side == Side::Server && !tcb.has(TcbFlags::FIN_RECEIVED);
        if owes && sends && tcb.deadlines.service == NEVER {
            tcb.deadlines.service = self.now.plus_us(PROBE_US);
        }
    }

    /// Probes or resets a silent server, if that timer has fired.
    pub(super) fn watch_server(&mut self, client: u32, server: u32) {
        if !self.slots.leg(server).is_some_and(|(_, relay)| std::mem::take(&mut relay.late)) {
            return;
        }
        let down = self.counts_of(client, server).is_some_and(|counts| counts.down);
        let Some(Covered { status, journal, .. }) = self.replays.covered(client) else { return };
        let Some(tcb) = self.slots.tcb_mut(server).filter(|tcb| !is_over(tcb)) else { return };
        // Timers fire late, so an answer to the last probe can be older than the interval.
        let silent_us = self.now.since_us(tcb.active_at);
        if silent_us < PROBE_US * (u64::from(status.probes) + 1) {
            status.probes = 0;
        }
        let stalled = journal.is_behind() && self.now.since_us(tcb.progress_at) >= STALL_US;
        if stalled || status.probes >= if down { 1 } else { MOST_PROBES } {
            tcb.reset();
        } else if silent_us >= PROBE_US {
            status.probes += 1;
            tcb.set(TcbFlags::PROBE);
        }
    }
}
