//! Resets the connections that a start from remembered shards has lost, so that idle endpoints do not keep waiting.
//!
//! A RST counts only with the exact sequence number (RFC 5961 3.2), and the remembered one may be outdated. An
//! unacceptable ACK therefore follows it. The reply matches no connection, and gets an exact RST.

use engine::addr::{Endpoint, Flow};
use engine::shard::LostConnection;
use engine::wire::ethernet::Mac;
use engine::wire::segment::SegmentHeader;
use engine::wire::tcp::{Flags, Options};

use crate::io::Io;
use crate::nic::Nic;
use crate::replica::Stepper;
use crate::replica::forwarder::send_generated;

const ROUNDS: u8 = 3;
/// The pause after each round. Linux replies to at most one unacceptable ACK per 500 ms.
const PAUSE_US: u64 = 1_000_000;
/// This keeps the replies well below the rate limit for stateless resets.
const COST_US: u64 = 200;
/// A probe's sequence number is too low by this much, which not even a SYN cookie tolerates.
const SEQ_LAG: u32 = 16;
/// A probe's ACK number is beyond any window, so it acknowledges nothing and requires a reply (RFC 9293 3.10.7.4).
const ACK_LEAD: u32 = 1 << 30;

#[derive(Debug, Default)]
pub(crate) struct LostConnections {
    /// Sorted by flow.
    connections: Vec<LostConnection>,
    next: usize,
    rounds: u8,
    paused_until_us: u64,
}

impl LostConnections {
    pub fn new(mut connections: Vec<LostConnection>) -> LostConnections {
        connections.sort_unstable_by_key(|lost| sort_key(&lost.flow));
        LostConnections { connections, ..LostConnections::default() }
    }

    pub fn count(&self) -> usize {
        self.connections.len()
    }

    pub fn contains(&self, flow: &Flow) -> bool {
        self.connections.binary_search_by_key(&sort_key(flow), |lost| sort_key(&lost.flow)).is_ok()
    }

    fn next_due(&mut self, now_us: u64) -> Option<LostConnection> {
        if now_us < self.paused_until_us {
            return None;
        }
        if self.rounds == ROUNDS {
            *self = LostConnections::default();
        }

        let lost = *self.connections.get(self.next)?;
        self.next = (self.next + 1) % self.connections.len();
        if self.next == 0 {
            self.rounds += 1;
            self.paused_until_us = now_us + PAUSE_US;
        }
        Some(lost)
    }
}

fn sort_key(flow: &Flow) -> (Endpoint, Endpoint) {
    (flow.remote, flow.local)
}

impl<N: Nic> Stepper<N> {
    /// Sends the resets that the pacer allows. Returns false once there are no more.
    #[cold]
    pub(super) fn reset_lost_connections(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        io.limits.pacer.resume_later(now_us);

        while io.limits.pacer.has_credit(now_us) && io.ports.lan.has_spare_room() {
            // Every shard finishes a round before any begins the next.
            let unfinished = self.shards.slots.iter_mut().filter(|slot| slot.lost.count() > 0);
            let Some(slot) = unfinished.min_by_key(|slot| slot.lost.rounds) else {
                return false;
            };
            let Some(lost) = slot.lost.next_due(now_us) else { return true };
            io.limits.pacer.charge(now_us, COST_US);

            let is_reused = slot.shard.connections().state_of(&lost.flow).is_some()
                || slot.shard.forwarded().find_flow(&lost.flow).is_some();
            if !is_reused {
                reset(now_us, self.ownership.source, lost, io);
            }
        }
        true
    }
}

fn reset<N: Nic>(now_us: u64, from: Mac, lost: LostConnection, io: &mut Io<N>) {
    let LostConnection { flow, seq, ack } = lost;
    let ack = ack + ACK_LEAD;

    for (flags, seq) in [(Flags::RST, seq), (Flags::ACK, seq - SEQ_LAG)] {
        let header =
            SegmentHeader { flow, seq, ack, flags, window: 0, options: Options::default() };
        send_generated(now_us, from, &header, &[], flow.remote.addr, io);
    }
}
