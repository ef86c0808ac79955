//! Assigns the addresses of a hostname to backends. The assignment is derived from the shards' current state, so it
//! does not change after a takeover.

use std::collections::BTreeSet;

use config::Cluster;
use domain::base::Rtype;
use engine::{
    addr::Addr,
    shard::{BackendChange, BackendUpdate},
};
use worker::query::ShardSummary;

/// The backends that share a hostname: one, or the number set by `servers`.
#[derive(Debug)]
pub struct NameGroup {
    pool: u16,
    /// The index of the first of these backends in the pool.
    first: u16,
    pub host: String,
    /// In a transparent pool, the type of record for the IP version of its clients.
    pub only: Option<Rtype>,
    /// The `pool/backend` label of each backend.
    pub labels: Vec<String>,
}

/// Returns all backends that are configured by hostname, grouped by configuration entry.
pub fn groups(cluster: &Cluster) -> Vec<NameGroup> {
    let mut groups: Vec<NameGroup> = Vec::new();
    for (pool, (config, vips)) in (0..).zip(cluster.pools_with_vips()) {
        let vip = vips.first().filter(|_| config.is_transparent);
        let only = vip.map(|vip| if vip.is_ipv4() { Rtype::A } else { Rtype::AAAA });

        for (first, backend) in (0..).zip(&config.backends).filter(|(_, it)| !it.host.is_empty()) {
            let label = format!("{}/{}", config.name, backend.name);
            match groups.last_mut().filter(|_| backend.place > 0) {
                Some(group) => group.labels.push(label),
                None => {
                    let dot = if cluster.absolute_names.contains(&backend.host) { "." } else { "" };
                    let host = format!("{}{dot}", backend.host);
                    groups.push(NameGroup { pool, first, host, only, labels: vec![label] });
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

    /// Returns the address that this shard currently has for each backend.
    pub fn current_addresses(&self, shard: &ShardSummary) -> Vec<Option<Addr>> {
        let backends = shard.pools.get(usize::from(self.pool)).map(|(_, backends)| backends);
        let backend = |index: usize| backends?.get(usize::from(self.first) + index)?.addr;
        (0..self.labels.len()).map(backend).collect()
    }

    /// Builds the command that sets or clears the address of the backend at `index`.
    pub fn address_command(&self, index: usize, address: Option<Addr>) -> BackendUpdate {
        let change = BackendChange::Address(address.unwrap_or(Addr::UNSPECIFIED_IPV4));
        BackendUpdate { pool: self.pool, backend: self.first + index as u16, change, ends: false }
    }
}

/// Returns the new address of each backend. An address stays in its slot for as long as the name resolves to it. A new
/// address takes a free slot, preferably one that was already free, because a slot that just lost its address may still
/// have connections. If `addresses` is empty, nothing changes.
pub fn assign(known: &[Option<Addr>], addresses: &BTreeSet<Addr>) -> Vec<Option<Addr>> {
    if addresses.is_empty() {
        return known.to_vec();
    }
    let stays = |address: &Addr| addresses.contains(address);
    let mut slots: Vec<_> = known.iter().map(|address| address.filter(stays)).collect();
    let is_new = |address: &Addr| !slots.contains(&Some(*address));
    let new: Vec<Addr> = addresses.iter().copied().filter(is_new).collect();
    let mut free: Vec<usize> = (0..known.len()).filter(|&index| slots[index].is_none()).collect();
    free.sort_by_key(|&index| known[index].is_some());
    for (index, address) in free.into_iter().zip(new) {
        slots[index] = Some(address);
    }
    slots
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(last: &str) -> Vec<Option<Addr>> {
        let address = |last: char| {
            last.to_digit(10).map(|last| Addr::from_ipv4_octets([10, 0, 5, last as u8]))
        };
        last.chars().map(address).collect()
    }

    #[test]
    fn address_keeps_its_slot_while_the_name_resolves_to_it() {
        for (known, name, expected) in [
            ("-", "21", "1"),
            ("2", "12", "2"),
            ("2", "13", "1"),
            ("2", "", "2"),
            ("----", "312", "123-"),
            ("123-", "13", "1-3-"),
            ("1-3-", "1345", "1435"),
            ("123-", "134", "1-34"),
            ("123", "345", "453"),
            ("123", "", "123"),
            ("12", "1234", "12"),
        ] {
            let resolved = addresses(name).into_iter().flatten().collect();
            assert_eq!(assign(&addresses(known), &resolved), addresses(expected), "{known} {name}");
        }
    }
}
