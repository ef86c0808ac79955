//! The features of a world, for the coverage table.

use worker::Split;

use super::Version::{V4, V6};
use super::{Fault, HostPlan, Plan, Register, Stack};
use crate::net::{Direction, Router};

/// The name of a feature, and a predicate that tests whether a plan uses it.
pub type Feature = (&'static str, fn(&Plan) -> bool);

/// All features. A large run must cover each of them.
pub const FEATURES: &[Feature] = &[
    ("IPv4 on the LAN", |plan| plan.machines[0].lan == [V4]),
    ("IPv6 on the LAN", |plan| plan.machines[0].lan == [V6]),
    ("both IP versions on the LAN", |plan| plan.machines[0].lan.len() > 1),
    ("IPv6 on the link", |plan| plan.machines[0].link == V6),
    ("a second replication link", |plan| plan.machines[0].links() > 1),
    ("forward secrecy on all nodes", |plan| {
        plan.machines.iter().all(|it| it.member.forward_secrecy)
    }),
    ("forward secrecy on some nodes", |plan| {
        plan.machines
            .iter()
            .any(|it| it.member.forward_secrecy != plan.machines[0].member.forward_secrecy)
    }),
    ("a flooding switch", Plan::floods),
    ("one group", |plan| plan.groups().len() == 1),
    ("two groups", |plan| plan.groups().len() == 2),
    ("three or four groups", |plan| plan.groups().len() > 2),
    ("one address per group", |plan| plan.machines[0].split == Split::Address),
    ("three nodes", |plan| plan.machines.len() == 3),
    ("four nodes", |plan| plan.machines.len() == 4),
    ("register: pair", |plan| plan.register == Register::Pair),
    ("register: pair with a fence", |plan| matches!(plan.register, Register::Fenced(_))),
    ("register: binding model", |plan| matches!(plan.register, Register::Binding { .. })),
    ("register: Raft", is_raft),
    ("the majority commit rule", |plan| plan.machines[0].member.by_majority),
    ("the early commit rule", |plan| plan.early_ports().next().is_some()),
    ("a relay", |plan| !plan.backends.is_empty()),
    ("forwarding", Plan::forwards),
    ("the kernel's fast path", |plan| plan.machines.iter().any(|it| it.offloaded_per_shard > 0)),
    ("routed mode", |plan| plan.routed.is_some()),
    ("Raft learners", |plan| plan.routed.is_some_and(|routed| routed.has_learners)),
    ("small queues", |plan| plan.crowd.is_some()),
    ("backends with SYN cookies", |plan| {
        plan.backends.iter().any(|backend| backend.has_full_queue_in_stall)
    }),
    ("direct forwarding", Plan::is_direct),
    ("replay", |plan| plan.replay_pool().is_some()),
    ("a standby", |plan| plan.machines[0].standby().is_some()),
    ("a standby, groups and a reload", |plan| {
        plan.machines[0].standby().is_some() && plan.groups().len() > 1 && reloads(plan)
    }),
    ("TLS", |plan| !plan.machines[0].tls.ports.is_empty()),
    ("health checks", Plan::has_health_checks),
    ("a reload", reloads),
    ("groups and a diverging backup", |plan| plan.groups().len() > 1 && plan.diverges.is_some()),
    ("groups and a vanishing client", |plan| {
        plan.groups().len() > 1 && has_fault(plan, |fault| matches!(fault, Fault::Vanish { .. }))
    }),
    ("groups, forwarding, replay, health checks, a reload and Raft", |plan| {
        let has_pools = plan.forwards() && plan.replay_pool().is_some() && plan.has_health_checks();
        plan.groups().len() > 1 && has_pools && reloads(plan) && is_raft(plan)
    }),
    ("a client with smoltcp", |plan| has_host(plan, |host| !uses_engine(host) && !host.ecn)),
    ("a client with smoltcp and ECN", |plan| has_host(plan, |host| !uses_engine(host) && host.ecn)),
    ("a client with our TCP", |plan| has_host(plan, |host| uses_engine(host) && !host.ecn)),
    ("a client with our TCP and ECN", |plan| has_host(plan, |host| uses_engine(host) && host.ecn)),
    ("a client with a smaller MTU", |plan| has_host(plan, |host| host.mtu < plan.machines[0].mtu)),
    ("a small path MTU with a black hole", |plan| has_small_path_mtu(plan, Router::Silent)),
    ("a small path MTU with ICMP errors", |plan| has_small_path_mtu(plan, Router::ReportsMtu)),
    ("a small path MTU with ICMP errors that omit the MTU", |plan| {
        has_small_path_mtu(plan, Router::OmitsMtu)
    }),
];

/// Returns the names of the features that a plan uses.
pub fn features(plan: &Plan) -> impl Iterator<Item = &'static str> {
    FEATURES.iter().filter(|(_, has)| has(plan)).map(|(name, _)| *name)
}

fn is_raft(plan: &Plan) -> bool {
    matches!(plan.register, Register::Raft { .. })
}

fn reloads(plan: &Plan) -> bool {
    has_fault(plan, |fault| matches!(fault, Fault::Reload { .. }))
}

fn has_fault(plan: &Plan, predicate: impl Fn(&Fault) -> bool) -> bool {
    plan.faults.iter().any(|timed| predicate(&timed.fault))
}

fn has_host(plan: &Plan, predicate: impl Fn(&HostPlan) -> bool) -> bool {
    plan.hosts.iter().any(predicate)
}

fn uses_engine(host: &HostPlan) -> bool {
    matches!(host.stack, Stack::Engine { .. })
}

fn has_small_path_mtu(plan: &Plan, router: Router) -> bool {
    let mut to_clients =
        plan.lines.iter().filter(|((_, direction), _)| *direction == Direction::In);
    to_clients
        .any(|(_, conditions)| conditions.mtu < plan.machines[0].mtu && conditions.router == router)
}
