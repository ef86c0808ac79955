//! Repairs a register that Raft cannot, because its voters were rebuilt or restored from backups.
//!
//! **If all voters reach each other, a voter whose state no majority shares discards it,** provided that
//!
//! - a majority shares another state, and will therefore admit this voter; or
//! - no node holds connections. All voters then become blank, and create a new register.
//!
//! Discarding a state is as safe for Raft as losing a disk, so the delay only gives a lagging voter time to catch up.
//! A node that holds connections prevents a new register, because a lost view may have excluded it, and it would then
//! serve from an outdated state. Only an operator may end those connections.
//!
//! The nodes keep running, with the views and proposals of the old register. The new one supersedes them all, by
//! starting with empty views of higher epochs.
//!
//! No rule can keep a restored majority from deciding an epoch again before it meets the other voters. These rules
//! ensure only that the repair itself does no harm, and that it ends such a fork.

use std::fmt;

use contract::{Epoch, MAX_GROUPS};
use controlplane::NodeName;
use controlplane::register::Holder;

use crate::announcement::Announcement;
use crate::summary::Summary;

/// This allows for several elections.
const DISCARD_TICKS: u64 = 300;
/// The remedy for an obstacle can end connections, so it is reported only once it has lasted.
const OBSTACLE_TICKS: u64 = 1_000;
/// The time for which announcements may disagree after an ordinary change.
const SETTLE_TICKS: u64 = 100;

/// What prevents the voters from replacing a register that has lost its majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    Holder(NodeName),
    LearnerHolds,
    UnreachableNode,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const RESTART: &str = "to create a new register, which ends all connections, run `systemctl restart holdfast`";

        f.write_str("a majority of the voters lost their state; ")?;
        match self {
            Self::Holder(node) => write!(
                f,
                "{RESTART} on {node}; if no other node has served meanwhile, run `holdfast promote --force` there instead"
            ),
            Self::LearnerHolds => {
                write!(f, "{RESTART} on each node that is still a primary or a backup")
            }
            Self::UnreachableNode => f.write_str(
                "they create a new register once all nodes reach each other, so start or reconnect the unreachable \
                 peer, or remove it from the nodes' files",
            ),
        }
    }
}

/// The current announcements of the voters that this one reaches, starting with its own.
#[derive(Debug)]
pub(crate) struct Census<'a> {
    pub announced: Vec<(NodeName, &'a Announcement)>,
    /// The number of configured voters.
    pub voters: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Verdict {
    /// A voter is unreachable, or the cluster is new.
    #[default]
    Wait,
    /// A majority shares this voter's state.
    Shared,
    Discard,
    Blocked(Obstacle),
}

impl Census<'_> {
    /// Returns the epochs with which a new register starts, or `None` while a node may hold connections.
    pub fn first_epochs(&self) -> Option<[Epoch; MAX_GROUPS]> {
        // A pair that gains a witness holds connections, but none of its views came from a register.
        if self.has_history() && self.holder().is_some() {
            return None;
        }

        Some(std::array::from_fn(|group| {
            let known = self.summaries().map(|(_, summary)| summary.epochs[group]).max();
            // A node may have proposed the next epoch, and may yet learn that the old register accepted it.
            known.filter(|epoch| epoch.0 > 0).map_or(Epoch(0), |epoch| epoch.next().next())
        }))
    }

    fn verdict(&self) -> Verdict {
        if self.is_shared(self.announced[0].1) {
            return Verdict::Shared;
        }

        let is_complete = self.announced.len() == self.voters
            && self.summaries().all(|(_, summary)| summary.reaches_all);
        if !is_complete || !self.has_history() {
            return Verdict::Wait;
        }

        if self.announced.iter().any(|(_, other)| self.is_shared(other)) {
            return Verdict::Discard;
        }
        self.holder().map_or(Verdict::Discard, Verdict::Blocked)
    }

    /// Returns whether a majority votes with the state of `voter`.
    fn is_shared(&self, voter: &Announcement) -> bool {
        let sharing = self.announced.iter().filter(|(name, other)| {
            other.roster == voter.roster
                && other.roster.id_of(*name) == Some(other.id)
                && other.summary.digest == voter.summary.digest
                && !other.summary.is_behind
        });
        sharing.count() > self.voters / 2
    }

    fn has_history(&self) -> bool {
        self.announced.iter().any(|(_, voter)| !voter.roster.is_blank())
            || self.summaries().any(|(_, summary)| summary.knows_a_view())
    }

    fn holder(&self) -> Option<Obstacle> {
        match self.summaries().map(|(name, summary)| (summary.holder, name)).max()? {
            (Holder::Nobody, _) => None,
            (Holder::Unknown, _) => Some(Obstacle::UnreachableNode),
            (Holder::Peer, _) => Some(Obstacle::LearnerHolds),
            (Holder::ThisNode, name) => Some(Obstacle::Holder(name)),
        }
    }

    fn summaries(&self) -> impl Iterator<Item = (NodeName, Summary)> {
        self.announced.iter().map(|(name, voter)| (*name, voter.summary))
    }
}

/// Tracks how long a voter has been without a majority.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    verdict: Verdict,
    digest: u64,
    /// For how long neither the verdict nor the voter's state has changed.
    unchanged_ticks: u64,
    ticks_since_shared: Option<u64>,
}

impl Recovery {
    pub fn tick(&mut self, census: &Census<'_>) {
        let verdict = census.verdict();
        let digest = census.announced[0].1.summary.digest;
        let is_unchanged = verdict == self.verdict && digest == self.digest;

        self.unchanged_ticks = if is_unchanged { self.unchanged_ticks + 1 } else { 0 };
        self.ticks_since_shared = match verdict {
            Verdict::Shared => Some(0),
            _ => self.ticks_since_shared.map(|ticks| ticks + 1),
        };
        self.verdict = verdict;
        self.digest = digest;
    }

    pub fn expects_to_discard(&self) -> bool {
        self.verdict == Verdict::Discard
    }

    pub fn must_discard(&self) -> bool {
        self.expects_to_discard() && self.unchanged_ticks >= DISCARD_TICKS
    }

    pub fn was_recently_shared(&self) -> bool {
        self.ticks_since_shared.is_some_and(|ticks| ticks <= SETTLE_TICKS)
    }

    pub fn obstacle(&self) -> Option<Obstacle> {
        match self.verdict {
            Verdict::Blocked(obstacle) if self.unchanged_ticks >= OBSTACLE_TICKS => Some(obstacle),
            _ => None,
        }
    }
}
