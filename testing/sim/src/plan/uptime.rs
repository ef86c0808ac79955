//! Generates worlds whose nodes have run for so long that a counter wraps around while clients are connected.

use engine::addr::{Endpoint, Flow};
use engine::tcp::isn;
use engine::time::Instant;
use random::Random;

use super::{Level, Plan};
use crate::host::Settings;
use crate::time::{MS, S, US};

/// The clock readings at which a truncated time wraps around, or changes its sign.
const CLOCK_WRAPS_US: [u64; 8] = [
    // The time at which a connection opened.
    1 << 32,
    // The times of the minimum RTT and of the next MTU probe.
    1 << 35,
    1 << 36,
    // The ranks in a pool's queue.
    1000 << 27,
    // Window sizing.
    1000 << 31,
    1000 << 32,
    // The tracker's ticks.
    1 << 41,
    1 << 42,
];

const LEVELS: [Level; 8] = {
    use Level::*;
    [Mixed, Forwarding, Limits, FastPath, Buffers, Tls, Routed, Standby]
};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3122);
    let mut plan = Plan::find(random, &LEVELS, |plan| plan.diverges.is_none());

    // The wraps take turns, so that even a small run covers all of them.
    approach_wrap(&mut plan, seed as usize % (CLOCK_WRAPS_US.len() + 2), random);
    plan
}

/// Sets the clocks to just before a wrap: of a timestamp for `turn` 0, of a sequence number for 1, or else of a clock.
pub(super) fn approach_wrap(plan: &mut Plan, turn: usize, random: &mut Random) {
    let (flow, start_ns) = largest_download(plan);
    let key = &plan.machines[0].shard.isn_key;
    let until_zero = |value: u32| (1 << 32) + u64::from(value.wrapping_neg());
    let (wrap_us, lead_ns) = match turn {
        0 => {
            let timestamp = isn::timestamp_offset(key, &flow);
            (until_zero(timestamp) * 1000, start_ns + random.between(100, 1_500) * MS)
        }
        // A connection that opens just before this time soon passes sequence number 0.
        1 => {
            let sequence = isn::initial_sequence(key, &flow, Instant::ZERO);
            (until_zero(sequence.0) * 4, start_ns + random.between(100, 600) * MS)
        }
        turn => (CLOCK_WRAPS_US[turn - 2], random.between(200, 3_000) * MS),
    };

    // A node's clock has already advanced at its first start.
    for machine in &mut plan.machines {
        machine.clock_ns = wrap_us * US - lead_ns - BOOT_STEP_NS;
    }
}

/// How much later a node's clock starts with each boot.
pub const BOOT_STEP_NS: u64 = 7 * S;

/// Returns the service's flow for the job that receives the most data, and when that job starts.
fn largest_download(plan: &Plan) -> (Flow, u64) {
    let jobs = plan.hosts.iter().enumerate().flat_map(|(index, host)| {
        let settings = Settings::of_client(index, plan.seed, host);
        host.jobs.iter().map(move |job| {
            // A host numbers its connections in the order in which they start.
            let earlier = host.jobs.iter().filter(|other| other.start_ns < job.start_ns).count();
            let local = Endpoint::new(settings.vip, job.work.port());
            let remote = Endpoint::new(settings.address.ip, settings.port(earlier));
            (job, Flow { local, remote })
        })
    });

    let largest = jobs.max_by_key(|(job, _)| job.work.download_len());
    let (job, flow) = largest.expect("every world has a job");
    (flow, job.start_ns)
}
