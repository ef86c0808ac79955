//! Encryption and authentication of log datagrams. A trailer, the seal, follows the frame:
//!
//! ```text
//! | frame: 32 plaintext bytes, the rest encrypted | tag      | key ID | nonce  |
//! |                                               | 16 bytes | u32 LE | u64 LE |
//! ```
//!
//! The encryption key is derived from the shared key that the key ID identifies, and from the frame's sender, receiver,
//! epoch and channel (`contract::keys`). Opening a datagram therefore authenticates its sender and receiver, their
//! incarnations, the epoch and the channel.
//!
//! A worker uses each nonce only once per incarnation, so a retransmitted frame gets a new one. The receiver accepts
//! each nonce only once. Every 2^24 datagrams, the next key generation is derived from the same inputs, long before the
//! cipher's per-key data limit is reached (RFC 8446 5.5).
//!
//! Without encryption, the trailer is a checksum that only detects corruption:
//!
//! ```text
//! | plaintext frame | CRC-32 (IEEE 802.3), u32 LE |
//! ```

mod window;

use arrayvec::ArrayVec;

use contract::aead::{Aead, TAG_BYTES};
use contract::{Address, KeyId, KeyRing};

use crate::frame::{CLEAR_BYTES, Frames, KEY_ID_BYTES, NUMBER_BYTES, SEAL_BYTES};
use window::Window;

const CHECKSUM_BYTES: usize = 4;
const DATAGRAMS_PER_KEY: u64 = 1 << 24;
/// The number of keys that a receiver caches. During a rotation, datagrams arrive under both old and new keys.
const MAX_CACHED_KEYS: usize = 3;

/// How the log is protected on the link. Both nodes must use the same mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Protection {
    /// Encrypted and authenticated with AES-256-GCM.
    Sealed(KeyRing),
    /// Only a checksum to detect corruption. Anyone with access to the link can read and forge the log.
    Checksum,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error("datagram of {length} bytes is too short to contain a trailer")]
    Truncated { length: usize },
    #[error("datagram is encrypted with unknown key {0}")]
    UnknownKey(KeyId),
    #[error("datagram failed authentication: it is forged or corrupted")]
    Unauthentic,
    #[error("datagram with nonce {0} is a replay or is older than the replay window")]
    Replayed(u64),
    #[error("datagram checksum mismatch: received {received:#010x}, computed {computed:#010x}")]
    Checksum { received: u32, computed: u32 },
}

/// A sender's nonce counter. Use a single counter per incarnation, since nonce reuse under one key breaks the cipher.
#[derive(Debug, Default)]
pub struct Nonces(u64);

impl Nonces {
    fn allocate(&mut self) -> u64 {
        let nonce = self.0;
        self.0 += 1;
        nonce
    }
}

/// The seal or checksum that follows a frame on the wire.
pub type Trailer = ArrayVec<u8, SEAL_BYTES>;

#[derive(Debug)]
pub struct Sealer {
    address: Address,
    protection: Protection,
    /// The current key and its generation.
    cached: Option<(u64, Aead)>,
}

impl Sealer {
    #[must_use]
    pub fn new(address: Address, protection: &Protection) -> Sealer {
        Sealer { address, protection: protection.clone(), cached: None }
    }

    pub fn set_protection(&mut self, protection: &Protection) {
        self.protection = protection.clone();
        self.cached = None;
    }

    /// Encrypts a complete frame in place, and returns the trailer to append to it.
    ///
    /// # Panics
    /// Panics if `frame` is shorter than the plaintext header.
    #[must_use]
    pub fn seal(&mut self, nonces: &mut Nonces, frame: &mut [u8]) -> Trailer {
        let mut datagram = [frame, &[0; SEAL_BYTES][..self.trailer_bytes()]].concat();
        self.seal_split(nonces, &mut datagram, &[]);

        let (sealed, trailer) = datagram.split_at(frame.len());
        frame.copy_from_slice(sealed);
        trailer.iter().copied().collect()
    }

    fn trailer_bytes(&self) -> usize {
        match self.protection {
            Protection::Sealed(_) => SEAL_BYTES,
            Protection::Checksum => CHECKSUM_BYTES,
        }
    }

    /// Seals a frame that ends with `tail`. `datagram` starts with the rest of the frame, which is followed by space for
    /// `tail` and the trailer.
    fn seal_split(&mut self, nonces: &mut Nonces, datagram: &mut [u8], tail: &[u8]) {
        let ring = match &self.protection {
            Protection::Checksum => {
                let (frame, checksum) = datagram.split_at_mut(datagram.len() - CHECKSUM_BYTES);
                let head_len = frame.len() - tail.len();
                frame[head_len..].copy_from_slice(tail);
                return checksum.copy_from_slice(&crc32fast::hash(frame).to_le_bytes());
            }
            Protection::Sealed(ring) => ring,
        };
        let (id, nonce) = (ring.sealing_id(), nonces.allocate());
        let generation = nonce / DATAGRAMS_PER_KEY;
        if self.cached.as_ref().is_none_or(|(key_generation, _)| *key_generation != generation) {
            self.cached =
                ring.log(id, &self.address, generation).map(|key| (generation, key.expand()));
        }
        let (_, key) = self.cached.as_ref().expect("the key ring contains its own sealing key");
        let (clear, rest) = datagram.split_at_mut(CLEAR_BYTES);
        let (sealed, rest) = rest.split_at_mut(rest.len() - (SEAL_BYTES - TAG_BYTES));
        key.seal_split(nonce, clear, sealed, tail);
        rest[..KEY_ID_BYTES].copy_from_slice(&id.0.to_le_bytes());
        rest[KEY_ID_BYTES..].copy_from_slice(&nonce.to_le_bytes());
    }
}

