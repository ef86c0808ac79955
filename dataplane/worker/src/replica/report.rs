//! Builds the report that a worker sends to the main worker at the end of each iteration.

use contract::MAX_PEERS;

use super::backup::apply::Fault;
use super::log::channel::Channel;
use super::log::transfer::StateTransfer;
use super::{Replica, State};
use crate::io::Io;
use crate::mailbox::WorkerReport;
use crate::nic::Nic;

impl<N: Nic> Replica<N> {
    pub fn report(&self, io: &Io<N>) -> WorkerReport {
        let log = &self.stepper.log;
        let all_open = log.channels.iter().all(|channel| channel.session.is_open());
        let shards_held =
            if self.follower.incoming.is_idle() { self.stepper.shards.slots.len() } else { 0 };
        let refused_log = matches!(self.follower.fault, Some(Fault::Refused { .. }))
            || log.channels.iter().any(|channel| channel.session.is_out_of_sync());

        // A transfer is settled once the joining node also has the log of all packets that were
        // released without its confirmation.
        let joiner = log.joiner();
        let settled = joiner.is_some_and(|(transfer, channel)| {
            let is_confirmed =
                |lsn| lsn <= channel.progress.confirmed() && log.all_have_reached(lsn);
            transfer.settles_at().is_some_and(is_confirmed)
        });
        let transfer_complete = joiner
            .is_some_and(|(transfer, channel)| transfer.is_complete(channel.session.confirmed()));

        let majority = self.directive.majority;
        let frozen =
            self.state == State::Following && majority.frozen && self.follower.fault.is_none();
        let may_remove = match self.state {
            State::Serving => log.may_remove_backups(),
            // No packet has been released yet, so removal is safe. A node that is silent after a
            // stall can start serving only once its failed backup has been removed.
            State::Ready => true,
            _ => false,
        };

        WorkerReport {
            unconfirmed_since_us: self.unconfirmed_since_us(),
            first_packet_us: self.takeover.first_packet_us,
            last_kick_us: self.takeover.last_kick_us,
            session_open: match self.state {
                State::Joining | State::Following => all_open && self.follower.fault.is_none(),
                State::Serving => all_open,
                State::Spare | State::Applying { .. } | State::Ready => false,
            },
            shards_held: u16::try_from(shards_held).unwrap_or(u16::MAX),
            has_role: self.state != State::Spare,
            transfer_complete,
            settled: transfer_complete && settled,
            quiesce_id: self.completed_quiesce(io),
            removal_ready: if may_remove { majority.removal } else { 0 },
            exchanged: if frozen { log.exchanged() } else { [None; MAX_PEERS] },
            transfer_failed: log.transfer.as_ref().is_some_and(StateTransfer::has_failed),
            transferred_bytes: joiner.map_or(0, |(_, channel)| channel.session.confirmed_bytes()),
            refused_log,
            log_applied: log.is_applied(),
            mismatch: match self.follower.fault {
                Some(Fault::Mismatch(mismatch)) => Some(mismatch),
                _ => None,
            },
        }
    }

    /// Returns, for each peer, the time since which this node has been waiting for its confirmation.
    fn unconfirmed_since_us(&self) -> [Option<u64>; MAX_PEERS] {
        let mut since_us = [None; MAX_PEERS];
        let outgoing = self.stepper.log.channels.iter().filter(|_| self.state == State::Serving);
        for Channel { peer, session, .. } in outgoing {
            since_us[peer.as_usize()] = session.unconfirmed_since_us();
        }
        since_us
    }
}
