//! Writes and reads the fields of a control message.

use contract::{Epoch, Incarnation, KeyId};

use super::{Datagram, ManifestKind};
use crate::identity::{MAX_NAME_BYTES, NodeId, NodeName};

/// Appends fields to a datagram. Every field has a bounded size, so an encoded message always fits.
pub(crate) struct Writer(pub Datagram);

impl Writer {
    pub fn put(&mut self, bytes: &[u8]) {
        self.0.try_extend_from_slice(bytes).expect("a message always fits in a datagram");
    }
    pub fn u16(&mut self, value: u16) {
        self.put(&value.to_le_bytes());
    }
    pub fn u32(&mut self, value: u32) {
        self.put(&value.to_le_bytes());
    }
    pub fn u64(&mut self, value: u64) {
        self.put(&value.to_le_bytes());
    }
    pub fn name(&mut self, name: &NodeName) {
        self.put(&[name.as_str().len() as u8]);
        self.put(name.as_str().as_bytes());
    }
    pub fn node(&mut self, node: Option<NodeId>) {
        self.u64(node.map_or(0, |node| node.incarnation.0));
        if let Some(node) = node {
            self.name(&node.name);
        }
    }
}

/// Reads fields from a datagram. Methods return `None` if the input is truncated or invalid.
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }
    pub fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
    /// Reads the key ID, the sender's incarnation and the sequence number.
    pub fn header_fields(&mut self) -> Option<(KeyId, Incarnation, u64)> {
        Some((KeyId(self.u32()?), self.incarnation()??, self.u64()?))
    }
    /// Returns `None` if the input is truncated, and `Some(None)` if the field is unset.
    pub fn incarnation(&mut self) -> Option<Option<Incarnation>> {
        self.u64().map(|number| (number != 0).then_some(Incarnation(number)))
    }
    /// Returns `None` if the input is truncated, and `Some(None)` if the field is unset.
    pub fn epoch(&mut self) -> Option<Option<Epoch>> {
        self.u64().map(|number| (number != 0).then_some(Epoch(number)))
    }
    pub fn name(&mut self) -> Option<NodeName> {
        let length = usize::from(self.u8()?);
        let bytes = self.take(length.min(MAX_NAME_BYTES + 1))?;
        NodeName::new(std::str::from_utf8(bytes).ok()?).ok()
    }
    pub fn node(&mut self) -> Option<Option<NodeId>> {
        match self.incarnation()? {
            None => Some(None),
            Some(incarnation) => Some(Some(NodeId { incarnation, name: self.name()? })),
        }
    }
    pub fn manifest_kind(&mut self) -> Option<ManifestKind> {
        match self.u8()? {
            1 => Some(ManifestKind::Config),
            2 => Some(ManifestKind::Content),
            3 => Some(ManifestKind::OfferedConfig),
            4 => Some(ManifestKind::OfferedContent),
            5 => Some(ManifestKind::Source),
            6 => Some(ManifestKind::Decisions),
            7 => Some(ManifestKind::ClientTrust),
            _ => None,
        }
    }
}
