//! Keeps a route to the VIPs in routed mode while some hosts lack their BGP sessions.
//!
//! A node's route reaches the router only over a session. The primary announces whenever no other route does so. If it
//! lacks the session itself, another node *stands in*, even one that is impaired, drained or out of sync, because passing
//! packets to the primary needs no state.
//!
//! These rules act only on a known difference between hosts, so they do not affect a cluster that uses OSPF.

use crate::fields::Sessions;
use crate::fitness::Impairment;
use crate::identity::NodeName;
use crate::peers::{Peer, Peers};

#[derive(Debug, Default)]
pub(crate) struct Uplink {
    pub sessions: Sessions,
    /// Some node has had a session since this one started.
    uses_bgp: bool,
}

/// The order in which nodes stand in, lowest first. Without it, two nodes would keep yielding to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub is_drained: bool,
    pub lacks_lease: bool,
    pub impairment: Impairment,
    pub name: NodeName,
}

impl Rank {
    fn of(peer: &Peer) -> Rank {
        Rank {
            is_drained: peer.is_drained(),
            lacks_lease: !peer.routing().forwards,
            impairment: peer.faults().impairment(),
            name: peer.name,
        }
    }
}

impl Uplink {
    /// Runs the `router` test. Returns whether this host has lost all sessions, or lacks one that a peer's host has.
    pub(super) fn test(&mut self, now_us: u64, peers: &Peers) -> bool {
        let elsewhere = running(now_us, peers).fold(0, |up, peer| up | peer.routing().sessions.up);
        self.uses_bgp |= self.sessions.up | elsewhere != 0;
        self.is_cut_off(self.sessions) || self.sessions.down & elsewhere != 0
    }

    /// Returns whether no router learns the routes of a host with these sessions.
    pub(super) fn is_cut_off(&self, sessions: Sessions) -> bool {
        self.uses_bgp && sessions.up == 0 && sessions.down != 0
    }

    /// Returns whether the router depends on the route of this primary.
    pub(super) fn is_needed(&self, now_us: u64, peers: &Peers) -> bool {
        announcing(now_us, peers).next().is_none()
            || self.has_only_session(announcing(now_us, peers))
    }

    pub(super) fn stands_in(&self, now_us: u64, peers: &Peers, primary: &Peer, own: Rank) -> bool {
        let preferred = announcing(now_us, peers).filter(|peer| Rank::of(peer) < own);
        own.impairment < Impairment::Total && self.has_only_session(preferred.chain([primary]))
    }

    /// Returns whether the other nodes' routes, including any that the primary might add, do not reach the router.
    pub(super) fn is_sole(&self, now_us: u64, peers: &Peers, primary: Option<&Peer>) -> bool {
        let mut others = announcing(now_us, peers).chain(primary).peekable();
        others.peek().is_some() && self.has_only_session(others)
    }

    /// Returns a peer that lacks a session, if no peer could replace this node's route for that reason.
    pub(super) fn dependent_peer(&self, now_us: u64, peers: &Peers) -> Option<NodeName> {
        let stays =
            |peer: &&Peer| !peer.is_drained() && peer.faults().impairment() < Impairment::Total;
        let mut remaining = running(now_us, peers).filter(stays).peekable();
        let name = remaining.peek()?.name;
        self.has_only_session(remaining).then_some(name)
    }

    /// Returns whether this host has a session that all of `others` are known to lack.
    fn has_only_session<'a>(&self, others: impl Iterator<Item = &'a Peer>) -> bool {
        others.fold(self.sessions.up, |only, peer| only & peer.routing().sessions.down) != 0
    }
}

fn running(now_us: u64, peers: &Peers) -> impl Iterator<Item = &Peer> {
    peers.iter().filter(move |peer| peer.heartbeat().is_some() && !peer.is_silent(now_us))
}

pub(super) fn announcing(now_us: u64, peers: &Peers) -> impl Iterator<Item = &Peer> {
    running(now_us, peers).filter(|peer| peer.routing().announces)
}
