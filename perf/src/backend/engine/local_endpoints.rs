//! Allocator for the local endpoints (address and port) of outgoing connections.

use std::collections::VecDeque;
use std::fmt;

use engine::addr::Endpoint;

use crate::cli::ranges::{AddressRange, PortRange};

/// Allocates address and port pairs, each to one connection at a time. Pairs that were never used come first, followed
/// by the least recently released.
#[derive(Debug, Clone)]
pub struct LocalEndpoints {
    addresses: AddressRange,
    ports: PortRange,
    total: u32,
    /// Offset of the first pair to allocate.
    start: u32,
    fresh: u32,
    free: VecDeque<u32>,
}

impl LocalEndpoints {
    /// Creates an allocator that uses at most 2^32 - 1 pairs.
    pub fn new(addresses: AddressRange, ports: PortRange) -> LocalEndpoints {
        let total = addresses.count().saturating_mul(ports.count());
        let total = u32::try_from(total).unwrap_or(u32::MAX);
        LocalEndpoints { addresses, ports, total, start: 0, fresh: 0, free: VecDeque::new() }
    }

    /// Starts allocating at a random pair. Otherwise, a run would collide with connections left over from an aborted
    /// run, and each collision would cost one second.
    pub fn starting_at(self, random: u32) -> LocalEndpoints {
        LocalEndpoints { start: random % self.total, ..self }
    }

    /// Returns the total number of pairs.
    pub fn total(&self) -> u32 {
        self.total
    }

    /// Allocates a pair and returns it with its number, or `None` if all pairs are in use.
    pub fn allocate(&mut self) -> Option<(u32, Endpoint)> {
        let number = if self.fresh < self.total {
            self.fresh += 1;
            self.fresh - 1
        } else {
            self.free.pop_front()?
        };
        Some((number, self.at(number)))
    }

    /// Releases a pair for reuse.
    pub fn release(&mut self, number: u32) {
        self.free.push_back(number);
    }

    /// Returns the pair for a number. Consecutive numbers map to different addresses to spread the load evenly.
    fn at(&self, number: u32) -> Endpoint {
        let addresses = u32::try_from(self.addresses.count()).unwrap_or(u32::MAX);
        let index = (u64::from(number) + u64::from(self.start)) % u64::from(self.total);
        let number = u32::try_from(index).expect("index is less than the total");
        let port = u32::from(self.ports.first) + number / addresses;
        let port = u16::try_from(port).expect("port is within the port range");
        Endpoint::new(self.addresses.at(number % addresses), port)
    }
}

impl fmt::Display for LocalEndpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, ports {}: {} connections", self.addresses, self.ports, self.total)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn allocates_every_pair_before_reusing_any() {
        let (addresses, ports) = ("10.0.0.2-10.0.0.4", "65530-65535");
        let mut endpoints =
            LocalEndpoints::new(addresses.parse().unwrap(), ports.parse().unwrap()).starting_at(40);
        assert_eq!(endpoints.to_string(), "10.0.0.2-10.0.0.4, ports 65530-65535: 18 connections");
        let allocated: Vec<_> = std::iter::from_fn(|| endpoints.allocate()).collect();
        let pairs: HashSet<_> = allocated.iter().map(|(_, endpoint)| *endpoint).collect();
        assert_eq!((allocated.len(), pairs.len()), (18, 18));
        endpoints.release(allocated[7].0);
        endpoints.release(allocated[3].0);
        assert_eq!(
            (endpoints.allocate(), endpoints.allocate(), endpoints.allocate()),
            (Some(allocated[7]), Some(allocated[3]), None)
        );
    }
}
