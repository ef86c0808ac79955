//! Decides which packets a capture records.
//!
//! A filter applies to a whole connection, but a packet shows only one side of it. The worker that owns a connection
//! therefore records the flows whose own addresses would give the wrong result. All workers share these *exceptions*,
//! because any of them may receive or transmit the packets. An exception outlasts its connection, so that the last RST
//! is captured too.

use std::slice;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use engine::addr::Flow;
use engine::digest::Digest;
use engine::shard::Legs;

use super::condition::Condition;

/// The keys in one cache line.
const BUCKET_KEYS: usize = 8;
const VACANT: u64 = 0;

#[derive(Debug)]
pub struct Selection {
    condition: Condition,
    /// A hash set of flows. A new key displaces another one from a full bucket, and the next scan restores that one if
    /// its connection is still open.
    exceptions: Box<[[AtomicU64; BUCKET_KEYS]]>,
}

impl Selection {
    /// Allocates for a node that holds up to `connections` connections.
    #[must_use]
    pub fn new(condition: Condition, connections: usize) -> Selection {
        let buckets = (0..connections.max(1)).map(|_| Default::default());
        Selection { condition, exceptions: buckets.collect() }
    }

    pub(super) fn selects(&self, flow: &Flow) -> bool {
        let (key, bucket) = self.locate(flow);
        self.matches_alone(flow) != bucket.iter().any(|entry| entry.load(Relaxed) == key)
    }

    /// Makes the packets of all these legs match if the connection does.
    pub(super) fn learn(&self, legs: &Legs) {
        let client = legs.client;
        let original = Flow { remote: legs.behind.unwrap_or(client.remote), ..client };
        let is_selected = self.condition.matches(&[client, original], &legs.backends);

        let passed_on = [Flow { local: client.remote, remote: client.local }];
        let backends = if legs.is_direct { &passed_on[..] } else { &legs.backends };
        for flow in backends.iter().chain([&client]) {
            self.set_exception(flow, self.matches_alone(flow) != is_selected);
        }
    }

    /// The remote endpoint of a single packet may be a client or a backend.
    fn matches_alone(&self, flow: &Flow) -> bool {
        self.condition.matches(slice::from_ref(flow), slice::from_ref(flow))
    }

    fn set_exception(&self, flow: &Flow, is_exception: bool) {
        let (key, bucket) = self.locate(flow);
        let replace = |old, new| {
            bucket.iter().any(|entry| entry.compare_exchange(old, new, Relaxed, Relaxed).is_ok())
        };

        let is_present = bucket.iter().any(|entry| entry.load(Relaxed) == key);
        if is_present && !is_exception {
            replace(key, VACANT);
        } else if !is_present && is_exception && !replace(VACANT, key) {
            bucket[(key >> 1) as usize % BUCKET_KEYS].store(key, Relaxed);
        }
    }

    fn locate(&self, flow: &Flow) -> (u64, &[AtomicU64; BUCKET_KEYS]) {
        let mut digest = Digest::default();
        for endpoint in [flow.local, flow.remote] {
            let addr = u128::from_le_bytes(endpoint.addr.octets());
            digest.fold_all(&[addr as u64, (addr >> 64) as u64, endpoint.port.into()]);
        }

        let key = digest.value() | 1;
        let index = (u128::from(key) * self.exceptions.len() as u128) >> u64::BITS;
        (key, &self.exceptions[index as usize])
    }
}

#[cfg(test)]
mod tests {
    use engine::addr::{Addr, Endpoint};

    use super::*;
    use crate::capture::condition::Side;

    fn flow(local_port: u16, host: u8, port: u16) -> Flow {
        let at = |host, port| Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, host]), port);
        Flow { local: at(100, local_port), remote: at(host, port) }
    }

    fn relay(client: Flow, backend: Flow) -> Legs {
        Legs { client, behind: None, backends: [backend].into_iter().collect(), is_direct: false }
    }

    fn host(side: Side, address: &str) -> Condition {
        Condition::Endpoint(side, address.parse().ok(), 0..=u16::MAX)
    }

    #[test]
    fn either_side_selects_or_excludes_both() {
        let (client, backend) = (flow(80, 9, 4000), flow(2000, 21, 8080));
        for (condition, expected) in [
            (host(Side::Client, "10.0.0.9"), true),
            (host(Side::Backend, "10.0.0.21"), true),
            (host(Side::Client, "10.0.0.21"), false),
            (Condition::Not(Box::new(host(Side::Client, "10.0.0.9"))), false),
        ] {
            let selection = Selection::new(condition, 10);
            selection.learn(&relay(client, backend));
            assert_eq!([client, backend].map(|flow| selection.selects(&flow)), [expected; 2]);
        }
    }

    #[test]
    fn source_port_that_another_client_reuses_is_no_longer_selected() {
        let selection = Selection::new(host(Side::Client, "10.0.0.9"), 10);
        let backend = flow(2000, 21, 8080);
        selection.learn(&relay(flow(80, 9, 4000), backend));
        selection.learn(&relay(flow(80, 10, 4000), backend));
        assert!(!selection.selects(&backend));
    }

    #[test]
    fn full_node_fits() {
        let selection = Selection::new(host(Side::Client, "10.0.0.9"), 60_000);
        let backends = (1024..61_024).map(|port| flow(port, 21, 8080));
        backends.clone().for_each(|backend| selection.learn(&relay(flow(80, 9, 4000), backend)));
        assert_eq!(backends.filter(|backend| !selection.selects(backend)).count(), 0);
    }
}
