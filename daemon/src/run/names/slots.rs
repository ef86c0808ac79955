//! Assigns the addresses of a hostname to backends. The assignment is derived from the shards' current state, so it
//! does not change after a takeover.

use std::{collections::BTreeSet, net::SocketAddr, time::Instant};

use config::Cluster;
use engine::{
    addr::Endpoint,
    pool::BackendCounts,
    shard::{BackendChange, BackendUpdate},
};
use hickory_resolver::proto::rr::RecordType;
use worker::{checks::UNRESOLVED, query::ShardSummary};

use super::host::GRACE;

/// What to look up, and where.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// It ends with a dot if no search domain applies.
    pub host: String,
    pub is_srv: bool,
    /// Empty for the system's name servers.
    pub servers: Vec<SocketAddr>,
}

/// The backends that share a hostname: one, or the number set by `servers`.
#[derive(Debug)]
pub struct NameGroup {
    pool: u16,
    /// The index of the first of these backends in the pool.
    first: u16,
    pub name: Name,
    /// In a transparent pool, the type of record for the IP version of its clients.
    pub only: Option<RecordType>,
    /// The `pool/backend` label of each backend.
    pub labels: Vec<String>,
}

/// Returns all backends that are configured by hostname, grouped by configuration entry.
pub fn groups(cluster: &Cluster) -> Vec<NameGroup> {
    let mut groups: Vec<NameGroup> = Vec::new();
    for (pool, (config, vips)) in (0..).zip(cluster.pools_with_vips()) {
        let vip = vips.first().filter(|_| config.is_transparent);
        let only = vip.map(|vip| if vip.is_ipv4() { RecordType::A } else { RecordType::AAAA });

        for (first, backend) in (0..).zip(&config.backends).filter(|(_, it)| !it.host.is_empty()) {
            let label = format!("{}/{}", config.name, backend.name);
            match groups.last_mut().filter(|_| backend.place > 0) {
                Some(group) => group.labels.push(label),
                None => {
                    let dot = if cluster.absolute_names.contains(&backend.host) { "." } else { "" };
                    let name = Name {
                        host: format!("{}{dot}", backend.host),
                        is_srv: config::is_srv_name(&backend.host, backend.endpoint.port),
                        servers: cluster
                            .name_servers
                            .get(&config.name)
                            .cloned()
                            .unwrap_or_default(),
                    };
                    groups.push(NameGroup { pool, first, name, only, labels: vec![label] });
                }
            }
        }
    }
    groups
}

impl NameGroup {
    /// Returns the name of these backends for log messages.
    pub fn label(&self) -> String {
        match &*self.labels {
            [first, .., last] => format!("{first} to {last}"),
            one => one.concat(),
        }
    }

    /// Returns the state of each backend in a shard.
    pub fn backends(&self, shard: &ShardSummary) -> Vec<BackendCounts> {
        let backends = shard.pools.get(usize::from(self.pool)).map(|(_, backends)| backends);
        let backend = |index: usize| backends?.get(usize::from(self.first) + index).copied();
        (0..self.labels.len()).map(|index| backend(index).unwrap_or_default()).collect()
    }

    /// Returns the indices of the pool and of the backend at `index`.
    pub fn indices(&self, index: usize) -> (u16, u16) {
        (self.pool, self.first + index as u16)
    }

    /// Builds the command that sets or clears the address of the backend at `index`.
    pub fn address_command(&self, index: usize, address: Option<Endpoint>) -> BackendUpdate {
        let (pool, backend) = self.indices(index);
        let change = BackendChange::Address(address.unwrap_or(UNRESOLVED));
        BackendUpdate { pool, backend, change, ends: false }
    }
}

/// Returns the address that each backend should have now.
///
/// An address keeps its backend for as long as the name resolves to it. One that has left DNS keeps serving until the
/// new ones have passed their check, for at most [`GRACE`]. `has_passed` checks a new address for a backend that is
/// still in use. `leaving_since` records when the wait began.
pub fn assign(
    backends: &[BackendCounts],
    addresses: &BTreeSet<Endpoint>,
    leaving_since: &mut Option<Instant>,
    now: Instant,
    mut has_passed: impl FnMut(usize, Endpoint) -> bool,
) -> Vec<Option<Endpoint>> {
    let known: Vec<_> = backends.iter().map(BackendCounts::resolved).collect();
    let mut slots = final_assignment(&known, addresses);
    let is_leaving = |index: &usize| known[*index].is_some() && known[*index] != slots[*index];
    let leaving: Vec<_> = (0..known.len()).filter(is_leaving).collect();

    leaving_since.take_if(|_| leaving.is_empty());
    if leaving.is_empty() || now >= *leaving_since.get_or_insert(now) + GRACE {
        return slots;
    }

    let mut is_waiting = false;
    for (index, slot) in slots.iter_mut().enumerate() {
        // An address that has had clients is not a replacement. That is replicated, so a takeover does not end the wait.
        let is_new = known[index] != *slot || backends[index].opened == 0;
        let Some(new) = slot.filter(|_| is_new) else { continue };
        let is_serving = known[index].is_some() && !backends[index].down;
        if known[index] == Some(new) {
            is_waiting |= !is_serving;
        } else if !is_serving {
            is_waiting = true;
        } else if !has_passed(index, new) {
            (*slot, is_waiting) = (known[index], true);
        }
    }
    for index in leaving.into_iter().filter(|index| is_waiting && !backends[*index].down) {
        slots[index] = slots[index].or(known[index]);
    }
    slots
}

