//! Generates joins with large shards, under uploads that outpace the replication link.

use std::sync::Arc;

use random::Random;

use super::{Fault, JobPlan, Plan, Stack};
use crate::host::work::{Behavior, Work};
use crate::net::{Conditions, Direction, Station};
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};

/// This is later than the backoff after the loss of a backup.
const RESTART_NS: u64 = 1500 * MS;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3206);
    let mut plan = Plan::faultless(random.bits());
    plan.may_lose_state = false;
    configure(&mut plan, random);
    add_clients(&mut plan, random);

    let node = random.below(2) as usize;
    plan.add_faults([(100 * MS, halt(node, Halt::Crash)), (RESTART_NS, Fault::Restart { node })]);
    plan.joins_must_succeed = seed.is_multiple_of(2);
    if !plan.joins_must_succeed {
        let line = (Station::Link(1 - node), Direction::Out);
        let fault = match random.below(4) {
            0 => halt(node, Halt::Crash),
            1 => halt(node, Halt::Freeze(random.between(10, 300) * MS)),
            2 => Fault::Slow { node, loop_ns: 15 * MS, for_ns: S },
            _ => Fault::Loss { line, permille: 300, for_ns: S },
        };
        plan.add_faults([(RESTART_NS + random.between(5, 300) * MS, fault)]);
    }

    plan.add_faults([(RESTART_NS + 2 * S, halt(1 - node, Halt::Crash))]);
    plan.finalize_faults(random);
    plan
}

fn halt(node: usize, halt: Halt) -> Fault {
    Fault::Halt { node, target: None, calls: 0, halt, part: 0, nic_dies: true }
}

fn configure(plan: &mut Plan, random: &mut Random) {
    let shards = random.pick(&[1, 2]);
    for machine in &mut plan.machines {
        let config = Arc::make_mut(&mut machine.shard);
        config.shards = shards;
        config.pool_blocks = 8192;
        config.tx_segments = 4096;
        config.tcp.window_scaling = true;
        for service in &mut config.services {
            service.send_buffer_bytes = 512 << 10;
            service.recv_buffer_bytes = 64 << 10;
        }
    }

    let link_bits_per_s = random.between(150, 250) * 1_000_000;
    for ((station, _), line) in &mut plan.lines {
        match station {
            Station::Link(_) => line.bits_per_s = link_bits_per_s,
            Station::Host(_) => *line = Conditions { delay_ns: 200 * US, ..Conditions::IDEAL },
            _ => {}
        }
    }
}

fn add_clients(plan: &mut Plan, random: &mut Random) {
    let host = &mut plan.hosts[0];
    host.stack = Stack::Engine { buffer: 64 << 10 };
    host.jobs =
        vec![JobPlan::new(RESTART_NS - 5 * MS, Work::Upload { bytes: 16 << 20 }, Behavior::PROMPT)];

    // These clients read slowly, so their echoes fill the shards' buffers.
    for _ in 0..random.between(4, 6) {
        let slow = Behavior { read_pause_ns: 300 * MS, ..Behavior::PROMPT };
        host.jobs.push(JobPlan::new(RESTART_NS - 200 * MS, Work::Echo { bytes: 600_000 }, slow));
    }
}
