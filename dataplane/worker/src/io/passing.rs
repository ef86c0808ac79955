//! The datagrams in which the nodes of routed mode pass packets and samples to the primary.
//!
//! ```text
//! | tag      | kind | parameter        | body |
//! | 16 bytes | u8   | u16 (big-endian) | ...  |
//! ```
//!
//! The tag is a keyed BLAKE3 hash of the rest, so that an attacker cannot inject a packet past the hosts' firewalls or forge a
//! client's address. A replayed datagram is only a duplicate segment. The body has crossed the network in the clear
//! before, so it is not encrypted.

use engine::wire::{ethernet, ipv4};

/// The UDP port inside the link. No control port or channel can have this number.
pub const PORT: u16 = 0;
pub const HEADER_LEN: usize = TAG_LEN + 3;
const TAG_LEN: usize = 16;

/// What the body contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Frame,
    /// A frame with a partial checksum, which may be a GSO segment.
    UnfinishedFrame {
        mss: Option<u16>,
    },
    /// Sequence numbers of a shard's forwarded connections.
    Samples {
        shard: u16,
    },
}

#[derive(Clone, Copy)]
pub struct Key([u8; 32]);

impl Key {
    /// `secret` must be common to all nodes.
    #[must_use]
    pub fn new(secret: &[u8]) -> Key {
        Key(blake3::derive_key("Holdfast tags of passed packets", secret))
    }

    /// Writes a datagram to `out`, which must be [`HEADER_LEN`] bytes longer than `body`.
    pub(crate) fn seal(&self, kind: Kind, body: &[u8], out: &mut [u8]) {
        let (kind, parameter) = match kind {
            Kind::Frame => (0, 0),
            Kind::UnfinishedFrame { mss } => (1, mss.unwrap_or(0)),
            Kind::Samples { shard } => (2, shard),
        };
        let [high, low] = parameter.to_be_bytes();
        out[TAG_LEN..HEADER_LEN].copy_from_slice(&[kind, high, low]);
        out[HEADER_LEN..].copy_from_slice(body);
        let tag = blake3::keyed_hash(&self.0, &out[TAG_LEN..]);
        out[..TAG_LEN].copy_from_slice(&tag.as_bytes()[..TAG_LEN]);
    }

    /// Returns a datagram's kind and body, if it is authentic.
    #[must_use]
    pub fn open<'a>(&self, datagram: &'a [u8]) -> Option<(Kind, &'a [u8])> {
        let (&[tag @ .., kind, high, low], body) = datagram.split_first_chunk::<HEADER_LEN>()?;
        let expected = blake3::keyed_hash(&self.0, &datagram[TAG_LEN..]);
        let mut actual = *expected.as_bytes();
        actual[..TAG_LEN].copy_from_slice(&tag);
        let kind = match (kind, u16::from_be_bytes([high, low])) {
            (0, _) => Kind::Frame,
            (1, mss) => Kind::UnfinishedFrame { mss: (mss > 0).then_some(mss) },
            (2, shard) => Kind::Samples { shard },
            _ => return None,
        };
        // `blake3::Hash` compares in constant time.
        (expected == actual).then_some((kind, body))
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(hidden)")
    }
}

/// Returns whether a frame for the link's tunnel, which always uses IPv4, contains such a datagram.
pub(crate) fn is_tunneled(frame: &[u8]) -> bool {
    frame
        .get(ethernet::HEADER_LEN + ipv4::HEADER_LEN + 2..)
        .is_some_and(|port| port.starts_with(&PORT.to_be_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_datagram_with_the_same_key_opens() {
        let (key, kind) = (Key::new(b"secret"), Kind::UnfinishedFrame { mss: Some(1448) });
        let mut datagram = [0; HEADER_LEN + 200];
        key.seal(kind, &[7; 200], &mut datagram);
        assert_eq!(key.open(&datagram), Some((kind, &[7; 200][..])));
        assert_eq!(Key::new(b"another").open(&datagram), None);
        for at in 0..datagram.len() {
            let mut changed = datagram;
            changed[at] ^= 1;
            assert_eq!(key.open(&changed), None, "byte {at} is not authenticated");
            assert_eq!(key.open(&datagram[..at]), None);
        }
    }
}
