//! Generates clusters with several groups.

use std::net::IpAddr;
use std::sync::Arc;

use engine::addr::{Addr, Endpoint, Flow};
use engine::hash::flow_hash;
use engine::settings::SettingsBuilder;
use worker::{Layout, Split};

use super::{Fault, Machine, Plan, is_vip};
use crate::host::work::{Ending, Work};
use crate::node;
use crate::time::MS;
use crate::wire::{LINK_HEADER, TCP, be16};
use random::Random;

/// Maximum size of one transfer in bytes.
const MAX_BYTES: u64 = 150_000;

/// Adds groups and shortens the connections, which yields many failovers for little CPU time.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    plan.remove_divergence();
    divide(plan, random);
    shorten(plan);
}

/// Divides the cluster into at least two groups, and at most one per node.
pub(super) fn divide(plan: &mut Plan, random: &mut Random) {
    let (nodes, binds) = (plan.machines.len() as u8, plan.register.is_binding());
    let groups = random.pick(&[2, 3, 3, 4]).min(nodes);
    let split = random.pick(&[Split::Address, Split::Hash, Split::Hash]);
    let shards =
        random.pick(&[1, 1, 2, 3]) * if split == Split::Hash { u16::from(groups) } else { 1 };
    let copies = random.permille(400).then_some(2);
    let home_after_us = Some(random.magnitude(5_000, 1_000_000));
    let backup_timeout_us = (binds && random.permille(300)).then(|| random.between(10_000, 30_000));
    let addresses = if split == Split::Address { groups } else { 1 };
    for machine in &mut plan.machines {
        let (member, config) = (&mut machine.member, Arc::make_mut(&mut machine.shard));
        (member.groups, member.copies, machine.split) = (groups, copies, split);
        (member.home_after_us, member.backup_timeout_us) = (home_after_us, backup_timeout_us);
        (config.shards, config.pool_blocks) = (shards, config.pool_blocks.min(1024));
        let vips =
            machine.lan.iter().flat_map(|version| (0..addresses).map(|nth| version.nth_vip(nth)));
        config.vips = vips.map(Addr::from).collect();
    }
    for (host, nth) in plan.hosts.iter_mut().zip(random.below(4) as u8..) {
        (host.vip, host.msl_us) = (nth % addresses, Some(500_000));
    }
}

/// Gives each main worker a shard of every group, from which it records the writers. `holdfast check` requires that.
pub(super) fn limit_workers(plan: &mut Plan) {
    if !plan.machines[0].shard.pools.iter().any(|pool| pool.needs_record()) {
        return;
    }
    for machine in plan.machines.iter_mut().filter(|machine| machine.member.groups > 1) {
        let shards = machine.layout().shards_of(0).len() as u16;
        machine.workers = machine.workers.min(shards.max(1));
    }
}

fn shorten(plan: &mut Plan) {
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::Vanish { .. }));
    for host in &mut plan.hosts {
        for job in &mut host.jobs {
            if let Work::Echo { bytes } | Work::Upload { bytes } | Work::Download { bytes, .. } =
                &mut job.work
                && job.behavior.ending == Ending::Orderly
            {
                *bytes = MAX_BYTES.min(*bytes);
            }
            job.behavior.chunk = job.behavior.chunk.max(job.work.upload_len() / 100);
            job.behavior.silence_ns = job.behavior.silence_ns.min(500 * MS);
            job.behavior.pause_ns = job.behavior.pause_ns.min(20 * MS);
            job.behavior.read_pause_ns = job.behavior.read_pause_ns.min(20 * MS);
        }
    }
}

impl Machine {
    /// Returns the group layout of the machine's cluster.
    #[must_use]
    pub fn layout(&self) -> Layout {
        Layout { groups: self.member.groups, split: self.split, shards: self.shard.shards }
    }

