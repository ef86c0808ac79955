//! Encrypts and authenticates the datagrams of the log. The seal follows the frame:
//!
//! ```text
//! | frame: 32 bytes in the clear, the rest encrypted | tag      | key    | number |
//! |                                                  | 16 bytes | u32 LE | u64 LE |
//! ```
//!
//! The key is derived from the shared key that is named here, and from the sender, receiver, epoch
//! and channel in the frame (`contract::keys`). So a datagram that opens proves its sender, its
//! receiver, the run of either, epoch and channel.
//!
//! The number is the cipher's nonce. A worker uses each number once in a run, also for a frame that
//! it sends again, and the receiver accepts each number once. After 2^24 datagrams the next key
//! with the same names takes over, long before the cipher's limit on data under one key matters
//! (RFC 8446 5.5).
//!
//! Without encryption a checksum takes the seal's place. It detects damage and nothing else:
//!
//! ```text
//! | frame in the clear | CRC-32 (IEEE 802.3), u32 LE |
//! ```

mod window;

use arrayvec::ArrayVec;

use contract::aead::Aead;
use contract::{Address, KeyId, KeyRing};

use crate::frame::{CLEAR_BYTES, KEY_ID_BYTES, NUMBER_BYTES, SEAL_BYTES};
use window::Window;

const CHECKSUM_BYTES: usize = 4;
/// Datagrams that are sealed with one key.
const DATAGRAMS_PER_KEY: u64 = 1 << 24;
/// Keys that a receiver caches: during a rotation, datagrams arrive under old and new keys.
const MAX_CACHED_KEYS: usize = 3;

/// How the log is protected on the link. Both nodes must agree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protection {
    /// Encrypted and authenticated with AES-256-GCM.
    Sealed(KeyRing),
    /// A checksum against damage. Whoever reaches the link can read the log, and write it.
    Checksum,
}

/// Why a datagram was not opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error("datagram of {length} bytes is too short for its seal")]
    Truncated { length: usize },
    #[error("datagram is sealed with key {0}, which this node does not have")]
    UnknownKey(KeyId),
    #[error("datagram was forged or damaged: its seal does not fit")]
    Unauthentic,
    #[error("datagram number {0} came before, or is too old to tell")]
    Replayed(u64),
    #[error(
        "datagram is damaged: its checksum is {received:#010x}, its bytes give {computed:#010x}"
    )]
    Checksum { received: u32, computed: u32 },
}

/// A sender's nonce counter. Use one for the whole run: a repeated nonce under the same key breaks the cipher.
#[derive(Debug, Default)]
pub struct Nonces(u64);

impl Nonces {
    fn allocate(&mut self) -> u64 {
        let nonce = self.0;
        self.0 += 1;
        nonce
    }
}

/// What follows a frame on the wire.
pub type Trailer = ArrayVec<u8, SEAL_BYTES>;

/// Seals the outgoing datagrams of one session.
#[derive(Debug)]
pub struct Sealer {
    address: Address,
    protection: Protection,
    /// The key in use, and its generation.
    cached: Option<(u64, Aead)>,
}

impl Sealer {
    /// For frames that are addressed like this.
    #[must_use]
    pub fn new(address: Address, protection: &Protection) -> Sealer {
        Sealer { address, protection: protection.clone(), cached: None }
    }

    /// Replaces the keys.
    pub fn set_protection(&mut self, protection: &Protection) {
        self.protection = protection.clone();
        self.cached = None;
    }

    /// Encrypts a whole frame in place, and returns what follows it.
    ///
    /// # Panics
    /// When `frame` is shorter than a frame can be.
    #[must_use]
    pub fn seal(&mut self, nonces: &mut Nonces, frame: &mut [u8]) -> Trailer {
        let mut trailer = Trailer::new();
        let mut put = |bytes: &[u8]| trailer.try_extend_from_slice(bytes).expect("sized for it");
        let ring = match &self.protection {
            Protection::Checksum => {
                put(&crc32fast::hash(frame).to_le_bytes());
                return trailer;
            }
            Protection::Sealed(ring) => ring,
        };
        let (id, nonce) = (ring.sealing_id(), nonces.allocate());
        let generation = nonce / DATAGRAMS_PER_KEY;
        if self.cached.as_ref().is_none_or(|(key_generation, _)| *key_generation != generation) {
            self.cached = ring.log(id, &self.address, generation).map(|key| (generation, key));
        }
        let (_, key) = self.cached.as_ref().expect("a ring has the key that seals");
        let (clear, text) = frame.split_at_mut(CLEAR_BYTES);
        put(&key.seal(nonce, clear, text));
        put(&id.0.to_le_bytes());
        put(&nonce.to_le_bytes());
        trailer
    }
}

/// A derived key in the receiver's cache.
#[derive(Debug)]
struct CachedKey {
    id: KeyId,
    generation: u64,
    key: Aead,
}

