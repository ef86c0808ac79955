//! The kernel's fast path, which forwards packets that the node never sees. It keeps running while the node is frozen.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use worker::flow_cache::FlowCache;

use crate::plan::VMAC;
use crate::wire::Header;

#[derive(Debug)]
pub struct Kernel {
    pub cache: Arc<FlowCache>,
    /// The destination and source MAC addresses with which the node has last sent to each host.
    neighbors: BTreeMap<IpAddr, [u8; 12]>,
}

impl Kernel {
    #[must_use]
    pub fn new(records: usize, seed: u64) -> Kernel {
        let mut random = random::Random(seed);
        let cache = FlowCache::private(records, std::array::from_fn(|_| random.bits()));
        Kernel { cache: Arc::new(cache), neighbors: BTreeMap::new() }
    }

    pub fn learn(&mut self, sent: &[u8]) {
        if let Some((header, macs)) = Header::read(sent).zip(sent.first_chunk()) {
            self.neighbors.insert(header.destination.0, *macs);
        }
    }

    /// Returns the frame to send instead of delivering `frame` to the node, whose clock shows `local_ns`.
    #[must_use]
    pub fn forward(&self, local_ns: u64, frame: &[u8]) -> Option<Vec<u8>> {
        let mut frame = frame.starts_with(&VMAC.0).then(|| frame.to_vec())?;
        // The simulation has no host that routes before and after the node.
        let destination = self.cache.translate(local_ns, &mut frame, 1)?;
        frame[..12].copy_from_slice(self.neighbors.get(&destination.to_ip())?);
        Some(frame)
    }
}
