//! The kinds of faults, and their random selection.

use std::fmt;

use crate::net::{Burst, Direction, LineId, Router, Station};
use crate::node::trigger::{Halt, Point};
use crate::plan::misconfig::Misconfig;
use crate::plan::outages::Breakage;
use crate::plan::splits::Expectation;
use crate::plan::{NODES, OutageKind};
use crate::time::{MS, S, US};
use random::Random;

/// A fault with its start time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedFault {
    /// Time of the fault, measured from cluster formation.
    pub at_ns: u64,
    pub fault: Fault,
}

/// An injected fault. A fault with a duration ends after that duration, or at `Plan::faults_end_ns` at the latest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node crashes or freezes after its poll loop has made `calls` calls to its NICs and clock. With a `target`,
    /// only calls of that kind count.
    Halt {
        node: usize,
        target: Option<Point>,
        calls: u64,
        halt: Halt,
        /// A random value that determines how much of the last burst the NIC sends.
        part: u64,
        /// Whether the NIC discards the frames that it has not sent yet.
        nic_dies: bool,
    },
    /// A node or the witness, which follows the nodes, stays broken until all faults end.
    Break { machine: usize, breakage: Breakage },
    /// The next time that `node` reports the event with this name, or receives such a
    /// [segment](super::late_binding::arrival), `faults` follow, each after its delay in ns.
    After { node: usize, event: &'static str, faults: Vec<(u64, Fault)> },
    /// An operator promotes a node.
    Promote { node: usize },
    /// A dead node restarts.
    Restart { node: usize },
    /// A dead node starts with a misconfiguration, and later restarts with the correct configuration.
    Misconfig { node: usize, misconfig: Misconfig, for_ns: u64 },
    /// A node's clock jumps forward.
    ClockJump { node: usize, by_ns: u64 },
    /// An operator requests a switchover.
    Switchover,
    /// An operator drains a node temporarily.
    Drain { node: usize, for_ns: u64 },
    /// Each iteration of a node's poll loop takes longer.
    Slow { node: usize, loop_ns: u64, for_ns: u64 },
    /// A node's clock runs at a different rate.
    Drift { node: usize, ppm: i64 },
    /// A node's NIC has a smaller frame pool and smaller rings.
    LimitNic { node: usize, link: bool, pool: usize, ring: usize, for_ns: u64 },
    /// A node loses its second network. If that has its own NIC, it may also stop accepting frames.
    CutNetwork { node: usize, is_stuck: bool, for_ns: u64 },
    /// A node is cut off from the register.
    CutRegister { node: usize, for_ns: u64 },
    /// The witness crashes, and restarts from its disk.
    WitnessDown { for_ns: u64 },
    /// A node or the witness, which follows the nodes, is replaced by a machine with an empty disk.
    LoseDisk { voter: usize, for_ns: u64 },
    /// Writes to the disk of a node's or the witness's voter fail.
    FailDisk { voter: usize, for_ns: u64 },
    /// A node's path probes report that its host blocks everything. The traffic itself is not affected.
    Unfit { node: usize, for_ns: u64 },
    /// The hosts run path probes during an incident.
    Probes(super::Incident),
    /// A node's routing daemon is down, so the router sends it no packets.
    RoutingDown { node: usize, for_ns: u64 },
    /// A primary crashes if `status --check` would succeed on any node.
    KillIfProtected,
    /// The command that should move the VIPs to a node fails.
    FailClaim { node: usize, for_ns: u64 },
    /// The world fails unless this is true.
    Expect(Expectation),
    /// The fence command fails.
    FenceDown { for_ns: u64 },
    /// An operator changes a node's configuration file, and reloads it.
    Reload { node: usize, edition: u8 },
    /// An operator changes the sizes and timers in a node's file, and reloads or restarts the node.
    Resize { node: usize, sizing: u8, restarts: bool },
    /// An operator installs a release on all machines, and then restarts one node after the other, starting with `first`.
    Install { log_version: u16, first: usize },
    /// A certificate hook reloads a node whose file has not changed.
    Renew { node: usize },
    /// An operator restores a node's first file, and reloads it with `--force`.
    RollBack { node: usize },
    /// The change times of a node's files are wrong from now on.
    WallClockAhead { node: usize, by_ms: u64 },
    /// A node is killed at once, unless it is indispensable.
    Stop { node: usize },
    /// All nodes are killed, and start again at different times if the power `returns`.
    PowerCut { returns: bool },
    /// `node` receives nothing from `peer` on the replication links.
    BlockPeer { node: usize, peer: usize, for_ns: u64 },
    /// A line drops all frames in one direction.
    Cut { line: LineId, for_ns: u64 },
    /// A line drops frames at random.
    Loss { line: LineId, permille: u32, for_ns: u64 },
    /// A line drops frames in bursts.
    Bursts { line: LineId, burst: Burst, for_ns: u64 },
    /// A line reorders, duplicates and corrupts frames.
    Mangle { line: LineId, reorder: u32, duplicate: u32, corrupt: u32, for_ns: u64 },
    /// A line has reduced bandwidth, with added delay and jitter.
    Throttle { line: LineId, bits_per_s: u64, delay_ns: u64, jitter_ns: u64, for_ns: u64 },
    /// A line has a reduced MTU.
    ReduceMtu { line: LineId, mtu: u16, router: Router, for_ns: u64 },
    /// A line sets CE on ECN-capable packets.
    Mark { line: LineId, permille: u32, for_ns: u64 },
    /// The last frames in flight to a station are lost.
    TailLoss { station: Station, frames: usize },
    /// All traffic to and from a client host is dropped.
    Unplug { host: usize, for_ns: u64 },
    /// A client host disappears permanently.
    Vanish { host: usize },
    /// An operator changes a backend's weight, and also ends its connections if `ends` is set.
    BackendCommand { backend: usize, weight: u16, ends: bool },
    /// An operator ends the connections of a client host.
    Disconnect { host: usize },
    /// A backend fails.
    Backend { backend: usize, kind: OutageKind, for_ns: u64 },
}