/// Opens the incoming datagrams of one session.
#[derive(Debug)]
pub struct Opener {
    address: Address,
    protection: Protection,
    cached: ArrayVec<CachedKey, MAX_CACHED_KEYS>,
    window: Window,
}

impl Opener {
    /// For frames that are addressed like this.
    #[must_use]
    pub fn new(address: Address, protection: &Protection) -> Opener {
        let (cached, window) = (ArrayVec::new(), Window::default());
        Opener { address, protection: protection.clone(), cached, window }
    }

    /// Replaces the keys. The replay window stays.
    pub fn set_protection(&mut self, protection: &Protection) {
        self.protection = protection.clone();
        self.cached.clear();
    }

    /// Decrypts a datagram in place, and returns its frame.
    ///
    /// # Errors
    /// The peer did not seal this datagram, or it is a replay. The content of `datagram` is then unusable.
    pub fn open<'d>(&mut self, datagram: &'d mut [u8]) -> Result<&'d [u8], SealError> {
        let length = datagram.len();
        let frame_bytes = match &self.protection {
            Protection::Checksum => {
                verify_checksum(datagram)?;
                length - CHECKSUM_BYTES
            }
            Protection::Sealed(_) => {
                self.unseal(datagram)?;
                length - SEAL_BYTES
            }
        };
        Ok(&datagram[..frame_bytes])
    }

    fn unseal(&mut self, datagram: &mut [u8]) -> Result<(), SealError> {
        let length = datagram.len();
        if length < CLEAR_BYTES + SEAL_BYTES {
            return Err(SealError::Truncated { length });
        }
        let (sealed, rest) = datagram.split_at_mut(length - KEY_ID_BYTES - NUMBER_BYTES);
        let (id, nonce) = rest.split_at(KEY_ID_BYTES);
        let id = KeyId(u32::from_le_bytes(id.try_into().expect("split there")));
        let nonce = u64::from_le_bytes(nonce.try_into().expect("split there"));
        if !self.window.admits(nonce) {
            return Err(SealError::Replayed(nonce));
        }
        let key = self.key(id, nonce / DATAGRAMS_PER_KEY)?;
        let (clear, sealed) = sealed.split_at_mut(CLEAR_BYTES);
        key.open(nonce, clear, sealed).ok_or(SealError::Unauthentic)?;
        self.window.mark_received(nonce);
        Ok(())
    }

    fn key(&mut self, id: KeyId, generation: u64) -> Result<&Aead, SealError> {
        let same = |cached: &CachedKey| cached.id == id && cached.generation == generation;
        let at = match self.cached.iter().position(same) {
            Some(at) => at,
            None => {
                let Protection::Sealed(ring) = &self.protection else {
                    return Err(SealError::UnknownKey(id));
                };
                let key = ring.log(id, &self.address, generation);
                let key = key.ok_or(SealError::UnknownKey(id))?;
                if self.cached.is_full() {
                    self.cached.remove(0);
                }
                self.cached.push(CachedKey { id, generation, key });
                self.cached.len() - 1
            }
        };
        Ok(&self.cached[at].key)
    }
}

fn verify_checksum(datagram: &[u8]) -> Result<(), SealError> {
    let length = datagram.len();
    let Some((frame, received)) = datagram.split_last_chunk::<CHECKSUM_BYTES>() else {
        return Err(SealError::Truncated { length });
    };
    let (received, computed) = (u32::from_le_bytes(*received), crc32fast::hash(frame));
    if received == computed { Ok(()) } else { Err(SealError::Checksum { received, computed }) }
}

/// An outgoing frame in parts. The caller concatenates them, then seals the result.
#[derive(Debug)]
pub struct OutgoingFrame<'a> {
    parts: [&'a [u8]; 2],
    sealer: &'a mut Sealer,
    nonces: &'a mut Nonces,
}

impl<'a> OutgoingFrame<'a> {
    pub(crate) fn new(
        parts: [&'a [u8]; 2],
        sealer: &'a mut Sealer,
        nonces: &'a mut Nonces,
    ) -> OutgoingFrame<'a> {
        OutgoingFrame { parts, sealer, nonces }
    }

    /// The frame's header and payload.
    #[must_use]
    pub fn parts(&self) -> [&'a [u8]; 2] {
        self.parts
    }

    /// Most bytes that it takes on the wire, the seal included.
    #[must_use]
    pub fn max_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.len()).sum::<usize>() + SEAL_BYTES
    }

    /// Encrypts the concatenated parts in place, and returns the trailer.
    #[must_use]
    pub fn seal(self, frame: &mut [u8]) -> Trailer {
        debug_assert_eq!(frame.len() + SEAL_BYTES, self.max_bytes());
        self.sealer.seal(self.nonces, frame)
    }

    /// Builds the whole datagram in a new buffer.
    #[must_use]
    pub fn to_vec(self) -> Vec<u8> {
        let mut datagram = self.parts.concat();
        let trailer = self.seal(&mut datagram);
        datagram.extend_from_slice(&trailer);
        datagram
    }
}

#[cfg(test)]
mod tests;
