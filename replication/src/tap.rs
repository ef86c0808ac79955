//! References to bytes that the peer has received by itself, as a backup does in flood mode. This *tap* comes from
//! ST-TCP.
//!
//! References are only an encoding of consecutive frames of one batch. The receiver expands them, verifies a keyed tag,
//! and only then accepts the frames. If it lacks some bytes or has different ones, it reports the frames as missing,
//! and the sender retransmits them in full. Confirmations, credit and takeovers are therefore the same as without a tap.
//!
//! ```text
//! bytes  header                  each item
//!  16    tag                     2  number of literal bytes
//!   4    expanded length         .. literal bytes
//!                                4  flow
//!                                4  sequence number
//!                                2  number of referenced bytes, which may be 0
//! ```
//!
//! All integers are little-endian. The tag is a hash of the GMACs of all referenced ranges. The nonce of each is its
//! position in the session's log, which is referenced only once. Clients do not know the key, so they cannot construct
//! two payloads with the same tag.

use contract::aead::{Aead, TAG_BYTES};

/// The minimum size of a payload that is worth a reference. Smaller ones are sent inline, so they never wait for the tap.
pub const MIN_TAPPED_BYTES: usize = 1024;
/// The maximum number of bytes that one datagram expands to.
pub(crate) const MAX_EXPANDED_BYTES: usize = 256 << 10;
pub(crate) const HEADER_BYTES: usize = TAG_BYTES + 4;
/// The length of an item without its literal bytes.
pub(crate) const ITEM_BYTES: usize = 12;

/// The location of a byte in the tapped traffic. Flows may share a number, which at worst causes a retransmission.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Origin {
    pub flow: u32,
    pub seq: u32,
}

impl Origin {
    #[must_use]
    pub fn plus(self, bytes: usize) -> Origin {
        Origin { seq: self.seq.wrapping_add(bytes as u32), ..self }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tag([u8; TAG_BYTES]);

impl Tag {
    /// Adds the referenced bytes at `position` in the log.
    pub fn add(&mut self, key: &Aead, position: u64, bytes: &[u8]) {
        if !bytes.is_empty() {
            // GMAC is linear, so in a sum of GMACs, the same change to two ranges would cancel out.
            let hash = blake3::hash([self.0, key.seal(position, bytes, &mut [])].as_flattened());
            self.0.copy_from_slice(&hash.as_bytes()[..TAG_BYTES]);
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Header {
    pub tag: Tag,
    pub expanded_bytes: usize,
}

impl Header {
    pub fn write(self, out: &mut [u8]) {
        out[..TAG_BYTES].copy_from_slice(&self.tag.0);
        out[TAG_BYTES..HEADER_BYTES].copy_from_slice(&(self.expanded_bytes as u32).to_le_bytes());
    }

    /// Returns the header and the encoded items, or `None` unless the items are complete and have the stated length.
    pub fn parse(mut bytes: &[u8]) -> Option<(Header, &[u8])> {
        let tag = Tag(take(&mut bytes)?);
        let expanded_bytes = u32::from_le_bytes(take(&mut bytes)?) as usize;
        let (items, mut total) = (bytes, 0);
        while !bytes.is_empty() {
            let item = Item::read(&mut bytes)?;
            total += item.literal.len() + item.referenced_bytes;
        }
        let is_valid = total == expanded_bytes && (1..=MAX_EXPANDED_BYTES).contains(&total);
        is_valid.then_some((Header { tag, expanded_bytes }, items))
    }
}

/// Literal bytes, followed by a reference.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Item<'a> {
    pub literal: &'a [u8],
    pub origin: Origin,
    pub referenced_bytes: usize,
}

impl<'a> Item<'a> {
    pub fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.literal.len() as u16).to_le_bytes());
        out.extend_from_slice(self.literal);
        out.extend_from_slice(&self.origin.flow.to_le_bytes());
        out.extend_from_slice(&self.origin.seq.to_le_bytes());
        out.extend_from_slice(&(self.referenced_bytes as u16).to_le_bytes());
    }

    /// Removes the first item from `bytes`.
    pub fn read(bytes: &mut &'a [u8]) -> Option<Item<'a>> {
        let literal_bytes = usize::from(u16::from_le_bytes(take(bytes)?));
        let literal = bytes.split_off(..literal_bytes)?;
        let (flow, seq) = (u32::from_le_bytes(take(bytes)?), u32::from_le_bytes(take(bytes)?));
        let referenced_bytes = u16::from_le_bytes(take(bytes)?).into();
        Some(Item { literal, origin: Origin { flow, seq }, referenced_bytes })
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