#[derive(Debug)]
struct CachedKey {
    id: KeyId,
    generation: u64,
    key: Aead,
}

#[derive(Debug)]
pub struct Opener {
    address: Address,
    protection: Protection,
    cached: ArrayVec<CachedKey, MAX_CACHED_KEYS>,
    window: Window,
}

impl Opener {
    #[must_use]
    pub fn new(address: Address, protection: &Protection) -> Opener {
        let (cached, window) = (ArrayVec::new(), Window::default());
        Opener { address, protection: protection.clone(), cached, window }
    }

    /// Replaces the keys, but keeps the replay window.
    pub fn set_protection(&mut self, protection: &Protection) {
        self.protection = protection.clone();
        self.cached.clear();
    }

    /// Decrypts a datagram in place, and returns its frame.
    ///
    /// # Errors
    /// Fails if the datagram is not authentic or is a replay. The contents of `datagram` are then unspecified.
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
        let id =
            KeyId(u32::from_le_bytes(id.try_into().expect("the slice has KEY_ID_BYTES bytes")));
        let nonce =
            u64::from_le_bytes(nonce.try_into().expect("the slice has the length of a nonce"));
        if !self.window.admits(nonce) {
            return Err(SealError::Replayed(nonce));
        }
        let (generation, (clear, sealed)) =
            (nonce / DATAGRAMS_PER_KEY, sealed.split_at_mut(CLEAR_BYTES));
        if let Some(cached) =
            self.cached.iter().find(|it| it.id == id && it.generation == generation)
        {
            cached.key.open(nonce, clear, sealed).ok_or(SealError::Unauthentic)?;
        } else {
            let Protection::Sealed(ring) = &self.protection else {
                return Err(SealError::UnknownKey(id));
            };
            let key = ring.log(id, &self.address, generation).ok_or(SealError::UnknownKey(id))?;
            // A forged datagram must neither cause an allocation nor evict a key.
            key.open(nonce, clear, sealed).ok_or(SealError::Unauthentic)?;
            if self.cached.is_full() {
                self.cached.remove(0);
            }
            self.cached.push(CachedKey { id, generation, key: key.expand() });
        }
        self.window.mark_received(nonce);
        Ok(())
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

/// An outgoing frame or bundle that has not been sealed yet.
#[derive(Debug)]
pub struct OutgoingFrame<'a> {
    header: &'a [u8],
    payload: &'a [&'a [u8]],
    is_bundle: bool,
    sealer: &'a mut Sealer,
    nonces: &'a mut Nonces,
}

impl<'a> OutgoingFrame<'a> {
    pub(crate) fn new(
        header: &'a [u8],
        data: Option<&Frames<'a>>,
        sealer: &'a mut Sealer,
        nonces: &'a mut Nonces,
    ) -> OutgoingFrame<'a> {
        let payload = data.map_or(&[][..], |data| data.parts);
        let is_bundle = data.is_some_and(|data| data.bundled_bytes.is_some());
        OutgoingFrame { header, payload, is_bundle, sealer, nonces }
    }

    /// Iterates over the header and the parts of the payload.
    pub fn parts(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        std::iter::once(self.header).chain(self.payload.iter().copied())
    }

    /// Returns whether this is a bundle, which may exceed the MTU.
    #[must_use]
    pub fn is_bundle(&self) -> bool {
        self.is_bundle
    }

    /// Returns the size of the datagram in bytes, including the trailer.
    #[must_use]
    pub fn datagram_bytes(&self) -> usize {
        self.parts().map(<[u8]>::len).sum::<usize>() + self.sealer.trailer_bytes()
    }

    /// Writes the sealed datagram. The cipher accepts only two inputs, so all parts except the last one are copied first.
    /// In a bulk transfer, the last part has nearly all of the bytes.
    ///
    /// # Panics
    /// Panics unless `out` has the [size of the datagram](Self::datagram_bytes).
    pub fn write(self, out: &mut [u8]) {
        let (tail, others) = self.payload.split_last().unwrap_or((&(&[] as &[u8]), &[]));
        let mut length = 0;
        for part in std::iter::once(&self.header).chain(others) {
            out[length..][..part.len()].copy_from_slice(part);
            length += part.len();
        }
        assert_eq!(out.len(), length + tail.len() + self.sealer.trailer_bytes());
        self.sealer.seal_split(self.nonces, out, tail);
    }

    /// Builds the complete datagram in a new buffer.
    #[must_use]
    pub fn to_vec(self) -> Vec<u8> {
        let mut datagram = vec![0; self.datagram_bytes()];
        self.write(&mut datagram);
        datagram
    }
}

#[cfg(test)]
mod tests;
