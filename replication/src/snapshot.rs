//! Transfers a shard's snapshot in the log, as ordered chunks followed by an end record that verifies them.
//!
//! ```text
//! chunk body        8 bytes: offset in the snapshot (u64 LE), then the data
//! end record body   8 bytes: total length (u64 LE), then the BLAKE3 hash (32 bytes)
//! ```
//!
//! The first chunk marks the point in the log at which the snapshot was taken. The snapshot does not include the effect
//! of that shard's later records.
//!
//! A chunk with less than [`CHUNK_BYTES`] ends a *slice*, which the receiver can restore and free on its own.

use std::collections::VecDeque;
use std::mem;

/// The maximum number of snapshot bytes per chunk. It is small so that chunks do not delay other log records.
pub const CHUNK_BYTES: usize = 16 << 10;
pub const OFFSET_BYTES: usize = 8;
pub const END_BYTES: usize = 8 + blake3::OUT_LEN;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotRejected {
    #[error("truncated snapshot chunk")]
    Truncated,
    #[error("invalid snapshot chunk offset {offset}: expected {expected}")]
    OutOfOrder { offset: u64, expected: u64 },
    #[error("snapshot exceeds this node's limit of {limit} bytes")]
    TooLong { limit: usize },
    #[error("snapshot length mismatch: received {received} bytes, expected {declared}")]
    Length { declared: u64, received: u64 },
    #[error("snapshot is corrupted: its BLAKE3 hash does not match the end record")]
    Corrupted,
}

/// Splits an outgoing snapshot into chunks. It holds the snapshot as separate slices, because
/// growing or freeing one large buffer would stall the caller.
#[derive(Debug, Default)]
pub struct SnapshotChunker {
    slices: VecDeque<Vec<u8>>,
    /// The position of the next chunk in the first slice, and in the snapshot.
    slice_offset: usize,
    offset: usize,
    hasher: blake3::Hasher,
}

impl SnapshotChunker {
    /// Adds the next slice of the snapshot.
    pub fn push(&mut self, slice: Vec<u8>) {
        if !slice.is_empty() {
            self.slices.push_back(slice);
        }
    }

    /// Frees one slice of a snapshot that is no longer needed.
    #[inline]
    pub fn discard_slice(&mut self) {
        self.slices.pop_back();
    }

    /// Returns the encoded offset and the data of the next chunk, or `None` if all slices have been sent.
    #[must_use]
    pub fn next(&self) -> Option<([u8; OFFSET_BYTES], &[u8])> {
        let rest = &self.slices.front()?[self.slice_offset..];
        Some(((self.offset as u64).to_le_bytes(), &rest[..rest.len().min(CHUNK_BYTES)]))
    }

    /// Advances past the chunk returned by [`next`](Self::next). Call this after appending that chunk to the log.
    pub fn advance(&mut self) {
        let Some(slice) = self.slices.front() else { return };
        let end = slice.len().min(self.slice_offset + CHUNK_BYTES);
        self.hasher.update(&slice[self.slice_offset..end]);
        self.offset += end - self.slice_offset;
        self.slice_offset = end;

        if end == slice.len() {
            self.slices.pop_front();
            self.slice_offset = 0;
        }
    }

    /// Returns the body of the end record. Call this after all chunks have been appended.
    #[must_use]
    pub fn end(&self) -> [u8; END_BYTES] {
        let mut body = [0; END_BYTES];
        body[..8].copy_from_slice(&(self.offset as u64).to_le_bytes());
        body[8..].copy_from_slice(self.hasher.finalize().as_bytes());
        body
    }
}

#[derive(Debug, Default)]
pub struct SnapshotAssembler {
    slices: VecDeque<Vec<u8>>,
    len: usize,
    hasher: blake3::Hasher,
}

impl SnapshotAssembler {
    /// Appends a chunk. `limit` is the maximum size of the whole snapshot in bytes.
    ///
    /// # Errors
    /// Fails without appending anything if the chunk is truncated, is out of order or would exceed `limit`.
    pub fn add_chunk(&mut self, body: &[u8], limit: usize) -> Result<(), SnapshotRejected> {
        let (offset, bytes) =
            body.split_first_chunk::<OFFSET_BYTES>().ok_or(SnapshotRejected::Truncated)?;
        let (offset, expected) = (u64::from_le_bytes(*offset), self.len as u64);
        if offset != expected {
            return Err(SnapshotRejected::OutOfOrder { offset, expected });
        }
        if limit - self.len < bytes.len() {
            return Err(SnapshotRejected::TooLong { limit });
        }

        match self.slices.back_mut() {
            Some(slice) if slice.len().is_multiple_of(CHUNK_BYTES) => {
                slice.extend_from_slice(bytes)
            }
            _ => self.slices.push_back(bytes.to_vec()),
        }
        self.len += bytes.len();
        self.hasher.update(bytes);
        Ok(())
    }

