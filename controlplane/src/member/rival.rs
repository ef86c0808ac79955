//! Notices another primary whose heartbeats do not arrive, by its announcements of the VIPs.
//!
//! Any host can announce a VIP by mistake, so that counts only against a primary that cannot confirm its role.
//!
//! | this primary | reaction |
//! |---|---|
//! | lacks the majority of a binding register | its lease lapses at once, and the next announcement makes it a spare |
//! | is promoted, or is the lower-ranked node of a pair without a fence | becomes a spare if the announcements last |
//!
//! A spare starts again once the announcements have ended, if the register allows it.

use super::timing::LISTEN_US;
use super::{Context, Facts, Phase};

#[derive(Debug, Default)]
pub(super) struct Rival {
    seen: Option<Sighting>,
}

/// A series of announcements.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    first_us: u64,
    last_us: u64,
}

impl Rival {
    /// `confirmed_us` is the last time at which no other node can have been the primary.
    pub fn update(&mut self, context: &Context<'_>, confirmed_us: u64) {
        let is_backed = context.is_binding() && context.quorum.has_majority && self.seen.is_none();
        // A peer that reports itself as deaf does not serve this group, but it may announce a shared VIP for another.
        let recent_us = context.now_us.saturating_sub(context.config.detection_ceiling_us);
        let applies = matches!(context.phase, Phase::Primary(_))
            && context.may_be_missed()
            && !context.peers.has_ignored_since(recent_us)
            && !context.has_fence
            && !is_backed;

        // The previous primary may announce the VIPs until it notices the takeover.
        let since_us = confirmed_us.max(context.role.since_us + LISTEN_US);
        let announced_us = context.announced_us().filter(|at_us| applies && *at_us > since_us);
        self.seen = announced_us.map(|last_us| {
            let series = self.seen.filter(|seen| last_us <= seen.last_us + LISTEN_US);
            Sighting { first_us: series.map_or(last_us, |seen| seen.first_us), last_us }
        });
    }

    pub fn is_seen(&self) -> bool {
        self.seen.is_some()
    }
}

impl Context<'_> {
    /// Returns when another host last claimed a VIP.
    pub fn announced_us(&self) -> Option<u64> {
        self.report.served_elsewhere_us.max(self.report.conflict_us)
    }
}

impl Facts<'_> {
    /// Returns whether this primary must leave the service to a rival.
    pub fn must_yield(&self) -> bool {
        let Some(Sighting { first_us, last_us }) = self.tenure.rival.seen else { return false };

        // If the other node cannot confirm its role either, it has gone silent by then.
        let lasts = last_us > first_us + LISTEN_US;
        if self.role.is_promoted() {
            return lasts;
        }
        if !self.is_binding() {
            return lasts && !self.peers.outranks_first_peer();
        }

        // While this node is silent, no announcement can be an echo of its own.
        let delay_us = self.config.detection_ceiling_us;
        self.tenure.silence.is_some_and(|silence| last_us > silence.since_us + delay_us)
    }
}
