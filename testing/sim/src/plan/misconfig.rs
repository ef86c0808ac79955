//! Generates operator errors, in which a node restarts with a misconfiguration that is later fixed, and clock jumps.

use super::faults::halt;
use super::{Fault, Plan, TimedFault};
use crate::node::trigger::Halt;
use crate::time::{MS, S};
use random::Random;

/// How a node is misconfigured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misconfig {
    /// The node has the wrong shared key.
    Key,
    /// The node's configuration differs from that of its peers.
    Configuration,
    /// The node serves different files.
    Content,
}

const ALL: [Misconfig; 3] = [Misconfig::Key, Misconfig::Configuration, Misconfig::Content];

/// Adds a misconfiguration or a clock jump to some worlds.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    if plan.diverges.is_some() {
        return;
    }
    let node = random.below(plan.machines.len() as u64) as usize;
    let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
    let at_ns = random.below(span_ns);
    let (misconfigures, jumps) = (random.permille(100), random.permille(100));
    if !misconfigures && !jumps {
        return;
    }
    if misconfigures {
        restart_misconfigured(plan, random, node, at_ns);
    }
    if jumps {
        let fault = Fault::ClockJump { node, by_ns: random.magnitude(1, 1000) * MS };
        plan.faults.push(TimedFault { at_ns, fault });
    }
    plan.finalize_faults(random);
}

/// Crashes a node and restarts it misconfigured. Removes all other crashes, since that node holds no state.
fn restart_misconfigured(plan: &mut Plan, random: &mut Random, node: usize, at_ns: u64) {
    let is_crash =
        |timed: &TimedFault| matches!(timed.fault, Fault::Halt { halt: Halt::Crash, .. });
    plan.faults.retain(|timed| !is_crash(timed));
    plan.faults.push(TimedFault { at_ns, fault: halt(random, node, Halt::Crash) });
    let at_ns = at_ns + random.magnitude(10, 1000) * MS;
    let for_ns = random.magnitude(10, 2000) * MS;
    let fault = Fault::Misconfig { node, misconfig: random.pick(&ALL), for_ns };
    plan.faults.push(TimedFault { at_ns, fault });
}
