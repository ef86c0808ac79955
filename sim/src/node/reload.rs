//! Passes new configurations to a process, as the daemon does.

use std::sync::Arc;

use controlplane::{Manifest, Need, Offer};
use crossbeam::channel::{Receiver, bounded};
use worker::{Query, Revision};

use super::Process;
use super::config::{config, identity, settings};
use crate::plan::Machine;
use crate::plan::misconfig::Misconfig;

impl Process {
    /// Reloads the machine's configuration. As in `holdfast reload`, the workers receive it before the members.
    pub fn reload(&mut self, machine: &Machine, misconfig: Option<Misconfig>, waits_for_all: bool) {
        let identity = identity(machine, self.incarnation, misconfig);
        let offer = Offer {
            source: machine.sizing.map(|_| Manifest::new(machine.source())),
            needs_switchover: machine.sizing != self.sizing,
            waits_for_all,
            ..Offer::new(identity.config, identity.content)
        };
        let groups = config(machine, self.incarnation, misconfig, &self.acceptor).groups;
        let mut receipts = Vec::new();
        for (group, workers) in groups.into_iter().zip(self.queries.chunks(self.workers.len())) {
            let worker::GroupConfig { shard: config, content, checks } = group;
            let settings = Arc::new(Revision { number: offer.number(), config, content, checks });
            for worker in workers {
                let (sender, receipt) = bounded(1);
                let sent = worker.try_send(Query::Settings(Arc::clone(&settings), sender));
                sent.expect("a plan's commands should fit in a worker's queue");
                receipts.push(receipt);
            }
        }
        self.loaded.push((offer.number(), machine.source()));
        self.reload = Some((offer, receipts));
    }

    pub(super) fn offer_reload(&mut self) {
        let is_known = |receipts: &[Receiver<()>]| receipts.iter().all(Receiver::is_full);
        if let Some((offer, _)) = self.reload.take_if(|(_, receipts)| is_known(receipts)) {
            self.members.iter().for_each(|member| drop(member.offer.replace(Some(offer.clone()))));
        }
    }

    /// Returns a need of any member. As in the daemon, approvals come first, and all wait for a reload in progress.
    #[must_use]
    pub fn need(&self) -> Option<Need> {
        let members = self.members.iter().filter(|_| self.reload.is_none());
        members.filter_map(|it| it.need.borrow().clone()).min_by_key(|need| *need != Need::Approval)
    }

    /// Reports to the members that need approval whether the connections fit `file`, which was loaded last.
    pub fn check_fit(&self, file: &Machine) {
        let misfit = (0..self.members.len()).find_map(|group| {
            let new = settings(file, group as u8);
            self.shards_of(group).find_map(|shard| shard.misfit(&new, &file.content))
        });
        let number = self.loaded.last().map_or(0, |(number, _)| *number);
        for member in self.members.iter().filter(|it| *it.need.borrow() == Some(Need::Approval)) {
            member.fit.set(Some(misfit.map_or(Ok(number), Err)));
        }
    }

    /// Returns whether all groups run the configuration with this source.
    #[must_use]
    pub fn runs(&self, source: &str) -> bool {
        let is_wanted = |number| self.loaded.iter().any(|it| it.0 == number && it.1 == source);
        (0..self.members.len()).all(|group| is_wanted(self.directive(group).settings))
    }

    /// Returns whether the node has given up all roles and takes no new ones.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        (0..self.members.len()).all(|it| self.members[it].is_drained.get() && !self.holds_state(it))
    }
}
