//! Remembers the shards when a role ends, and resumes them if this node later starts without a peer's state.

use std::sync::Arc;

use engine::shard::CommonState;
use engine::shard::Shard;

use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;
use crate::remembered::Latest;
use crate::replica::flood::logged_packets::LoggedPackets;
use crate::replica::primary::lost::LostConnections;
use crate::replica::shards::{Placement, Shards};
use crate::replica::{Replica, State};

/// The number of different first source ports, among which the incarnation selects one.
const MAX_STRIDES: u64 = 499;

/// The progress of a start from remembered shards.
pub(in crate::replica) struct Resuming {
    latest: Arc<Latest>,
    /// The shards that this worker has yet to create, in reverse order.
    pending: Vec<u16>,
}

impl<N: Nic> Replica<N> {
    /// Moves the shards to the group's store, unless they are invalid.
    pub(in crate::replica) fn remember_shards(&mut self, now_us: u64) {
        let store = self.mailbox.remembered();
        let Some(first) = self.stepper.shards.slots.first().filter(|_| !store.has_diverged())
        else {
            return;
        };

        let time = self.stepper.shards.time_of(first, now_us, self.state == State::Serving);
        store.set_latest(Latest { common: CommonState::of(&first.shard), time, at_us: now_us });
        for slot in self.stepper.shards.slots.drain(..) {
            store.insert(slot.shard, slot.settings);
        }
    }

    /// Turns a spare into the primary.
    pub(in crate::replica) fn start_fresh(&mut self, now_us: u64, io: &Io<N>) {
        let placement = Placement::own(io.workers);
        self.state = State::Applying { since_us: now_us, records: 0 };
        self.mailbox.remembered().set_diverged(false);

        // A backup that gets no snapshots starts from empty shards, so this node must too.
        if self.directive.logs.iter().flatten().any(|log| !log.carries_state) {
            self.mailbox.remembered().clear();
            return self.install_fresh_shards(placement, io);
        }

        let Some(latest) = self.mailbox.remembered().latest() else {
            self.install_fresh_shards(placement, io);
            // The backends may still have the connections of any earlier primary, and a pair forgets its epochs.
            let strides = 1 + (io.node.incarnation.0 % MAX_STRIDES) as u16;
            for slot in &mut self.stepper.shards.slots {
                slot.shard.skip_ports(strides);
            }
            return;
        };

        self.preallocated = None;
        let empty = Shards::fresh(io.index, placement, 0..0, &self.stepper.config);
        self.stepper.shards.replace(empty, &self.ledger);
        self.stepper.shards.logged_packets = LoggedPackets::new(self.flood.buffer.capacity());
        let all = io.ports.lan.local.layout.shards_of(self.stepper.ownership.group);
        let pending = all.rev().filter(|&shard| placement.worker_of(shard) == io.index).collect();
        self.resuming = Some(Resuming { latest, pending });
    }

    /// Resumes one shard per call, so that heartbeats are sent in between. Returns whether all are ready.
    pub(super) fn resume_shards(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        let Some(mut resuming) = self.resuming.take() else { return true };
        let age_us = now_us.saturating_sub(resuming.latest.at_us);
        if let Some(index) = resuming.pending.pop() {
            self.resume_shard(index, &resuming.latest, age_us);
            self.resuming = Some(resuming);
            return false;
        }

        self.stepper.shards.record_log_time(resuming.latest.time.plus_us(age_us));
        self.stepper.shards.resume_time_from_log(now_us);

        let slots = &self.stepper.shards.slots;
        let forwarded = slots.iter().map(|slot| slot.shard.forwarded().count() as u64).sum();
        let lost = slots.iter().map(|slot| slot.lost.count() as u64).sum();
        let event = Event::Resumed { forwarded, lost, age_us };
        io.events.emit_for_group(self.stepper.ownership.group, now_us, event);
        true
    }

    fn resume_shard(&mut self, index: u16, latest: &Latest, age_us: u64) {
        let remembered = self.mailbox.remembered().take(index, self.stepper.shards.known.current);
        let (mut shard, lost) = match remembered {
            Some(remembered) => remembered.resume(latest.time.plus_us(age_us), &latest.common),
            None => {
                let content = Arc::clone(&self.stepper.config.content);
                let mut shard = Shard::new(index, Arc::clone(&self.stepper.config.shard), content);
                latest.common.apply_to(&mut shard);
                (shard, Vec::new())
            }
        };
        shard.skip_ports(1);
        shard.membership().share_clients(&self.ledger);

        self.mailbox.set_owner(&shard);
        self.has_lost_connections |= !lost.is_empty();
        self.stepper.shards.insert(shard, &self.stepper.config.shard);
        if let Some(slot) = self.stepper.shards.slot_mut(index) {
            slot.lost = LostConnections::new(lost);
        }
    }
}
