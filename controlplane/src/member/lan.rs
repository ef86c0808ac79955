//! Detects that only one node has lost its service LAN while its link still works, for example because a cable or port
//! has failed in one or both directions. `fitness.rs` acts on the result.
//!
//! Missing heartbeats on the LAN do not show which node has the fault. So while the LAN path between two
//! nodes is down in either direction, both nodes probe their neighbors (see `io/lan_probe.rs` in the worker). A
//! response proves that the node's own LAN connection works in both directions, whereas received or sent traffic proves
//! only one. The nodes report the result in their heartbeats on the link.
//!
//! A node has lost its LAN if its probes have gone unanswered for two detection timeouts. Its LAN works if it got a
//! response within the last timeout. If neither node gets a response, the fault lies between them.
//!
//! The same probes test the LAN of an appliance that has [lost contact](super::isolation) with all peers, or
//! whose heartbeats are [being lost](super::loss). In normal operation no probes are sent, and there is no per-packet cost.
//!
//! Loss of carrier needs no probing: the node has lost the LAN. The service then moves within one detection timeout, to
//! a backup that was reachable on the LAN until that point. A backup reports its own loss of carrier immediately,
//! whereas a primary acts only after a debounce delay. So neither a flapping carrier nor a switch failure that affects
//! both nodes causes a switchover.

use contract::{LanResponses, MAX_PEERS, Path, PeerIndex, Report};

use crate::events::{Event, EventQueue, LanLoss};
use crate::peers::Peers;
use crate::status::LanState;

use super::isolation::Connectivity;
use super::timing::{BOND_GRACE_US, LAN_LOST_TIMEOUTS, MIN_CARRIER_DEBOUNCE_US};
use super::{Context, Phase};

#[derive(Debug, Default)]
pub(super) struct Lan {
    pub state: LanState,
    /// When the NIC started reporting no carrier.
    no_carrier_since_us: Option<u64>,
    /// Whether the loss of carrier has outlasted the debounce delay.
    no_carrier: bool,
    /// The peers that were reachable on the LAN when the carrier was lost.
    reachable_before: [bool; MAX_PEERS],
}

impl Lan {
    /// Returns whether there is current evidence that the LAN is lost, rather than merely none that it has returned.
    pub fn is_proven_lost(&self, report: &Report) -> bool {
        self.no_carrier || self.state == LanState::Silent && report.lan.is_some()
    }

    /// Records whether the LAN NIC has a carrier, and returns whether that has changed.
    pub fn note_carrier(&mut self, context: &Context<'_>, has_carrier: bool) -> bool {
        if has_carrier == self.no_carrier_since_us.is_none() {
            return false;
        }

        self.no_carrier_since_us = (!has_carrier).then_some(context.now_us);
        if !has_carrier {
            for index in context.peers.indices() {
                let (_, lan_up) = context.peers.two_way_paths(index, context.now_us);
                self.reachable_before[index.as_usize()] = lan_up;
            }
        }
        true
    }

    /// Returns when the debounce delay for the loss of carrier ends. Returns `None` if there is a carrier, or if the
    /// NIC's report is spurious because heartbeats keep arriving on the LAN. With a shared path, such heartbeats show
    /// instead that another NIC has failed, and that a switchover is possible.
    fn carrier_lost_us(&self, context: &Context<'_>) -> Option<u64> {
        let since_us = self.no_carrier_since_us?;
        let debounce_us = MIN_CARRIER_DEBOUNCE_US.max(context.config.detection_timeout_us / 2);
        let seen_us =
            context.peers.iter().filter_map(|peer| peer.detector(Path::Lan).last_seen_us());
        let keeps_contact = seen_us.max().is_some_and(|at_us| at_us > since_us + debounce_us / 2);
        (keeps_contact == context.config.shared_path).then_some(since_us + debounce_us)
    }

    /// Returns when the carrier debounce delay ends, or `u64::MAX` if none is running.
    pub fn deadline_us(&self, context: &Context<'_>) -> u64 {
        self.carrier_lost_us(context).filter(|_| !self.no_carrier).unwrap_or(u64::MAX)
    }

    pub fn reported_state(&self, context: &Context<'_>) -> LanState {
        if self.carrier_lost_us(context).is_some() { LanState::Silent } else { self.state }
    }

