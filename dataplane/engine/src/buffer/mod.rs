//! Buffers for unread input and unacknowledged output.
//!
//! All connections of a shard share one fixed-size [`Buffers`], which is allocated once. A connection holds small
//! handles into it ([`Chain`], [`SendQueue`], [`Assembler`]), which use no buffer memory while empty. Dropping a handle
//! does not free its blocks, so the owner must clear the handle first.
//!
//! Files and the stream pattern are queued by reference and never copied into blocks.

mod assembler;
mod chain;
mod leases;
pub mod pattern;
mod pool;
mod send;
mod slab;

pub use assembler::{Assembler, MAX_RANGES};
pub use chain::Chain;
pub use leases::{Lease, Leases};
pub use pool::{BLOCK_BYTES, Pool};
pub use send::{MAX_PARTS, Part, SendQueue, resolve};

use assembler::Range;
use send::Extent;
pub(crate) use send::{Span, resolve_up_to};
pub(crate) use slab::{NONE, Slab};

/// The buffer memory shared by all connections of a shard.
#[derive(Debug)]
pub struct Buffers {
    pub blocks: Pool,
    extents: Slab<Extent>,
    ranges: Slab<Range>,
    references: u32,
    references_used: u32,
}

impl Buffers {
    /// Allocates `blocks` blocks of [`BLOCK_BYTES`], and `references` send queue extents that refer to content or to
    /// the pattern. The memory is not touched until it is first used.
    pub fn new(blocks: u32, references: u32) -> Buffers {
        Buffers {
            blocks: Pool::new(blocks),
            // Each data extent and each range holds at least one block, so these slabs cannot run out before the block
            // pool does.
            extents: Slab::new(blocks.saturating_add(references)),
            ranges: Slab::new(blocks),
            references,
            references_used: 0,
        }
    }

    pub(crate) fn used(&self) -> BufferUsage {
        BufferUsage {
            blocks: self.blocks.used(),
            extents: self.extents.used(),
            ranges: self.ranges.used(),
            references: self.references_used,
        }
    }

    /// Returns the number of extents still available for references to content or to the pattern.
    pub fn free_references(&self) -> u32 {
        self.references - self.references_used
    }

    /// Returns the memory footprint in bytes at full utilization.
    pub fn memory_bytes(&self) -> usize {
        self.blocks.memory_bytes() + self.extents.memory_bytes() + self.ranges.memory_bytes()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BufferUsage {
    pub blocks: u32,
    pub extents: u32,
    pub ranges: u32,
    pub references: u32,
}