    /// Verifies the snapshot against the body of the end record, and returns its slices.
    ///
    /// # Errors
    /// Returns an error if the snapshot is incomplete or corrupted.
    pub fn end(&mut self, body: &[u8]) -> Result<VecDeque<Vec<u8>>, SnapshotRejected> {
        let SnapshotAssembler { slices, len, hasher } = mem::take(self);
        let (declared, hash) = body.split_first_chunk::<8>().ok_or(SnapshotRejected::Truncated)?;
        let hash = hash.first_chunk().ok_or(SnapshotRejected::Truncated)?;
        let (declared, received) = (u64::from_le_bytes(*declared), len as u64);
        if declared != received {
            return Err(SnapshotRejected::Length { declared, received });
        }
        if hasher.finalize() != blake3::Hash::from_bytes(*hash) {
            return Err(SnapshotRejected::Corrupted);
        }
        Ok(slices)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 1 << 20;

    fn bodies(snapshot: &[u8]) -> (Vec<Vec<u8>>, [u8; END_BYTES]) {
        let mut chunker = SnapshotChunker::default();
        for slice in snapshot.chunks(CHUNK_BYTES * 3 / 2) {
            chunker.push(slice.to_vec());
            chunker.push(Vec::new());
        }
        let mut bodies = Vec::new();
        while let Some((offset, bytes)) = chunker.next() {
            bodies.push([&offset[..], bytes].concat());
            chunker.advance();
        }
        (bodies, chunker.end())
    }

    fn collect(bodies: &[Vec<u8>], end: &[u8]) -> Result<Vec<u8>, SnapshotRejected> {
        let mut assembler = SnapshotAssembler::default();
        bodies.iter().try_for_each(|body| assembler.add_chunk(body, LIMIT))?;
        Ok(Vec::from(assembler.end(end)?).concat())
    }

    proptest! {
        #[test]
        fn only_intact_snapshots_are_accepted(
            length in 0..4 * CHUNK_BYTES, seed in any::<u8>(),
            index in any::<prop::sample::Index>(), flip in 1..=255_u8,
        ) {
            let snapshot: Vec<u8> = (0..length).map(|at| (at as u8).wrapping_mul(seed)).collect();
            let (mut bodies, end) = bodies(&snapshot);
            prop_assert_eq!(collect(&bodies, &end), Ok(snapshot));
            let mut torn = end;
            torn[index.index(END_BYTES)] ^= flip;
            prop_assert!(collect(&bodies, &torn).is_err());
            prop_assert!(collect(&bodies, &end[..index.index(END_BYTES)]).is_err());
            if !bodies.is_empty() {
                let missing = index.index(bodies.len());
                let body = bodies.remove(missing);
                prop_assert!(collect(&bodies, &end).is_err());
                bodies.insert(missing, body);
                let at = index.index(bodies[missing].len());
                bodies[missing][at] ^= flip;
                prop_assert!(collect(&bodies, &end).is_err());
            }
        }
    }

    #[test]
    fn snapshot_over_the_limit_is_rejected() {
        let (bodies, _) = bodies(&[7; 2 * CHUNK_BYTES]);
        let mut assembler = SnapshotAssembler::default();
        assert_eq!(assembler.add_chunk(&bodies[0], CHUNK_BYTES), Ok(()));
        let limit = CHUNK_BYTES;
        assert_eq!(
            assembler.add_chunk(&bodies[1], limit),
            Err(SnapshotRejected::TooLong { limit })
        );
    }

    #[test]
    fn receiver_finds_the_slices() {
        let (bodies, end) = bodies(&[7; 3 * CHUNK_BYTES]);
        let mut assembler = SnapshotAssembler::default();
        for body in &bodies {
            assembler.add_chunk(body, LIMIT).unwrap();
        }
        let slices = assembler.end(&end).unwrap();
        assert!(slices.iter().map(Vec::len).eq([CHUNK_BYTES * 3 / 2; 2]));
    }
}
