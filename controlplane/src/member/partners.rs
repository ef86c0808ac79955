//! The nodes that share a log with this one.

use arrayvec::ArrayVec;
use contract::{Epoch, MAX_PEERS, PeerIndex};

use crate::events::Removal;
use crate::identity::{NodeId, NodeName};

use super::Context;

/// The remote endpoint of a log: a backup or joining node on the primary, and the primary on those nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Partner {
    pub id: NodeId,
    pub index: PeerIndex,
    pub workers: u16,
    /// The epoch in which the log between the two nodes started.
    pub log: Epoch,
    /// Whether the log started with a state transfer.
    pub state_transferred: bool,
    /// When the node became a partner in its current role.
    pub since_us: u64,
}

impl Context<'_> {
    /// Returns the peer's current incarnation as the partner for a log that starts in epoch `log`, or `None` while a
    /// key exchange with the peer is incomplete.
    pub fn partner_at(&self, index: PeerIndex, log: Epoch) -> Option<Partner> {
        let (id, beat) = (self.peers[index].id()?, self.peers[index].heartbeat()?);
        let (workers, since_us) = (beat.workers, self.now_us);
        let partner = Partner { id, index, workers, log, state_transferred: false, since_us };
        self.peers.exchanges.is_ready(index, beat).then_some(partner)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Partners([Option<Partner>; MAX_PEERS]);

impl Partners {
    pub fn iter(&self) -> impl Iterator<Item = Partner> {
        self.0.into_iter().flatten()
    }

    pub fn get(&self, index: PeerIndex) -> Option<Partner> {
        self.0.get(index.as_usize()).copied().flatten()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }

    pub fn with(mut self, partner: Partner) -> Partners {
        self.0[partner.index.as_usize()] = Some(partner);
        self
    }

    pub fn without(mut self, partner: Partner) -> Partners {
        self.0[partner.index.as_usize()] = None;
        self
    }

    /// Returns the same partners in a role that began at `since_us`.
    pub fn since(self, since_us: u64) -> Partners {
        self.iter().map(|partner| Partner { since_us, ..partner }).collect()
    }

    pub fn ids(&self) -> ArrayVec<NodeId, MAX_PEERS> {
        self.iter().map(|partner| partner.id).collect()
    }
}

impl FromIterator<Partner> for Partners {
    fn from_iter<I: IntoIterator<Item = Partner>>(partners: I) -> Partners {
        partners.into_iter().fold(Partners::default(), Partners::with)
    }
}

/// Backups to remove from the in-sync set, each with its reason.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LostBackups([Option<(Partner, Removal)>; MAX_PEERS]);

impl LostBackups {
    pub fn one(partner: Partner, removal: Removal) -> LostBackups {
        LostBackups::default().with(partner, removal)
    }

    fn with(mut self, partner: Partner, removal: Removal) -> LostBackups {
        self.0[partner.index.as_usize()] = Some((partner, removal));
        self
    }

    pub fn iter(self) -> impl Iterator<Item = (Partner, Removal)> {
        self.0.into_iter().flatten()
    }

    pub fn is_empty(self) -> bool {
        self.iter().next().is_none()
    }

    pub fn has(self, partner: Partner) -> bool {
        self.iter().any(|(lost, _)| lost.index == partner.index)
    }

    pub fn first(self) -> Option<NodeName> {
        self.iter().next().map(|(partner, _)| partner.id.name)
    }

    /// Returns whether any of the backups is unresponsive on all paths and so may have taken over.
    pub fn has_unresponsive(self) -> bool {
        self.iter().any(|(_, removal)| removal == Removal::AllPathsSilent)
    }

    pub fn has_same_nodes(self, other: LostBackups) -> bool {
        let indices = |lost: LostBackups| lost.0.map(|lost| lost.is_some());
        indices(self) == indices(other)
    }
}

impl FromIterator<(Partner, Removal)> for LostBackups {
    fn from_iter<I: IntoIterator<Item = (Partner, Removal)>>(lost: I) -> LostBackups {
        lost.into_iter()
            .fold(LostBackups::default(), |all, (partner, reason)| all.with(partner, reason))
    }
}
