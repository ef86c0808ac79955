//! Generates worlds in which the kernel forwards the packets of established connections.

use random::Random;

use super::{Level, Plan};
use crate::host::exchange::RELAY_PORT;
use crate::host::work::{Behavior, Work};
use crate::net::Conditions;
use crate::time::{MS, S};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 170);
    if seed % 8 == 3 {
        return outlast_idle_timeout(random);
    }
    let levels = [Level::Host, Level::Host, Level::Mixed, Level::Limits, Level::ConfigChanges];
    let mut plan = Plan::find(random, &levels, can_offload);
    for machine in &mut plan.machines {
        // A small table leaves some connections to the node, and so does a host without BPF.
        machine.offloaded_per_shard = random.pick(&[0, 2, 64, 64, 64]);
    }
    // Some connections stay idle for longer than the keepalive probes take.
    let jobs = plan.hosts.iter_mut().flat_map(|host| &mut host.jobs);
    for job in jobs.filter(|job| matches!(job.work, Work::Exchange(_))) {
        if random.permille(300) {
            job.behavior.silence_ns = random.between(1, 12) * S;
        }
    }
    plan
}

/// Generates a world without faults whose connections outlast the idle timeout. Only the kernel sees their traffic,
/// because they never pause for long enough to be probed.
fn outlast_idle_timeout(random: &mut Random) -> Plan {
    let mut plan = Plan::find(random, &[Level::Forwarding], forwards_first_client);
    plan.faults.clear();
    plan.lines.iter_mut().for_each(|(_, conditions)| *conditions = Conditions::IDEAL);
    plan.machines.iter_mut().for_each(|machine| machine.offloaded_per_shard = 64);
    plan.edit_service(RELAY_PORT, |service| service.idle_timeout_us = Some(2_000_000));
    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        if let Work::Exchange(exchange) = &mut job.work {
            exchange.up = 2000;
            job.behavior = Behavior { chunk: 100, pause_ns: 300 * MS, ..Behavior::PROMPT };
        }
    }
    plan
}

fn can_offload(plan: &Plan) -> bool {
    plan.forwards() && plan.groups().len() == 1 && !plan.floods() && !plan.is_direct()
}

/// A client is relayed if its IP version differs from the backend's, or if it has a SYN cookie.
pub(super) fn forwards_first_client(plan: &Plan) -> bool {
    let version = plan.hosts[0].version;
    can_offload(plan)
        && !plan.is_stateless()
        && plan.backends.iter().all(|backend| backend.version == version)
}
