//! The backup role: confirms the received log and then applies it. Also receives the shards while the node is joining.

pub(super) mod apply;
pub(super) mod joining;
pub(super) mod resuming;
mod takeover;

use self::apply::{Fault, apply_channel};
use self::joining::RestoreContext;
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
        self.log.send(now_us, io);
        let applied = self.apply(now_us, RECORDS_PER_ITERATION, io);
        if self.publish_staleness(now_us, io) {
            self.publish_ticket_keys(io);
        }
        if self.directive.majority.frozen && self.fault.is_none() {
            self.log.send_tails();
        }
        applied > 0
    }

    /// Applies up to `max` received records and returns the number applied. After a fault, no further records are
    /// applied or confirmed.
    pub fn apply(&mut self, now_us: u64, max: u64, io: &mut Io<N>) -> u64 {
        if self.fault.is_some() {
            return 0;
        }
        let mut applied = 0;
        // Resolve the clients' MAC addresses from this node's own address, to reply without delay after a takeover.
        let silent = self.ownership.is_silent();
        let segments_before = io.counters.segments_applied;
        let (channels, shards) = (&mut self.log.channels, &mut self.shards);
        shards.applied_us = now_us;
        shards.budget.renew();
        for index in 0..channels.len() {
            match apply_channel(channels, index, shards, max - applied, &mut io.counters) {
                Ok((records, remote)) => {
                    applied += records;
                    if let Some(remote) = remote.filter(|_| !silent) {
                        io.ports.lan.warm_up(now_us, remote, &mut io.counters);
                    }
                }
                Err(fault) => {
                    self.fail(now_us, fault, io);
                    break;
                }
            }
        }
        if self.flood_buffer.is_enabled() && io.counters.segments_applied > segments_before {
            self.mailbox.record_clients_logged(now_us);
        }
        applied
    }

    /// Runs one iteration as a joining node. Returns whether any work was done.
    pub fn join(&mut self, now_us: u64, io: &mut Io<N>) -> bool {
        self.expand_references(now_us);
        self.log.send(now_us, io);
        if self.fault.is_some() {
            return false;
        }
        self.shards.applied_us = now_us;
        let (config, counters) = (&self.config, &mut io.counters);
        let context = RestoreContext { config, mailbox: &self.mailbox, ledger: &self.ledger };
        let admitted =
            self.incoming.poll(&mut self.log.channels, &mut self.shards, &context, counters);
        admitted.unwrap_or_else(|fault| {
            self.fail(now_us, fault, io);
            true
        })
    }

    fn expand_references(&mut self, now_us: u64) {
        for Channel { session, log, .. } in &mut self.log.channels {
            session.expand(now_us, log, |origin, out| self.flood_buffer.read(origin, out));
        }
    }

    fn fail(&mut self, now_us: u64, fault: Fault, io: &mut Io<N>) {
        self.fault = Some(fault);
        self.log.close();
        let event = match fault {
            Fault::Mismatch(mismatch) => {
                self.mailbox.remembered().set_diverged(true);
                Event::DigestMismatch(mismatch)
            }
            Fault::Refused { shard, reason } => Event::RecordRefused { shard, reason },
        };
        io.events.emit_for_group(self.ownership.group, now_us, event);
    }

    /// Emits an event if the switch does not appear to flood client frames. Runs on a backup's main worker.
    pub fn check_flooding(&mut self, now_us: u64, io: &mut Io<N>) {
        if !self.flood_buffer.is_enabled() || self.state != State::Following {
            return;
        }
        let (received_us, logged_us) = self.mailbox.clients_seen_and_logged();
        // A node that has lost its LAN receives nothing, whether or not the switch floods.
        if self.directive.probe_lan {
            self.flooding.ignore_until(logged_us);
        } else if self.flooding.update(received_us, logged_us) {
            io.events.emit_for_group(self.ownership.group, now_us, Event::NotFlooded);
        }
    }
}
