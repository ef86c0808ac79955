//! Generates worlds in which the kernel forwards the packets of established connections.

use random::Random;

use super::{Level, Plan};
use crate::host::work::Work;
use crate::time::S;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 170);
    let levels = [Level::Host, Level::Host, Level::Mixed, Level::Limits, Level::Change];
    let mut plan = Plan::find(random, &levels, |plan| {
        plan.forwards() && plan.groups().len() == 1 && !plan.floods() && !plan.is_direct()
    });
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
