//! Validates the group settings, and divides the addresses, services and pools among the groups.

use std::collections::BTreeSet;

use contract::MAX_PEERS;
use engine::{addr::Addr, settings::PoolSettings, wire::ethernet::Mac};
use serde::Serialize;
use worker_config::{Layout, PORTS_PER_GROUP, Split};

use crate::checker::Checker;
use crate::schema::ClusterSection;
use crate::{Cidr, Cluster, MacAddress};

/// The default of `node.home_after_s`.
pub const HOME_AFTER_S: u32 = 60;
/// Maximum number of shards across all groups.
const MAX_SHARDS: u16 = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupBy {
    Address,
    Hash,
}

impl Cluster {
    /// Returns the division of connections, addresses and shards among the groups.
    pub fn layout(&self) -> Layout {
        let (groups, shards) = (self.groups, self.shards);
        match self.group_by {
            Some(GroupBy::Address) => Layout { groups, split: Split::Address, shards },
            _ => Layout { groups, split: Split::Hash, shards: shards * u16::from(groups) },
        }
    }

    /// Returns the group that announces `vip`.
    pub fn announcer(&self, vip: Addr) -> u8 {
        let vips: Vec<Addr> = self.vips.iter().map(|vip| vip.address.into()).collect();
        self.layout().group_of_address(&vips, vip).unwrap_or(0)
    }

    /// Returns the virtual MAC address to which a group's clients send.
    pub fn vmac_of(&self, group: u8) -> MacAddress {
        MacAddress(self.layout().vmac(Mac(self.vmac.0), group).0)
    }

    /// Returns the distinct virtual MAC addresses in group order.
    pub fn vmacs(&self) -> impl Iterator<Item = MacAddress> {
        let count = if self.group_by == Some(GroupBy::Address) { self.groups } else { 1 };
        (0..count).map(|group| self.vmac_of(group))
    }

    /// Returns the VIPs on which a group has connections.
    pub fn vips_of(&self, group: u8) -> impl Iterator<Item = Addr> {
        let shared = self.group_by != Some(GroupBy::Address);
        let vips = self.vips.iter().map(|vip| Addr::from(vip.address));
        vips.filter(move |vip| shared || self.announcer(*vip) == group)
    }

    /// Returns the groups that have connections on any VIP that matches `is_used`.
    pub(crate) fn groups_at(&self, is_used: impl Fn(Addr) -> bool) -> Vec<u8> {
        (0..self.groups).filter(|group| self.vips_of(*group).any(&is_used)).collect()
    }

    /// Returns each pool with the VIPs of the services that use it.
    pub fn pools_with_vips(&self) -> impl Iterator<Item = (&PoolSettings, BTreeSet<Addr>)> {
        let mut by_pool = vec![BTreeSet::new(); self.pools.len()];
        for service in &self.services {
            let vips = self.vips.iter().map(|vip| Addr::from(vip.address));
            let vips: Vec<Addr> = vips.filter(|vip| service.has_vip(*vip)).collect();
            for pool in service.pools() {
                if let Some(used) = by_pool.get_mut(usize::from(pool)) {
                    used.extend(vips.iter().copied());
                }
            }
        }
        self.pools.iter().zip(by_pool)
    }

    /// Returns a group's share of a pool.
    pub(crate) fn pool_of(
        &self,
        group: u8,
        pool: &PoolSettings,
        vips: &BTreeSet<Addr>,
    ) -> PoolSettings {
        let mut pool = pool.clone();
        if self.group_by == Some(GroupBy::Address) {
            // A backend's replies go to the group that owns the source address.
            pool.sources.retain(|source| self.announcer(*source) == group);
        }
        let portion =
            super::limits::Portion::new(group, &self.groups_at(|vip| vips.contains(&vip)));
        for backend in &mut pool.backends {
            backend.max_connections = backend.max_connections.map(|max| portion.of(max));
        }
        pool
    }
}

