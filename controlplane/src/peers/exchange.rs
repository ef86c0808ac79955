//! The ephemeral X25519 key exchange (RFC 7748) that gives logs forward secrecy.
//!
//! The exchange is part of the heartbeats, which authenticate it and bind it to both incarnations. Heartbeats repeat,
//! so the exchange needs no retransmission or acknowledgment.
//!
//! 1. A node with `forward_secrecy` requests the exchange in every heartbeat. A peer therefore never mistakes it for a
//!    node that accepts a log without the exchange.
//! 2. A node that receives a request or a public key generates a key pair for the sender's incarnation, and adds its
//!    public key to all further heartbeats to that incarnation. It does so even without `forward_secrecy`, so that the
//!    setting can be enabled one node at a time.
//! 3. A node that receives a public key computes the secret and wipes its private key.
//!
//! A node starts a log only once it has the secret. The heartbeat that announces the log then carries its public key,
//! so the peer has the secret too. All nodes exchange keys when they discover each other, so the secret is already
//! available for a takeover, a switchover or a tail exchange.
//!
//! A secret belongs to one group and one pair of incarnations. It is dropped when the peer's next incarnation is seen.
//! If that was a clone and the original returns, the original receives a new public key, and responds with one too.

use std::fmt;

use contract::{Incarnation, LinkSecret, LinkSecrets, MAX_PEERS, PeerIndex};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::message::{Heartbeat, KeyExchange};

/// The key exchanges with all peers.
#[derive(Debug, Default)]
pub struct Exchanges {
    /// Whether this node has `forward_secrecy` set.
    required: bool,
    generator: Option<KeyGenerator>,
    /// For each peer, the exchange with its current incarnation.
    current: [Option<Exchange>; MAX_PEERS],
    /// Whether any incarnation of each peer has asked for an exchange.
    ever_requested: [bool; MAX_PEERS],
    /// For each peer, a public key for which it no longer has the private key.
    spent: [Option<[u8; 32]>; MAX_PEERS],
    secrets: LinkSecrets,
}

struct Exchange {
    peer: Incarnation,
    public: PublicKey,
    /// `None` once the secret has been computed. Boxed so that moves leave no copies.
    private: Option<Box<StaticSecret>>,
    /// The public key with which the secret was computed.
    theirs: Option<[u8; 32]>,
}

/// Derives private keys from a seed. Each key replaces the seed, so earlier keys cannot be recovered from memory.
struct KeyGenerator(Box<Zeroizing<[u8; 32]>>);

impl KeyGenerator {
    fn generate(&mut self) -> Box<StaticSecret> {
        let derive = |purpose: &[u8]| Zeroizing::new(blake3::keyed_hash(&self.0, purpose));
        let (key, seed) = (derive(b"private key"), derive(b"next seed"));
        self.0.copy_from_slice(seed.as_bytes());
        Box::new(StaticSecret::from(*key.as_bytes()))
    }
}

impl Exchanges {
    pub fn new(required: bool) -> Exchanges {
        Exchanges { required, ..Exchanges::default() }
    }

    pub fn seed(&mut self, seed: &[u8; 32]) {
        self.generator = Some(KeyGenerator(Box::new(Zeroizing::new(*seed))));
    }

    pub fn secrets(&self) -> &LinkSecrets {
        &self.secrets
    }

    pub(super) fn note_restart(&mut self, index: PeerIndex) {
        self.current[index.as_usize()] = None;
        self.secrets[index.as_usize()] = None;
    }

    /// Records the step of an incarnation whose exchange this node has dropped.
    pub(super) fn note_return(&mut self, index: PeerIndex, step: KeyExchange) {
        if let KeyExchange::PublicKey(key) = step {
            self.spent[index.as_usize()] = Some(key);
        }
    }

