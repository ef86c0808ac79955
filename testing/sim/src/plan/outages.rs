//! Generates outages: worlds in which one node, the *core*, stays healthy while other machines stay broken.
//!
//! The core reaches the clients, the backends and a majority of the register, or else an operator promotes it. The faults
//! begin in some phase of the cluster's life, and last until new clients must have been served for a while.

mod clients;

use std::ops::Range;
use std::sync::Arc;

use random::Random;

use super::changes::can_change;
use super::faults::halt;
use super::{AMPLE_BLOCKS, Fault, Level, Plan, Register};
use crate::host::exchange::RELAY_PORT;
use crate::node::trigger::Halt;
use crate::time::{MS, S, US};

pub(super) use clients::add_lasting_clients;

/// The holder timeout that `holdfast init` writes.
const SHORT_WAIT_NS: u64 = 3 * S;
/// The holder timeout of a cluster with a single writer or a standby.
const LONG_WAIT_NS: u64 = 60 * S;
/// The default of `lone_start_ms`.
const LONE_START_NS: u64 = 10 * S;
/// What the guarantees allow in addition to the applicable wait.
const MARGIN_NS: u64 = 2 * S;
/// How long the service must then be stable.
const OBSERVATION_NS: u64 = 3 * S;
/// The long-lived clients connect before this time, and the first fault follows it.
const CALM_NS: u64 = 500 * MS;
/// With four IPv4 VIPs, each of the three rounds of a host's probes takes a second of the ARP budget.
const SLOW_PROBES_NS: u64 = 3 * S;
/// Raft's leadership moves to the witness within this time. Only then can a node win without an election.
const WITNESS_LEADS_NS: u64 = 1200 * MS;
const REBOOT_NS: u64 = 300 * MS;
/// How long an operator takes to promote the core.
const OPERATOR_NS: u64 = 3 * S;

const LEVELS: [Level; 12] = {
    use Level::*;
    [
        Mixed,
        Host,
        FastPath,
        Routed,
        Mixed,
        Tls,
        Host,
        Networks,
        Routed,
        Mixed,
        Transparent,
        ConfigChanges,
    ]
};

/// What a world's checker must know about its outage. Times are relative to the formation of the cluster.
#[derive(Clone, Debug)]
pub struct Outage {
    pub core: usize,
    pub phase: Phase,
    /// The time of the first fault or command.
    pub begins_ns: u64,
    /// The period in which the core lacks a majority, which ends with its promotion.
    pub without_majority_ns: Option<Range<u64>>,
    /// The time from which every new client must be served.
    pub due_ns: u64,
    /// The host whose connections are open when the outage begins, or are opened during it.
    pub regulars: usize,
    /// The host that keeps opening short connections. It is also the gateway of an appliance that has one.
    pub newcomers: usize,
}

impl Outage {
    /// The number of the regulars' first connections, which outlast the outage.
    pub const LASTING_CONNECTIONS: usize = 4;
}

/// What the cluster is doing when the lasting faults begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Steady,
    /// All nodes start after a power cut.
    Start,
    /// A node restarts and joins.
    Join,
    /// The core has been removed from the in-sync set.
    Gap,
    Reload,
    Switchover,
}

/// A lasting fault of a node or the witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breakage {
    Dead,
    Paused,
    /// The machine receives nothing.
    Deaf(Scope),
    /// Nothing that the machine sends arrives.
    Mute(Scope),
    /// The machine loses this many permille of its packets in each direction.
    Lossy(Scope, u32),
    Unplugged(Scope),
    /// A host's firewall blocks the services' packets. With [`Scope::All`], it also blocks the replication link.
    Firewalled(Scope),
    /// The next write of the machine's voter never returns.
    HungDisk,
}

/// The networks that a breakage affects. Only an appliance can lose its LAN and keep the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Lan,
    All,
}

