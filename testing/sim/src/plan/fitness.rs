//! Generates worlds with unfit nodes and failing disks, whose primaries renew their views frequently.

use random::Random;

use super::changes::can_change;
use super::voters::{any_voter, is_raft};
use super::{Fault, Level, Plan};
use crate::time::{MS, S, US};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 161);
    let mut plan = Plan::find(
        random,
        &[Level::Mixed, Level::Tls, Level::Host, Level::ConfigChanges],
        can_change,
    );
    let timeout_us = random.between(6, 12) * S / US;
    plan.machines
        .iter_mut()
        .for_each(|machine| machine.member.holder_timeout_us = Some(timeout_us));
    for _ in 0..random.between(1, 4) {
        let (at_ns, for_ns) = (random.magnitude(1, 2000) * MS, random.between(10, 3000) * MS);
        let fault = match is_raft(&plan) && random.one_in(2) {
            true => Fault::FailDisk { voter: any_voter(&plan, random), for_ns },
            false => {
                Fault::Unfit { node: random.below(plan.machines.len() as u64) as usize, for_ns }
            }
        };
        plan.add_faults([(at_ns, fault)]);
    }
    plan.finalize_faults(random);
    plan
}