    /// Processes a heartbeat from `peer`, the current incarnation. Returns whether there is a new public key to send.
    pub(super) fn receive(
        &mut self,
        index: PeerIndex,
        peer: Incarnation,
        step: KeyExchange,
    ) -> bool {
        let index = index.as_usize();
        if step == KeyExchange::Off {
            return false;
        }
        self.ever_requested[index] = true;
        let Some(generator) = &mut self.generator else { return false };

        let offered = match step {
            KeyExchange::PublicKey(key) if self.spent[index] != Some(key) => Some(key),
            _ => None,
        };

        // If the peer's key has changed, the exchange starts over, since the private key is wiped.
        self.current[index].take_if(|exchange| match (exchange.theirs, offered) {
            (Some(old), Some(new)) => old != new,
            _ => false,
        });
        let is_new = self.current[index].is_none();
        let exchange = self.current[index].get_or_insert_with(|| {
            let private = generator.generate();
            Exchange {
                peer,
                public: PublicKey::from(&*private),
                private: Some(private),
                theirs: None,
            }
        });

        // Heartbeats repeat the peer's key, but only the first one finds the private key.
        if let Some(theirs) = offered
            && let Some(private) = exchange.private.take()
        {
            exchange.theirs = offered;
            let shared = private.diffie_hellman(&PublicKey::from(theirs));

            // The public keys are sorted, so that both nodes derive the same secret.
            let ours = exchange.public.to_bytes();
            let parts: [&[u8]; 3] = [shared.as_bytes(), &ours.min(theirs), &ours.max(theirs)];
            // A low-order public key would yield a secret that anyone can compute (RFC 7748 6.1).
            self.secrets[index] =
                shared.was_contributory().then(|| LinkSecret::derive(peer, &parts));
        }
        is_new
    }

    /// Returns what to send in a heartbeat that is addressed to the incarnation `to`.
    pub fn step_for(&self, index: PeerIndex, to: Option<Incarnation>) -> KeyExchange {
        match &self.current[index.as_usize()] {
            Some(exchange) if Some(exchange.peer) == to => {
                KeyExchange::PublicKey(exchange.public.to_bytes())
            }
            _ if self.required => KeyExchange::Requested,
            _ => KeyExchange::Off,
        }
    }

    /// Returns whether a log with the sender of `beat` needs the secret. Pass `None` for an incarnation that has ended:
    /// its log may outlast its secret, and must not fall back to the shared key.
    pub fn applies(&self, index: PeerIndex, beat: Option<&Heartbeat>) -> bool {
        let requested = |beat: &Heartbeat| beat.key_exchange != KeyExchange::Off;
        self.required || beat.map_or(self.ever_requested[index.as_usize()], requested)
    }

    /// Returns whether a log with the sender of `beat` may start.
    pub fn is_ready(&self, index: PeerIndex, beat: &Heartbeat) -> bool {
        !self.applies(index, Some(beat)) || self.secrets[index.as_usize()].is_some()
    }

    /// Returns whether the sender of `beat` ignores this node's request, or `None` if the request has not arrived yet.
    pub(super) fn is_ignored(&self, beat: &Heartbeat) -> Option<bool> {
        let is_missing = self.required && beat.key_exchange == KeyExchange::Off;
        (!is_missing || beat.link_up || beat.lan_up).then_some(is_missing)
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Exchange(with {})", self.peer)
    }
}

impl fmt::Debug for KeyGenerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyGenerator(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_does_not_depend_on_the_seed() {
        let peer = PeerIndex::all().next().unwrap();
        let theirs = PublicKey::from(&StaticSecret::from([2; 32])).to_bytes();
        let debug = |seed| {
            let mut exchanges = Exchanges::new(true);
            exchanges.seed(&[seed; 32]);
            exchanges.receive(peer, Incarnation(2), KeyExchange::PublicKey(theirs));
            assert!(exchanges.secrets()[peer.as_usize()].is_some());
            format!("{exchanges:?}")
        };
        assert_eq!(debug(7), debug(8));
    }
}
