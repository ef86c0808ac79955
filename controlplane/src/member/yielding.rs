//! Keeps the groups together during a [configuration change](super::reconfigure).
//!
//! Only the first group decides on a change. A node that must restart for it first *yields* its other groups to the
//! first group's primary, and converts them to whatever configuration that node runs. No group depends on a node's own
//! file, so a fault or another edit during a change cannot leave the groups with different configurations.

use std::sync::Arc;

use contract::PeerIndex;

use crate::events::Event;
use crate::register::Register;
use crate::status::SwitchoverBy;

use super::{Member, Need, Phase, PrimaryConfig, Serving};

/// The delay before another attempt. It doubles with each failure, because an attempt can pause clients.
const RETRY_US: u64 = 1_000_000;
const MAX_DOUBLINGS: u32 = 8;

#[derive(Debug)]
pub(super) struct Yield {
    pub to: PeerIndex,
    /// The digests of that peer's configuration.
    digests: [[u8; 32]; 2],
    source: Option<Arc<str>>,
    /// Whether the workers have that configuration, and the connections fit it.
    is_approved: bool,
    not_before_us: u64,
    failures: u32,
    pub failure: Option<String>,
}

impl Yield {
    pub fn approve(&mut self, number: u64) {
        self.is_approved = super::reload::number_of(self.digests) == number;
    }

    /// Returns the digests of the configuration to which a switchover to this peer converts the state.
    pub fn target(&self, index: PeerIndex) -> Option<[[u8; 32]; 2]> {
        (self.is_approved && self.to == index).then_some(self.digests)
    }
}

impl<R: Register> Member<R> {
    /// Tracks the peer to which this group must move, and fetches its configuration if that differs.
    pub(super) fn prepare_yield(&mut self, now_us: u64) -> Option<Need> {
        let before = self.yielding.take();
        let to = self.last_poll.report.yields_to;
        let to = to.filter(|_| matches!(self.phase, Phase::Primary(_)))?;
        let beat = self.peers[to].heartbeat().filter(|beat| self.can_pass_view_to(beat))?;
        let (digests, log_version, differs) =
            (beat.digests(), beat.log_version, self.can_align_with(beat));
        let current = before.filter(|it| (it.to, it.digests) == (to, digests));
        if current.is_none() && differs {
            self.peers.fetch_source(to);
        }
        let state = self.yielding.insert(current.unwrap_or(Yield {
            to,
            digests,
            source: None,
            is_approved: false,
            not_before_us: now_us,
            failures: 0,
            failure: None,
        }));
        match self.peers.take_source(to) {
            Some(Ok(source)) => state.source = Some(source),
            Some(Err(_)) => self.peers.fetch_source(to),
            None => {}
        }
        let is_due = differs && !state.is_approved && now_us >= state.not_before_us;
        let source = state.source.clone().filter(|_| is_due)?;
        Some(Need::Conversion(PrimaryConfig { source, digests, log_version, offered: None }))
    }

    /// Cancels a drain if a peer waits to yield this group. That peer can take the first group from this node only after
    /// its restart, so the two nodes would wait for each other.
    pub(super) fn accept_yield(&mut self, now_us: u64) {
        if self.drained && self.peers.reachable(now_us).any(|(_, beat)| beat.selects) {
            self.undrain(now_us);
        }
    }

    /// Starts the switchover once the peer is ready. Returns whether it did.
    pub(super) fn try_yield(&mut self, now_us: u64, serving: Serving) -> bool {
        let Some(state) = self.yielding.as_ref().filter(|it| now_us >= it.not_before_us) else {
            return false;
        };
        let successor = self.can_serve(now_us, serving, state.to).ok();
        let successor = successor.filter(|(_, by)| *by == SwitchoverBy::Log || state.is_approved);
        let Some((partner, by)) = successor else { return false };
        self.yielding.iter_mut().for_each(|state| state.not_before_us = now_us + RETRY_US);
        self.start_switchover(now_us, serving, partner, by);
        true
    }

    /// Postpones the conversion, since the connections may fit later.
    pub(super) fn postpone_yield(&mut self, now_us: u64, reason: String) {
        let Some(state) = &mut self.yielding else { return };
        state.not_before_us = now_us + (RETRY_US << state.failures.min(MAX_DOUBLINGS));
        (state.is_approved, state.failures) = (false, state.failures + 1);
        if state.failure.replace(reason.clone()).is_none() {
            self.events.push(now_us, Event::ReloadFailed { reason });
        }
    }
}
