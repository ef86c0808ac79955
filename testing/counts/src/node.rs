//! Systems under test: a bare shard, a single worker, and a worker with a backup.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use contract::{
    Directive, Epoch, GateMode, Incarnation, Link, MAX_PEERS, Path, PeerIndex, PeerLog, Report,
    Role, Votes,
};
use crossbeam::channel::{TryRecvError, bounded, unbounded};
use dpdk::Steering;
use engine::addr::Addr;
use engine::content::{Content, SourceFile};
use engine::egress::{Egress, Outgoing};
use engine::hash::RSS_KEY;
use engine::shard::{Arrival, Input, NO_SLOT, Shard};
use engine::time::Instant;
use engine::wire::ethernet::{self, Mac};
use hw_profiles::{Idle, IdleStrategy};
use replication::Protection;
use worker::nic::Frame;
use worker::query::Summary;
use worker::{
    AddressConfig, At, ConfirmLimits, ControlPlane, Ingress, LINK_HASH_MODULUS, NetworkConfig,
    Query, Shares, WakingSender, Worker, WorkerConfig, Workers, build, capture,
};

use crate::clients;
use crate::nic::{PoolFrame, PoolNic};
use crate::rss::Queues;
use crate::{ITERATION_US, LAN_MTU, LINK_MTU, Meter, SMALL_FILE, VMAC, shard_config};

/// The maximum number of workers of a node.
pub const MAX_WORKERS: u16 = 16;

/// A system under test that serves the benchmark clients.
pub trait Node {
    /// Runs one iteration: consumes at most one burst from the front of `input`, and appends the frames for the clients
    /// to `output`.
    fn poll(&mut self, input: &mut Vec<PoolFrame>, output: &mut Vec<PoolFrame>, meter: &mut Meter);
    /// Returns the node's simulated time in microseconds.
    fn now_us(&self) -> u64;
    /// Returns the number of frames that the node can receive in one iteration.
    fn burst(&self) -> usize {
        worker::nic::BURST
    }
}

/// Entry points for instruction counting. The profiler's `--toggle-collect` option matches them by name.
mod counted {
    use super::*;

    #[inline(never)]
    pub fn counted_step(
        shard: &mut Shard,
        now: Instant,
        frames: &[PoolFrame],
        egress: &mut BuildEgress<'_>,
    ) {
        super::step(shard, now, frames, egress);
    }

    /// Defines one function per worker, so that the profiler counts each worker separately.
    macro_rules! worker_loops {
        ($($name:ident)*) => {
            $(#[inline(never)]
            fn $name(worker: &mut Worker<PoolNic, StubControl>, now_us: u64) {
                // The name keeps the linker from merging the functions.
                std::hint::black_box(stringify!($name));
                worker.run_once(&mut At(now_us));
            })*
            pub const LOOPS: [fn(&mut Worker<PoolNic, StubControl>, u64); MAX_WORKERS as usize] = [$($name),*];
        };
    }
    worker_loops!(
        counted_loop_0 counted_loop_1 counted_loop_2 counted_loop_3 counted_loop_4 counted_loop_5 counted_loop_6
        counted_loop_7 counted_loop_8 counted_loop_9 counted_loop_10 counted_loop_11 counted_loop_12 counted_loop_13
        counted_loop_14 counted_loop_15
    );

    #[inline(never)]
    pub fn counted_takeover_loop(worker: &mut Worker<PoolNic, StubControl>, now_us: u64) {
        std::hint::black_box(worker.run_once(&mut At(std::hint::black_box(now_us))));
    }

    #[inline(never)]
    pub fn counted_backup_loop(worker: &mut Worker<PoolNic, StubControl>, now_us: u64) -> bool {
        worker.run_once(&mut At(now_us)).busy
    }
}

/// A bare shard, without a worker.
#[derive(Debug)]
pub struct Engine {
    shard: Shard,
    now_us: u64,
}

impl Engine {
    /// Creates a shard with capacity for `connections` connections.
    #[must_use]
    pub fn new(connections: u32) -> Engine {
        let shard = Shard::new(
            0,
            shard_config(connections, 1).build().expect("the settings should be valid"),
            content(),
        );
        Engine { shard, now_us: 0 }
    }
}

/// Copies packets into frames. Omits checksums, which the worker normally computes.
pub struct BuildEgress<'a> {
    output: &'a mut Vec<PoolFrame>,
}

