//! The keys that the nodes share, and the keys derived from them.
//!
//! A shared key is never used directly for encryption. BLAKE3 derives from it one key for the control messages of each
//! incarnation, and log keys for each (epoch, sender, receiver, channel). A key for one incarnation, direction, epoch
//! or cluster therefore cannot decrypt the traffic of another. With forward secrecy, log keys also depend on a
//! [`LinkSecret`], so the shared key is not sufficient to derive them.
//!
//! A [`KeyRing`] holds up to four shared keys, each identified by four bytes derived from the key. The first key
//! encrypts and all keys decrypt, so keys can be rotated without closing sessions.

use std::fmt;

use arrayvec::ArrayVec;
use zeroize::Zeroizing;

use crate::aead::{KEY_BYTES, Key};
use crate::ids::{Address, Incarnation};
use crate::secret::LinkSecret;

/// Maximum number of secrets that the nodes can share at the same time.
pub const MAX_KEYS: usize = 4;

const SHARED_KEY_CONTEXT: &str = "holdfast 2026 shared key of a cluster v1";
const KEY_ID_CONTEXT: &str = "holdfast 2026 name of a shared key v1";
const LOG: &[u8; 8] = b"log     ";
const GROUP: &[u8; 8] = b"group   ";
const CONTROL: &[u8; 8] = b"control ";

/// Identifies a shared key without revealing anything about it. The same secret has a different ID in a different
/// cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub u32);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyRingError {
    #[error("no key given: expected 1 to {MAX_KEYS}")]
    Empty,
    #[error("too many keys ({0}): expected 1 to {MAX_KEYS}")]
    TooMany(usize),
    #[error("duplicate key {0}")]
    Duplicate(KeyId),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct SharedKey {
    id: KeyId,
    key: [u8; KEY_BYTES],
}

/// The keys that a node shares with its peers. The first key encrypts, and all keys decrypt.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyRing {
    shared: ArrayVec<SharedKey, MAX_KEYS>,
    secret: Option<LinkSecret>,
}

impl KeyRing {
    /// Creates a key ring from `secrets`, which may have any length. Each key is only as strong as its secret's
    /// entropy.
    ///
    /// # Errors
    /// Fails if `secrets` is empty, has more than [`MAX_KEYS`] entries, or contains a duplicate.
    pub fn new(cluster: &str, secrets: &[&[u8]]) -> Result<KeyRing, KeyRingError> {
        let mut keys = ArrayVec::<SharedKey, MAX_KEYS>::new();
        for secret in secrets {
            let key = derive_shared_key(cluster, secret);
            if keys.iter().any(|other| other.id == key.id) {
                return Err(KeyRingError::Duplicate(key.id));
            }
            keys.try_push(key).map_err(|_| KeyRingError::TooMany(secrets.len()))?;
        }
        if keys.is_empty() {
            return Err(KeyRingError::Empty);
        }
        Ok(KeyRing { shared: keys, secret: None })
    }

    #[must_use]
    pub fn single(cluster: &str, secret: &[u8]) -> KeyRing {
        KeyRing { shared: ArrayVec::from_iter([derive_shared_key(cluster, secret)]), secret: None }
    }

    /// Mixes `secret` into all log keys. The keys of control messages are not affected.
    #[must_use]
    pub fn with_secret(self, secret: LinkSecret) -> KeyRing {
        KeyRing { secret: Some(secret), ..self }
    }

    /// Returns the ID of the key used for encryption.
    #[must_use]
    pub fn sealing_id(&self) -> KeyId {
        self.shared[0].id
    }

    /// Returns the IDs of all keys, starting with the key used for encryption.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.shared.iter().map(|key| key.id)
    }

    /// Returns the key for the control messages of `sender`, or `None` if `id` is unknown.
    #[must_use]
    pub fn control(&self, id: KeyId, sender: Incarnation) -> Option<Key> {
        self.derive(id, &[CONTROL, &sender.0.to_le_bytes()])
    }

    /// Returns the key for the datagrams of a log, or `None` if `id` is unknown.
    #[must_use]
    pub fn log(&self, id: KeyId, address: &Address, generation: u64) -> Option<Key> {
        let Address { channel, epoch, sender, receiver } = address;
        let (channel, epoch) = (channel.to_le_bytes(), epoch.0.to_le_bytes());
        let (sender, receiver) = (sender.0.to_le_bytes(), receiver.0.to_le_bytes());
        let generation = generation.to_le_bytes();
        let secret = self.secret.as_ref().map_or(&[][..], LinkSecret::bytes);
        self.derive(id, &[LOG, &channel, &epoch, &sender, &receiver, &generation, secret])
    }

    /// Derives the keys for `group`. Groups share incarnations but have separate nonce counters, so they must not share
    /// a key. The first group uses the cluster's keys unchanged, and the key IDs are the same in all groups.
    #[must_use]
    pub fn for_group(mut self, group: u8) -> KeyRing {
        for shared in self.shared.iter_mut().filter(|_| group > 0) {
            shared.key = blake3::Hasher::new_keyed(&shared.key)
                .update(GROUP)
                .update(&[group])
                .finalize()
                .into();
        }
        self
    }

    fn derive(&self, id: KeyId, purpose: &[&[u8]]) -> Option<Key> {
        let shared = self.shared.iter().find(|key| key.id == id)?;
        let mut hasher = Zeroizing::new(blake3::Hasher::new_keyed(&shared.key));
        purpose.iter().for_each(|part| {
            hasher.update(part);
        });
        Some(Key(Zeroizing::new(hasher.finalize().into())))
    }
}

