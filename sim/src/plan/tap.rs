//! Generates worlds in flood mode whose backups have imperfect taps, and whose workers block when they are idle.

use random::Random;
use worker::FloodLimits;

use super::{Level, Plan};
use crate::node::offloads::Capabilities;
use crate::node::tap::TapFaults;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 130);
    let levels = [Level::Full, Level::Mixed, Level::Mixed, Level::Tls, Level::Limits];
    let mut plan = Plan::find(random, &levels, Plan::floods);
    for machine in &mut plan.machines {
        let mut rate = || random.pick(&[0, 0, 5, 50, 300]);
        let (lost, changed, late) = (rate(), rate(), rate());
        let lost = if random.permille(50) { 1000 } else { lost };
        machine.tap_faults = TapFaults { seed: random.bits(), lost, changed, late };
        machine.flood_buffer =
            machine.flood_buffer.map(|it| FloodLimits { frames: it.frames.max(256), ..it });
        machine.offloads = Capabilities { tso: random.permille(800), lro: random.permille(500) };
        machine.has_sockets = random.permille(800);
    }
    plan
}
