//! Generates the paths between the clients and the cluster: IP versions, path MTUs and routers with ECN marking.
//!
//! These properties are drawn after the basic plan, and do not change its random choices.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use contract::MAX_LINKS;
use engine::addr::Addr;

use super::relays::{MAX_BACKENDS, MAX_POOLS};
use super::{Fault, HostPlan, MAX_NODES, NODES, Plan, Stack, TimedFault, networks};
use crate::check::segment::AddrPort;
use crate::host::Address;
use crate::host::exchange::BACKEND_PORT;
use crate::host::work::{Behavior, Ending, Work};
use crate::net::{Conditions, Direction, LineId, Router, Station};
use crate::time::{MS, S};
use random::Random;

/// The subnet number of the service LAN.
pub const LAN: u8 = 77;
/// The subnet numbers of the replication links.
pub const LINKS: [u8; MAX_LINKS] = [78, 80];
/// The host part of the first VIP.
const VIP: u8 = 100;
/// Path MTUs that are smaller than that of Ethernet. IPv6 requires at least 1280 bytes.
const MTUS: [u16; 5] = [1492, 1400, 1280, 1006, 576];
/// Number of leading entries in `MTUS` that are valid for IPv6.
const MTUS_IPV6: usize = 3;

/// An IP version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    #[default]
    V4,
    V6,
}

impl Version {
    /// Returns the address with host part `host` in subnet `net`.
    #[must_use]
    pub fn address(self, net: u8, host: u8) -> IpAddr {
        match self {
            Version::V4 => Ipv4Addr::new(10, net, 0, host).into(),
            Version::V6 => {
                Ipv6Addr::new(0xfd00 | u16::from(net), 0, 0, 0, 0, 0, 0, host.into()).into()
            }
        }
    }

    /// Returns the first VIP.
    #[must_use]
    pub fn vip(self) -> IpAddr {
        self.nth_vip(0)
    }

    /// Returns the VIP with index `nth`, for clusters with one VIP per group.
    #[must_use]
    pub fn nth_vip(self, nth: u8) -> IpAddr {
        self.address(LAN, VIP + nth)
    }

    /// Returns the prefix length of all simulated subnets.
    #[must_use]
    pub fn prefix_len(self) -> u8 {
        match self {
            Version::V4 => 24,
            Version::V6 => 64,
        }
    }
}

/// Returns whether `address` is a VIP.
#[must_use]
pub fn is_vip(address: IpAddr) -> bool {
    let version = if address.is_ipv4() { Version::V4 } else { Version::V6 };
    (0..contract::MAX_GROUPS as u8).any(|nth| version.nth_vip(nth) == address)
        || networks::vip(version) == address
}

/// Returns whether `address` is a node's own address on the service LAN or the second network.
#[must_use]
pub fn is_node(address: IpAddr) -> bool {
    let version = if address.is_ipv4() { Version::V4 } else { Version::V6 };
    (1..=MAX_NODES as u8)
        .flat_map(|node| [node, networks::FIRST_HOST + node])
        .any(|host| version.address(LAN, host) == address)
}

/// Returns whether `endpoint` is the listening socket of a backend.
#[must_use]
pub fn is_backend((address, port): AddrPort) -> bool {
    let version = if address.is_ipv4() { Version::V4 } else { Version::V6 };
    let mut backends = 0..MAX_POOLS * MAX_BACKENDS;
    port == BACKEND_PORT && backends.any(|index| Address::of_backend(index, version).ip == address)
}

/// Returns whether the service owns `end` of a connection with `other`. Toward the backends of a
/// transparent pool, it has a client's address.
#[must_use]
pub fn is_service_end(end: AddrPort, other: AddrPort) -> bool {
    is_vip(end.0) || is_backend(other) && !is_node(end.0)
}

pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    versions(plan, random);
    for index in 0..plan.hosts.len() {
        let host = &mut plan.hosts[index];
        if random.permille(200) {
            host.mtu = small_mtu(random, host.version);
        }
        host.ecn = random.permille(500);
        let small_path = random.permille(250).then(|| path(random, host.version));
        let above = random.permille(400).then(|| random.between(2, 8));
        let lines = reducible_lines(index, host);
        for (id, conditions) in
            plan.lines.iter_mut().filter(|line| line.0.0 == Station::Host(index))
        {
            if let Some((mtu, router)) = small_path.filter(|_| lines.contains(id)) {
                *conditions = Conditions { mtu, router, ..*conditions };
            }
            if let Some(part) = above {
                conditions.mark_above_bytes = conditions.queue_bytes / part;
            }
        }
    }
    faults(plan, random);
    if random.permille(8) {
        add_mtu_recovery(plan, random);
    }
    if random.permille(80) {
        cluster_fault(plan, random);
    }
}

fn versions(plan: &mut Plan, random: &mut Random) {
    use Version::{V4, V6};
    // Heartbeats on the LAN use the first version in the list.
    let lan: &[Version] = random.pick(&[&[V4], &[V6], &[V6], &[V4, V6], &[V6, V4]]);
    let link = random.pick(&[V4, V4, V6]);
    for machine in &mut plan.machines {
        machine.lan = lan.to_vec();
        machine.link = link;
        let vips = lan.iter().map(|version| Addr::from(version.vip()));
        Arc::make_mut(&mut machine.shard).vips = vips.collect();
    }
    plan.hosts.iter_mut().for_each(|host| host.version = random.pick(lan));
}