impl Breakage {
    /// Returns the name of the breakage in the coverage table.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Breakage::Dead => "stays dead",
            Breakage::Paused => "stays paused",
            Breakage::Deaf(_) => "stays deaf",
            Breakage::Mute(_) => "stays mute",
            Breakage::Lossy(..) => "stays lossy",
            Breakage::Unplugged(_) => "stays unplugged",
            Breakage::Firewalled(_) => "stays behind a firewall",
            Breakage::HungDisk => "disk stays hung",
        }
    }

    fn stops_voter(self) -> bool {
        match self {
            Breakage::Deaf(scope)
            | Breakage::Mute(scope)
            | Breakage::Lossy(scope, _)
            | Breakage::Unplugged(scope) => scope == Scope::All,
            Breakage::Dead | Breakage::Paused | Breakage::HungDisk => true,
            Breakage::Firewalled(_) => false,
        }
    }

    /// Returns whether a primary keeps announcing the VIPs until its own lease has lapsed.
    fn allows_announcements(self) -> bool {
        matches!(self, Breakage::Deaf(_) | Breakage::Lossy(..) | Breakage::Firewalled(_))
    }
}

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3190);
    let mut plan = find_cluster(seed, random);
    configure(&mut plan, random);
    for machine in &mut plan.machines {
        machine.has_many_vips = machine.member.shared_path && seed.is_multiple_of(3);
    }

    let phase = random.pick(&{
        use Phase::*;
        [Steady, Steady, Steady, Start, Join, Join, Gap, Gap, Gap, Reload, Switchover]
    });
    let nodes = plan.machines.len();
    // Node 0 is usually the first primary, so it is the more interesting one to break.
    let core = if phase == Phase::Gap || random.permille(500) {
        1 + random.index(nodes - 1)
    } else {
        random.index(nodes)
    };
    let breaks_ns = enter_phase(&mut plan, phase, core, random);

    let is_promoted = plan.register.is_binding() && random.one_in(6);
    let last_ns = if is_promoted {
        isolate_and_promote(&mut plan, core, breaks_ns)
    } else {
        break_machines(&mut plan, core, breaks_ns, random)
    };

    let due_ns = last_ns + bound_ns(&plan, phase);
    plan.faults_end_ns = due_ns + OBSERVATION_NS;
    let outage = Outage {
        core,
        phase,
        begins_ns: CALM_NS,
        without_majority_ns: is_promoted.then_some(breaks_ns..last_ns),
        due_ns,
        regulars: plan.hosts.len(),
        newcomers: plan.hosts.len() + 1,
    };
    clients::add(&mut plan, &outage, breaks_ns, random);
    plan.outage = Some(outage);
    plan
}

fn find_cluster(seed: u64, random: &mut Random) -> Plan {
    // The levels take turns, so that even a small run covers most of them.
    let level = LEVELS[seed as usize % LEVELS.len()];
    let needs_forwarding = random.permille(600);
    // The long wait is slow to simulate.
    let may_have_writers = random.one_in(8);

    Plan::find(random, &[level], |plan| {
        plan.has_exchanges()
            && can_change(plan)
            && admits_all_clients(plan)
            && (!needs_forwarding || plan.forwards_exchanges())
            && (may_have_writers || !plan.has_writers())
    })
}

pub(super) fn admits_all_clients(plan: &Plan) -> bool {
    let machine = &plan.machines[0];
    let mut services = machine.shard.services.iter();
    let mut backends = machine.shard.pools.iter().flat_map(|pool| &pool.backends);

    machine.rules.is_empty()
        && plan.crowd.is_none()
        && services.all(|service| service.limits == Default::default())
        && backends.all(|backend| backend.max_connections.is_none())
}

/// Removes all other reasons for a client to wait, and applies the timers that `holdfast init` writes.
pub(super) fn configure(plan: &mut Plan, random: &mut Random) {
    plan.faults.clear();
    plan.may_lose_state = true;
    if let Register::Fenced(fence) = &mut plan.register {
        // The core may be fenced while it restarts.
        fence.off_ns = Some(REBOOT_NS);
    }
    for backend in &mut plan.backends {
        backend.crash = None;
        backend.challenges_syns = true;
        backend.read_pause_ns = 0;
        backend.max_lag_ns = 0;
        // A client can then finish only if its last byte has arrived.
        backend.closes_first = false;
    }

    // Only forwarding can pass one connection's data to another.
    let only_forwards = plan.forwards_exchanges()
        && plan.machines[0].shard.pools.len() == 1
        && plan.hosts.iter().all(|host| host.version == plan.hosts[0].version);
    let port_cycle = (only_forwards && random.permille(700)).then(|| random.between(1, 4) as u16);
    let has_gateway = !plan.machines[0].member.shared_path && random.permille(700);
    let gateway = has_gateway.then_some(plan.hosts.len() + 1);
    for machine in &mut plan.machines {
        machine.member.holder_timeout_us = Some(SHORT_WAIT_NS / US);
        machine.member.lone_start_us = LONE_START_NS / US;
        machine.member.vip_probe_us = Some(300_000);
        machine.member.has_gateway = has_gateway;
        machine.gateway = gateway;
        if let Some(network) = &mut machine.second_network {
            network.expects_switchover = false;
        }

        let shard = Arc::make_mut(&mut machine.shard);
        shard.pool_blocks = shard.pool_blocks.max(AMPLE_BLOCKS);
        shard.port_cycle = port_cycle;
    }
    plan.edit_service(RELAY_PORT, |service| {
        service.idle_timeout_us = None;
        // A lossy primary would otherwise take its clients for dead.
        service.keepalive.iter_mut().for_each(|keepalive| keepalive.probes = 30);
    });
}

