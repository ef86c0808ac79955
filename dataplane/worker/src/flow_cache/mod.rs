//! The table through which the workers offload established forwarded connections to the kernel's fast path.
//!
//! The table is memory that the workers share with the program in `dataplane/fastpath`, so changing it needs no system
//! call and takes effect immediately. It is only a cache: the node forwards any packet that the program does not.
//!
//! The table is not replicated. The program acts only under a lease of one detection timeout, which
//! the main worker renews while the node may forward, so it stops when the node hangs or dies. In
//! routed mode, the control plane sets the end of the lease.
//!
//! It consists of blocks of 16 words, which `forward.bpf.c` declares as structures:
//!
//! | blocks | contents |
//! |---|---|
//! | 1 | the lease, the sizes of the other parts, and the keys of the hash function |
//! | one per connection | a [`Record`]: the translation, and the sequence numbers that the program has seen |
//! | one per four connections | a bucket of the index, which maps the flow of either direction to its record |
//! | one per four connections | the [`Offsets`](engine::wire::offsets::Offsets) of four records, if they are late-bound |

mod model;
mod record;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use engine::addr::Flow;

pub use record::{Progress, Record};

const BLOCK_WORDS: usize = 16;
type Block = [AtomicU64; BLOCK_WORDS];

/// The positions of the fields in the first block.
const LEASE: usize = 0;
const RECORDS: usize = 1;
const BUCKETS: usize = 2;
const KEYS: usize = 3;

/// A flow is hashed as nine 32-bit words: the remote address, the local address and the ports.
const FLOW_WORDS: usize = 9;
/// With two entries per record, this keeps the index at most half full.
const RECORDS_PER_BUCKET: usize = BLOCK_WORDS / 4;
const OFFSETS_WORDS: usize = 4;
/// Every core reads the lease for every packet, so it is not rewritten for a smaller gain than this.
const MIN_RENEWAL_NS: u64 = 1_000_000;

/// The random keys of the hash function.
pub type HashKeys = [u64; FLOW_WORDS];

/// The memory of a [`FlowCache`]. It must be zeroed.
pub enum Memory {
    /// A mapping of the kernel's table.
    Shared(&'static [AtomicU64]),
    Private(Box<[AtomicU64]>),
}

pub struct FlowCache {
    memory: Memory,
    records: usize,
    keys: HashKeys,
    /// The kernel's time at the origin of the workers' clock.
    origin_ns: u64,
}

impl FlowCache {
    pub const BLOCK_BYTES: usize = size_of::<Block>();

    /// Returns the number of blocks in a table for `records` connections.
    #[must_use]
    pub fn blocks_for(records: usize) -> usize {
        1 + records
            + records.div_ceil(RECORDS_PER_BUCKET)
            + records.div_ceil(BLOCK_WORDS / OFFSETS_WORDS)
    }

    /// # Panics
    /// Panics if `records` is zero, or if `memory` does not have [the right size](Self::blocks_for).
    #[must_use]
    pub fn new(memory: Memory, records: usize, keys: HashKeys, origin_ns: u64) -> FlowCache {
        let cache = FlowCache { memory, records, keys, origin_ns };
        assert!(records > 0 && cache.blocks().len() == FlowCache::blocks_for(records));
        let control = &cache.blocks()[0];
        control[RECORDS].store(records as u64, Relaxed);
        control[BUCKETS].store(cache.buckets().len() as u64, Relaxed);
        control[KEYS..].iter().zip(keys).for_each(|(word, key)| word.store(key, Relaxed));
        cache
    }

    /// Lets the program forward until `until_ns` on the workers' clock.
    pub fn renew_lease(&self, until_ns: u64) {
        let (lease, until_ns) = (&self.blocks()[0][LEASE], self.origin_ns + until_ns);
        if until_ns >= lease.load(Relaxed) + MIN_RENEWAL_NS {
            lease.store(until_ns, Relaxed);
        }
    }

    pub fn end_lease(&self) {
        self.blocks()[0][LEASE].store(0, Relaxed);
    }

    /// Returns whether the program forwards at `now_ns` on the workers' clock.
    #[must_use]
    pub fn has_lease(&self, now_ns: u64) -> bool {
        self.origin_ns + now_ns < self.blocks()[0][LEASE].load(Relaxed)
    }

    /// Returns the number of entries in the index, of which an offloaded connection has two. This reads all buckets.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.buckets().as_flattened().iter().filter(|entry| entry.load(Relaxed) != 0).count()
    }

    #[inline]
    fn blocks(&self) -> &[Block] {
        match &self.memory {
            Memory::Shared(words) => words.as_chunks().0,
            Memory::Private(words) => words.as_chunks().0,
        }
    }

    fn buckets(&self) -> &[Block] {
        &self.blocks()[1 + self.records..][..self.records.div_ceil(RECORDS_PER_BUCKET)]
    }

    fn offsets_of(&self, number: usize) -> &[AtomicU64; OFFSETS_WORDS] {
        let blocks = &self.blocks()[1 + self.records + self.buckets().len()..];
        &blocks.as_flattened().as_chunks().0[number]
    }

    #[inline]
    fn record(&self, number: usize) -> Record<'_> {
        Record::new(self, number, &self.blocks()[1 + number])
    }

    /// Returns the bucket of a flow, and the tag that its entry has in its upper half.
    ///
    /// The hash function is multilinear, so a client that does not know the keys cannot choose colliding flows.
    fn bucket_of(&self, flow: &[u32; FLOW_WORDS]) -> (&Block, u32) {
        let products =
            self.keys.iter().zip(flow).map(|(key, word)| key.wrapping_mul((*word).into()));
        let (hash, buckets) = (products.fold(0, u64::wrapping_add), self.buckets());
        (&buckets[(((hash >> 32) * buckets.len() as u64) >> 32) as usize], (hash >> 16) as u32)
    }
}

/// Returns a flow as the program reads it from an incoming packet, with all words in memory order.
fn flow_words(Flow { local, remote }: &Flow) -> [u32; FLOW_WORDS] {
    let mut bytes = [0; 4 * FLOW_WORDS];
    bytes[..16].copy_from_slice(&remote.addr.octets());
    bytes[16..32].copy_from_slice(&local.addr.octets());
    bytes[32..34].copy_from_slice(&remote.port.to_be_bytes());
    bytes[34..].copy_from_slice(&local.port.to_be_bytes());
    std::array::from_fn(|index| u32::from_le_bytes(bytes.as_chunks().0[index]))
}

impl std::fmt::Debug for FlowCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FlowCache").field("records", &self.records).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if matches!(self, Memory::Shared(_)) { "Shared" } else { "Private" })
    }
}

/// One shard's records. A connection's ID selects its record, so no two workers ever write the same one.
#[derive(Debug)]
pub struct Partition {
    cache: Arc<FlowCache>,
    first: usize,
    len: usize,
}

impl Partition {
    #[must_use]
    pub fn new(cache: &Arc<FlowCache>, shard: u16, shards: u16) -> Partition {
        let len = cache.records / usize::from(shards);
        Partition { cache: Arc::clone(cache), first: usize::from(shard) * len, len }
    }

    /// Returns the record for a connection, or `None` if the table is too small for its ID.
    #[inline]
    #[must_use]
    pub fn record(&self, id: u32) -> Option<Record<'_>> {
        ((id as usize) < self.len).then(|| self.cache.record(self.first + id as usize))
    }
}
