//! Generates changes that the log cannot carry, rolling restarts with an edited file, and missed reloads.

use controlplane::MemberConfig;
use engine::settings::SettingsBuilder;
use random::Random;

use super::{Fault, Level, Machine, Plan};
use crate::time::{MS, S, US};

const WITH_SMALLER_MTU: u8 = 3;
/// The VIPs that a change adds are numbered from here.
const ADDED_VIP: u8 = 4;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 150);
    let levels =
        [Level::Mixed, Level::Mixed, Level::Tls, Level::Standby, Level::Limits, Level::Host];
    // Few plans have both reloads and groups, which are the hardest combination.
    let is_focused = Random::new(seed, 2967).one_in(3);
    let mut plan = Plan::find(random, &levels, |plan| {
        can_change(plan) && (!is_focused || reloads_groups(plan))
    });
    plan.machines.iter_mut().for_each(|machine| machine.sizing = Some(0));
    if Random::new(seed, 85).one_in(4) {
        miss_an_edit(&mut plan, random);
        plan.finalize_faults(random);
        return plan;
    }
    let (nodes, mut at_ns) = (plan.machines.len(), 0);
    // The checker of forwarded segments expects one MTU.
    let last = if plan.forwards() { 2 } else { WITH_SMALLER_MTU };
    // A restart that follows a reload of only some nodes finds a cluster that differs from its file.
    for sizing in random.pick(&[&[0][..], &[1], &[1], &[last], &[1, 0], &[last, 1]]) {
        let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
        at_ns += random.below(span_ns);
        let (first, restarts) = (random.below(nodes as u64) as usize, random.pick(&[0, 500, 1000]));
        let gap_us = random.pick(&[1_000, 300_000, 300_000]);
        for node in (first..first + nodes).map(|node| node % nodes) {
            at_ns += random.magnitude(1, gap_us) * US;
            let restarts = *sizing == 0 || random.permille(restarts);
            plan.add_faults([(at_ns, Fault::Resize { node, sizing: *sizing, restarts })]);
        }
    }
    plan.finalize_faults(random);
    plan
}

/// One node is down during an edit, and keeps its old file through certificate hooks, restarts and perhaps a power cut.
fn miss_an_edit(plan: &mut Plan, random: &mut Random) {
    plan.faults.retain(|timed| !matches!(timed.fault, Fault::Reload { .. }));
    let nodes = plan.machines.len();
    let (stale, mut at_ns) = (random.below(nodes as u64) as usize, random.magnitude(1, 300) * MS);
    let mut add = |gap_ms: u64, fault: Fault| {
        at_ns += gap_ms * MS;
        plan.add_faults([(at_ns, fault)]);
    };
    add(0, Fault::Stop { node: stale });
    for node in (0..nodes).filter(|node| *node != stale) {
        add(random.magnitude(1, 300), Fault::Reload { node, edition: 1 });
    }
    add(
        300,
        if random.one_in(8) {
            Fault::PowerCut { returns: true }
        } else {
            Fault::Restart { node: stale }
        },
    );
    for _ in 0..random.between(2, 6) {
        let node = if random.one_in(2) { stale } else { random.below(nodes as u64) as usize };
        add(random.magnitude(50, 1000), Fault::Renew { node });
        add(
            random.magnitude(1, 100),
            Fault::Resize { node: random.below(nodes as u64) as usize, sizing: 0, restarts: true },
        );
    }
    if random.one_in(6) {
        add(random.magnitude(1, 1000), Fault::PowerCut { returns: true });
        add(3000, Fault::Renew { node: stale });
    }
}

fn reloads_groups(plan: &Plan) -> bool {
    plan.groups().len() > 1
        && plan.faults.iter().any(|timed| matches!(timed.fault, Fault::Reload { .. }))
}

/// Returns whether the nodes of a world can always rejoin each other.
pub(super) fn can_change(plan: &Plan) -> bool {
    let has_secrecy = |machine: &Machine| machine.member.forward_secrecy;
    plan.diverges.is_none()
        && plan.machines.iter().all(|other| has_secrecy(other) == has_secrecy(&plan.machines[0]))
        && !plan.faults.iter().any(|timed| matches!(timed.fault, Fault::Misconfig { .. }))
}

impl Machine {
    /// Applies the machine's [sizing](Machine::sizing). The checkers derive limits from the plan, so none is tightened.
    pub fn resize(&self, shard: &mut SettingsBuilder) {
        let sizing = self.sizing.unwrap_or(0);
        // No client uses this VIP, so it can be removed again.
        if sizing > 0 {
            let version = self.lan[usize::from(sizing) % self.lan.len()];
            shard.vips.push(version.nth_vip(ADDED_VIP + sizing).into());
        }
        shard.max_connections <<= sizing;
        shard.pool_blocks <<= sizing;
        shard.tx_segments <<= sizing;
        shard.tcp.msl_us += u64::from(sizing) * 1000;
        if sizing == WITH_SMALLER_MTU {
            shard.mtu -= 100;
        }
    }

    /// Returns the timing of the control plane under the machine's [sizing](Machine::sizing).
    #[must_use]
    pub fn resized_member(&self) -> MemberConfig {
        let (heartbeat_us, detection_timeout_us) = match self.sizing {
            Some(1) => (10_000, 60_000),
            Some(2..) => (2_000, 40_000),
            _ => return self.member.clone(),
        };
        MemberConfig { heartbeat_us, detection_timeout_us, ..self.member.clone() }
    }

    /// Returns the text that identifies the machine's configuration.
    #[must_use]
    pub fn source(&self) -> String {
        let sizing = self.sizing.map(|sizing| format!("sizing {sizing}\n"));
        format!("edition {}\n{}", self.edition, sizing.unwrap_or_default())
    }

    /// Returns this machine with the configuration that a peer's [`source`](Self::source) names.
    ///
    /// # Panics
    /// Panics if the text is not such a source.
    #[must_use]
    pub fn with_source(&self, source: &str) -> Machine {
        let mut numbers = source.split_whitespace().filter_map(|word| word.parse().ok());
        let edition = numbers.next().expect("a source should start with its edition");
        Machine { sizing: numbers.next(), ..self.revised(edition) }
    }
}
