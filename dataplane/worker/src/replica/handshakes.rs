//! Performs the TLS handshake steps that the shards request, and keeps the ticket keys current.
//!
//! A step takes from 0.1 ms to several milliseconds, so an iteration runs only a short burst of them. While there is
//! other work, handshakes get at most half of the worker's time.

use engine::config::ServiceOptions;
use engine::tls::{HandshakeResult, TicketKey};
use handshake::Handshaker;

use crate::clock::{Clock, NS_PER_US};
use crate::control_plane::ControlPlane;
use crate::group::Group;
use crate::io::Io;
use crate::nic::Nic;

use super::input::{Input, TIME_BYTES};
use super::step::Now;
use super::{Replica, State};

/// The time after which a burst starts no further step. The steps of a burst share their log batch and system calls.
const BURST_US: u64 = 500;
/// Bursts that take longer than this must not delay the release of gated packets.
const SLOW_BURST_US: u64 = 1_000;
/// An upper bound on a burst's duration. A longer measurement includes a stall.
const MAX_BURST_US: u64 = 20_000;

/// A worker's handshake state, shared by its groups.
pub(crate) struct Handshakes {
    handshaker: Handshaker,
    budget: Budget,
    /// The group that is the first to be asked for a handshake.
    next_group: usize,
}

impl Handshakes {
    pub fn new(handshaker: Handshaker) -> Handshakes {
        Handshakes { handshaker, budget: Budget::default(), next_group: 0 }
    }
}

/// Divides a worker's time between handshakes and other work.
#[derive(Debug, Default)]
struct Budget {
    /// The time until which other work has priority.
    yield_until_us: u64,
    was_slow: bool,
}

impl Budget {
    fn allows_burst(&self, now_us: u64, is_busy: bool, has_gated_packets: bool) -> bool {
        let has_other_work = is_busy || has_gated_packets && self.was_slow;
        now_us >= self.yield_until_us || !has_other_work
    }

    fn record_burst(&mut self, began_us: u64, ended_us: u64) {
        let duration_us = ended_us.saturating_sub(began_us).min(MAX_BURST_US);
        (self.yield_until_us, self.was_slow) =
            (ended_us + duration_us, duration_us > SLOW_BURST_US);
    }
}

/// The TLS state of one group on one worker.
#[derive(Debug, Default)]
pub(crate) struct GroupTls {
    /// Whether any service has used TLS since the node started.
    pub is_used: bool,
    /// The index of the shard that is the first to be asked for a handshake.
    next_shard: usize,
    /// The newest ticket key that has been passed to the acceptor.
    published: Option<TicketKey>,
}

impl GroupTls {
    pub fn configure(&mut self, services: &[ServiceOptions]) {
        self.is_used |= services.iter().any(|options| options.tls.is_some());
    }
}

/// Runs a burst of handshake steps if the time budget allows it. `is_busy` indicates that the iteration has done other
/// work. Returns whether a step has run or is waiting only for the budget.
#[inline(never)]
pub(crate) fn run_burst<N: Nic, S: ControlPlane>(
    groups: &mut [Group<N, S>],
    (now_us, clock): (u64, &mut impl Clock),
    is_busy: bool,
    io: &mut Io<N>,
) -> bool {
    let has_gated_packets = groups.iter().any(|group| !group.replica.log.gate.is_empty());
    let first = io.handshakes.next_group;
    let next = (first..groups.len())
        .chain(0..first)
        .find_map(|group| Some((group, groups[group].replica.shard_with_handshake(io)?)));
    let Some((group, shard)) = next else { return false };
    if !io.handshakes.budget.allows_burst(now_us, is_busy, has_gated_packets) {
        return true;
    }
    let (replica, began_us) = (&mut groups[group].replica, clock.now_ns() / NS_PER_US);
    let (mut shard, mut ended_us) = (Some(shard), began_us);
    while let Some(index) = shard.filter(|_| ended_us < began_us + BURST_US) {
        replica.step_handshake(index, now_us, io);
        (shard, ended_us) = (replica.shard_with_handshake(io), clock.now_ns() / NS_PER_US);
    }
    replica.end_batch(io);
    replica.log.send(now_us, io);
    io.handshakes.budget.record_burst(began_us, ended_us);
    io.handshakes.next_group = group + 1;
    true
}

