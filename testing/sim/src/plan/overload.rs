//! Generates worlds in which the clients of a relay take all the buffers that they can, and then vanish permanently.

use std::sync::Arc;

use engine::settings::{ServiceKind, ServiceSettings};
use random::Random;

use super::faults::halt;
use super::{Fault, HostPlan, JobPlan, Plan, Stack, relays};
use crate::host::exchange::Exchange;
use crate::host::work::{Behavior, Work};
use crate::net::{Conditions, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};

const SUBSCRIBERS: usize = 0;
const BYSTANDERS: usize = 1;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3121);
    let mut plan = loop {
        let plan = Plan::faultless(random.bits());
        if plan.hosts.len() == 2 {
            break Plan { has_bystanders: true, may_lose_state: false, ..plan };
        }
    };
    let port = relays::add_backends(&mut plan, random, 1, false);
    configure(&mut plan, port, random);

    let download = |number| Work::Exchange(Exchange::of(SUBSCRIBERS, number, 0, 20_000_000));
    let subscribers = (0..random.between(20, 50) as usize)
        .map(|number| JobPlan::new(random.below(20 * MS), download(number), Behavior::PROMPT));
    set_jobs(&mut plan.hosts[SUBSCRIBERS], subscribers.collect());

    let bystanders = (0..6).map(|_| {
        let work = Work::Echo { bytes: random.magnitude(1_000, 100_000) };
        JobPlan::new(random.below(3 * S), work, Behavior::PROMPT)
    });
    set_jobs(&mut plan.hosts[BYSTANDERS], bystanders.collect());

    add_faults(&mut plan, random);
    plan
}

fn set_jobs(host: &mut HostPlan, jobs: Vec<JobPlan>) {
    host.stack = Stack::Engine { buffer: 64 << 10 };
    host.jobs = jobs;
}

fn configure(plan: &mut Plan, port: u16, random: &mut Random) {
    let pool_blocks = random.pick(&[256, 512]);
    for machine in &mut plan.machines {
        let shard = Arc::make_mut(&mut machine.shard);
        shard.shards = shard.shards.min(4);
        shard.pool_blocks = pool_blocks;
        shard.tx_segments = 4096;
        // The world lasts until the vanished clients have timed out.
        shard.tcp.max_data_retries = 7;
    }

    // With fixed sizes, only the service's share restricts the subscribers.
    let defaults = ServiceSettings::new("", 0, ServiceKind::Echo);
    let has_fixed_sizes = random.one_in(2);
    plan.edit_service(port, |service| {
        service.send_buffer_bytes = defaults.send_buffer_bytes;
        service.recv_buffer_bytes = defaults.recv_buffer_bytes;
        service.fixes_send_buffer = has_fixed_sizes;
        service.fixes_recv_buffer = has_fixed_sizes;
    });

    // The path must not be what delays a bystander.
    for ((station, _), conditions) in &mut plan.lines {
        if *station == Station::Host(BYSTANDERS) {
            *conditions = Conditions { delay_ns: MS, ..Conditions::IDEAL };
        }
    }
}

fn add_faults(plan: &mut Plan, random: &mut Random) {
    let vanish_ns = random.between(150, 400) * MS;
    plan.add_faults([(vanish_ns, Fault::Vanish { host: SUBSCRIBERS })]);

    // A slow primary falls behind its input, which then waits in the backlogs.
    if random.one_in(2) {
        let loop_ns = random.magnitude(300, 2_000) * US;
        plan.add_faults([(0, Fault::Slow { node: 0, loop_ns, for_ns: S })]);
    }

    let failover = match random.below(3) {
        0 => Some(Fault::Switchover),
        1 => Some(halt(random, 0, Halt::Crash)),
        _ => None,
    };
    plan.add_faults(failover.map(|fault| (random.magnitude(30, 2_000) * MS, fault)));
    plan.faults_end_ns = 3 * S;
}