fn derive_shared_key(cluster: &str, secret: &[u8]) -> SharedKey {
    let derive = |context| {
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(&(cluster.len() as u64).to_le_bytes());
        hasher.update(cluster.as_bytes());
        hasher.update(secret);
        *hasher.finalize().as_bytes()
    };
    let [a, b, c, d, ..] = derive(KEY_ID_CONTEXT);
    SharedKey { id: KeyId(u32::from_be_bytes([a, b, c, d])), key: derive(SHARED_KEY_CONTEXT) }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyRing").field(&self.ids().collect::<ArrayVec<_, MAX_KEYS>>()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Epoch;

    #[test]
    fn groups_have_distinct_keys_and_first_is_unchanged() {
        let ring = KeyRing::single("lab", b"secret");
        let [first, second, third] = [0, 1, 2].map(|group| ring.clone().for_group(group));
        assert!(first == ring && second != ring && third != ring && second != third);
        assert_eq!(second.sealing_id(), ring.sealing_id());
    }

    #[test]
    fn key_depends_on_cluster_and_secret_and_debug_hides_both() {
        let ring = KeyRing::single("lab", b"secret");
        assert_eq!(ring, KeyRing::single("lab", b"secret"));
        assert_ne!(ring.sealing_id(), KeyRing::single("labs", b"ecret").sealing_id());
        assert_ne!(ring.sealing_id(), KeyRing::single("lab", b"other").sealing_id());
        assert_eq!(format!("{ring:?}"), format!("KeyRing([{}])", ring.sealing_id()));
    }

    #[test]
    fn ring_accepts_one_to_four_distinct_secrets() {
        let ring = |secrets: &[&[u8]]| KeyRing::new("lab", secrets);
        assert_eq!(ring(&[]), Err(KeyRingError::Empty));
        let several = ring(&[b"a", b"b", b"c", b"d"]).unwrap();
        assert_eq!(several.ids().count(), 4);
        assert_eq!(several.sealing_id(), KeyRing::single("lab", b"a").sealing_id());
        assert_eq!(ring(&[b"a", b"b", b"c", b"d", b"e"]), Err(KeyRingError::TooMany(5)));
        let duplicate = KeyRing::single("lab", b"b").sealing_id();
        assert_eq!(ring(&[b"a", b"b", b"b"]), Err(KeyRingError::Duplicate(duplicate)));
    }

    /// Returns whether data sealed with `seal` can be opened with `open`.
    fn opens(seal: &Key, open: &Key) -> bool {
        let mut text = *b"text";
        let tag = seal.seal(1, b"", &mut text);
        open.open(1, b"", &mut [&text[..], &tag].concat()).is_some()
    }

    #[test]
    fn each_derivation_input_changes_the_key() {
        let ring = KeyRing::single("lab", b"secret");
        let id = ring.sealing_id();
        let (sender, receiver) = (Incarnation(1), Incarnation(2));
        let address = Address { channel: 3, epoch: Epoch(4), sender, receiver };
        let log = |address: &Address, generation| ring.log(id, address, generation).unwrap();
        let key = log(&address, 5);
        assert!(opens(&key, &log(&address, 5)));
        for other in [
            Address { channel: 4, ..address },
            Address { epoch: Epoch(5), ..address },
            Address { sender: Incarnation(3), ..address },
            Address { receiver: Incarnation(3), ..address },
            address.reversed(),
        ] {
            assert!(!opens(&key, &log(&other, 5)), "{other:?}");
        }
        assert!(!opens(&key, &log(&address, 6)));
        let mixed = |part: &[u8]| {
            let ring = ring.clone().with_secret(LinkSecret::derive(receiver, &[part]));
            ring.log(id, &address, 5).unwrap()
        };
        assert!(opens(&mixed(b"one"), &mixed(b"one")));
        assert!(!opens(&mixed(b"one"), &mixed(b"two")) && !opens(&mixed(b"one"), &key));
        let control = ring.control(id, sender).unwrap();
        assert!(opens(&control, &ring.control(id, sender).unwrap()));
        assert!(!opens(&control, &ring.control(id, receiver).unwrap()));
        assert!(ring.control(KeyId(id.0 ^ 1), sender).is_none());
    }
}