impl Fault {
    /// Returns the name of the fault in the coverage table.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Fault::Halt { halt: Halt::Crash, .. } => "crash",
            Fault::Halt { halt: Halt::Freeze(_), .. } => "freeze",
            Fault::Break { breakage, .. } => breakage.name(),
            Fault::After { .. } => "faults after an event",
            Fault::Promote { .. } => "promotion",
            Fault::Restart { .. } => "restart",
            Fault::Misconfig { misconfig: Misconfig::Key, .. } => "start with the wrong key",
            Fault::Misconfig { misconfig: Misconfig::Configuration, .. } => {
                "start with the wrong configuration"
            }
            Fault::Misconfig { misconfig: Misconfig::Content, .. } => "start with the wrong files",
            Fault::ClockJump { .. } => "clock jump",
            Fault::Switchover => "switchover",
            Fault::Drain { .. } => "drain",
            Fault::Slow { .. } => "slow node",
            Fault::Drift { .. } => "clock drift",
            Fault::LimitNic { .. } => "reduced NIC resources",
            Fault::CutNetwork { .. } => "second network lost",
            Fault::BlockPeer { .. } => "link blocked from one peer",
            Fault::CutRegister { .. } => "node cut off from the register",
            Fault::WitnessDown { .. } => "witness down",
            Fault::LoseDisk { .. } => "disk lost",
            Fault::FailDisk { .. } => "disk fails",
            Fault::Unfit { .. } => "unfit node",
            Fault::Probes(_) => "probe incident",
            Fault::RoutingDown { .. } => "routing daemon down",
            Fault::KillIfProtected => "status check",
            Fault::FailClaim { .. } => "claim command fails",
            Fault::Expect(_) => "expectation",
            Fault::FenceDown { .. } => "fence command fails",
            Fault::Reload { .. } => "reload",
            Fault::Resize { restarts: false, .. } => "reload with new sizes",
            Fault::Resize { .. } => "planned restart",
            Fault::Install { .. } => "upgrade or rollback",
            Fault::Renew { .. } => "reload without a change",
            Fault::Stop { .. } => "kill before an edit",
            Fault::RollBack { .. } => "forced rollback",
            Fault::WallClockAhead { .. } => "wrong wall clock",
            Fault::PowerCut { .. } => "power cut",
            Fault::Cut { line: (Station::Link(_), _), .. } => "link cut one way",
            Fault::Cut { line: (Station::SecondLink(_), _), .. } => "second link cut one way",
            Fault::Cut { .. } => "line cut one way",
            Fault::Loss { .. } => "random loss",
            Fault::Bursts { .. } => "burst loss",
            Fault::Mangle { .. } => "reordering, duplication, corruption",
            Fault::Throttle { .. } => "throttled line",
            Fault::ReduceMtu { line: (Station::Link(_), _), .. } => "link with a smaller MTU",
            Fault::ReduceMtu { line: (Station::Lan(_), _), .. } => "node's line with a smaller MTU",
            Fault::ReduceMtu { router: Router::Silent, .. } => "MTU black hole",
            Fault::ReduceMtu { .. } => "smaller path MTU",
            Fault::Mark { .. } => "ECN marks",
            Fault::TailLoss { .. } => "tail loss",
            Fault::Unplug { .. } => "client unplugged",
            Fault::Disconnect { .. } => "client disconnected",
            Fault::Vanish { .. } => "client permanently lost",
            Fault::Backend { kind: OutageKind::Crash, .. } => "backend crash",
            Fault::Backend { kind: OutageKind::Refusal, .. } => "backend refuses connections",
            Fault::Backend { kind: OutageKind::Restart, .. } => "backend restart",
            Fault::Backend { kind: OutageKind::Stall, .. } => "backend stall",
            Fault::Backend { .. } | Fault::BackendCommand { .. } => "backend command",
        }
    }
}