impl Egress for BuildEgress<'_> {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut frame = PoolFrame::allocate();
        let (destination, source) = (Mac::default(), VMAC);
        let ethertype = ethernet::ETHERTYPE_IPV4;
        let link = ethernet::Header { destination, source, ethertype }.to_bytes();
        let mut fits = frame.append(&link) && frame.append(packet.header);
        for part in packet.payload {
            fits &= frame.append(part);
        }
        assert!(fits, "packet exceeds the MTU");
        self.output.push(frame);
    }
}

#[inline(always)]
fn step(shard: &mut Shard, now: Instant, frames: &[PoolFrame], egress: &mut BuildEgress<'_>) {
    let mut arrivals = arrayvec::ArrayVec::<_, { worker::nic::BURST }>::new();
    for frame in frames {
        arrivals.push(Arrival { packet: &frame.bytes()[ethernet::HEADER_LEN..], slot: NO_SLOT });
    }
    shard.apply(now, Input::Segments(&arrivals), egress).expect("a client sent an invalid segment");
}

impl Node for Engine {
    fn poll(&mut self, input: &mut Vec<PoolFrame>, output: &mut Vec<PoolFrame>, meter: &mut Meter) {
        self.now_us += ITERATION_US;
        let burst: Vec<PoolFrame> = input.drain(..input.len().min(worker::nic::BURST)).collect();
        let (now, shard) = (Instant::from_micros(self.now_us), &mut self.shard);
        let mut egress = BuildEgress { output };
        if meter.enabled {
            meter.node(|| counted::counted_step(shard, now, &burst, &mut egress));
        } else {
            step(shard, now, &burst, &mut egress);
        }
    }

    fn now_us(&self) -> u64 {
        self.now_us
    }
}

/// A stub control plane that returns the directive set by the benchmark.
#[derive(Clone, Debug)]
pub struct StubControl(Rc<Cell<Directive>>);

impl ControlPlane for StubControl {
    fn receive(&mut self, _now_us: u64, _group: usize, _path: Path, _datagram: &[u8]) {}

    fn poll(
        &mut self,
        _: u64,
        _: usize,
        _: &Report,
        _: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        self.0.get()
    }

    fn next_deadline_us(&self) -> Option<u64> {
        None
    }
}

/// The dimensions of a node.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub connections: u32,
    pub shards: u16,
    pub workers: u16,
}

/// A node's workers and the queues of its NICs.
#[derive(Debug)]
struct BenchNode {
    workers: Vec<Worker<PoolNic, StubControl>>,
    queries: Vec<WakingSender<Query>>,
    control: StubControl,
    lan: Queues,
    link: Queues,
}

impl BenchNode {
    fn new(
        index: u8,
        role: Role,
        peer: Option<u64>,
        size: Size,
        protection: Protection,
    ) -> BenchNode {
        let lan = Queues::new(Steering::new(&RSS_KEY, size.shards, size.workers));
        let link = Queues::new(Steering::new(&RSS_KEY, LINK_HASH_MODULUS, size.workers).with_udp());
        let nic = |queues: &Queues, worker: usize, port, mtu| PoolNic {
            to_nic: Rc::clone(&queues.receive[worker]),
            from_nic: Rc::clone(&queues.transmit),
            mac: Mac([2, 0, 0, 0, port, index]),
            mtu,
        };
        let shares = (0..size.workers.into()).map(|worker| Shares {
            lan: nic(&lan, worker, 1, LAN_MTU),
            further: Vec::new(),
            links: [nic(&link, worker, 2, LINK_MTU)].into_iter().collect(),
        });
        let counts = role == Role::Primary(GateMode::Confirmed);
        let epoch = Epoch(1);
        let log = |incarnation| PeerLog {
            epoch,
            incarnation,
            workers: size.workers,
            link: Link::First,
            required: counts,
            carries_state: false,
            votes: Votes::NONE,
            forward_secret: false,
        };
        let logs = [peer.map(Incarnation).map(log), None, None];
        let directive = Directive { epoch, role, logs, ..Directive::SPARE };
        let config = node_config(index, size, protection);
        let control = StubControl(Rc::new(Cell::new(directive)));
        let built = build(config, shares.collect(), control.clone());
        let Workers { workers, queries, .. } = built.expect("every worker has its own queues");
        BenchNode { workers, queries, control, lan, link }
    }
}

