//! Passes new configurations to a process, as the daemon does.

use std::sync::Arc;

use controlplane::{Offer, Origin, Target, Ticket};
use crossbeam::channel::{Receiver, bounded};
use worker::{LoadedSettings, Query};

use super::Process;
use super::config::{config, identity, settings};
use crate::plan::Machine;
use crate::plan::misconfig::Misconfig;

impl Process {
    /// Offers the machine's configuration. As in `holdfast reload`, the workers receive it before the control plane.
    pub fn offer(&mut self, machine: &Machine, misconfig: Option<Misconfig>, origin: Origin) {
        let identity = identity(machine, self.incarnation, misconfig);
        let offer = Offer {
            source: identity.source,
            needs_switchover: machine.sizing != self.sizing,
            ..Offer::new(identity.config, identity.content)
        };
        let receipts = self.pass_to_workers(machine, misconfig, offer.number());
        self.loaded.push((offer.number(), machine.clone()));
        self.request_after(receipts, move |node, now_us| node.offer(now_us, offer, origin));
    }

    fn pass_to_workers(
        &self,
        machine: &Machine,
        misconfig: Option<Misconfig>,
        number: u64,
    ) -> Vec<Receiver<()>> {
        let groups =
            config(machine, self.incarnation, misconfig, &self.acceptor, &self.check_queue).groups;
        let mut receipts = Vec::new();
        for (group, workers) in groups.into_iter().zip(self.queries.chunks(self.workers.len())) {
            let worker::GroupConfig { shard: config, content, checks } = group;
            let settings = Arc::new(LoadedSettings { number, config, content, checks });
            for worker in workers {
                let (sender, receipt) = bounded(1);
                worker.send(Query::Settings(Arc::clone(&settings), sender));
                receipts.push(receipt);
            }
        }
        receipts
    }

    /// Executes [`controlplane::Action::CheckFit`]. `machine` has the configuration that `target` names.
    pub fn check_fit(&self, ticket: Ticket, target: &Target, machine: &Machine) {
        let receipts = match target {
            Target::Offer(_) => Vec::new(),
            Target::Peer(peer) => self.pass_to_workers(machine, None, peer.number()),
        };
        let misfit = (0..self.control.groups.len()).find_map(|group| {
            let new = settings(machine, group as u8);
            self.shards_of(group).find_map(|shard| shard.misfit(&new, &machine.content))
        });
        let outcome = misfit.map_or(Ok(()), |misfit| Err(misfit.to_string()));
        self.request_after(receipts, move |node, now_us| node.respond(now_us, ticket, outcome));
    }

    /// Returns the configuration with this settings number.
    ///
    /// # Panics
    /// Panics if the process has not loaded it.
    #[must_use]
    pub fn loaded(&self, number: u64) -> &Machine {
        let found = self.loaded.iter().find(|(known, _)| *known == number);
        &found.expect("the control plane should name only loaded configurations").1
    }

    /// Returns the configuration that a group runs.
    #[must_use]
    pub fn running(&self, group: usize) -> &Machine {
        self.loaded(self.directive(group).settings)
    }
}
