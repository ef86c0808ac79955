//! Applies the received log and snapshots, until that fails.

use std::sync::Arc;

use engine::ledger::Ledger;

use super::apply::{Fault, apply_channel};
use super::joining::{IncomingShards, RestoreContext};
use crate::events::Event;
use crate::io::Io;
use crate::mailbox::Mailbox;
use crate::nic::Nic;
use crate::replica::Stepper;

/// The progress of a node that follows a primary's log. It starts over when the role ends.
#[derive(Default)]
pub(crate) struct Follower {
    /// Set if the log could not be applied.
    pub fault: Option<Fault>,
    /// Shard time is derived from the log rather than from the local clock.
    pub uses_log_time: bool,
    pub incoming: IncomingShards,
}

impl Follower {
    /// Applies up to `max` received records and returns the number applied. After a fault, no further records are
    /// applied or confirmed.
    pub fn apply<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        mailbox: &Mailbox,
        now_us: u64,
        max: u64,
        io: &mut Io<N>,
    ) -> u64 {
        if self.fault.is_some() {
            return 0;
        }
        let mut applied = 0;
        // Resolve the clients' MAC addresses from this node's own address, to reply without delay after a takeover.
        let silent = stepper.ownership.is_silent();
        let segments_before = io.counters.segments_applied;
        let (channels, shards) = (&mut stepper.log.channels, &mut stepper.shards);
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
                    self.fail(stepper, mailbox, now_us, fault, io);
                    break;
                }
            }
        }
        if io.node.ingress.flood_limits().is_some()
            && io.counters.segments_applied > segments_before
        {
            mailbox.record_clients_logged(now_us);
        }
        applied
    }

    /// Continues to restore the shards that the primary sends. Returns whether any work was done.
    pub fn restore<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        mailbox: &Mailbox,
        ledger: &Arc<Ledger>,
        now_us: u64,
        io: &mut Io<N>,
    ) -> bool {
        if self.fault.is_some() {
            return false;
        }

        let Stepper { config, shards, log, .. } = stepper;
        shards.applied_us = now_us;
        let context = RestoreContext { config, mailbox, ledger };
        let admitted = self.incoming.poll(&mut log.channels, shards, &context, &mut io.counters);
        admitted.unwrap_or_else(|fault| {
            self.fail(stepper, mailbox, now_us, fault, io);
            true
        })
    }

    fn fail<N: Nic>(
        &mut self,
        stepper: &mut Stepper<N>,
        mailbox: &Mailbox,
        now_us: u64,
        fault: Fault,
        io: &mut Io<N>,
    ) {
        self.fault = Some(fault);
        stepper.log.close();
        let event = match fault {
            Fault::Mismatch(mismatch) => {
                mailbox.remembered().set_diverged(true);
                Event::DigestMismatch(mismatch)
            }
            Fault::Refused { shard, reason } => Event::RecordRefused { shard, reason },
        };
        io.events.emit_for_group(stepper.ownership.group, now_us, event);
    }
}
