//! Which server has which address of its name. What the shards know of them decides: so a node that takes over
//! changes nothing.

use std::collections::BTreeSet;

use engine::{
    addr::Addr,
    shard::{ServerChange, ServerOrder},
};
use worker::query::ShardSummary;

use crate::config::Cluster;

/// The servers that share a name: one, or as many as `backends` says.
#[derive(Debug)]
pub struct NameGroup {
    pool: u16,
    /// The place of the first one in the pool.
    first: u16,
    pub host: String,
    /// `pool/server` of each.
    pub labels: Vec<String>,
}

/// All servers that go by a name.
pub fn groups(cluster: &Cluster) -> Vec<NameGroup> {
    let mut groups: Vec<NameGroup> = Vec::new();
    for (pool, config) in (0..).zip(&cluster.pools) {
        for (first, backend) in (0..).zip(&config.backends).filter(|(_, it)| !it.host.is_empty()) {
            let label = format!("{}/{}", config.name, backend.name);
            match groups.last_mut().filter(|_| backend.place > 0) {
                Some(group) => group.labels.push(label),
                None => {
                    let host = backend.host.clone();
                    groups.push(NameGroup { pool, first, host, labels: vec![label] });
                }
            }
        }
    }
    groups
}

impl NameGroup {
    /// What the log calls its servers.
    pub fn label(&self) -> String {
        match &*self.labels {
            [first, .., last] => format!("{first} to {last}"),
            one => one.concat(),
        }
    }

    /// Where the servers are as far as this shard knows.
    pub fn current_addresses(&self, shard: &ShardSummary) -> Vec<Option<Addr>> {
        let backends = shard.pools.get(usize::from(self.pool)).map(|(_, backends)| backends);
        let backend = |index: usize| backends?.get(usize::from(self.first) + index)?.addr;
        (0..self.labels.len()).map(backend).collect()
    }

    /// The order that gives the server in this place another address, or none.
    pub fn address_command(&self, index: usize, address: Option<Addr>) -> ServerOrder {
        let change = ServerChange::Address(address.unwrap_or(Addr::UNSPECIFIED_IPV4));
        ServerOrder { pool: self.pool, server: self.first + index as u16, change, ends: false }
    }
}

/// Where servers are from now on. An address keeps its place as long as the name has it, and a new one gets a free
/// place, if possible one that was free before: connections may be left where an address has gone. A name without
/// any address changes nothing.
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