/// Adds the faults and commands that lead to `phase`. Returns the time at which the lasting faults begin.
fn enter_phase(plan: &mut Plan, phase: Phase, core: usize, random: &mut Random) -> u64 {
    let nodes = plan.machines.len();
    match phase {
        Phase::Steady if plan.witness().is_some() => CALM_NS + WITNESS_LEADS_NS,
        Phase::Steady => CALM_NS,
        Phase::Start => {
            plan.add_faults([(CALM_NS, Fault::PowerCut { returns: true })]);
            CALM_NS + random.pick(&[0, 1]) * random.below(2 * S)
        }
        Phase::Join => {
            let node = if random.permille(700) { core } else { random.index(nodes) };
            let restarts_ns = CALM_NS + random.magnitude(1, 500) * MS;
            plan.add_faults([
                (CALM_NS, Fault::Stop { node }),
                (restarts_ns, Fault::Restart { node }),
            ]);
            restarts_ns + random.magnitude(1, 60_000) * US - random.pick(&[0, 0, MS])
        }
        Phase::Gap => {
            let for_ns = random.pick(&[200 * MS, 2500 * MS, 2500 * MS]);
            // A paused node would be fenced.
            if random.one_in(2) && !matches!(plan.register, Register::Fenced(_)) {
                plan.add_faults([(CALM_NS, halt(random, core, Halt::Freeze(for_ns)))]);
            } else {
                let peers = plan.machines[core].others();
                let blocks = peers.map(|peer| Fault::BlockPeer { node: core, peer, for_ns });
                plan.add_faults(blocks.map(|fault| (CALM_NS, fault)));
            }
            CALM_NS + for_ns - 20 * MS + random.below(40 * MS)
        }
        Phase::Reload => {
            let (first, has_sizing) = (random.index(nodes), plan.machines[0].sizing.is_some());
            let mut at_ns = CALM_NS;
            for node in (first..first + nodes).map(|node| node % nodes) {
                let edit = match has_sizing {
                    true => Fault::Resize { node, sizing: 1, restarts: false },
                    false => Fault::Reload { node, edition: 1 },
                };
                plan.add_faults([(at_ns, edit)]);
                at_ns += random.magnitude(1, 20_000) * US;
            }
            CALM_NS + random.magnitude(1, if has_sizing { 500_000 } else { 50_000 }) * US
        }
        Phase::Switchover => {
            plan.add_faults([(CALM_NS, Fault::Switchover)]);
            CALM_NS + random.magnitude(1, 30_000) * US
        }
    }
}

/// Breaks at least one machine, and leaves the core a majority. Returns the time of the last fault.
fn break_machines(plan: &mut Plan, core: usize, first_ns: u64, random: &mut Random) -> u64 {
    let voters = plan.voters();
    let mut spare_votes = voters.len().saturating_sub(1) / 2;
    let mut machines = Vec::from_iter(plan.machines[core].others());
    if let Some(witness) = plan.witness() {
        machines.insert(if random.one_in(6) { 0 } else { machines.len() }, witness);
    }

    let mut at_ns = first_ns;
    let mut last_ns = first_ns;
    for (nth, machine) in machines.into_iter().enumerate() {
        let breakage = any_breakage(plan, machine, random);
        let dies = matches!(breakage, Breakage::Lossy(..)) && random.one_in(2);
        let loses_vote = voters.contains(&machine) && (dies || breakage.stops_voter());
        if loses_vote && spare_votes == 0 || nth > 0 && random.one_in(4) {
            continue;
        }
        spare_votes -= usize::from(loses_vote);

        plan.add_faults([(at_ns, Fault::Break { machine, breakage })]);
        if dies {
            at_ns += random.magnitude(100, 4000) * MS;
            plan.add_faults([(at_ns, Fault::Break { machine, breakage: Breakage::Dead })]);
        }
        last_ns = at_ns;
        at_ns += random.pick(&[0, 1]) * random.magnitude(1, 2000) * MS;
    }
    last_ns
}

fn any_breakage(plan: &Plan, machine: usize, random: &mut Random) -> Breakage {
    let is_appliance = machine < plan.machines.len() && !plan.machines[0].member.shared_path;
    let scope = if is_appliance && random.one_in(2) { Scope::Lan } else { Scope::All };

    let is_host = machine < plan.machines.len() && !is_appliance && plan.routed.is_none();

    match random.below(8) {
        0 => Breakage::Paused,
        1 => Breakage::Deaf(scope),
        2 => Breakage::Mute(scope),
        3 => Breakage::Unplugged(scope),
        // Without a binding register, heavy loss is a partition, which the guarantees exclude.
        4 if plan.register.is_binding() => Breakage::Lossy(scope, random.pick(&[300, 700, 900])),
        5 if plan.voters().contains(&machine) => Breakage::HungDisk,
        6 if is_host && plan.register.is_binding() => {
            Breakage::Firewalled(random.pick(&[Scope::Lan, Scope::All]))
        }
        _ => Breakage::Dead,
    }
}

