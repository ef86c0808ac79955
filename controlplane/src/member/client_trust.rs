//! Detects peers whose TLS client CAs or revocation lists differ, because a failover could readmit a revoked client.
//!
//! A difference does not affect roles. It occurs during every update, since the nodes reload one at a time.

use contract::PeerIndex;

use super::Member;
use crate::register::Register;

impl<R: Register> Member<R> {
    /// Sets the digest of this node's files, or `None` if no service requires client certificates.
    pub fn set_client_trust(&mut self, digest: Option<u64>) {
        self.client_trust = digest;
    }

    pub(super) fn client_trust_for(&self, to: PeerIndex) -> Option<u64> {
        self.client_trust.filter(|_| self.peers[to].reads_extensions())
    }

    pub(super) fn client_trust_differs(&self, now_us: u64, index: PeerIndex) -> bool {
        let peer = &self.peers[index];
        let digests = self.client_trust.zip(peer.heartbeat().and_then(|beat| beat.client_trust));
        !peer.is_silent(now_us) && digests.is_some_and(|(own, other)| own != other)
    }
}
