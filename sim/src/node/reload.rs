//! Passes new configurations to a process, as the daemon does.

use std::sync::Arc;

use controlplane::{Manifest, Need, Offer};
use crossbeam::channel::{Receiver, bounded};
use engine::shard::Misfit;
use replication::Role;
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
        let receipts = self.pass_to_workers(machine, misconfig, offer.number());
        self.loaded.push((offer.number(), machine.source()));
        self.reload = Some((offer, receipts));
    }

    fn pass_to_workers(
        &self,
        machine: &Machine,
        misconfig: Option<Misconfig>,
        number: u64,
    ) -> Vec<Receiver<()>> {
        let groups = config(machine, self.incarnation, misconfig, &self.acceptor).groups;
        let mut receipts = Vec::new();
        for (group, workers) in groups.into_iter().zip(self.queries.chunks(self.workers.len())) {
            let worker::GroupConfig { shard: config, content, checks } = group;
            let settings = Arc::new(Revision { number, config, content, checks });
            for worker in workers {
                let (sender, receipt) = bounded(1);
                let sent = worker.try_send(Query::Settings(Arc::clone(&settings), sender));
                sent.expect("a plan's commands should fit in a worker's queue");
                receipts.push(receipt);
            }
        }
        receipts
    }

    pub(super) fn offer_reload(&mut self) {
        let is_known = |receipts: &[Receiver<()>]| receipts.iter().all(Receiver::is_full);
        if let Some((offer, _)) = self.reload.take_if(|(_, receipts)| is_known(receipts)) {
            self.members.iter().for_each(|member| drop(member.offer.replace(Some(offer.clone()))));
        }
    }

    #[must_use]
    pub fn is_reloading(&self) -> bool {
        self.reload.is_some() || self.members.iter().any(|member| member.offer.borrow().is_some())
    }

    /// Returns a member's need and its group. As in the daemon, restarts come last, and all wait for a reload.
    #[must_use]
    pub fn need(&self) -> Option<(usize, Need)> {
        let members = self.members.iter().enumerate().filter(|_| self.reload.is_none());
        let needs = members.filter_map(|(group, it)| Some((group, it.need.borrow().clone()?)));
        let is_drained = self.members[0].is_drained.get();
        needs
            .filter(|(_, need)| !(need.is_restart() && is_drained))
            .min_by_key(|(_, need)| need.is_restart())
    }

    /// Reports to the first group's member whether all connections fit `file`, which was loaded last.
    pub fn check_fit(&self, file: &Machine) {
        let misfit = (0..self.members.len()).find_map(|group| self.misfit(group, file));
        let number = self.loaded.last().map_or(0, |(number, _)| *number);
        self.members[0].fit.set(Some(misfit.map_or(Ok(number), Err)));
    }

    /// Meets a group's [`Need::Conversion`] to `target`.
    pub fn prepare_conversion(&self, group: usize, target: &Machine, number: u64) {
        let member = &self.members[group];
        member.need.take();
        self.pass_to_workers(target, None, number);
        member.fit.set(Some(self.misfit(group, target).map_or(Ok(number), Err)));
    }

    fn misfit(&self, group: usize, target: &Machine) -> Option<Misfit> {
        let new = settings(target, group as u8);
        self.shards_of(group).find_map(|shard| shard.misfit(&new, &target.content))
    }

    #[must_use]
    pub fn is_primary_of_any_group(&self) -> bool {
        (0..self.members.len()).any(|group| matches!(self.role(group), Role::Primary(_)))
    }

    /// Returns whether all groups run the configuration with this source.
    #[must_use]
    pub fn runs(&self, source: &str) -> bool {
        (0..self.members.len()).all(|group| self.source_of(group) == Some(source))
    }

    /// Returns the source of the configuration that a group runs.
    #[must_use]
    pub fn source_of(&self, group: usize) -> Option<&str> {
        let number = self.directive(group).settings;
        self.loaded.iter().find(|it| it.0 == number).map(|it| it.1.as_str())
    }

    /// Returns whether the node has given up all roles and takes no new ones.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        (0..self.members.len()).all(|it| self.members[it].is_drained.get() && !self.holds_state(it))
    }
}
