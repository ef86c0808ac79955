//! Lets an egress read a packet's payload from the blocks after the step has ended, so that it need not copy it.
//!
//! Leases are local to a node, and no step can observe them: a leased block can be freed and reused at any time. Just
//! before that, all leased bytes are copied to a spare area. This is rare, because a block is normally freed only after
//! its bytes have been sent and acknowledged, and it costs at most the copy that the leases avoid.

use std::collections::VecDeque;
use std::ops::Range;

use super::pool::BLOCK_BYTES;

/// The maximum number of leased pieces in a shard. A piece is a range of bytes in one block.
const MAX_PIECES: usize = 1024;

/// The right to read one packet's payload with [`Leases::payload`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The number of the first piece, modulo 2^16.
    first: u16,
    pieces: u16,
}

/// The leased pieces of a pool, which are numbered consecutively.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// The location of each piece in the pool's memory, oldest first.
    pieces: VecDeque<Range<usize>>,
    /// The number of the next piece.
    next: u64,
    /// The number of newest pieces that are still read from their blocks. The others are in `spare`.
    in_blocks: usize,
    /// For each block, the value of `next` after its latest piece.
    leased_until: Vec<u64>,
    spare: Vec<u8>,
}

impl Table {
    /// The memory is not touched until it is first used.
    pub fn new(blocks: u32) -> Table {
        let capacity = MAX_PIECES.min(blocks as usize);
        Table {
            pieces: VecDeque::with_capacity(capacity),
            leased_until: vec![0; blocks as usize],
            spare: vec![0; capacity * BLOCK_BYTES],
            ..Table::default()
        }
    }

    /// Leases pieces, each given by its block and its location. Returns `None` if the table is full.
    pub fn grant(
        &mut self,
        pieces: impl ExactSizeIterator<Item = (usize, Range<usize>)>,
    ) -> Option<Lease> {
        let lease = Lease { first: self.next as u16, pieces: pieces.len() as u16 };
        if self.pieces.len() + pieces.len() > self.spare.len() / BLOCK_BYTES {
            return None;
        }
        for (block, location) in pieces {
            self.pieces.push_back(location);
            self.next += 1;
            self.in_blocks += 1;
            self.leased_until[block] = self.next;
        }
        Some(lease)
    }

    /// Must be called before a block is freed, and before any of its earlier contents are overwritten.
    #[inline(always)]
    pub fn protect(&mut self, block: u32, memory: &[u8]) {
        let in_blocks = self.in_blocks as u64;
        if in_blocks > 0 && self.leased_until[block as usize] > self.next - in_blocks {
            self.move_to_spare(memory);
        }
    }

    #[cold]
    fn move_to_spare(&mut self, memory: &[u8]) {
        for index in self.pieces.len() - self.in_blocks..self.pieces.len() {
            let spare = self.spare_location(index);
            self.spare[spare].copy_from_slice(&memory[self.pieces[index].clone()]);
        }
        self.in_blocks = 0;
    }

    fn oldest(&self) -> u64 {
        self.next - self.pieces.len() as u64
    }

    fn spare_location(&self, index: usize) -> Range<usize> {
        let slot = (self.oldest() + index as u64) % (self.spare.len() / BLOCK_BYTES) as u64;
        let start = slot as usize * BLOCK_BYTES;
        start..start + self.pieces[index].len()
    }

    fn indices(&self, lease: Lease) -> Range<usize> {
        let first = usize::from(lease.first.wrapping_sub(self.oldest() as u16));
        first..first + usize::from(lease.pieces)
    }

    fn remove_oldest(&mut self, count: usize) {
        self.pieces.drain(..count);
        self.in_blocks = self.in_blocks.min(self.pieces.len());
    }
}

/// A shard's leases. Passing a lease that has ended, or one of another shard, is a bug and may panic.
#[derive(Debug)]
pub struct Leases<'a> {
    pub(super) table: &'a mut Table,
    pub(super) memory: &'a [u8],
}

impl Leases<'_> {
    /// Iterates over the parts of the payload, as they were when the packet was emitted.
    pub fn payload(&self, lease: Lease) -> impl Iterator<Item = &[u8]> {
        let table = &*self.table;
        table.indices(lease).map(|index| match index < table.pieces.len() - table.in_blocks {
            true => &table.spare[table.spare_location(index)],
            false => &self.memory[table.pieces[index].clone()],
        })
    }

    /// Ends `lease` and all earlier leases.
    pub fn end_through(&mut self, lease: Lease) {
        self.table.remove_oldest(self.table.indices(lease).end);
    }

    pub fn end_all(&mut self) {
        self.table.remove_oldest(self.table.pieces.len());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use random::Random;

    use crate::buffer::{Part, Pool};

    #[test]
    fn leased_bytes_survive_every_change_to_their_blocks() {
        let (mut pool, mut random) = (Pool::new(12), Random(1));
        let (mut blocks, mut leases, mut checked) = (Vec::new(), VecDeque::new(), 0);
        while checked < 35_000 {
            let bytes = [random.bits() as u8, random.bits() as u8];
            while blocks.len() < 4 {
                blocks.push(pool.allocate(random.index(4)).unwrap());
            }
            blocks.swap(0, random.index(4));
            let (block, other) = (blocks[0], blocks[1]);
            match random.index(9) {
                0 => _ = pool.release(blocks.swap_remove(0)),
                1 => _ = pool.fill_back(block, &bytes),
                2 => _ = pool.fill_front(block, &bytes),
                3 => _ = pool.merge(block, other),
                4 => pool.trim_front(block, pool.len(block) / 2),
                5 | 6 => {
                    let parts = [block, other].map(|block| pool.bytes(block));
                    let (expected, pieces) = (parts.concat(), pool.locate(&parts.map(Part::Bytes)));
                    leases.extend(pool.lease(&pieces.unwrap()).map(|lease| (lease, expected)));
                }
                _ => {
                    let Some((lease, expected)) = leases.pop_front() else { continue };
                    let mut table = pool.leases();
                    assert_eq!(table.payload(lease).collect::<Vec<_>>().concat(), expected);
                    table.end_through(lease);
                    checked += 1;
                }
            }
        }
    }

    #[test]
    fn bytes_outside_the_pool_cannot_be_leased() {
        assert!(Pool::new(1).locate(&[Part::Bytes(b"ciphertext")]).is_none());
    }
}
