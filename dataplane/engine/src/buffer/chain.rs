//! A FIFO byte queue backed by pool blocks.

use super::BufferUsage;
use super::pool::{BLOCK_BYTES, Pool};
use super::slab::NONE;
use crate::snapshot::{Reader, SnapshotError, Writer};

/// A byte queue stored as a linked list of blocks. The handle is 12 bytes and must be cleared before it is dropped.
#[derive(Debug)]
#[must_use = "dropping a chain leaks its blocks"]
pub struct Chain {
    head: u32,
    tail: u32,
    len: u32,
}

impl Default for Chain {
    fn default() -> Chain {
        Chain::new()
    }
}

impl Chain {
    #[inline]
    pub const fn new() -> Chain {
        Chain { head: NONE, tail: NONE, len: 0 }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.len as usize
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn blocks(&self, pool: &Pool) -> u32 {
        let (mut count, mut block) = (0, self.head);
        while block != NONE {
            count += 1;
            block = pool.next(block);
        }
        count
    }

    /// Appends bytes and returns how many fit into the pool.
    #[inline]
    pub fn push(&mut self, pool: &mut Pool, bytes: &[u8]) -> usize {
        let mut stored = 0;
        if self.tail != NONE {
            stored = pool.fill_back(self.tail, bytes);
        }
        while stored < bytes.len() {
            let Some(block) = pool.allocate(0) else { break };
            stored += pool.fill_back(block, &bytes[stored..]);
            self.link_back(pool, block);
        }
        self.len += stored as u32;
        stored
    }

    /// Prepends bytes and returns how many, counted from the end of `bytes`, fit into the pool.
    pub fn push_front(&mut self, pool: &mut Pool, bytes: &[u8]) -> usize {
        let mut remaining = bytes;
        while !remaining.is_empty() {
            if self.head == NONE || pool.start(self.head) == 0 {
                // Fill the block from its end, so that many small prepends can share it.
                let Some(block) = pool.allocate(BLOCK_BYTES) else { break };
                pool.link(block, self.head);
                self.head = block;
                self.tail = if self.tail == NONE { block } else { self.tail };
            }
            let stored = pool.fill_front(self.head, remaining);
            remaining = &remaining[..remaining.len() - stored];
        }
        let stored = bytes.len() - remaining.len();
        self.len += stored as u32;
        stored
    }

    /// Appends the contents of `other`, copying at most one block.
    #[inline]
    pub fn append(&mut self, pool: &mut Pool, mut other: Chain) {
        if other.is_empty() {
            return;
        }
        self.len += other.len;
        // Merging keeps blocks at least half full on average, however small the segments are.
        if self.tail != NONE && pool.merge(self.tail, other.head) {
            other.head = pool.release(other.head);
        }
        if other.head == NONE {
            return;
        }
        if self.tail == NONE {
            self.head = other.head;
        } else {
            pool.link(self.tail, other.head);
        }
        self.tail = other.tail;
    }

    /// Returns the first contiguous slice, which is empty only if the chain is empty.
    #[inline]
    pub fn front<'a>(&self, pool: &'a Pool) -> &'a [u8] {
        if self.head == NONE { &[] } else { pool.bytes(self.head) }
    }

    /// Returns the data starting at `offset` as a sequence of slices.
    #[inline]
    pub fn slices<'a>(&self, pool: &'a Pool, offset: usize) -> impl Iterator<Item = &'a [u8]> {
        let mut block = self.head;
        let mut skip = offset;
        std::iter::from_fn(move || {
            while block != NONE {
                let bytes = pool.bytes(block);
                block = pool.next(block);
                if skip < bytes.len() {
                    return Some(&bytes[std::mem::take(&mut skip)..]);
                }
                skip -= bytes.len();
            }
            None
        })
    }

    /// Copies data starting at `offset` without consuming it, and returns the number of bytes copied.
    #[inline]
    pub fn peek(&self, pool: &Pool, offset: usize, into: &mut [u8]) -> usize {
        let mut copied = 0;
        for slice in self.slices(pool, offset) {
            let n = slice.len().min(into.len() - copied);
            into[copied..copied + n].copy_from_slice(&slice[..n]);
            copied += n;
            if copied == into.len() {
                break;
            }
        }
        copied
    }

    pub(crate) fn starts_with(&self, pool: &Pool, mut prefix: &[u8]) -> bool {
        for slice in self.slices(pool, 0) {
            if slice.len() >= prefix.len() {
                return slice.starts_with(prefix);
            }
            let Some(rest) = prefix.strip_prefix(slice) else { return false };
            prefix = rest;
        }
        prefix.is_empty()
    }

    /// Drops the first `n` bytes and frees any blocks that become empty.
    ///
    /// # Panics
    /// Panics if the chain holds fewer than `n` bytes.
    #[inline]
    pub fn consume(&mut self, pool: &mut Pool, n: usize) {
        assert!(n <= self.len(), "cannot consume {n} bytes: chain holds {}", self.len);
        let mut remaining = n;
        while remaining > 0 {
            let len = pool.len(self.head);
            if remaining < len {
                pool.trim_front(self.head, remaining);
                break;
            }
            remaining -= len;
            self.head = pool.release(self.head);
        }
        self.len -= n as u32;
        if self.head == NONE {
            self.tail = NONE;
        }
    }

    pub fn clear(&mut self, pool: &mut Pool) {
        self.consume(pool, self.len());
    }

    /// Returns the first block if it holds at most `max_len` bytes.
    #[inline]
    pub(super) fn first_block(&self, pool: &Pool, max_len: u64) -> Option<u32> {
        (self.head != NONE && pool.len(self.head) as u64 <= max_len).then_some(self.head)
    }

    /// Detaches the first block without freeing it.
    #[inline]
    pub(super) fn take_block(&mut self, pool: &mut Pool) {
        let block = self.head;
        self.len -= pool.len(block) as u32;
        self.head = pool.next(block);
        pool.link(block, NONE);
        if self.head == NONE {
            self.tail = NONE;
        }
    }

    /// Adds the chain's block count to `usage`.
    pub(crate) fn count(&self, pool: &Pool, usage: &mut BufferUsage) {
        usage.blocks += self.slices(pool, 0).count() as u32;
    }

    /// Appends the data and its block layout to a snapshot.
    pub fn save(&self, pool: &Pool, out: &mut Writer<'_>) {
        let mut block = self.head;
        while block != NONE {
            save_block(pool, block, out);
            block = pool.next(block);
        }
        out.u16(END_OF_CHAIN);
    }

    /// Restores a chain written by [`Chain::save`], using the same number of blocks as the original.
    pub fn restore(pool: &mut Pool, input: &mut Reader<'_>) -> Result<Chain, SnapshotError> {
        let mut chain = Chain::new();
        loop {
            let start = input.u16("block offset")?;
            if start == END_OF_CHAIN {
                return Ok(chain);
            }
            let block = restore_block(pool, start, input)?;
            let len = chain.len.checked_add(pool.len(block) as u32);
            chain.len = len.ok_or_else(|| input.invalid("chain length", u64::MAX))?;
            chain.link_back(pool, block);
        }
    }

    #[inline]
    fn link_back(&mut self, pool: &mut Pool, block: u32) {
        if self.tail == NONE {
            self.head = block;
        } else {
            pool.link(self.tail, block);
        }
        self.tail = block;
    }
}

