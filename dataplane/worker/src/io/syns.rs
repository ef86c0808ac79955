//! A sample of the SYNs and SYN-ACKs that a worker has received, as evidence of the node's fitness.
//!
//! The shards' counters cannot replace it. They include the packets that other nodes have received,
//! and those of established connections, which may bypass the host's firewall.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use engine::addr::{Addr, Flow};
use engine::wire::Checksums;
use engine::wire::segment::Segment;

const SLOT_BITS: u32 = 9;
/// A busy service can fill only this many slots, so that it does not hide the others.
const SLOTS_PER_SERVICE: u32 = 4;
/// The most segments that are parsed for one sample, which limits the cost of a flood.
const BUDGET: u32 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedSyn {
    pub flow: Flow,
    /// The segment is a SYN-ACK, so the remote end is a backend.
    pub is_reply: bool,
}

pub(crate) struct SynSample {
    slots: Box<[Option<ReceivedSyn>]>,
    budget: u32,
    /// Changes with each sample, so that two networks do not always share a slot.
    salt: u64,
}

impl SynSample {
    /// Creates a sample that stays empty until it is first [taken](Self::take).
    pub fn new() -> SynSample {
        SynSample { slots: vec![None; 1 << SLOT_BITS].into(), budget: 0, salt: 0 }
    }

    #[inline(always)]
    pub fn is_open(&self) -> bool {
        self.budget > 0
    }

    /// Records a validated packet. A SYN-ACK counts only if this node
    /// `serves`, because another node has sent the SYN otherwise.
    #[cold]
    pub fn record(&mut self, packet: &[u8], serves: bool) {
        self.budget = self.budget.saturating_sub(1);
        let Ok(Segment { flow, flags, .. }) = Segment::parse(packet, Checksums::Trusted) else {
            return;
        };
        let is_reply = flags.ack();
        if is_reply && !serves {
            return;
        }

        let listener = if is_reply { flow.remote } else { flow.local };
        let [.., a, b, c, d] = listener.addr.octets();
        let key = u32::from_be_bytes([a, b, c, d]) ^ u32::from(listener.port) << 16;
        // This is Fibonacci hashing, which spreads consecutive addresses and ports evenly.
        let first = key.wrapping_mul(0x9e37_79b9) >> (u32::BITS - SLOT_BITS);
        let offset = if is_reply { 0 } else { self.slot_of_network(flow.remote.addr) };
        self.slots[(first ^ offset) as usize] = Some(ReceivedSyn { flow, is_reply });
    }

    /// A busy client network fills only one of its service's slots, so that it does not hide the others.
    fn slot_of_network(&self, client: Addr) -> u32 {
        let host_bits = if client.is_ipv4() { 8 } else { 64 };
        let network = u128::from_be_bytes(client.octets()) >> host_bits;
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((network, self.salt));
        hash as u32 % SLOTS_PER_SERVICE
    }

    /// Returns the sample, and starts the next one.
    pub fn take(&mut self) -> Vec<ReceivedSyn> {
        self.budget = BUDGET;
        self.salt += 1;
        self.slots.iter_mut().filter_map(Option::take).collect()
    }
}
