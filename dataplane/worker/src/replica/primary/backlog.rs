//! The input that a shard cannot process yet, in an order that is fair to the services.
//!
//! A NIC's ring is shared by all services, and drops at random when it overflows. An overloaded worker therefore
//! [drains it](crate::worker::intake), and copies the segments here, before they reach the log. As in fq_codel
//! (RFC 8290), sparse traffic goes first:
//!
//! - Each service has a queue for each [`Class`], and the queues of a class take turns.
//! - Bulk data gets what the other classes leave, but never starves.
//! - A queue that has used up its share of the memory drops new segments, and leaves room for the others.
//!
//! The backlog is not replicated. To the endpoints, it is a queue in the network.

use engine::buffer::{BLOCK_BYTES, Chain, Pool};
use engine::settings::Settings;
use engine::shard::{NO_SLOT, Shard};
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet};

use crate::clock::NS_PER_US;
use crate::nic::{Frame, Nic};

/// The last index is for segments without a service. Further services share queues.
const SERVICES: usize = 21;
const CLASSES: usize = 3;
const MAX_LIGHT_BYTES: usize = 1024;
/// The limit of each queue of unmatched segments. It is low, because a flood does not slow down when it waits.
const UNMATCHED_BLOCKS: u32 = 64;
/// The size of the smallest backlog, which holds the largest frame.
const MIN_BLOCKS: u32 = 64;
/// An older segment is dropped, because its sender has retransmitted it several times.
const MAX_AGE_US: u64 = 4_000_000;
/// A SYN is repeated after 1 s (RFC 6298 2.1). If both copies waited, the second could open the connection again.
const MAX_UNMATCHED_AGE_US: u64 = 900_000;

/// The memory of the backlogs is that of the buffers, divided by this.
pub const BUFFERS_PER_BACKLOG: u32 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    /// The ACKs and short segments of connections without waiting bulk data.
    Light,
    /// Segments without a connection in the shard, such as SYNs.
    Unmatched,
    Bulk,
}

impl Class {
    /// Returns the class's queues as a bitmask.
    const fn queues(self) -> u64 {
        ((1 << SERVICES) - 1) << (self as usize * SERVICES)
    }

    const fn has_queue(self, queue: usize) -> bool {
        queue / SERVICES == self as usize
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    High,
    /// The part of `High` that opens no connections.
    Established,
    Low,
}

pub(super) const PRIORITIES: usize = 3;

/// Precedes each frame in a queue.
#[derive(Clone, Copy, Debug)]
struct Header {
    arrived_ns: u64,
    /// The slot whose bulk segments include this one, or [`NO_SLOT`].
    bulk_of: u32,
    len: u32,
    /// See [`Frame::rx_mss`].
    mss: Option<u16>,
    needs_offload: bool,
}

impl Header {
    const LEN: usize = 19;

    fn to_bytes(self) -> [u8; Header::LEN] {
        let mut bytes = [0; Header::LEN];
        bytes[..8].copy_from_slice(&self.arrived_ns.to_ne_bytes());
        bytes[8..12].copy_from_slice(&self.bulk_of.to_ne_bytes());
        bytes[12..16].copy_from_slice(&self.len.to_ne_bytes());
        bytes[16..18].copy_from_slice(&self.mss.unwrap_or(0).to_ne_bytes());
        bytes[18] = self.needs_offload.into();
        bytes
    }

    fn from_bytes(bytes: &[u8; Header::LEN]) -> Header {
        fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
            std::array::from_fn(|index| bytes[at + index])
        }

        Header {
            arrived_ns: u64::from_ne_bytes(field(bytes, 0)),
            bulk_of: u32::from_ne_bytes(field(bytes, 8)),
            len: u32::from_ne_bytes(field(bytes, 12)),
            mss: Some(u16::from_ne_bytes(field(bytes, 16))).filter(|mss| *mss != 0),
            needs_offload: bytes[18] != 0,
        }
    }
}

/// A segment whose turn has come.
pub(super) struct Dequeued<F> {
    /// `None` if the segment was too old, or if the port had no free frame.
    pub frame: Option<F>,
    pub arrived_ns: u64,
}

#[derive(Debug)]
pub(crate) struct Backlog {
    /// Each queue is an account.
    pool: Pool,
    queues: [Chain; CLASSES * SERVICES],
    /// A bitmask of the queues that hold segments.
    active: u64,
    /// For each priority, the queue that was served last.
    served: [u32; PRIORITIES],
    /// The number of waiting bulk segments of each connection, which its later segments must not overtake.
    bulk_segments: Vec<u32>,
    /// The service that has used each index last.
    services: [u16; SERVICES],
    len: usize,
}