/// Marks the end of a chain in a snapshot. It is written instead of the next block's start offset.
const END_OF_CHAIN: u16 = u16::MAX;

/// Writes a block's start offset, length and data.
pub(super) fn save_block(pool: &Pool, block: u32, out: &mut Writer<'_>) {
    out.u16(pool.start(block) as u16);
    out.u16(pool.len(block) as u16);
    out.raw(pool.bytes(block));
}

/// Reads the remainder of a block written by [`save_block`]. The caller has already read `start`.
pub(super) fn restore_block(
    pool: &mut Pool,
    start: u16,
    input: &mut Reader<'_>,
) -> Result<u32, SnapshotError> {
    let len = input.u16("block length")?;
    if len == 0 || usize::from(start) + usize::from(len) > BLOCK_BYTES {
        return Err(input.invalid("block", u64::from(start) << 16 | u64::from(len)));
    }
    let bytes = input.raw(len.into(), "block data")?;
    let block =
        pool.allocate(start.into()).ok_or(SnapshotError::Capacity { what: "buffer blocks" })?;
    pool.fill_back(block, bytes);
    Ok(block)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Op {
        Push(Vec<u8>),
        PushFront(Vec<u8>),
        Append(Vec<u8>),
        Consume(usize),
        Reload,
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), 0..20),
            prop::collection::vec(any::<u8>(), 0..5000)
        ]
    }

    fn ops() -> impl Strategy<Value = Vec<Op>> {
        let op = prop_oneof![
            bytes().prop_map(Op::Push),
            bytes().prop_map(Op::PushFront),
            bytes().prop_map(Op::Append),
            (0usize..6000).prop_map(Op::Consume),
            Just(Op::Reload),
        ];
        prop::collection::vec(op, 0..40)
    }

    fn reload(chain: &Chain, pool: &Pool) -> (Chain, Pool) {
        let mut saved = Vec::new();
        chain.save(pool, &mut Writer::new(&mut saved));
        let mut restored_pool = Pool::new(pool.capacity());
        let mut reader = Reader::new(&saved);
        let restored = Chain::restore(&mut restored_pool, &mut reader).unwrap();
        reader.finish().unwrap();
        assert_eq!(restored_pool.used(), pool.used());
        (restored, restored_pool)
    }

    proptest! {
        #[test]
        fn behaves_like_a_vec(ops in ops()) {
            let mut pool = Pool::new(12);
            let (mut chain, mut model) = (Chain::new(), Vec::new());
            for op in ops {
                match op {
                    Op::Push(bytes) => {
                        let n = chain.push(&mut pool, &bytes);
                        prop_assert!(n == bytes.len() || pool.free() == 0);
                        model.extend_from_slice(&bytes[..n]);
                    }
                    Op::PushFront(bytes) => {
                        let n = chain.push_front(&mut pool, &bytes);
                        prop_assert!(n == bytes.len() || pool.free() == 0);
                        model.splice(0..0, bytes[bytes.len() - n..].iter().copied());
                    }
                    Op::Append(bytes) => {
                        let mut other = Chain::new();
                        let n = other.push(&mut pool, &bytes);
                        chain.append(&mut pool, other);
                        model.extend_from_slice(&bytes[..n]);
                    }
                    Op::Consume(n) => {
                        let n = n.min(model.len());
                        chain.consume(&mut pool, n);
                        model.drain(..n);
                    }
                    Op::Reload => (chain, pool) = reload(&chain, &pool),
                }
                prop_assert_eq!(chain.len(), model.len());
                let all: Vec<&[u8]> = chain.slices(&pool, 0).collect();
                prop_assert_eq!(all.concat(), model.clone());
                let half = model.len() / 2;
                let mut peeked = vec![0; 3000];
                let n = chain.peek(&pool, half, &mut peeked);
                prop_assert_eq!(n, 3000.min(model.len() - half));
                prop_assert_eq!(&peeked[..n], &model[half..half + n]);
            }
            chain.clear(&mut pool);
            prop_assert_eq!(pool.used(), 0);
        }

        #[test]
        fn restore_handles_arbitrary_bytes(bytes in prop::collection::vec(0u8..4, 0..200)) {
            let _ = Chain::restore(&mut Pool::new(4), &mut Reader::new(&bytes));
        }
    }

    #[test]
    fn single_bytes_share_blocks_at_both_ends() {
        let mut pool = Pool::new(8);
        let mut chain = Chain::new();
        for i in 0..3000 {
            let n = if i % 2 == 0 {
                chain.push(&mut pool, &[1])
            } else {
                chain.push_front(&mut pool, &[2])
            };
            assert_eq!(n, 1);
        }
        assert!(pool.used() <= 3, "{} blocks", pool.used());
    }
}
