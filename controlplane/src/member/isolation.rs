//! Distinguishes a failed peer from a failure of this node's own network.
//!
//! An unplugged node must not continue without its peers. In a pair, it could win the tie on its return, or fence the
//! healthy node. An appliance could win in the register, which it reaches over another network. So a node that loses
//! contact with all peers tests its LAN, and changes nothing unless that works. It keeps its role and state, so a cluster
//! also survives an outage of the switch.
//!
//! The test is only *advisory* on a primary without backups, and in host mode with a binding register, where a decision
//! of the register proves that the network works. The result then affects only the [lease](super::lease).

use crate::events::{Event, EventQueue};
use crate::peers::Peer;

use super::timing::{DOUBT_US, OUTAGE_US, REUNION_US};
use super::{Context, Phase};

/// The result of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connectivity {
    Proven,
    /// There is no neighbor to probe.
    Assumed,
    /// No neighbor replies, but none is certain to exist.
    Doubtful,
    CutOff,
}

#[derive(Debug, Default)]
pub(super) struct Isolation {
    test: Option<Test>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Test {
    since_us: u64,
    is_advisory: bool,
    result: Option<Connectivity>,
    defers_until_us: u64,
    silent_until_us: u64,
    result_us: u64,
    had_outage: bool,
}

impl Isolation {
    /// Returns when the running test began.
    pub fn testing_since_us(&self) -> Option<u64> {
        self.test.map(|test| test.since_us)
    }

    pub fn result(&self) -> Option<Connectivity> {
        self.test?.result
    }

    pub fn is_cut_off(&self) -> bool {
        self.result() == Some(Connectivity::CutOff)
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.result(), Some(Connectivity::Doubtful | Connectivity::CutOff))
    }

    /// Returns whether the network has failed beyond doubt. A register that does not respond either removes the doubt.
    pub fn is_conclusive(&self, context: &Context<'_>) -> bool {
        self.is_cut_off() || self.has_failed() && !context.quorum.has_majority
    }

    /// Returns whether a peer may have continued without this node, and has had no chance to report it.
    pub fn was_recent(&self, now_us: u64) -> bool {
        self.test.is_some_and(|test| !test.is_advisory && now_us < test.silent_until_us)
    }

    /// Returns whether the network has returned without the peer, which may have served alone and then failed. Only a
    /// fence or a binding register rules that out.
    pub fn may_be_outdated(&self, context: &Context<'_>) -> bool {
        let is_unguarded = !context.is_binding() && !context.has_fence;
        is_unguarded
            && self.test.is_some_and(|test| test.had_outage)
            && !self.was_recent(context.now_us)
    }

    pub fn defers_decisions(&self, now_us: u64) -> bool {
        let is_undecided = |test: Test| test.result.is_none() || now_us < test.defers_until_us;
        self.test.is_some_and(|test| !test.is_advisory && is_undecided(test))
            || self.was_recent(now_us)
    }

    /// Returns whether this node of a pair receives nothing. It would block its peer, so it lets the peer time it out.
    pub fn is_deaf(&self, context: &Context<'_>) -> bool {
        let unheard_us = context.now_us.saturating_sub(context.peers.last_received_us());
        self.has_failed()
            && !context.is_binding()
            && unheard_us > context.config.detection_timeout_us / 2
    }

    /// Starts or ends the test.
    pub fn update(&mut self, context: &Context<'_>) {
        let is_primary = matches!(context.phase, Phase::Primary(_));
        let serves_alone =
            matches!(context.phase, Phase::Primary(serving) if serving.logs().next().is_none());
        let (is_needed, is_advisory) = match (context.is_binding(), context.config.shared_path) {
            (true, true) => (is_primary && !context.quorum.has_majority, true),
            (true, false) => (true, serves_alone),
            (false, _) => (!serves_alone, false),
        };

        let is_enabled = context.config.lan_watch && !context.role.is_promoted();
        if is_needed
            && is_enabled
            && context.peers.iter().all(|peer| has_lost_contact(context, peer))
        {
            let first = Test { since_us: context.now_us, ..Test::default() };
            self.test.get_or_insert(first).is_advisory = is_advisory;
        } else {
            self.test = None;
        }
    }

    /// Records a result of the test, and returns whether it is new.
    pub fn note_result(
        &mut self,
        context: &Context<'_>,
        result: Connectivity,
        events: &mut EventQueue,
    ) -> bool {
        let now_us = context.now_us;
        let Some(test) = self.test.as_mut().filter(|test| test.result != Some(result)) else {
            return false;
        };
        test.had_outage |=
            test.result == Some(Connectivity::CutOff) && now_us > test.result_us + OUTAGE_US;
        test.result = Some(result);
        test.result_us = now_us;

        test.defers_until_us = match result {
            Connectivity::Doubtful => now_us + context.config.detection_ceiling_us + DOUBT_US,
            _ => 0,
        };

        let was_silent = now_us < test.silent_until_us;
        test.silent_until_us = match result {
            Connectivity::CutOff => u64::MAX,
            _ if was_silent && !context.is_binding() => now_us + REUNION_US,
            _ => 0,
        };

        // After an advisory test, the lease logs its own event.
        if result == Connectivity::CutOff && !was_silent && !test.is_advisory {
            events.push(now_us, Event::Isolated);
        }
        true
    }
}

/// Contact counts as lost halfway through the detection timeout, so that the test does not delay a takeover.
fn has_lost_contact(context: &Context<'_>, peer: &Peer) -> bool {
    let seen_us = peer.last_seen_us().unwrap_or(context.started_us);
    context.now_us.saturating_sub(seen_us) > context.config.detection_timeout_us / 2
        || peer.is_deaf(context.now_us)
}