/// Destroys everything except the core, and promotes that later. Returns the time of the promotion.
fn isolate_and_promote(plan: &mut Plan, core: usize, at_ns: u64) -> u64 {
    let promoted_ns = at_ns + OPERATOR_NS;
    let machines = plan.machines[core].others().chain(plan.witness());
    let deaths = machines.map(|machine| Fault::Break { machine, breakage: Breakage::Dead });

    plan.add_faults(deaths.map(|fault| (at_ns, fault)));
    if let Register::Binding { .. } = plan.register {
        let for_ns = OPERATOR_NS + MARGIN_NS + OBSERVATION_NS;
        plan.add_faults([(at_ns, Fault::CutRegister { node: core, for_ns })]);
    }
    plan.add_faults([(promoted_ns, Fault::Promote { node: core })]);
    promoted_ns
}

/// Returns the time after the last fault within which `docs/failures.md` promises service.
fn bound_ns(plan: &Plan, phase: Phase) -> u64 {
    let probes_ns = plan.slow_probes_ns();
    if plan.faults.iter().any(|timed| matches!(timed.fault, Fault::Promote { .. })) {
        return probes_ns + MARGIN_NS;
    }

    let may_announce = plan.faults.iter().any(
        |timed| matches!(timed.fault, Fault::Break { breakage, .. } if breakage.allows_announcements()),
    );
    let wait_ns = if plan.has_writers() { LONG_WAIT_NS } else { SHORT_WAIT_NS };
    let holder_ns = if may_announce { 2 * wait_ns } else { wait_ns };

    // A restarted node of a pair cannot rule out a power cut.
    let restarts =
        phase == Phase::Join || phase == Phase::Reload && plan.machines[0].sizing.is_some();
    let may_be_boot = phase == Phase::Start || restarts && !plan.register.is_binding();
    let boot_ns = if may_be_boot { LONE_START_NS } else { 0 };
    let fence_ns = match plan.register {
        Register::Fenced(fence) => fence.delay_ns + fence.command_ns,
        _ => 0,
    };
    let router_ns = plan.routed.map_or(0, |routed| routed.convergence_ns);

    // Under the majority rule, a primary with a hung disk can complete one removal before it is blocked in the next.
    let has_hung_disk = plan
        .faults
        .iter()
        .any(|timed| matches!(timed.fault, Fault::Break { breakage: Breakage::HungDisk, .. }));
    let removal_ns = if has_hung_disk && plan.machines[0].member.by_majority { S } else { 0 };
    holder_ns.max(boot_ns) + probes_ns + fence_ns + router_ns + removal_ns + MARGIN_NS
}

impl Plan {
    /// Returns how much longer a cold start takes because the ARP budget delays the probes of the VIPs.
    #[must_use]
    pub fn slow_probes_ns(&self) -> u64 {
        if self.machines[0].has_many_vips { SLOW_PROBES_NS } else { 0 }
    }

    /// Returns the index of the witness, which follows those of the nodes.
    #[must_use]
    pub fn witness(&self) -> Option<usize> {
        let has_witness =
            matches!(self.register, Register::Raft { .. }) && self.voting_nodes().is_multiple_of(2);
        has_witness.then_some(self.machines.len())
    }

    /// Returns the number of nodes that would be Raft voters.
    #[must_use]
    pub fn voting_nodes(&self) -> usize {
        if self.routed.is_some_and(|routed| routed.has_learners) { 2 } else { self.machines.len() }
    }

    fn voters(&self) -> Vec<usize> {
        match self.register {
            Register::Raft { .. } => (0..self.voting_nodes()).chain(self.witness()).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns whether any pool has a single writer or a standby.
    #[must_use]
    pub fn has_writers(&self) -> bool {
        let mut pools = self.machines[0].shard.pools.iter();
        pools.any(|pool| pool.has_single_writer() || pool.standby().is_some())
    }

    /// Returns whether the first pool forwards every client with the IP version of the first host from its SYN.
    #[must_use]
    pub fn forwards_exchanges(&self) -> bool {
        let mut backends = self.backends[self.backends_of(0)].iter();
        self.machines[0].shard.pools[0].forwards()
            && !self.is_stateless()
            && self.machines[0].rules.is_empty()
            && backends.all(|backend| backend.version == self.hosts[0].version)
    }
}
