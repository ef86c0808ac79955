//! The kernel's fast path, which forwards packets that the node never sees. It keeps running while the node is frozen.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use engine::seq::SeqNumber;
use engine::shard::Shard;
use engine::wire::ethernet::Mac;
use worker::flow_cache::FlowCache;

use crate::host::Address;
use crate::plan::VMAC;
use crate::wire::Header;

#[derive(Debug)]
pub struct Kernel {
    pub cache: Arc<FlowCache>,
    /// The stall after which another node may have taken over.
    pub max_lease_ns: u64,
    /// The destination and source MAC addresses with which the node has last sent to each host.
    neighbors: BTreeMap<IpAddr, [u8; 12]>,
    /// The host's MAC address in routed mode, where it also forwards to hosts to which its node has never sent.
    routed_from: Option<Mac>,
}

impl Kernel {
    #[must_use]
    pub fn new(records: usize, max_lease_ns: u64, seed: u64, routed_from: Option<Mac>) -> Kernel {
        let mut random = random::Random(seed);
        let cache = FlowCache::private(records, std::array::from_fn(|_| random.bits()));
        Kernel { cache: Arc::new(cache), max_lease_ns, neighbors: BTreeMap::new(), routed_from }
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
        match self.routed_from {
            Some(own) => frame[..12].copy_from_slice(
                [Address::mac_of(destination.octets()[15]).0, own.0].as_flattened(),
            ),
            None => frame[..12].copy_from_slice(self.neighbors.get(&destination.to_ip())?),
        }
        Some(frame)
    }

    /// Checks the table of a node whose lease must end by `lease_end_ns`, and which is the primary of `shards`. Their byte
    /// counts are checked only if they `are_current`, because a survivor has missed some traffic.
    ///
    /// # Errors
    /// Fails if the program could forward what the node would not, or if the tracker has not counted its bytes.
    pub fn check<'a>(
        &self,
        lease_end_ns: u64,
        shards: impl Iterator<Item = &'a Shard>,
        are_current: bool,
    ) -> Result<(), String> {
        if self.cache.has_lease(lease_end_ns) {
            return Err("the fast path's lease outlasts the node's role".into());
        }
        let mut connections = 0;
        for shard in shards {
            for id in 0..shard.forwarded().entries().0 as u32 {
                let Some(connection) = shard.forwarded().connection(id) else { continue };
                let total = shard.forwarded().total(id);
                // A terminated connection stays in its shard only to be reset.
                connections += usize::from(!connection.is_aborted());

                // The last number may acknowledge a FIN, and zero means that it is unknown.
                let uploaded = total.acked[1] - connection.first_byte() - 1;
                if are_current
                    && total.acked[1] != SeqNumber(0)
                    && total.bytes_in < uploaded.max(0) as u64
                {
                    return Err(format!(
                        "{} of {uploaded} uploaded bytes were counted",
                        total.bytes_in
                    ));
                }
            }
        }
        match self.cache.entries() {
            entries if entries > 2 * connections => {
                Err(format!("the fast path has {entries} entries for {connections} connections"))
            }
            _ => Ok(()),
        }
    }
}
