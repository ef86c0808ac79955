//! The backup role: confirms the received log and then applies it. Also receives the shards while the node is joining.

pub(super) mod apply;
pub(super) mod follower;
pub(super) mod joining;
pub(super) mod resuming;
mod takeover;

use super::log::channel::Channel;
use super::{RECORDS_PER_ITERATION, Replica, State};
use crate::events::Event;
use crate::io::Io;
use crate::nic::Nic;

impl<N: Nic> Replica<N> {
    /// Runs one iteration as a backup. Returns whether any work was done.
    pub fn follow(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        self.expand_references(now_us);
        // Confirm first, because a record is safe as soon as it has been received, even before it is applied.
        self.stepper.log.send(now_us, io);

        let Replica { follower, stepper, mailbox, .. } = self;
        let applied = follower.apply(stepper, mailbox, now_us, RECORDS_PER_ITERATION, io);
        if self.marks.publish(&self.stepper, self.decisions.held(), now_us, io) {
            self.tls.publish_ticket_keys(&self.stepper, io);
        }
        if self.directive.majority.frozen && self.follower.fault.is_none() {
            self.stepper.log.send_tails();
        }
        applied > 0
    }

    /// Runs one iteration as a joining node. Returns whether any work was done.
    pub fn join(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        self.expand_references(now_us);
        self.stepper.log.send(now_us, io);
        self.follower.restore(&mut self.stepper, &self.mailbox, &self.ledger, now_us, io)
    }

    fn expand_references(&mut self, now_us: u64) {
        for Channel { session, log, .. } in &mut self.stepper.log.channels {
            session.expand(now_us, log, |origin, out| self.flood.buffer.read(origin, out));
        }
    }

    /// Emits an event if the switch does not appear to flood client frames. Runs on a backup's main worker.
    pub fn check_flooding(&mut self, now_us: u64, io: &mut Io<N>) {
        if !self.flood.buffer.is_enabled() || self.state != State::Following {
            return;
        }
        let (received_us, logged_us) = self.mailbox.clients_seen_and_logged();
        // A node that has lost its LAN receives nothing, whether or not the switch floods.
        if self.directive.probe_lan {
            self.flood.detector.ignore_until(logged_us);
        } else if self.flood.detector.update(received_us, logged_us) {
            io.events.emit_for_group(self.stepper.ownership.group, now_us, Event::NotFlooded);
        }
    }
}