    /// Returns whether the workers should probe neighbors on the LAN.
    pub fn should_probe(context: &Context<'_>, is_isolated: bool) -> bool {
        let lacks_lan_path =
            |index| context.peers.two_way_paths(index, context.now_us) == (true, false);
        let is_enabled = context.config.lan_watch && !context.config.shared_path;
        is_enabled && (is_isolated || context.peers.indices().any(lacks_lan_path))
    }

    /// Returns whether the LAN is lost beyond doubt. Without a gateway, all neighbors may merely have left.
    pub fn is_cut_off(&self, context: &Context<'_>) -> bool {
        self.no_carrier || self.state == LanState::Silent && context.config.has_gateway
    }

    /// Returns the result, if there is one yet, of an appliance's test that began at `since_us`.
    pub fn connectivity(&self, context: &Context<'_>, since_us: u64) -> Option<Connectivity> {
        match (self.state, context.report.lan) {
            _ if self.is_cut_off(context) => Some(Connectivity::CutOff),
            _ if self.carrier_lost_us(context).is_some() => None,
            (_, None) => (context.now_us >= since_us + context.config.heartbeat_us)
                .then_some(Connectivity::Assumed),
            (LanState::Answers, _) => Some(Connectivity::Proven),
            (_, Some(lan)) if probes_only_peers(context, lan) => Some(Connectivity::Assumed),
            (LanState::Silent, _) => Some(Connectivity::Doubtful),
            (LanState::Untested, _) => None,
        }
    }

    /// Updates the LAN state from the carrier and the probe results. A lost LAN stays lost until it is proven to work
    /// or the carrier returns.
    pub fn update(&mut self, context: &Context<'_>, events: &mut EventQueue) {
        let Context { now_us, report, .. } = *context;
        let no_carrier = self.carrier_lost_us(context).is_some_and(|at_us| now_us >= at_us);
        let had_no_carrier = std::mem::replace(&mut self.no_carrier, no_carrier);
        let probed =
            report.lan.map_or(LanState::Untested, |lan| Self::evaluate_probes(context, lan));
        let reachable =
            || context.peers.indices().any(|index| context.peers.two_way_paths(index, now_us).1);
        let lost = self.state == LanState::Silent;
        self.state = match probed {
            _ if no_carrier => LanState::Silent,
            LanState::Untested if lost && !had_no_carrier && !reachable() => LanState::Silent,
            _ => probed,
        };
        let event = match (lost, self.state == LanState::Silent) {
            (false, true) if no_carrier => Event::LanLost { reason: LanLoss::NoCarrier },
            (false, true) => {
                let neighbors = report.lan.map_or(0, |lan| lan.neighbors);
                Event::LanLost { reason: LanLoss::Unanswered { neighbors } }
            }
            (true, false) => Event::LanRegained,
            _ => return,
        };
        events.push(now_us, event);
    }

    fn evaluate_probes(context: &Context<'_>, lan: LanResponses) -> LanState {
        let since_us =
            lan.unanswered_since_us.map(|since_us| since_us.max(context.peers.stall_end_us()));
        let for_us = since_us.map_or(0, |since_us| context.now_us.saturating_sub(since_us));
        let timeout_us = context.config.detection_timeout_us;
        let grace_us = if context.config.is_lan_bonded { BOND_GRACE_US } else { 0 };

        // A peer that is down does not reply either, and at a cold start, only a real fault may cost the precedence.
        let is_paired = matches!(context.phase, Phase::Primary(_) | Phase::Backup(_))
            && !context.peers.all_are_silent(context.now_us);
        let expects_reply = is_paired || !probes_only_peers(context, lan);

        if expects_reply && for_us > LAN_LOST_TIMEOUTS * timeout_us + grace_us {
            LanState::Silent
        } else if lan.responded && for_us <= timeout_us {
            LanState::Answers
        } else {
            LanState::Untested
        }
    }

    /// Returns whether the peer's LAN connection works, given that the LAN path between the two nodes is down.
    pub fn works_on_peer(&self, peers: &Peers, index: PeerIndex) -> bool {
        match peers[index].heartbeat().map_or(LanState::Untested, |beat| beat.lan) {
            LanState::Answers => true,
            // The peer has had no reason to probe yet.
            LanState::Untested => self.no_carrier && self.reachable_before[index.as_usize()],
            LanState::Silent => false,
        }
    }
}

fn probes_only_peers(context: &Context<'_>, lan: LanResponses) -> bool {
    !context.config.has_gateway && usize::from(lan.neighbors) <= context.peers.iter().count()
}
