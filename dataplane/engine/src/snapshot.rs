//! Snapshot serialization: a bounds-checked, little-endian binary codec.
//!
//! Snapshots come from another node and are untrusted. Decoding arbitrary bytes returns either a value or a
//! [`SnapshotError`], and never panics.

use thiserror::Error;

use crate::addr::{Addr, Endpoint, Flow};

/// An upper bound that no event counter reaches in practice.
const MAX_TOTAL: u64 = 1 << 63;

/// State that can be serialized and restored without loss.
pub trait Snapshot: Sized {
    fn save(&self, out: &mut Writer<'_>);

    fn restore(input: &mut Reader<'_>) -> Result<Self, SnapshotError>;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SnapshotError {
    #[error("snapshot truncated at byte {at}: expected {wanted} more bytes for {what}")]
    Truncated { at: usize, wanted: usize, what: &'static str },
    #[error("invalid {what} in snapshot before byte {at}: {value}")]
    Invalid {
        /// The reader's byte offset, just past the value.
        at: usize,
        what: &'static str,
        value: u64,
    },
    /// The snapshot uses an unsupported format version.
    #[error(
        "unsupported snapshot version {found}: expected {expected}; run the same release on both nodes"
    )]
    Version { found: u16, expected: u16 },
    #[error(
        "the state has a format from before release 0.7.0; upgrade all nodes to 0.7.0 first, and if they already run \
         it, stop and start the whole cluster"
    )]
    Outdated,
    #[error("snapshot has {extra} trailing bytes")]
    Trailing { extra: usize },
    /// The snapshot exceeds a configured capacity.
    #[error(
        "snapshot needs more {what} than this node is configured for; compare the configurations of both nodes"
    )]
    Capacity { what: &'static str },
}

#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut Vec<u8>,
}

impl<'a> Writer<'a> {
    pub fn new(out: &'a mut Vec<u8>) -> Writer<'a> {
        Writer { out }
    }

    pub fn u8(&mut self, value: u8) {
        self.out.push(value);
    }

    /// Appends a boolean as one byte.
    pub fn bool(&mut self, value: bool) {
        self.u8(value.into());
    }

    /// Appends a little-endian `u16`.
    pub fn u16(&mut self, value: u16) {
        self.raw(&value.to_le_bytes());
    }

    /// Appends a little-endian `u32`.
    pub fn u32(&mut self, value: u32) {
        self.raw(&value.to_le_bytes());
    }

    /// Appends a little-endian `u64`.
    pub fn u64(&mut self, value: u64) {
        self.raw(&value.to_le_bytes());
    }

    /// Appends a presence flag, followed by the value if there is one.
    pub fn option_u64(&mut self, value: Option<u64>) {
        self.bool(value.is_some());
        if let Some(value) = value {
            self.u64(value);
        }
    }

    /// Appends `bytes` without a length prefix.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Appends `bytes` with a length prefix.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.u64(bytes.len() as u64);
        self.raw(bytes);
    }

    /// Appends a list of slot IDs, prefixed with their count.
    pub(crate) fn ids<'i, I>(&mut self, ids: I)
    where
        I: IntoIterator<Item = &'i u32> + Copy,
    {
        self.u32(ids.into_iter().count() as u32);
        ids.into_iter().for_each(|&id| self.u32(id));
    }

    pub(crate) fn flow(&mut self, flow: &Flow) {
        for endpoint in [flow.local, flow.remote] {
            self.raw(&endpoint.addr.octets());
            self.u16(endpoint.port);
        }
    }
}

