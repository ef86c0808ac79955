//! Generates worlds whose only fault concerns the hosts' path probes, so that every alarm and switchover has one cause.

use random::Random;

use super::changes::can_change;
use super::{Fault, Level, Plan};
use crate::time::{MS, S};

/// What happens to the hosts. It affects only the results of their probes, and not the simulated traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// The primary's firewall drops the probes, but admits some new connections.
    RateLimit,
    /// The primary's firewall stops admitting new connections.
    BlockedPrimary,
    /// The gateway fails and returns, which each host notices at a different time.
    GatewayReboot,
    /// The backup lacks the route to one of many client networks.
    MissingRoute,
    /// The hosts have different default gateways.
    OwnGateways,
}

impl Incident {
    pub const DURATION_NS: u64 = 19 * S;
}

pub(super) fn plan(seed: u64) -> Plan {
    use Incident::{BlockedPrimary, GatewayReboot, MissingRoute, OwnGateways, RateLimit};
    let random = &mut Random::new(seed, 162);
    let mut plan = Plan::find(random, &[Level::Host], |plan| {
        // A backend of such a pool can take a node with it at any time.
        plan.session_pool().is_none() && can_change(plan)
    });

    let incidents = [RateLimit, BlockedPrimary, GatewayReboot, MissingRoute, OwnGateways];
    let incident = incidents[seed as usize % incidents.len()];
    let at_ns = random.between(100, 500) * MS;
    (plan.faults, plan.may_lose_state) = (Vec::new(), false);
    plan.add_faults([(at_ns, Fault::Probes(incident))]);
    plan.faults_end_ns = at_ns + Incident::DURATION_NS + S;
    plan
}
