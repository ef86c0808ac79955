//! Generates worlds whose backends are on a second network.

use std::net::IpAddr;
use std::sync::Arc;

use engine::addr::Addr;
use random::Random;
use worker::networks::Attachment;

use super::{Fault, HostPlan, LAN, Level, Plan, Version};
use crate::host::work::Work;
use crate::net::Conditions;
use crate::time::{MS, S};

/// The second network is a block of the LAN's subnet, so the backends keep their usual addresses.
pub const FIRST_HOST: u8 = 32;
pub const HOST_BITS: u8 = 5;
const VIP: u8 = 60;
pub const GATEWAY: u8 = 62;

#[derive(Clone, Copy, Debug)]
pub struct SecondNetwork {
    pub attachment: Attachment,
    pub lan_vlan: Option<u16>,
    /// The world's only fault is that the first primary loses this network, so it must switch over.
    pub expects_switchover: bool,
    /// The IPv4 client that is behind this network's gateway. Without one, there is no gateway.
    pub routed_client: Option<usize>,
}

#[must_use]
pub fn vip(version: Version) -> IpAddr {
    version.address(LAN, VIP)
}

#[must_use]
pub fn contains(address: IpAddr) -> bool {
    let version = if address.is_ipv4() { Version::V4 } else { Version::V6 };
    let [first, end] = [0, 1 << HOST_BITS].map(|host| version.address(LAN, FIRST_HOST + host));
    (first..end).contains(&address)
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 190);
    let expects_switchover = seed.is_multiple_of(3);
    let levels = if expects_switchover {
        &[Level::ClientAborts, Level::Forwarding][..]
    } else {
        &[
            Level::Mixed,
            Level::Forwarding,
            Level::Standby,
            Level::Tls,
            Level::Limits,
            Level::ConfigChanges,
        ]
    };
    let mut plan = Plan::find(random, levels, is_valid);

    let (nic, vlan) = random.pick(&[(0, Some(30)), (1, None), (1, Some(30))]);
    let lan_vlan = random.pick(&[None, Some(20)]);
    let network = SecondNetwork {
        attachment: Attachment { nic, vlan },
        lan_vlan,
        expects_switchover,
        routed_client: None,
    };
    move_backends(&mut plan, network);

    let is_stuck = random.one_in(2);
    if expects_switchover {
        remove_faults(&mut plan);
        plan.add_faults([(2 * S, Fault::CutNetwork { node: 0, is_stuck, for_ns: 3 * S })]);
        plan.faults_end_ns = 5 * S;
    } else if random.one_in(2) {
        let node = random.index(plan.machines.len());
        let at_ns = random.magnitude(1, 2_000) * MS;
        let for_ns = random.between(10, 3_000) * MS;
        plan.add_faults([(at_ns, Fault::CutNetwork { node, is_stuck, for_ns })]);
        plan.faults_end_ns = plan.faults_end_ns.max(at_ns + for_ns);
    }
    plan
}

pub(super) fn plan_gateway(seed: u64) -> Plan {
    let is_ipv4 = |host: &HostPlan| host.version == Version::V4;
    let is_suitable =
        |plan: &Plan| plan.machines[0].second_network.is_some() && plan.hosts.iter().any(is_ipv4);
    let levels = [Level::Networks, Level::Transparent];
    let mut plan = Plan::find(&mut Random::new(seed, 3121), &levels, is_suitable);

    let client = plan.hosts.iter().position(is_ipv4).expect("a suitable plan has an IPv4 client");
    plan.hosts[client].is_routed = true;
    for network in plan.machines.iter_mut().flat_map(|machine| &mut machine.second_network) {
        network.routed_client = Some(client);
    }
    plan
}

/// Returns whether `holdfast check` would accept the world's settings with a second network.
fn is_valid(plan: &Plan) -> bool {
    !plan.backends.is_empty()
        && plan.groups().len() == 1
        && !plan.floods()
        && !plan.is_direct()
        && !plan.machines[0].member.shared_path
        && plan.diverges.is_none()
}

fn move_backends(plan: &mut Plan, network: SecondNetwork) {
    for machine in &mut plan.machines {
        machine.second_network = Some(network);
        let vips: Vec<Addr> = machine.lan.iter().map(|version| vip(*version).into()).collect();

        let shard = Arc::make_mut(&mut machine.shard);
        for pool in &mut shard.pools {
            pool.sources.clone_from(&vips);
            pool.sources_only = true;
        }
        shard.vips.extend(vips);
    }
}

/// Also makes the connections outlast the loss of the network.
fn remove_faults(plan: &mut Plan) {
    plan.faults.clear();
    for (_, conditions) in &mut plan.lines {
        *conditions = Conditions::IDEAL;
    }

    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        if matches!(job.work, Work::Exchange(_)) {
            job.behavior.silence_ns = 2 * S;
        }
    }
}
