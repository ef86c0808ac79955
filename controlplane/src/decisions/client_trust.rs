//! Decides whether a node may admit clients by its TLS client CAs and revocation lists.
//!
//! A primary that has missed no edit gives them a version, which is a time. A binding register has the latest version.
//! Without one, a node must have missed nothing, or have a version from after the start of its absence.

use super::{Keeper, REPORT_AFTER_US};
use crate::manifest::Manifest;
use crate::member::Member;
use crate::node_state::NodeState;
use crate::peers::Peers;
use crate::register::{Register, RegisterKind};

/// A node's client CAs and revocation lists.
#[derive(Debug, Clone)]
pub struct ClientTrust {
    pub document: Manifest,
    /// The latest version whose edits the document includes, in µs since 1970.
    pub version_us: u64,
    /// Some service requires client certificates.
    pub is_used: bool,
    /// All such services have been built from the document.
    pub is_applied: bool,
}

#[derive(Debug, Default)]
pub(crate) struct TrustKeeper {
    /// `None` until the node has passed any.
    own: Option<ClientTrust>,
    /// The latest version that a peer announced while this node was not serving.
    announced_us: u64,
    /// Since when this node may have missed an edit of which no register knows, in µs since 1970.
    absent_since_us: Option<u64>,
    /// The oldest version by which this node may admit clients.
    required_us: u64,
    serves: bool,
    /// Since when this node has been serving, but refusing clients.
    refusing_since_us: Option<u64>,
    has_reported: bool,
    /// A peer's document, until the caller takes it.
    pub received: Option<Vec<u8>>,
}

impl TrustKeeper {
    /// `started_us` is the time since 1970 at which the node started.
    pub fn new(started_us: u64) -> TrustKeeper {
        TrustKeeper { absent_since_us: Some(started_us), ..TrustKeeper::default() }
    }

    pub fn set(&mut self, now_us: u64, own: ClientTrust, peers: &mut Peers) {
        peers.documents.set_client_trust(own.document.clone(), own.version_us);
        peers.expedite_heartbeat(now_us);
        self.own = Some(own);
    }

    pub fn is_used(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.is_used)
    }

    pub fn required_us(&self) -> u64 {
        self.required_us
    }

    /// Returns whether the services that require client certificates must fail all handshakes.
    #[inline]
    pub fn refuses_clients(&self) -> bool {
        match &self.own {
            Some(own) => !own.is_applied || own.version_us < self.required_us,
            None => self.required_us > 0,
        }
    }

    /// Returns whether this node may give its document a new version.
    pub fn may_confirm(&self) -> bool {
        self.serves && self.own.is_some() && !self.refuses_clients()
    }

    /// Returns whether the refusal affects any client.
    pub fn is_holding(&self) -> bool {
        self.serves && self.is_used() && self.refuses_clients()
    }

    pub fn fetch(&mut self, now_us: u64, peers: &mut Peers) {
        if self.received.is_none() {
            self.received = peers.poll_client_trust(now_us);
        }
    }

    /// Updates the oldest version by which this node may admit clients.
    pub fn decide<R: Register>(&mut self, now_us: u64, keepers: &[Keeper], members: &[Member<R>]) {
        self.serves = members.iter().any(|member| member.standing().state == NodeState::Primary);
        let first = &members[0];

        // A primary keeps admitting clients while it fetches an edit, whose reload has not returned yet.
        let standing = first.standing();
        let announced =
            standing.peers.indices().filter_map(|peer| standing.peers.announcement(now_us, peer));
        if !self.serves || self.refuses_clients() {
            self.announced_us =
                announced.map(|it| it.client_trust_us).fold(self.announced_us, u64::max);
        }

        let has_register = standing.register == RegisterKind::Binding && !standing.is_promoted;
        if keepers.iter().any(Keeper::has_missed_nothing) {
            self.absent_since_us = None;
        } else {
            self.absent_since_us.get_or_insert(keepers[0].unix_us(now_us));
        }
        let absent_us = self.absent_since_us.filter(|_| !has_register).unwrap_or(0);
        self.required_us =
            first.view().decided.client_trust_us.max(self.announced_us).max(absent_us);
    }

    /// Returns true once, when a refusal is due to be logged.
    pub fn take_report(&mut self, now_us: u64) -> bool {
        if !self.is_holding() {
            (self.refusing_since_us, self.has_reported) = (None, false);
            return false;
        }

        let since_us = *self.refusing_since_us.get_or_insert(now_us);
        now_us >= since_us + REPORT_AFTER_US && !std::mem::replace(&mut self.has_reported, true)
    }

    /// Returns whether no node can start without this node's version, and admit clients.
    pub fn is_settled<R: Register>(&self, now_us: u64, first: &Member<R>) -> bool {
        let (standing, version_us) =
            (first.standing(), self.own.as_ref().map_or(0, |own| own.version_us));
        let peers = standing.peers;
        let is_everywhere = peers.indices().all(|peer| peers.announcement(now_us, peer).is_some());

        peers.share_client_trust(now_us)
            && (standing.register != RegisterKind::Binding
                || standing.is_promoted
                || is_everywhere
                || first.view().decided.client_trust_us >= version_us)
    }
}