impl fmt::Display for TimedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.at_ns as f64 / MS as f64;
        write!(f, "{ms:>10.3} ms  {}: {:?}", self.fault.name(), self.fault)
    }
}

/// Generates the basic faults of a world. Most worlds get one or more faults, and a few get none.
pub(super) fn plan(random: &mut Random, hosts: usize) -> Vec<TimedFault> {
    let mut faults = Vec::new();
    // Most connections are active during the first part of this period.
    let span_ns = random.pick(&[30 * MS, 200 * MS, S, 3 * S]);
    for _ in 0..random.pick(&[0, 0, 1, 2, 3, 5]) {
        let fault = network_fault(random, hosts);
        faults.push(TimedFault { at_ns: random.below(span_ns), fault });
    }
    if random.permille(60) {
        let host = random.below(hosts as u64) as usize;
        faults.push(TimedFault { at_ns: random.below(span_ns), fault: Fault::Vanish { host } });
    }
    for _ in 0..random.pick(&[0, 0, 0, 1, 2]) {
        let node = random.below(NODES as u64) as usize;
        faults.push(TimedFault { at_ns: random.below(span_ns), fault: node_fault(random, node) });
    }
    // One node of a pair may crash and return as a spare. If the other node crashes too, all connections are lost by
    // design, so that case is kept rare.
    let crashes = random.pick(&[0, 0, 1, 1, 1, 1, 1, 1, 1, 2]);
    let first = usize::from(random.permille(300));
    for crash in 0..crashes {
        let node = (first + crash) % NODES;
        let at_ns = random.below(span_ns);
        faults.push(TimedFault { at_ns, fault: halt(random, node, Halt::Crash) });
        let restart = restart(random, node, at_ns);
        faults.extend(restart.map(|(at_ns, fault)| TimedFault { at_ns, fault }));
    }
    faults.sort_by_key(|timed| timed.at_ns);
    faults
}

/// Adds operator commands to some worlds, occasionally just before another fault.
pub(super) fn add_commands(faults: &mut Vec<TimedFault>, random: &mut Random) {
    let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
    for _ in 0..random.pick(&[0, 0, 1, 2, 5]) {
        let near = faults.get(random.below(8) as usize).filter(|_| random.permille(300));
        let near_ns = near.map(|timed| timed.at_ns.saturating_sub(random.below(600) * US));
        let at_ns = near_ns.unwrap_or_else(|| random.below(span_ns));
        faults.push(TimedFault { at_ns, fault: Fault::Switchover });
    }
    if random.permille(50) {
        let node = random.below(NODES as u64) as usize;
        let fault = Fault::Drain { node, for_ns: random.magnitude(10, 2000) * MS };
        faults.push(TimedFault { at_ns: random.below(span_ns), fault });
    }
    faults.sort_by_key(|timed| timed.at_ns);
}

