//! Generates worlds in flood mode whose backups have imperfect taps, and whose workers block when they are idle.

use random::Random;
use worker::FloodLimits;

use super::{Level, Plan, Stack};
use crate::host::exchange::Exchange;
use crate::host::work::Work;
use crate::net::Station;
use crate::node::offloads::Capabilities;
use crate::node::tap::TapFaults;
use crate::time::US;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 130);
    let levels = [Level::Datapath, Level::Mixed, Level::Mixed, Level::Tls, Level::Limits];
    let mut plan = Plan::find(random, &levels, Plan::floods);
    for machine in &mut plan.machines {
        let mut rate = || random.pick(&[0, 0, 0, 10, 200]);
        let (lost, changed, late) = (rate(), rate(), rate());
        let lost = if random.permille(50) { 1000 } else { lost };
        machine.tap_faults = TapFaults { seed: random.bits(), lost, changed, late };
        machine.flood_buffer =
            machine.flood_buffer.map(|it| FloodLimits { frames: it.frames.max(256), ..it });
        machine.offloads = Capabilities { tso: random.permille(800), lro: random.permille(500) };
        machine.has_sockets = random.permille(800);
    }
    if !seed.is_multiple_of(3) && plan.diverges.is_none() {
        add_bulk(&mut plan, random);
    }
    plan
}

/// Gives the clients fast paths and large transfers, since only large segments are tapped or gathered.
fn add_bulk(plan: &mut Plan, random: &mut Random) {
    for (_, line) in plan.lines.iter_mut().filter(|(id, _)| matches!(id.0, Station::Host(_))) {
        (line.delay_ns, line.jitter_ns) = (line.delay_ns.min(300 * US), 0);
        (line.bits_per_s, line.queue_bytes) = (10_000_000_000, 1 << 20);
    }
    for host in &mut plan.hosts {
        match &mut host.stack {
            Stack::Smoltcp(options) => options.buffer = 256 << 10,
            Stack::Engine { buffer } => *buffer = 1 << 20,
        }
        for job in host.jobs.iter_mut().filter(|job| job.behavior.chunk == u64::MAX).take(4) {
            if let Work::Echo { bytes }
            | Work::Upload { bytes }
            | Work::Exchange(Exchange { down: bytes, .. }) = &mut job.work
            {
                *bytes += random.magnitude(50_000, 600_000);
            }
        }
    }
}