fn node_config(index: u8, size: Size, protection: Protection) -> WorkerConfig {
    let port = |net| {
        let address = |index| Addr::from_ipv4_octets([10, net, 0, index]);
        let own = AddressConfig { address: address(index), prefix_len: 24, gateway: None };
        NetworkConfig::new(own, [address(3 - index)])
    };
    WorkerConfig {
        incarnation: Incarnation(index.into()),
        ingress: Ingress::Switch,
        lan: port(77),
        links: [port(78)].into_iter().collect(),
        control_port: worker::config::DEFAULT_CONTROL_PORT,
        commit: ConfirmLimits::default(),
        protection,
        detection_timeout_us: 1_000_000,
        idle: Idle {
            strategy: IdleStrategy::Spin,
            spin_polls: 0,
            yield_polls: 0,
            sleep_us: 0,
            coalesce_us: 0,
        },
        pending_log_bytes: WorkerConfig::DEFAULT_PENDING_LOG_BYTES,
        acceptor: Arc::default(),
        flow_cache: None,
        burst_size: worker::nic::BURST,
        transfer_bytes_per_second: WorkerConfig::DEFAULT_TRANSFER_BYTES_PER_SECOND,
        queue_frames: WorkerConfig::DEFAULT_QUEUE_FRAMES,
        gate_frames: WorkerConfig::DEFAULT_GATE_FRAMES,
        vmac: VMAC,
        split: worker::Split::Hash,
        groups: vec![worker::GroupConfig {
            shard: shard_config(size.connections, size.shards)
                .build()
                .expect("the settings should be valid"),
            content: content(),
            checks: Arc::default(),
        }],
    }
}

fn content() -> Arc<Content> {
    let file = SourceFile::new("www", "/small.txt", SMALL_FILE.into(), 0);
    Arc::new(Content::new([file]).expect("the file path is valid"))
}

/// Simulated time per iteration during a pause, in microseconds.
const PAUSE_STEP_US: u64 = 10_000;

/// A primary on in-memory NICs, either with a backup or with its gate open.
#[derive(Debug)]
pub struct BenchCluster {
    primary: BenchNode,
    backup: Option<BenchNode>,
    now_us: u64,
}

impl BenchCluster {
    /// Creates a single node without a peer.
    #[must_use]
    pub fn solo(connections: u32, shards: u16) -> BenchCluster {
        BenchCluster::new(Size { connections, shards, workers: 1 }, None)
    }

    /// Creates a primary and a backup that applies and confirms its log.
    #[must_use]
    pub fn pair(connections: u32, shards: u16) -> BenchCluster {
        BenchCluster::new(Size { connections, shards, workers: 1 }, Some(&crate::sealed()))
    }

    /// Creates a single node, or a pair if the `log` has a protection.
    #[must_use]
    pub fn new(size: Size, log: Option<&Protection>) -> BenchCluster {
        let Some(protection) = log else {
            let role = Role::Primary(GateMode::Open);
            return BenchCluster::started(
                BenchNode::new(1, role, None, size, crate::sealed()),
                None,
            );
        };
        let role = Role::Primary(GateMode::Confirmed);
        let primary = BenchNode::new(1, role, Some(2), size, protection.clone());
        let backup = BenchNode::new(2, Role::Backup, Some(1), size, protection.clone());
        BenchCluster::started(primary, Some(backup))
    }

    /// Returns the percentage of all received frames that were handed off to another worker.
    pub fn handed_off_percent(&mut self) -> f64 {
        let nodes = [&self.primary].into_iter().chain(&self.backup);
        let (response, summaries) = unbounded();
        for queries in nodes.flat_map(|node| &node.queries) {
            queries.try_send(Query::Summary(response.clone())).expect("the worker is alive");
        }
        drop(response);
        let (mut handed_off, mut received) = (0, 0);
        loop {
            match summaries.try_recv() {
                Ok(Summary { counters, .. }) => {
                    handed_off += counters.handed_over;
                    received += counters.lan_rx_frames + counters.link_rx_frames;
                }
                Err(TryRecvError::Empty) => {
                    self.poll(&mut Vec::new(), &mut Vec::new(), &mut Meter::default());
                }
                Err(TryRecvError::Disconnected) => {
                    return 100.0 * handed_off as f64 / received as f64;
                }
            }
        }
    }

    /// Starts a packet capture on the primary, with a filter that matches no packets.
    #[must_use]
    pub fn capturing(mut self) -> BenchCluster {
        let side = capture::condition::Side::Client;
        let condition = capture::condition::Condition::Endpoint(side, None, 1..=1);
        let selection = Some(capture::Selection::new(condition, 1000).into());
        let wanted = capture::CaptureConfig { selection, snap_len: 2000, capacity: 1 << 20 };
        let (response, receiver) = bounded(1);
        let query = Query::Capture(Some(Box::new(capture::channel(&wanted).0)), response);
        self.primary.queries[0].try_send(query).expect("the worker is alive");
        while receiver.is_empty() {
            self.poll(&mut Vec::new(), &mut Vec::new(), &mut Meter::default());
        }
        self
    }