impl Backlog {
    pub(in crate::replica) fn new(config: &Settings) -> Backlog {
        let mut pool = Pool::new((config.pool_blocks / BUFFERS_PER_BACKLOG).max(MIN_BLOCKS));
        let is_unmatched = |queue| Class::Unmatched.has_queue(queue);
        pool.open_accounts(
            (0..CLASSES * SERVICES).map(|queue| is_unmatched(queue).then_some(UNMATCHED_BLOCKS)),
        );

        Backlog {
            pool,
            queues: std::array::from_fn(|_| Chain::default()),
            active: 0,
            served: [0; PRIORITIES],
            bulk_segments: vec![0; config.max_connections as usize],
            services: [0; SERVICES],
            len: 0,
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.active == 0
    }

    pub(super) fn has(&self, priority: Priority) -> bool {
        self.active_at(priority) != 0
    }

    fn active_at(&self, priority: Priority) -> u64 {
        match priority {
            Priority::High => self.active & !Class::Bulk.queues(),
            Priority::Established => self.active & Class::Light.queues(),
            Priority::Low => self.active & Class::Bulk.queues(),
        }
    }

    /// Returns the blocks and the service of the longest queue.
    pub fn longest(&self) -> (u32, u16) {
        let lengths = (0..self.queues.len())
            .map(|queue| (self.pool.used_by(queue), self.services[queue % SERVICES]));
        lengths.max().unwrap_or_default()
    }

    /// Copies a frame that holds a segment for `shard`. Returns false if its queue is full.
    pub(super) fn push(&mut self, frame: &impl Frame, shard: &Shard, now_ns: u64) -> bool {
        let bytes = frame.bytes();
        let packet = bytes.get(ethernet::HEADER_LEN..).unwrap_or_default();
        let Ok(segment) = Segment::parse(packet, Checksums::Trusted) else { return false };
        let (slot, service) = shard.connections().locate(&segment);

        let class = self.classify(&segment, slot);
        let index = service.map_or(SERVICES - 1, |service| usize::from(service) % (SERVICES - 1));
        let queue = class as usize * SERVICES + index;

        self.pool.charge_to(queue as u16);
        if (self.pool.free() as usize) < (Header::LEN + bytes.len()).div_ceil(BLOCK_BYTES) {
            return false;
        }

        let header = Header {
            arrived_ns: now_ns,
            bulk_of: if class == Class::Bulk { slot } else { NO_SLOT },
            len: bytes.len() as u32,
            mss: frame.rx_mss(),
            needs_offload: frame.needs_offload(),
        };
        self.queues[queue].push(&mut self.pool, &header.to_bytes());
        self.queues[queue].push(&mut self.pool, bytes);

        if let Some(count) = self.bulk_segments.get_mut(header.bulk_of as usize) {
            *count += 1;
        }
        self.services[index] = service.unwrap_or(0);
        self.active |= 1 << queue;
        self.len += 1;
        true
    }

    fn classify(&self, segment: &Segment<'_>, slot: u32) -> Class {
        let Some(&bulk_segments) = self.bulk_segments.get(slot as usize) else {
            return Class::Unmatched;
        };

        // Even a pure ACK waits, or the ACK numbers of the waiting data could become too old (RFC 5961 5.2).
        let is_sparse = bulk_segments == 0 && segment.payload.len() <= MAX_LIGHT_BYTES;
        if is_sparse { Class::Light } else { Class::Bulk }
    }

    /// Removes the first segment of the next queue with this priority, and copies it to a frame of `nic`.
    pub(super) fn pop<N: Nic>(
        &mut self,
        priority: Priority,
        now_ns: u64,
        nic: &mut N,
    ) -> Option<Dequeued<N::Frame>> {
        let queue = self.next_queue(priority)?;
        let chain = &mut self.queues[queue];
        let mut header = [0; Header::LEN];
        chain.peek(&self.pool, 0, &mut header);
        let Header { arrived_ns, bulk_of, len, mss, needs_offload } = Header::from_bytes(&header);

        let is_unmatched = Class::Unmatched.has_queue(queue);
        let max_age_us = if is_unmatched { MAX_UNMATCHED_AGE_US } else { MAX_AGE_US };
        let is_fresh = now_ns.saturating_sub(arrived_ns) <= max_age_us * NS_PER_US;
        let empty = if is_fresh { nic.allocate_received(len as usize) } else { None };
        let frame = empty.and_then(|mut frame| {
            chain.peek(&self.pool, Header::LEN, frame.grow(len as usize)?);
            if needs_offload {
                frame.set_unfinished(mss);
            }
            Some(frame)
        });

        self.pool.charge_to(queue as u16);
        chain.consume(&mut self.pool, Header::LEN + len as usize);
        if chain.is_empty() {
            self.active &= !(1 << queue);
        }
        if let Some(count) = self.bulk_segments.get_mut(bulk_of as usize) {
            *count -= 1;
        }
        self.len -= 1;
        Some(Dequeued { frame, arrived_ns })
    }

    fn next_queue(&mut self, priority: Priority) -> Option<usize> {
        let active = Some(self.active_at(priority)).filter(|active| *active != 0)?;
        let served = &mut self.served[priority as usize];
        let first = (*served + 1) % u64::BITS;
        *served = (first + active.rotate_right(first).trailing_zeros()) % u64::BITS;
        Some(*served as usize)
    }

    /// Drops all segments, and returns their number.
    pub(super) fn clear(&mut self) -> usize {
        if self.is_empty() {
            return 0;
        }

        for (queue, chain) in (0..).zip(&mut self.queues) {
            self.pool.charge_to(queue);
            chain.clear(&mut self.pool);
        }
        self.bulk_segments.fill(0);
        self.active = 0;
        std::mem::take(&mut self.len)
    }
}