/// Reads values in the order in which a [`Writer`] wrote them.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes, at: 0 }
    }

    /// Creates a reader that resumes at offset `at`, the [position](Self::position) of an earlier reader of `bytes`.
    pub fn resume(bytes: &'a [u8], at: usize) -> Reader<'a> {
        Reader { bytes, at: at.min(bytes.len()) }
    }

    pub fn position(&self) -> usize {
        self.at
    }

    /// Reads `len` bytes. `what` is the field name to use in errors.
    pub fn raw(&mut self, len: usize, what: &'static str) -> Result<&'a [u8], SnapshotError> {
        let rest = &self.bytes[self.at..];
        let Some(field) = rest.get(..len) else {
            return Err(SnapshotError::Truncated { at: self.at, wanted: len - rest.len(), what });
        };
        self.at += len;
        Ok(field)
    }

    pub fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], SnapshotError> {
        let mut array = [0; N];
        array.copy_from_slice(self.raw(N, what)?);
        Ok(array)
    }

    pub fn u8(&mut self, what: &'static str) -> Result<u8, SnapshotError> {
        Ok(self.array::<1>(what)?[0])
    }

    /// Reads a boolean, rejecting values other than 0 and 1.
    pub fn bool(&mut self, what: &'static str) -> Result<bool, SnapshotError> {
        match self.u8(what)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(self.invalid(what, other.into())),
        }
    }

    /// Reads a little-endian `u16`.
    pub fn u16(&mut self, what: &'static str) -> Result<u16, SnapshotError> {
        self.array(what).map(u16::from_le_bytes)
    }

    /// Reads a little-endian `u32`.
    pub fn u32(&mut self, what: &'static str) -> Result<u32, SnapshotError> {
        self.array(what).map(u32::from_le_bytes)
    }

    /// Reads a little-endian `u64`.
    pub fn u64(&mut self, what: &'static str) -> Result<u64, SnapshotError> {
        self.array(what).map(u64::from_le_bytes)
    }

    /// Reads a counter, rejecting values large enough to risk overflow.
    pub fn total(&mut self, what: &'static str) -> Result<u64, SnapshotError> {
        match self.u64(what)? {
            total if total <= MAX_TOTAL => Ok(total),
            total => Err(self.invalid(what, total)),
        }
    }

    pub fn option_u64(&mut self, what: &'static str) -> Result<Option<u64>, SnapshotError> {
        Ok(if self.bool(what)? { Some(self.u64(what)?) } else { None })
    }

    /// Reads a length-prefixed byte string written by [`Writer::bytes`].
    pub fn bytes(&mut self, what: &'static str) -> Result<&'a [u8], SnapshotError> {
        let len = self.u64(what)?;
        let len = usize::try_from(len).map_err(|_| self.invalid(what, len))?;
        self.raw(len, what)
    }

    /// Reads a format version and fails unless it equals `expected`.
    pub fn version(&mut self, expected: u16) -> Result<(), SnapshotError> {
        match self.u16("version")? {
            found if found == expected => Ok(()),
            found => Err(SnapshotError::Version { found, expected }),
        }
    }

    /// Builds the error for an invalid value that was just read.
    pub fn invalid(&self, what: &'static str, value: u64) -> SnapshotError {
        SnapshotError::Invalid { at: self.at, what, value }
    }

    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// Consumes the reader. Fails if any unread bytes remain.
    pub fn finish(self) -> Result<(), SnapshotError> {
        match self.remaining() {
            0 => Ok(()),
            extra => Err(SnapshotError::Trailing { extra }),
        }
    }

    /// Reads a one-byte index and returns that element of `all`.
    pub(crate) fn one_of<T: Copy>(
        &mut self,
        all: &[T],
        what: &'static str,
    ) -> Result<T, SnapshotError> {
        let index = self.u8(what)?;
        all.get(usize::from(index)).copied().ok_or_else(|| self.invalid(what, index.into()))
    }

    /// Reads a list of slot IDs, which must be distinct and less than `slots`.
    pub(crate) fn ids(&mut self, slots: usize) -> Result<Vec<u32>, SnapshotError> {
        let (mut ids, mut unused) = (Vec::new(), vec![true; slots]);
        for _ in 0..self.u32("slot ID count")? {
            let id = self.u32("slot ID")?;
            if !unused.get_mut(id as usize).is_some_and(std::mem::take) {
                return Err(self.invalid("slot ID", id.into()));
            }
            ids.push(id);
        }
        Ok(ids)
    }

    pub(crate) fn flow(&mut self, what: &'static str) -> Result<Flow, SnapshotError> {
        let mut endpoint =
            || Ok(Endpoint::new(Addr::from_octets(self.array(what)?), self.u16(what)?));
        Ok(Flow { local: endpoint()?, remote: endpoint()? })
    }
}

/// Returns `name`, the name of an invariant, as an error if `condition` is false.
pub(crate) fn ensure(condition: bool, name: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let mut bytes = Vec::new();
        let mut out = Writer::new(&mut bytes);
        out.u16(3);
        out.u8(1);
        out.bool(true);
        out.u32(7);
        out.u64(u64::MAX);
        out.option_u64(None);
        out.option_u64(Some(9));
        out.bytes(b"abc");
        let mut input = Reader::new(&bytes);
        input.version(3).unwrap();
        assert_eq!((input.u8("a"), input.bool("b"), input.u32("c")), (Ok(1), Ok(true), Ok(7)));
        assert_eq!((input.u64("d"), input.option_u64("e")), (Ok(u64::MAX), Ok(None)));
        assert_eq!((input.option_u64("f"), input.bytes("g")), (Ok(Some(9)), Ok(&b"abc"[..])));
        input.finish().unwrap();
    }

    #[test]
    fn each_kind_of_corruption_has_a_distinct_error() {
        let truncated = Reader::new(&[1, 2]).u32("age").unwrap_err();
        assert_eq!(truncated, SnapshotError::Truncated { at: 0, wanted: 2, what: "age" });
        let flag = Reader::new(&[2]).bool("flag").unwrap_err();
        assert_eq!(flag, SnapshotError::Invalid { at: 1, what: "flag", value: 2 });
        let version = Reader::new(&[2, 0]).version(1).unwrap_err();
        assert_eq!(version, SnapshotError::Version { found: 2, expected: 1 });
        assert_eq!(Reader::new(&[0]).finish(), Err(SnapshotError::Trailing { extra: 1 }));
        let huge = [0xff; 8];
        assert!(matches!(
            Reader::new(&huge).bytes("name"),
            Err(SnapshotError::Truncated { .. } | SnapshotError::Invalid { .. })
        ));
    }
}