/// A new address prefers a backend that is already free, where it need not replace another one.
fn final_assignment(
    known: &[Option<Endpoint>],
    addresses: &BTreeSet<Endpoint>,
) -> Vec<Option<Endpoint>> {
    let stays = |address: &Endpoint| addresses.contains(address);
    let mut slots: Vec<_> = known.iter().map(|address| address.filter(stays)).collect();
    let is_new = |address: &Endpoint| !slots.contains(&Some(*address));
    let new: Vec<_> = addresses.iter().copied().filter(is_new).collect();

    let mut free: Vec<usize> = (0..known.len()).filter(|&index| slots[index].is_none()).collect();
    free.sort_by_key(|&index| known[index].is_some());
    for (index, address) in free.into_iter().zip(new) {
        slots[index] = Some(address);
    }
    slots
}

#[cfg(test)]
mod tests {
    use engine::addr::Addr;

    use super::*;

    fn addresses(last: &str) -> Vec<Option<Endpoint>> {
        let address = |last: char| {
            let addr = Addr::from_ipv4_octets([10, 0, 5, last.to_digit(10)? as u8]);
            Some(Endpoint::new(addr, 0))
        };
        last.chars().map(address).collect()
    }

    /// Returns the assignment after a few rounds, in which only the `healthy` addresses pass their check.
    fn settled(
        known: &str,
        name: &str,
        healthy: &str,
        last_round: Instant,
        start: Instant,
    ) -> Vec<Option<Endpoint>> {
        let (mut slots, mut leaving_since) = (addresses(known), None);
        let resolved = addresses(name).into_iter().flatten().collect();
        let is_healthy = |address| addresses(healthy).contains(&address);
        for now in [start, start, start, last_round] {
            let backend = |slot: &Option<Endpoint>| BackendCounts {
                opened: addresses(known).contains(slot).into(),
                addr: slot.map(|address| address.addr),
                down: !is_healthy(*slot),
                ..BackendCounts::default()
            };
            let backends = Vec::from_iter(slots.iter().map(backend));
            slots = assign(&backends, &resolved, &mut leaving_since, now, |_, new| {
                is_healthy(Some(new))
            });
        }
        slots
    }

    #[test]
    fn address_keeps_its_slot_while_the_name_resolves_to_it() {
        let now = Instant::now();
        for (known, name, expected) in [
            ("-", "21", "1"),
            ("2", "12", "2"),
            ("2", "13", "1"),
            ("2", "", "-"),
            ("----", "312", "123-"),
            ("123-", "13", "1-3-"),
            ("1-3-", "1345", "1435"),
            ("123-", "134", "1-34"),
            ("123", "345", "453"),
            ("12", "1234", "12"),
        ] {
            assert_eq!(
                settled(known, name, "12345", now, now),
                addresses(expected),
                "{known} {name}"
            );
        }
    }

    #[test]
    fn new_primary_keeps_waiting_for_a_replacement() {
        let [old, new] = [0, 1].map(|index| addresses("12")[index].unwrap());
        let backends = [
            BackendCounts { addr: Some(old.addr), opened: 1, ..BackendCounts::default() },
            BackendCounts { addr: Some(new.addr), down: true, ..BackendCounts::default() },
        ];
        let slots = assign(&backends, &[new].into(), &mut None, Instant::now(), |_, _| false);
        assert_eq!(slots, addresses("12"));
    }

    #[test]
    fn old_address_serves_for_a_while_unless_the_new_ones_pass() {
        let now = Instant::now();
        for (known, name, healthy, meanwhile, later) in [
            ("1", "2", "1", "1", "2"),
            ("1", "2", "", "2", "2"),
            ("12--", "34", "123", "1234", "--34"),
            ("12", "34", "123", "32", "34"),
            // The failing address is not a replacement.
            ("12", "2", "1", "-2", "-2"),
        ] {
            assert_eq!(
                settled(known, name, healthy, now, now),
                addresses(meanwhile),
                "{known} {name}"
            );
            assert_eq!(
                settled(known, name, healthy, now + GRACE, now),
                addresses(later),
                "{known} {name}"
            );
        }
    }
}
