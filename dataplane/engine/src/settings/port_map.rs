//! Finds port conflicts between services without comparing every pair.

use std::collections::{BTreeMap, BTreeSet};

use super::{PortRange, ServiceSettings};
use crate::addr::Addr;

/// The ports that services use, by address.
#[derive(Debug, Default)]
pub struct PortMap(BTreeMap<Scope, Ranges>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// Services that listen on all addresses.
    Wildcard,
    /// Services that listen on this specific address.
    Address(Addr),
    /// All services.
    Any,
}

impl PortMap {
    /// Adds the ports of the service at `index`. If the service [conflicts](ServiceSettings::clash) with an earlier
    /// service, returns the index of that service and a port that both use.
    pub fn add(&mut self, index: usize, service: &ServiceSettings) -> Option<(usize, u16)> {
        let named: BTreeSet<Scope> = service.vips.iter().copied().map(Scope::Address).collect();
        let (read, written): (&[Scope], &[Scope]) = match named.is_empty() {
            true => (&[Scope::Any], &[Scope::Any, Scope::Wildcard]),
            false => (&[Scope::Wildcard], &[Scope::Any]),
        };
        let mut used = named.iter().chain(read).filter_map(|scope| self.0.get(scope));
        let conflict =
            used.find_map(|ranges| service.port_ranges().find_map(|range| ranges.overlap(range)));
        for scope in named.iter().chain(written) {
            let ranges = self.0.entry(*scope).or_default();
            service.port_ranges().for_each(|range| ranges.assign(range, index));
        }
        conflict
    }
}

/// Disjoint port ranges. Maps each range's last port to its first port and its service.
#[derive(Debug, Default)]
struct Ranges(BTreeMap<u16, (u16, usize)>);

impl Ranges {
    /// Returns the last port, first port and service of the lowest range that overlaps `range`.
    fn lowest(&self, range: PortRange) -> Option<(u16, u16, usize)> {
        let (&last, &(first, service)) = self.0.range(range.first()..).next()?;
        (first <= range.last()).then_some((last, first, service))
    }

    fn overlap(&self, range: PortRange) -> Option<(usize, u16)> {
        self.lowest(range).map(|(_, first, service)| (service, first.max(range.first())))
    }

    /// Assigns `range` to `service`. Existing ranges keep any ports outside `range`.
    fn assign(&mut self, range: PortRange, service: usize) {
        while let Some((last, first, owner)) = self.lowest(range) {
            self.0.remove(&last);
            if first < range.first() {
                self.0.insert(range.first() - 1, (first, owner));
            }
            if last > range.last() {
                self.0.insert(last, (range.last() + 1, owner));
            }
        }
        self.0.insert(range.last(), (range.first(), service));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::ServiceKind;

    #[test]
    fn matches_pairwise_comparison() {
        let [a, b] = ["10.0.0.1", "10.0.0.2"].map(|vip| vip.parse::<Addr>().unwrap());
        let mut services = Vec::new();
        for ports in ["1", "2", "3", "1-3", "2-65535", "65535", "1 3", "1-4 2"] {
            for vips in [vec![], vec![a], vec![b], vec![a, b, a]] {
                let ports = ports.split(' ').map(|range| range.parse().unwrap()).collect();
                let service = ServiceSettings::new("s", 1, ServiceKind::Echo);
                services.push(ServiceSettings { ports, vips, ..service });
            }
        }
        let count = services.len();
        for case in 0..count.pow(3) {
            let three = [1, count, count * count].map(|step| &services[case / step % count]);
            let mut map = PortMap::default();
            for (index, service) in three.iter().enumerate() {
                let conflicts = |other: &&ServiceSettings| other.clash(service).is_some();
                let conflict = map.add(index, service);
                assert_eq!(conflict.is_some(), three[..index].iter().any(conflicts), "case {case}");
                if let Some((other, port)) = conflict {
                    assert!(other < index && conflicts(&three[other]), "case {case}");
                    assert!(three[other].has_port(port) && service.has_port(port), "case {case}");
                }
            }
        }
    }
}