    fn started(primary: BenchNode, backup: Option<BenchNode>) -> BenchCluster {
        let mut serving = BenchCluster { primary, backup, now_us: 0 };
        let (mut input, mut output) = (Vec::new(), Vec::new());
        for _ in 0..10 * serving.primary.workers.len() {
            serving.poll(&mut input, &mut output, &mut Meter::default());
        }
        serving
    }

    fn run_backup(&mut self, meter: &mut Meter) {
        let Some(backup) = &mut self.backup else { return };
        move_all(&self.primary.link, &backup.link);
        for worker in &mut backup.workers {
            let now_us = self.now_us;
            if meter.enabled {
                std::hint::black_box(meter.backup(|| counted::counted_backup_loop(worker, now_us)));
            } else {
                worker.run_once(&mut At(now_us));
            }
        }
        move_all(&backup.link, &self.primary.link);
        reply_to_arp(backup);
        move_all(&backup.lan, &self.primary.lan);
    }

    /// Advances simulated time by `time_us` without any client traffic.
    pub(crate) fn pause(&mut self, time_us: u64) {
        let end_us = self.now_us + time_us;
        let (mut input, mut output) = (Vec::new(), Vec::new());
        while self.now_us < end_us {
            self.now_us += PAUSE_STEP_US.min(end_us - self.now_us);
            self.poll(&mut input, &mut output, &mut Meter::default());
        }
        assert!(!output.iter().any(clients::is_packet), "unexpected packet on an idle connection");
    }

    /// Stops the primary and promotes its backup.
    pub(crate) fn kill_primary(&mut self) {
        let Some(backup) = &mut self.backup else { return };
        let role = Role::Primary(GateMode::Open);
        let control = &backup.control.0;
        control.set(Directive { epoch: Epoch(2), role, logs: [None; MAX_PEERS], ..control.get() });
    }

    /// Runs one poll loop iteration on the backup only.
    pub(crate) fn backup_loop(&mut self) {
        self.now_us += ITERATION_US;
        let Some(backup) = &mut self.backup else { return };
        counted::counted_takeover_loop(&mut backup.workers[0], self.now_us);
    }

    /// Moves the frames that the backup sent on the LAN to `output`.
    pub(crate) fn take_from_backup(&mut self, output: &mut Vec<PoolFrame>) {
        let Some(backup) = &mut self.backup else { return };
        reply_to_arp(backup);
        output.extend(backup.lan.transmit.borrow_mut().drain(..));
    }
}

/// Replies to ARP requests on behalf of the clients.
fn reply_to_arp(station: &BenchNode) {
    let mut to_lan = station.lan.receive[0].borrow_mut();
    station.lan.transmit.borrow_mut().retain(|frame| {
        let reply = clients::arp_reply(frame);
        let kept = reply.is_none();
        to_lan.extend(reply);
        kept
    });
}

fn move_all(from: &Queues, to: &Queues) {
    to.deliver(from.transmit.borrow_mut().drain(..));
}

impl Node for BenchCluster {
    fn poll(&mut self, input: &mut Vec<PoolFrame>, output: &mut Vec<PoolFrame>, meter: &mut Meter) {
        self.now_us += ITERATION_US;
        self.primary.lan.deliver(input.drain(..));
        for (worker, counted_loop) in self.primary.workers.iter_mut().zip(counted::LOOPS) {
            let now_us = self.now_us;
            if meter.enabled {
                meter.node(|| counted_loop(worker, now_us));
            } else {
                worker.run_once(&mut At(now_us));
            }
        }
        output.extend(self.primary.lan.transmit.borrow_mut().drain(..));
        self.run_backup(meter);
    }

    fn now_us(&self) -> u64 {
        self.now_us
    }

    fn burst(&self) -> usize {
        worker::nic::BURST * self.primary.workers.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Clients, WithBackends, Workload};

    #[test]
    fn rss_keeps_the_frames_of_a_pair_on_their_own_workers() {
        for (workers, shards) in [(2, 2), (3, 8), (8, 8)] {
            let size = Size { connections: 256, shards, workers };
            let mut node = WithBackends::new(BenchCluster::new(size, Some(&crate::sealed())));
            let mut clients = Clients::new(Workload::Relay, size.connections, &mut node);
            clients.run(2_000, &mut node, &mut Meter::default());
            let percent = node.into_inner().handed_off_percent();
            assert!(percent < 1.0, "{workers} workers handed off {percent} % of the frames");
        }
    }
}
