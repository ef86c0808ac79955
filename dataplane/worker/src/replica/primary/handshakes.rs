//! Queues the TLS handshake steps that the shards request, logs their results, and keeps the ticket keys current.
//!
//! A step stays pending in its shard until its result is logged. A result can therefore always be dropped: if the step
//! is still needed, whichever node is the primary queues it again.

use engine::settings::ServiceSettings;
use engine::shard::Input;
use engine::tls::{HandshakeId, HandshakeResult, TicketKey};
use handshake::{Completed, StepQueue};

use crate::io::Io;
use crate::nic::Nic;

use crate::replica::encoding::TIME_BYTES;
use crate::replica::stepper::{Now, Stepper};
use crate::replica::{Replica, State};

/// Identifies a step within a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag {
    group: u8,
    shard: u16,
    id: HandshakeId,
}

/// Returns all indices below `count`, starting at `first`.
pub(crate) fn rotation(first: usize, count: usize) -> impl Iterator<Item = usize> {
    (first..count).chain(0..first.min(count))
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
    pub fn configure(&mut self, services: &[ServiceSettings]) {
        self.is_used |= services.iter().any(|service| service.tls.is_some());
    }

    /// Queues the most urgent step of the next shard that has one. Returns false if there is none.
    pub(crate) fn submit<N: Nic>(
        &mut self,
        stepper: &Stepper<N>,
        queue: &mut StepQueue<Tag>,
    ) -> bool {
        let (group, slots) = (stepper.ownership.group, &stepper.shards.slots);
        let next = rotation(self.next_shard, slots.len()).find_map(|index| {
            let shard = Some(&slots[index].shard).filter(|shard| shard.tls().has_handshake())?;
            let mut tags =
                shard.tls().pending_handshakes().map(|id| Tag { group, shard: shard.index(), id });
            let tag = tags.find(|tag| !queue.contains(tag))?;
            Some((index, tag, shard.tls().handshake_request(tag.id)?))
        });
        let Some((index, tag, request)) = next else { return false };
        self.next_shard = index + 1;
        queue.submit(tag, request)
    }

    /// Returns the index of the shard that stores the group's ticket keys, if this worker has it.
    fn ticket_shard<N: Nic>(&self, stepper: &Stepper<N>, io: &Io<N>) -> Option<usize> {
        let first = io.ports.lan.local.layout.shards_of(stepper.ownership.group).start;
        stepper.shards.index_of(first).filter(|_| self.is_used)
    }

    /// Logs a new ticket key if the current one is due for rotation.
    pub(super) fn rotate_ticket_key<N: Nic>(
        &self,
        stepper: &mut Stepper<N>,
        now: Now,
        io: &mut Io<N>,
    ) {
        let Some(index) = self.ticket_shard(stepper, io) else { return };
        let newest = stepper.shards.slots[index].shard.tls().ticket_keys().first();
        if newest.is_none_or(|key| now.shard.since_us(key.added_at) >= TicketKey::ROTATION_US)
            && let Some(secret) = io.node.acceptor.new_ticket_secret()
        {
            stepper.log_and_step(index, now, Input::TicketKey(&secret), io);
        }
    }

    /// Shares the group's ticket keys with all workers of this node, or withdraws them if the shard is gone.
    pub(in crate::replica) fn publish_ticket_keys<N: Nic>(
        &mut self,
        stepper: &Stepper<N>,
        io: &Io<N>,
    ) {
        let shard = self.ticket_shard(stepper, io).map(|index| &stepper.shards.slots[index].shard);
        let keys = shard.map_or(&[][..], |shard| shard.tls().ticket_keys());
        if keys.first() != self.published.as_ref() {
            io.node.acceptor.set_ticket_keys(stepper.ownership.group, keys);
            self.published = keys.first().cloned();
        }
    }
}

impl<N: Nic> Replica<N> {
    pub(crate) fn may_log_handshakes(&self) -> bool {
        self.state == State::Serving
            && self.stepper.ownership.serves()
            && !self.is_quiescing()
            && !self.reload.is_due
    }

    /// Logs the results for this group, and drops those that are outdated. Returns whether any was logged.
    pub(crate) fn finish_handshakes(
        &mut self,
        queue: &mut StepQueue<Tag>,
        now_us: u64,
        io: &mut Io<N>,
    ) -> bool {
        let mut has_logged = false;
        queue.collect(|tag, Completed { request, result }| {
            // The first result ignores the work budget, so that other work cannot starve handshakes.
            if tag.group != self.stepper.ownership.group
                || has_logged && self.stepper.shards.budget.is_spent()
            {
                return false;
            }
            let index = self.stepper.shards.index_of(tag.shard).filter(|&index| {
                self.state == State::Serving
                    && self.stepper.shards.slots[index].shard.tls().awaits_handshake(request)
            });
            let Some(index) = index else { return true };
            if !self.may_log_handshakes()
                || !self.stepper.has_capacity(
                    index,
                    TIME_BYTES + HandshakeResult::MAX_LEN,
                    true,
                    io,
                )
            {
                return false;
            }
            let now = self.stepper.now(now_us);
            has_logged = true;
            self.stepper.log_and_step(index, now, Input::Handshake(result), io)
        });
        if has_logged {
            self.stepper.end_batch(io);
            self.stepper.log.send(now_us, io);
        }
        has_logged
    }
}
