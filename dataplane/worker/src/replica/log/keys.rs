//! Selects the keys of a log: the shared keys and, with forward secrecy, the secret agreed with the peer.

use contract::aead::Aead;
use contract::{Address, LinkSecret, LinkSecrets, PeerIndex, PeerLog};
use replication::Protection;

/// The secret, if any, that a channel mixes into the shared keys. Fixed when the channel is opened.
#[derive(Debug, Default)]
pub(crate) enum Secrecy {
    #[default]
    Off,
    On(LinkSecret),
    /// The log needs a secret that this node lacks, normally because the peer's incarnation has ended. The channel
    /// drops all datagrams in both directions, like a failed link.
    Unavailable,
}

impl Secrecy {
    pub fn of(
        peer: PeerIndex,
        log: &PeerLog,
        secrets: &LinkSecrets,
        shared: &Protection,
    ) -> Secrecy {
        match (&secrets[peer.as_usize()], shared) {
            _ if !log.forward_secret => Secrecy::Off,
            (Some(secret), Protection::Sealed(_)) if secret.peer() == log.incarnation => {
                Secrecy::On(secret.clone())
            }
            _ => Secrecy::Unavailable,
        }
    }

    #[inline]
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Secrecy::Unavailable)
    }

    /// Returns the protection for the channel's session.
    pub fn protection(&self, shared: &Protection) -> Protection {
        match (self, shared.clone()) {
            (Secrecy::On(secret), Protection::Sealed(keys)) => {
                Protection::Sealed(keys.with_secret(secret.clone()))
            }
            (_, shared) => shared,
        }
    }
}

/// Returns the key for the tags of a log's references. `secret` is common to all nodes and exists even if the link is
/// unencrypted. The key only has to be unknown to clients, so it is not rotated.
pub(super) fn tap_key(secret: &[u8; 16], group: u8, log: &Address) -> Aead {
    let mut hasher = blake3::Hasher::new_derive_key("Holdfast tags of tapped bytes");
    hasher.update(secret);
    for word in [group.into(), log.channel.into(), log.epoch.0, log.sender.0, log.receiver.0] {
        hasher.update(&word.to_le_bytes());
    }
    Aead::new(hasher.finalize().as_bytes())
}