fn faults(plan: &mut Plan, random: &mut Random) {
    let any_host = |random: &mut Random| random.below(plan.hosts.len() as u64) as usize;
    let mut faults = Vec::new();
    if random.permille(200) {
        let index = any_host(random);
        let host = &plan.hosts[index];
        let (mtu, router) = path(random, host.version);
        let for_ns = random.magnitude(10, 4000) * MS;
        faults.extend(reducible_lines(index, host).into_iter().map(|line| Fault::ReduceMtu {
            line,
            mtu,
            router,
            for_ns,
        }));
    }
    if random.permille(200) {
        let line = (Station::Host(any_host(random)), random.pick(&[Direction::Out, Direction::In]));
        let permille = random.pick(&[1, 20, 200, 1000]);
        faults.push(Fault::Mark { line, permille, for_ns: random.magnitude(10, 4000) * MS });
    }
    let at_ns = random.below(plan.faults_end_ns);
    plan.faults.extend(faults.into_iter().map(|fault| TimedFault { at_ns, fault }));
    plan.faults.sort_by_key(|timed| timed.at_ns);
}

/// Adds a temporary MTU black hole at a node, which affects either client traffic or the log.
fn cluster_fault(plan: &mut Plan, random: &mut Random) {
    let node = random.below(NODES as u64) as usize;
    let lines = [
        (Station::Link(node), Direction::Out),
        (Station::Lan(node), Direction::Out),
        (Station::Lan(node), Direction::In),
    ];
    let fault = Fault::ReduceMtu {
        line: random.pick(&lines),
        mtu: random.pick(&MTUS),
        router: Router::Silent,
        for_ns: random.magnitude(10, 2000) * MS,
    };
    plan.faults.push(TimedFault { at_ns: random.below(plan.faults_end_ns), fault });
    plan.faults.sort_by_key(|timed| timed.at_ns);
}

/// Adds a black hole that ends while a client still has plenty to send, so that the stack probes for a larger MTU.
fn add_mtu_recovery(plan: &mut Plan, random: &mut Random) {
    let index = random.below(plan.hosts.len() as u64) as usize;
    let host = &mut plan.hosts[index];
    let Some(job) = host.jobs.first_mut() else { return };
    job.start_ns = 0;
    job.work = Work::Echo { bytes: random.between(100_000, 400_000) };
    job.behavior = Behavior {
        chunk: u64::MAX,
        pause_ns: 0,
        read_pause_ns: 0,
        silence_ns: random.between(65, 75) * S,
        half_close_ns: None,
        ending: Ending::Orderly,
    };
    let (mtu, router) = (small_mtu(random, host.version), Router::Silent);
    let holes = reducible_lines(index, host).into_iter().map(|line| Fault::ReduceMtu {
        line,
        mtu,
        router,
        for_ns: 20 * S,
    });
    plan.faults.splice(0..0, holes.map(|fault| TimedFault { at_ns: 0, fault }));
}

fn small_mtu(random: &mut Random, version: Version) -> u16 {
    match version {
        Version::V4 => random.pick(&MTUS),
        Version::V6 => random.pick(&MTUS[..MTUS_IPV6]),
    }
}

fn path(random: &mut Random, version: Version) -> (u16, Router) {
    let router = match random.below(5) {
        0 if version == Version::V4 => Router::OmitsMtu,
        0..3 => Router::ReportsMtu,
        _ => Router::Silent,
    };
    (small_mtu(random, version), router)
}

/// Returns the lines of a client whose MTU may be reduced. smoltcp ignores ICMP errors, so its own packets must always
/// fit.
fn reducible_lines(index: usize, host: &HostPlan) -> Vec<LineId> {
    let directions: &[Direction] = match host.stack {
        Stack::Smoltcp { .. } => &[Direction::In],
        Stack::Engine { .. } => &[Direction::In, Direction::Out],
    };
    directions.iter().map(|direction| (Station::Host(index), *direction)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Level;

    #[test]
    fn plans_cover_all_path_variants() {
        let plans: Vec<Plan> = (0..200).map(Plan::new).collect();
        let lans: Vec<_> = plans.iter().map(|plan| plan.machines[0].lan.clone()).collect();
        for lan in [&[Version::V4][..], &[Version::V6], &[Version::V4, Version::V6]] {
            assert!(lans.iter().any(|seen| seen == lan), "{lan:?}");
        }
        let conditions: Vec<_> =
            plans.iter().flat_map(|plan| &plan.lines).map(|line| line.1).collect();
        for router in [Router::Silent, Router::ReportsMtu, Router::OmitsMtu] {
            assert!(conditions.iter().any(|seen| seen.mtu < 1500 && seen.router == router));
        }
        for plan in &plans {
            for (index, host) in plan.hosts.iter().enumerate() {
                let lines = plan.lines.iter().filter(|line| line.0.0 == Station::Host(index));
                let min_mtu = if host.version == Version::V6 { 1280 } else { 576 };
                assert!(host.mtu >= min_mtu && lines.clone().all(|line| line.1.mtu >= min_mtu));
                assert!(plan.machines[0].lan.contains(&host.version));
            }
        }
    }

    #[test]
    fn higher_levels_preserve_the_basic_plan() {
        for seed in 0..50 {
            let (basic, plan) = (Plan::basic(seed), Plan::at(Level::LanOutages, seed));
            let jobs =
                |plan: &Plan| plan.hosts.iter().map(|host| host.jobs.clone()).collect::<Vec<_>>();
            assert_eq!(jobs(&basic).len(), jobs(&plan).len());
            assert!(basic.faults.iter().all(|fault| plan.faults.contains(fault)));
            assert!(basic.hosts.iter().all(|host| host.version == Version::V4 && !host.ecn));
        }
    }
}
