//! `cluster.groups`: its keys, and each group's part of the addresses, services and pools.

use std::collections::BTreeSet;

use engine::{
    addr::Addr,
    config::{PoolConfig, ServiceConfig, ServiceKind},
    wire::ethernet::Mac,
};
use replication::MAX_PEERS;
use serde::Serialize;
use worker::{Layout, PORTS_PER_GROUP, Split};

use super::{Cidr, Cluster, MacAddress, Node, checker::Checker, schema::ClusterSection};

/// The default of `node.home_after_s`.
pub const HOME_AFTER_S: u32 = 60;
/// Of all groups together.
const MAX_SHARDS: u16 = 4096;

/// What decides a connection's group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupBy {
    Address,
    Hash,
}

impl Cluster {
    /// How connections, addresses and shards are divided.
    pub fn layout(&self) -> Layout {
        let (groups, shards) = (self.groups, self.shards);
        match self.group_by {
            Some(GroupBy::Address) => Layout { groups, split: Split::Address, shards },
            _ => Layout { groups, split: Split::Hash, shards: shards * u16::from(groups) },
        }
    }

    /// The group that announces a service address.
    pub fn announcer(&self, vip: Addr) -> u8 {
        let vips: Vec<Addr> = self.vips.iter().map(|vip| vip.address.into()).collect();
        self.layout().group_of_address(&vips, vip).unwrap_or(0)
    }

    /// Where a group's clients send to.
    pub fn vmac_of(&self, group: u8) -> MacAddress {
        MacAddress(self.layout().vmac(Mac(self.vmac.0), group).0)
    }

    /// Each virtual MAC once, the first group's first.
    pub fn vmacs(&self) -> impl Iterator<Item = MacAddress> {
        let count = if self.group_by == Some(GroupBy::Address) { self.groups } else { 1 };
        (0..count).map(|group| self.vmac_of(group))
    }

    /// The service addresses at which a group has connections.
    pub fn vips_of(&self, group: u8) -> impl Iterator<Item = Addr> {
        let shared = self.group_by != Some(GroupBy::Address);
        let vips = self.vips.iter().map(|vip| Addr::from(vip.address));
        vips.filter(move |vip| shared || self.announcer(*vip) == group)
    }

    /// The groups that have connections at any VIP that matches `is_used`.
    pub(super) fn groups_at(&self, is_used: impl Fn(Addr) -> bool) -> Vec<u8> {
        (0..self.groups).filter(|group| self.vips_of(*group).any(&is_used)).collect()
    }

    /// Each pool with the VIPs of the services that use it.
    pub(super) fn pools_with_vips(&self) -> impl Iterator<Item = (&PoolConfig, BTreeSet<Addr>)> {
        let mut by_pool = vec![BTreeSet::new(); self.pools.len()];
        for service in &self.services {
            let vips = self.vips.iter().map(|vip| Addr::from(vip.address));
            let vips: Vec<Addr> = vips.filter(|vip| service.has_vip(*vip)).collect();
            for pool in pools_of(service) {
                if let Some(used) = by_pool.get_mut(usize::from(pool)) {
                    used.extend(vips.iter().copied());
                }
            }
        }
        self.pools.iter().zip(by_pool)
    }

    /// A group's part of a pool. By hash the engine divides it among all shards.
    pub(super) fn pool_of(
        &self,
        group: u8,
        pool: &PoolConfig,
        vips: &BTreeSet<Addr>,
    ) -> PoolConfig {
        let mut pool = pool.clone();
        if self.group_by != Some(GroupBy::Address) {
            return pool;
        }
        // A server's answers go to the group of the source address.
        pool.sources.retain(|source| self.announcer(*source) == group);
        let users = self.groups_at(|vip| vips.contains(&vip));
        if let Some(index) = users.iter().position(|user| *user == group) {
            // The parts add up to the limit exactly.
            for max in
                pool.backends.iter_mut().filter_map(|backend| backend.max_connections.as_mut())
            {
                *max = (*max + index as u32) / users.len() as u32;
            }
        }
        pool
    }
}

/// The indices of the pools to which a service sends clients.
fn pools_of(service: &ServiceConfig) -> Vec<u16> {
    let ServiceKind::Relay { pool } = service.kind else { return Vec::new() };
    let routed = service.clients.routes.iter().map(|route| route.pool);
    routed.chain((!service.clients.routes_only).then_some(pool)).collect()
}

/// `groups`, `group_by` and `copies`.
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

/// Refuses what can't work with several groups.
pub fn cross_check(cluster: &Cluster, node: &Node, check: &mut Checker) {
    let (groups, shards) = (u16::from(cluster.groups), cluster.shards);
    if groups == 1 {
        return;
    }
    let message = "moves all service addresses to one node, and several nodes serve";
    check.require(node.claim.is_none(), "node.claim", message, "remove it, or cluster.groups");
    let message = format!("{shards} for each of {groups} groups are more than {MAX_SHARDS}");
    let hint = format!("expected at most {}", MAX_SHARDS / groups);
    check.require(shards * groups <= MAX_SHARDS, "cluster.shards", message, &hint);
    let highest = u16::MAX - groups * PORTS_PER_GROUP + 1;
    let message = format!("each of {groups} groups needs {PORTS_PER_GROUP} ports from there on");
    let hint = format!("expected at most {highest}");
    check.require(cluster.control_port <= highest, "cluster.control_port", message, &hint);
    for group in (0..cluster.groups).filter(|group| cluster.vips_of(*group).next().is_none()) {
        let hint =
            format!("expected {groups} addresses of one IP version in cluster.vip, or \"hash\"");
        check.fail("cluster.group_by", format!("group {group} would have no address"), hint);
    }
    for (index, (pool, vips)) in cluster.pools_with_vips().enumerate() {
        let users = cluster.groups_at(|vip| vips.contains(&vip));
        users.iter().for_each(|group| sources(cluster, *group, index, &vips, check));
        let min = (u32::from(shards) * users.len() as u32).max(cluster.layout().shards.into());
        let lowest = pool.backends.iter().filter_map(|backend| backend.max_connections).min();
        if let Some(max) = lowest.filter(|max| *max < min) {
            let message = format!("{max} is less than one for each of the groups' {min} shards");
            let hint =
                format!("expected {min} at least for each server, or a smaller cluster.shards");
            check.fail(&format!("cluster.pool[{index}].max_connections"), message, hint);
        }
    }
}

/// A group needs a source of its own where the client's service address will not do.
fn sources(cluster: &Cluster, group: u8, index: usize, used: &BTreeSet<Addr>, check: &mut Checker) {
    let pool = &cluster.pools[index];
    let own = cluster.pool_of(group, pool, used).sources;
    let is_missing = |source: &&Addr| {
        let same_version = |other: &Addr| other.is_same_version(source);
        let mut vips = cluster.vips_of(group).filter(|vip| used.contains(vip));
        // A name may lead to either IP version.
        pool.backends
            .iter()
            .any(|backend| !backend.host.is_empty() || same_version(&backend.endpoint.addr))
            && (pool.direct || vips.any(|vip| !same_version(&vip)))
            && !own.iter().any(same_version)
    };
    let first_of_version = |ipv4| pool.sources.iter().find(|source| source.is_ipv4() == ipv4);
    if let Some(source) = [true, false].into_iter().filter_map(first_of_version).find(is_missing) {
        let message =
            format!("group {group} can't connect from {source}, an address of another group");
        let hint =
            "give each group a source of that IP version, or set cluster.group_by = \"hash\"";
        check.fail(&format!("cluster.pool[{index}].source"), message, hint);
    }
}