    /// Returns the configuration of a group's shards. Relays connect only from addresses that belong to that group.
    #[must_use]
    pub fn shard_of(&self, group: u8) -> Arc<SettingsBuilder> {
        let (mut config, vips) = (Arc::clone(&self.shard), &self.shard.vips);
        if self.split == Split::Address {
            let own = || {
                vips.iter()
                    .copied()
                    .filter(|vip| self.layout().group_of_address(vips, *vip) == Some(group))
            };
            Arc::make_mut(&mut config)
                .pools
                .iter_mut()
                .filter(|pool| !pool.is_direct())
                .for_each(|pool| pool.sources = own().collect());
        }
        config
    }
}

impl Plan {
    /// Returns the range of group indices.
    #[must_use]
    pub fn groups(&self) -> std::ops::Range<usize> {
        0..self.machines[0].member.groups.into()
    }

    /// Returns the group that a frame on the LAN belongs to, in either direction, or 0 if there is none.
    #[must_use]
    pub fn group_of(&self, frame: &[u8]) -> usize {
        let (layout, vips) = (self.machines[0].layout(), &self.machines[0].shard.vips);
        let group = || {
            let packet = frame.get(LINK_HEADER..).filter(|_| layout.groups > 1)?;
            if frame[12..14] == [8, 6] {
                return layout.group_of_address(
                    vips,
                    Addr::from_ipv4_octets(*packet.get(14..)?.first_chunk()?),
                );
            }
            let (mut endpoints, mut protocol, mut rest) = split_ip(packet)?;
            // For an ICMP error, use the quoted segment.
            if matches!((protocol, rest.first()?), (1, 3) | (58, 1..=4)) {
                (endpoints, protocol, rest) = split_ip(rest.get(8..)?)?;
            }
            if protocol != TCP || rest.len() < 4 {
                return layout.group_of_address(
                    vips,
                    endpoints.into_iter().find(|end| is_vip(*end))?.into(),
                );
            }
            self.group_between([0, 1].map(|end| (endpoints[end], be16(rest, 2 * end))))
        };
        group().unwrap_or(0).into()
    }

    /// Returns the group of the connection between two endpoints, if one of them is a VIP.
    #[must_use]
    pub fn group_between(&self, endpoints: [(IpAddr, u16); 2]) -> Option<u8> {
        let (layout, vips) = (self.machines[0].layout(), &self.machines[0].shard.vips);
        let (vip, _) = endpoints.into_iter().find(|(address, _)| is_vip(*address))?;
        if layout.split == Split::Address {
            return layout.group_of_address(vips, vip.into());
        }
        let [local, remote] = endpoints.map(|(address, port)| Endpoint::new(address, port));
        Some(layout.group_of_hash(flow_hash(&Flow { local, remote })))
    }

    /// Returns whether a node sends this frame in order to dispatch it to the node that serves its group.
    #[must_use]
    pub fn is_dispatched(&self, frame: &[u8]) -> bool {
        let to_service =
            || frame.get(LINK_HEADER..).and_then(split_ip).is_some_and(|([_, to], ..)| is_vip(to));
        let to_node = || (0..self.machines.len()).any(|node| frame[..6] == node::mac(node, 1).0);
        self.dispatches() && to_service() && to_node()
    }

    /// Returns whether the first group dispatches frames to the other groups.
    #[must_use]
    pub fn dispatches(&self) -> bool {
        self.groups().len() > 1 && self.machines[0].split == Split::Hash && !self.floods()
    }
}

/// Returns the source and destination addresses, the protocol and the payload of an IP packet.
fn split_ip(packet: &[u8]) -> Option<([IpAddr; 2], u8, &[u8])> {
    let v4 = |at: usize| packet.get(at..)?.first_chunk::<4>().copied().map(IpAddr::from);
    let v6 = |at: usize| packet.get(at..)?.first_chunk::<16>().copied().map(IpAddr::from);
    match packet.first()? >> 4 {
        4 => Some(([v4(12)?, v4(16)?], packet[9], &packet[20..])),
        6 => Some(([v6(8)?, v6(24)?], packet[6], &packet[40..])),
        _ => None,
    }
}