/// Validates and returns `groups`, `group_by` and `copies`.
pub fn keys(
    section: &ClusterSection,
    vips: Option<&[Cidr]>,
    peers: usize,
    check: &mut Checker,
) -> (u8, Option<GroupBy>, Option<u8>) {
    let nodes = peers.clamp(1, MAX_PEERS) as u8 + 1;
    let mut up_to_nodes = |key, value: u8, min| {
        let hint = format!("expected {min} to {nodes}, the number of nodes");
        check.require(
            (min..=nodes).contains(&value),
            key,
            format!("{value} is out of range"),
            &hint,
        );
        value.clamp(min, nodes)
    };
    let groups = up_to_nodes("cluster.groups", section.groups.unwrap_or(1), 1);
    let copies = section.copies.map(|copies| up_to_nodes("cluster.copies", copies, 2));
    let vips = vips.unwrap_or_default();
    let ipv4 = vips.iter().filter(|vip| vip.address.is_ipv4()).count();
    let enough =
        [ipv4, vips.len() - ipv4].iter().all(|&count| count == 0 || count >= groups.into());
    let choices = [("address", GroupBy::Address), ("hash", GroupBy::Hash)];
    let configured =
        section.group_by.as_ref().and_then(|word| check.choice("cluster.group_by", word, &choices));
    let by = configured.unwrap_or(if enough { GroupBy::Address } else { GroupBy::Hash });
    (groups, (groups > 1).then_some(by), copies)
}

/// Rejects settings that cannot work with several groups.
pub fn cross_check(cluster: &Cluster, check: &mut Checker) {
    let groups = u16::from(cluster.groups);
    if groups == 1 {
        return;
    }

    let shards = cluster.shards;
    let message = format!(
        "{shards} shards in each of {groups} groups exceed the total limit of {MAX_SHARDS}"
    );
    let hint = format!("expected at most {}", MAX_SHARDS / groups);
    check.require(shards * groups <= MAX_SHARDS, "cluster.shards", message, &hint);

    let highest = u16::MAX - groups * PORTS_PER_GROUP + 1;
    let message = format!(
        "each of the {groups} groups needs {PORTS_PER_GROUP} consecutive ports, starting at this one"
    );
    let hint = format!("expected at most {highest}");
    check.require(cluster.control_port <= highest, "cluster.control_port", message, &hint);

    for group in (0..cluster.groups).filter(|group| cluster.vips_of(*group).next().is_none()) {
        let hint = format!(
            "list {groups} addresses of the same IP version in cluster.vip, or use \"hash\""
        );
        check.fail("cluster.group_by", format!("group {group} would have no address"), hint);
    }

    check_pools(cluster, check);
}

/// Checks that each pool can be divided among the groups that use it.
fn check_pools(cluster: &Cluster, check: &mut Checker) {
    for (index, (pool, vips)) in cluster.pools_with_vips().enumerate() {
        let groups = cluster.groups_at(|vip| vips.contains(&vip));
        for &group in &groups {
            sources(cluster, group, index, &vips, check);
        }

        // Each group gets a share of a backend's connection limit.
        let count = groups.len() as u32;
        let lowest = pool.backends.iter().filter_map(|backend| backend.max_connections).min();
        if let Some(limit) = lowest
            && limit < count
        {
            let message =
                format!("{limit} is less than one connection for each of the {count} groups");
            let hint = format!("set at least {count} for each backend, or reduce cluster.groups");
            check.fail(&format!("cluster.pool[{index}].max_connections"), message, hint);
        }
    }
}

/// Checks that a group has its own source address wherever it cannot connect from the client's VIP.
fn sources(cluster: &Cluster, group: u8, index: usize, used: &BTreeSet<Addr>, check: &mut Checker) {
    let pool = &cluster.pools[index];
    let own = cluster.pool_of(group, pool, used).sources;
    let is_missing = |source: &&Addr| {
        let same_version = |other: &Addr| other.is_same_version(source);
        let mut vips = cluster.vips_of(group).filter(|vip| used.contains(vip));
        // A host name may resolve to either IP version.
        pool.backends
            .iter()
            .any(|backend| !backend.host.is_empty() || same_version(&backend.endpoint.addr))
            && (pool.is_direct() || vips.any(|vip| !same_version(&vip)))
            && !own.iter().any(same_version)
    };
    let first_of_version = |ipv4| pool.sources.iter().find(|source| source.is_ipv4() == ipv4);
    if let Some(source) = [true, false].into_iter().filter_map(first_of_version).find(is_missing) {
        let message =
            format!("group {group} cannot connect from {source}, which belongs to another group");
        let hint =
            "give each group a source of that IP version, or set cluster.group_by = \"hash\"";
        check.fail(&format!("cluster.pool[{index}].source"), message, hint);
    }
}