/// Schedules a restart, with a probability of 50 %, for a node that crashes at `at_ns`.
pub(super) fn restart(random: &mut Random, node: usize, at_ns: u64) -> Option<(u64, Fault)> {
    let restarts = random.permille(500);
    restarts.then(|| (at_ns + random.magnitude(1, 2000) * MS, Fault::Restart { node }))
}

pub(super) fn halt(random: &mut Random, node: usize, halt: Halt) -> Fault {
    let target = random.permille(600).then(|| random.pick(&Point::ALL));
    // One iteration of the poll loop makes about ten calls.
    let calls = random.below(if target.is_some() { 10 } else { 40 });
    Fault::Halt {
        node,
        target,
        calls,
        halt,
        part: random.below(64),
        nic_dies: random.permille(600),
    }
}

/// Generates a non-fatal fault for a node.
pub(super) fn node_fault(random: &mut Random, node: usize) -> Fault {
    let for_ns = random.magnitude(1, 1500) * MS;
    match random.below(8) {
        0..=2 => {
            let freeze_ns = random.magnitude(1, 400) * MS;
            halt(random, node, Halt::Freeze(freeze_ns))
        }
        3 | 4 => Fault::Slow { node, loop_ns: random.magnitude(20, 4000) * US, for_ns },
        5 => Fault::Drift { node, ppm: random.between(0, 2000) as i64 - 1000 },
        _ => Fault::LimitNic {
            node,
            link: random.permille(400),
            pool: random.pick(&[16, 64, 300, 16_384]),
            ring: random.pick(&[2, 32, 1024]),
            for_ns: for_ns / 3,
        },
    }
}

fn network_fault(random: &mut Random, hosts: usize) -> Fault {
    let line = any_line(random, hosts);
    let for_ns = random.magnitude(1, 3000) * MS;
    // Limit faults between nodes to what the detection timeout tolerates. Beyond that, a pair is expected to split.
    let between_nodes = !matches!(line.0, Station::Host(_));
    match random.below(12) {
        0 | 1 => {
            let permille = random.pick(&[1, 10, 50, 200]);
            let permille = if between_nodes { permille.min(50) } else { permille };
            Fault::Loss { line, permille, for_ns }
        }
        2 | 3 => {
            let burst = Burst {
                begin: random.pick(&[1, 10, 50]),
                end: if between_nodes { 500 } else { random.pick(&[50, 200, 500]) },
            };
            Fault::Bursts { line, burst, for_ns }
        }
        4 | 5 => Fault::Mangle {
            line,
            reorder: random.pick(&[0, 20, 200]),
            duplicate: random.pick(&[0, 20, 200]),
            corrupt: random.pick(&[0, 5, 50]),
            for_ns,
        },
        6 => Fault::Cut { line, for_ns: if between_nodes { for_ns } else { for_ns.min(S) } },
        7 => Fault::Throttle {
            line,
            bits_per_s: random.magnitude(if between_nodes { 50_000_000 } else { 500_000 }, 1 << 30),
            delay_ns: random.magnitude(1, if between_nodes { 5_000 } else { 100_000 }) * US,
            jitter_ns: random.magnitude(1, 5_000) * US,
            for_ns,
        },
        8 | 9 => {
            let host = random.below(hosts as u64) as usize;
            let station = random.pick(&[line.0, Station::Host(host)]);
            Fault::TailLoss { station, frames: random.magnitude(1, 20) as usize }
        }
        10 => Fault::Unplug {
            host: random.below(hosts as u64) as usize,
            for_ns: random.magnitude(10, 6000) * MS,
        },
        _ => Fault::Loss {
            line: (Station::Host(random.below(hosts as u64) as usize), Direction::In),
            permille: random.pick(&[10, 100, 300]),
            for_ns,
        },
    }
}

fn any_line(random: &mut Random, hosts: usize) -> LineId {
    let direction = random.pick(&[Direction::Out, Direction::In]);
    match random.below(5) {
        0 => (Station::Link(random.below(NODES as u64) as usize), Direction::Out),
        1 => (Station::Lan(random.below(NODES as u64) as usize), direction),
        _ => (Station::Host(random.below(hosts as u64) as usize), direction),
    }
}
