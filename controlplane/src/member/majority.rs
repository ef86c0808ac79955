//! The majority commit rule (`quorum` in the configuration): packets are released as soon as a majority of the in-sync
//! set holds their input. This module implements takeover and changes to the set under that rule.
//!
//! *Takeover.* A backup may lack part of the input that released packets depend on.
//!
//! 1. A backup that suspects the primary becomes *frozen*. It permanently closes the log sessions, stops confirming,
//!    and reports this in its heartbeats.
//! 2. Frozen backups in the same view exchange their log tails and apply the records that they are missing.
//! 3. A majority of n nodes is m = n/2 + 1. Once a backup has the tails of n - m other backups, it proposes the
//!    takeover. Any m nodes and any n - m + 1 nodes have at least one node in common, so the backup has the input for
//!    every released packet.
//!
//! The register is changed last, so a node with an incomplete log cannot win. A false suspicion costs the backup a
//! rejoin, because the primary removes frozen backups. A backup that cannot reach enough other backups waits (event
//! `awaits_others`). If the primary and so many backups have restarted that no node can supply the missing records, the
//! backup drops its state, and the service restarts without its relayed connections. It also does so after the
//! [holder timeout](super::holders).
//!
//! *Changes to the set.* At all times, a majority of the set stored in the register holds the input for every released
//! packet.
//!
//! - *Removal.* The workers are notified of the plan first. From then on, packets wait for a majority of the current
//!   set and for a majority of the remaining nodes. The change is proposed once a majority of the remaining nodes holds
//!   the input for all earlier packets, and both conditions apply until it is decided. All lost backups are removed in
//!   a single change: this node alone holds the whole log, whereas an intermediate set that includes some lost backups
//!   may not.
//! - *Addition.* The joining node holds the input for every released packet, so it can count toward any majority. It is
//!   added only after the other backups have confirmed the log up to its first watermark, because it does not retain
//!   earlier steps and could not supply them to other backups.

use arrayvec::ArrayVec;
use contract::{MAX_PEERS, Majority, PeerLog, Votes, majority_of};

use crate::identity::NodeId;

use super::decision::{Decision, Intent};
use super::partners::LostBackups;
use super::{Activity, Context, Facts, Partner, Serving};

/// A primary's plan to remove backups, which has not been proposed or not been decided yet.
#[derive(Debug, Clone, Copy)]
struct RemovalPlan {
    /// Uniquely identifies this plan.
    number: u32,
    lost: LostBackups,
}

#[derive(Debug, Default)]
pub(super) struct Removals {
    plan: Option<RemovalPlan>,
    plans: u32,
}

impl Removals {
    /// Plans the removal of the `lost` backups, and proposes it once a majority of the remaining nodes holds the input
    /// for all released packets.
    pub fn prepare(
        &mut self,
        context: &Context<'_>,
        serving: Serving,
        lost: LostBackups,
    ) -> Option<Decision> {
        let Some(plan) = self.plan.filter(|plan| plan.lost.has_same_nodes(lost)) else {
            self.plans += 1;
            self.plan = Some(RemovalPlan { number: self.plans, lost });
            return None;
        };

        let rest = serving.backups.iter().filter(|partner| !lost.has(*partner));
        let is_ready = context.report.removal_ready == plan.number;
        is_ready.then(|| Decision::Propose(rest.collect(), Intent::Remove { lost }))
    }

    pub fn clear(&mut self) {
        self.plan = None;
    }

    /// Returns the number of the current removal plan, or 0 if there is none.
    pub fn number(&self) -> u32 {
        self.plan.map_or(0, |plan| plan.number)
    }

    /// Returns the sets in which the confirmations of `partner` count toward a majority.
    pub fn votes(&self, serving: Serving, partner: Partner, required: bool) -> Votes {
        let in_sync = serving.backups.get(partner.index).is_some();
        let removing = matches!(serving.activity, Activity::Removing { .. });
        match (in_sync, required) {
            (true, _) => {
                let leaves = self.plan.is_some_and(|plan| plan.lost.has(partner));
                Votes { now: true, next: !leaves }
            }
            (false, true) => Votes { now: removing, next: true },
            (false, false) => Votes::NONE,
        }
    }
}

impl Facts<'_> {
    /// Returns how many other backups must send their log tails before a backup may take over.
    pub fn tails_needed(&self) -> usize {
        let nodes = self.view.in_sync.len();
        if self.config.by_majority { nodes.saturating_sub(majority_of(nodes)) } else { 0 }
    }

    /// Returns how many more log tails this backup needs.
    pub fn missing_tails(&self, primary: Partner) -> usize {
        let others = self.other_backups(primary);
        let received = others.iter().filter(|node| self.has_sent_tail(node)).count();
        self.tails_needed().saturating_sub(received)
    }

    fn other_backups(&self, primary: Partner) -> ArrayVec<NodeId, MAX_PEERS> {
        let view = self.view;
        let others = view.in_sync.iter().filter(|node| **node != self.me && **node != primary.id);
        others.copied().take(MAX_PEERS).collect()
    }

    /// Returns whether the backup `node` has sent its entire log tail in the current view.
    fn has_sent_tail(&self, node: &NodeId) -> bool {
        let peer = self.peers.index_of(node.name);
        let id = peer.and_then(|index| self.peers[index].id());
        let epoch = peer.and_then(|index| self.report.exchanged[index.as_usize()]);
        id == Some(*node) && epoch == Some(self.view.epoch)
    }

    /// Returns whether the primary and so many backups are lost that no node can supply the missing records.
    pub fn is_unrecoverable(&self, primary: Partner) -> bool {
        let can_supply = |node: &NodeId| {
            self.has_sent_tail(node) || !self.tenure.holders.has_lost_state(self, node)
        };
        let others = self.other_backups(primary);
        self.tenure.holders.has_lost_state(self, &primary.id)
            && others.iter().filter(|node| can_supply(node)).count() < self.tails_needed()
    }

    /// Describes what this backup is waiting for, or returns `None` if it is not frozen.
    pub fn frozen_reason(&self) -> Option<String> {
        let needed = self.tails_needed();
        let what =
            "the primary is suspected to have failed; waiting for log tails before taking over";
        self.role.frozen_since_us.map(|_| {
            format!("{what}: needed from {needed} of the other backups in the in-sync set")
        })
    }

    /// Returns the part of a backup's directive that concerns the majority commit rule.
    pub fn majority_directive(&self, primary: Partner) -> Majority {
        let mut tails = [None; MAX_PEERS];
        if !self.role.is_frozen() {
            return Majority::NONE;
        }
        let view = self.view;
        for node in self.other_backups(primary) {
            let Some(index) = self.peers.index_of(node.name) else { continue };
            let peer = &self.peers[index];
            let exchanges = &self.peers.exchanges;
            let agrees = peer.heartbeat().is_some_and(|beat| {
                beat.frozen && beat.view.epoch == view.epoch && exchanges.is_ready(index, beat)
            });
            if peer.id() == Some(node) && agrees {
                tails[index.as_usize()] = Some(PeerLog {
                    epoch: view.epoch,
                    incarnation: node.incarnation,
                    workers: primary.workers,
                    link: peer.link(),
                    required: false,
                    carries_state: false,
                    votes: Votes::NONE,
                    forward_secret: exchanges.applies(index, peer.heartbeat()),
                });
            }
        }
        Majority { removal: 0, frozen: true, tails }
    }
}
