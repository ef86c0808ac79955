//! The secrets that give logs forward secrecy. The control plane agrees on one with each peer, and the workers mix it
//! into the keys of every log that they share with that peer.
//!
//! The secrets are not part of the directive, because directives are copied freely and are logged.

use std::fmt;
use std::sync::Arc;

use zeroize::Zeroizing;

use crate::aead::KEY_BYTES;
use crate::ids::{Incarnation, MAX_PEERS};

/// The secret for each peer, by peer index.
pub type LinkSecrets = [Option<LinkSecret>; MAX_PEERS];

/// The result of a key exchange with one incarnation of a peer. Clones share a single copy of the secret, which is
/// wiped when the last clone is dropped. Only clones compare equal.
#[derive(Clone)]
pub struct LinkSecret {
    peer: Incarnation,
    bytes: Arc<Zeroizing<[u8; KEY_BYTES]>>,
}

impl LinkSecret {
    /// Derives the secret from `parts`: the shared secret of the exchange and the public keys, each of a fixed length.
    #[must_use]
    pub fn derive(peer: Incarnation, parts: &[&[u8]]) -> LinkSecret {
        let hasher = blake3::Hasher::new_derive_key("holdfast 2026 secret of a link v1");
        let mut hasher = Zeroizing::new(hasher);
        for part in parts {
            hasher.update(part);
        }
        let hash = Zeroizing::new(hasher.finalize());
        LinkSecret { peer, bytes: Arc::new(Zeroizing::new(*hash.as_bytes())) }
    }

    /// Returns the peer incarnation that shares this secret.
    #[must_use]
    pub fn peer(&self) -> Incarnation {
        self.peer
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..]
    }
}

impl PartialEq for LinkSecret {
    fn eq(&self, other: &LinkSecret) -> bool {
        Arc::ptr_eq(&self.bytes, &other.bytes)
    }
}

impl Eq for LinkSecret {}

impl fmt::Debug for LinkSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LinkSecret(with {})", self.peer)
    }
}