impl<N: Nic> Replica<N> {
    /// Returns the index of a shard whose next handshake step can be logged now.
    fn shard_with_handshake(&self, io: &Io<N>) -> Option<usize> {
        let is_active = self.state == State::Serving && self.ownership.serves();
        if !is_active || self.is_quiescing() || self.settings_due {
            return None;
        }
        let slots = &self.shards.slots;
        let first = self.tls.next_shard.min(slots.len());
        let index =
            (first..slots.len()).chain(0..first).find(|&it| slots[it].shard.has_handshake())?;
        self.has_capacity(index, TIME_BYTES + HandshakeResult::MAX_LEN, true, io).then_some(index)
    }

    fn step_handshake(&mut self, index: usize, now_us: u64, io: &mut Io<N>) {
        let Some(request) = self.shards.slots[index].shard.next_handshake() else { return };
        let result = io.handshakes.handshaker.step(&request);
        let now = Now { shard: self.shards.time(now_us), local_us: now_us };
        self.log_and_step(index, now, Input::Handshake(&result), io);
        self.tls.next_shard = index + 1;
    }

    /// Returns the index of the shard that stores the group's ticket keys, if this worker has it.
    fn ticket_shard(&self, io: &Io<N>) -> Option<usize> {
        let first = io.ports.lan.local.layout.shards_of(self.ownership.group).start;
        self.shards.index_of(first).filter(|_| self.tls.is_used)
    }

    /// Logs a new ticket key if the current one is due for rotation.
    pub(super) fn rotate_ticket_key(&mut self, now: Now, io: &mut Io<N>) {
        let Some(index) = self.ticket_shard(io) else { return };
        let newest = self.shards.slots[index].shard.ticket_keys().first();
        if newest.is_none_or(|key| now.shard.since_us(key.added_at) >= TicketKey::ROTATION_US)
            && let Some(secret) = io.handshakes.handshaker.new_ticket_secret()
        {
            self.log_and_step(index, now, Input::TicketKey(&secret), io);
        }
    }

    /// Shares the group's ticket keys with all workers of this node, or withdraws them if the shard is gone.
    pub(super) fn publish_ticket_keys(&mut self, io: &Io<N>) {
        let shard = self.ticket_shard(io).map(|index| &self.shards.slots[index].shard);
        let keys = shard.map_or(&[][..], |shard| shard.ticket_keys());
        if keys.first() != self.tls.published.as_ref() {
            io.node.acceptor.set_ticket_keys(self.ownership.group, keys);
            self.tls.published = keys.first().cloned();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the share of one second, in percent, that bursts of `burst_us` get next to iterations of 10 µs.
    fn share(burst_us: u64, is_busy: bool, has_gated_packets: bool) -> u64 {
        let (mut budget, mut now_us, mut used_us) = (Budget::default(), 0, 0);
        while now_us < 1_000_000 {
            if budget.allows_burst(now_us, is_busy, has_gated_packets) {
                budget.record_burst(now_us, now_us + burst_us);
                (now_us, used_us) = (now_us + burst_us, used_us + burst_us);
            }
            now_us += 10;
        }
        used_us * 100 / now_us
    }

    #[test]
    fn handshakes_get_half_of_a_busy_worker_and_all_of_an_idle_one() {
        for burst_us in [200, 5_000] {
            assert!((45..=50).contains(&share(burst_us, true, false)), "{burst_us}");
            assert!(share(burst_us, false, false) >= 95, "{burst_us}");
        }
    }

    #[test]
    fn only_slow_bursts_wait_for_gated_packets() {
        assert!(share(200, false, true) >= 95);
        assert!(share(5_000, false, true) <= 50);
    }
}
