//! Systems under test: a bare shard, a single worker, and a worker with a backup.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use crossbeam::channel::{Sender, bounded};
use engine::addr::Addr;
use engine::content::{Content, SourceFile};
use engine::egress::{Egress, Outgoing};
use engine::shard::Shard;
use engine::time::Instant;
use engine::wire::Checksums;
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::Segment;
use hw_profiles::{Idle, IdleStrategy};
use replication::{
    Directive, Epoch, GateMode, Incarnation, Link, MAX_PEERS, Path, PeerIndex, PeerLog, Protection,
    Report, Role, Votes,
};
use worker::nic::Frame;
use worker::{
    AddressConfig, At, ConfirmLimits, ControlPlane, Ingress, NetworkConfig, Query, Shares, Worker,
    WorkerConfig, build, capture,
};

use crate::clients;
use crate::nic::{PoolFrame, PoolNic, Queue};
use crate::{ITERATION_US, LAN_MTU, LINK_MTU, Meter, SMALL_FILE, VMAC, shard_config};

/// A system under test that serves the benchmark clients.
pub trait Node {
    /// Runs one iteration: consumes at most one burst from the front of `input`, and appends the frames for the clients
    /// to `output`.
    fn poll(&mut self, input: &mut Vec<PoolFrame>, output: &mut Vec<PoolFrame>, meter: &mut Meter);
    /// Returns the node's simulated time in microseconds.
    fn now_us(&self) -> u64;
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
        let packets = frames.iter().map(|frame| &frame.bytes()[ethernet::HEADER_LEN..]);
        let segments: arrayvec::ArrayVec<Segment<'_>, { worker::nic::BURST }> = packets
            .map(|packet| {
                Segment::parse(packet, Checksums::Verify).expect("clients send valid segments")
            })
            .collect();
        shard.step(now, &segments, egress);
    }

    #[inline(never)]
    pub fn counted_loop(worker: &mut Worker<PoolNic, StubControl>, now_us: u64) {
        worker.run_once(&mut At(now_us));
    }

    #[inline(never)]
    pub fn counted_takeover_loop(worker: &mut Worker<PoolNic, StubControl>, now_us: u64) {
        std::hint::black_box(worker.run_once(&mut At(std::hint::black_box(now_us))));
    }

    /// Must differ from `counted_loop`, or the linker would merge the two functions.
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
        let shard = Shard::new(0, Arc::new(shard_config(connections, 1)), content());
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
        let headers = [&link[..], packet.header];
        let fits = headers.iter().chain(packet.payload).all(|part| frame.append(part));
        assert!(fits, "packet exceeds the MTU");
        self.output.push(frame);
    }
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
            let packets = burst.iter().map(|frame| &frame.bytes()[ethernet::HEADER_LEN..]);
            let segments: Vec<_> =
                packets.filter_map(|p| Segment::parse(p, Checksums::Verify).ok()).collect();
            shard.step(now, &segments, &mut egress);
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
    fn receive(&mut self, _now_us: u64, _path: Path, _datagram: &[u8]) {}

    fn poll(
        &mut self,
        _: u64,
        _: &Report,
        _: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        self.0.get()
    }

    fn next_deadline_us(&self) -> Option<u64> {
        None
    }
}

/// A worker and the receive and transmit queues of its NICs.
#[derive(Debug)]
struct BenchNode {
    worker: Worker<PoolNic, StubControl>,
    queries: Sender<Query>,
    control: StubControl,
    to_lan: Queue,
    from_lan: Queue,
    to_link: Queue,
    from_link: Queue,
}

impl BenchNode {
    fn new(
        index: u8,
        role: Role,
        peer: Option<u64>,
        size: (u32, u16),
        protection: Protection,
    ) -> BenchNode {
        let mac = |port| Mac([2, 0, 0, 0, port, index]);
        let (lan, to_lan, from_lan) = PoolNic::new(mac(1), LAN_MTU);
        let (link, to_link, from_link) = PoolNic::new(mac(2), LINK_MTU);
        let counts = role == Role::Primary(GateMode::Confirmed);
        let epoch = Epoch(1);
        let log = |incarnation| PeerLog {
            epoch,
            incarnation,
            workers: 1,
            link: Link::First,
            required: counts,
            carries_state: false,
            votes: Votes::NONE,
        };
        let logs = [peer.map(Incarnation).map(log), None, None];
        let directive = Directive { epoch, role, logs, ..Directive::SPARE };
        let config = node_config(index, size, protection);
        let control = StubControl(Rc::new(Cell::new(directive)));
        let built = build(
            config,
            vec![Shares { lan, links: [link].into_iter().collect() }],
            [control.clone()],
        );
        let mut built = built.expect("a single worker has a valid queue layout");
        let (worker, queries) = (built.workers.remove(0), built.queries.remove(0));
        BenchNode { worker, queries, control, to_lan, from_lan, to_link, from_link }
    }
}

fn node_config(index: u8, size: (u32, u16), protection: Protection) -> WorkerConfig {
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
        transfer_bytes_per_second: WorkerConfig::DEFAULT_TRANSFER_BYTES_PER_SECOND,
        gate_frames: WorkerConfig::DEFAULT_GATE_FRAMES,
        vmac: VMAC,
        split: worker::Split::Hash,
        groups: vec![worker::GroupConfig {
            pool_options: Arc::default(),
            shard: Arc::new(shard_config(size.0, size.1)),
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

/// A primary worker on in-memory NICs, either with a backup or with its gate open.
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
        let role = Role::Primary(GateMode::Open);
        let primary = BenchNode::new(1, role, None, (connections, shards), crate::sealed());
        BenchCluster::started(primary, None)
    }

    /// Creates a primary and a backup that applies and confirms its log.
    #[must_use]
    pub fn pair(connections: u32, shards: u16) -> BenchCluster {
        BenchCluster::protected_pair(connections, shards, &crate::sealed())
    }

    /// Like [`pair`](Self::pair), with the given log protection.
    #[must_use]
    pub fn protected_pair(connections: u32, shards: u16, protection: &Protection) -> BenchCluster {
        let (role, size) = (Role::Primary(GateMode::Confirmed), (connections, shards));
        let primary = BenchNode::new(1, role, Some(2), size, protection.clone());
        let backup = BenchNode::new(2, Role::Backup, Some(1), size, protection.clone());
        BenchCluster::started(primary, Some(backup))
    }

    /// Starts a packet capture on the primary, with a filter that matches no packets.
    #[must_use]
    pub fn capturing(mut self) -> BenchCluster {
        let side = capture::condition::Side::Remote;
        let condition = Some(capture::condition::Condition::Ports(side, 1..=1));
        let wanted = capture::CaptureConfig { condition, snap_len: 2000, capacity: 1 << 20 };
        let (response, receiver) = bounded(1);
        let query = Query::Capture(Some(Box::new(capture::channel(&wanted).0)), response);
        self.primary.queries.send(query).expect("the worker is alive");
        while receiver.is_empty() {
            self.poll(&mut Vec::new(), &mut Vec::new(), &mut Meter::default());
        }
        self
    }

    fn started(primary: BenchNode, backup: Option<BenchNode>) -> BenchCluster {
        let mut serving = BenchCluster { primary, backup, now_us: 0 };
        let (mut input, mut output) = (Vec::new(), Vec::new());
        for _ in 0..10 {
            serving.poll(&mut input, &mut output, &mut Meter::default());
        }
        serving
    }

    fn run_backup(&mut self, meter: &mut Meter) {
        let Some(backup) = &mut self.backup else { return };
        move_all(&self.primary.from_link, &backup.to_link);
        let (worker, now_us) = (&mut backup.worker, self.now_us);
        if meter.enabled {
            std::hint::black_box(meter.backup(|| counted::counted_backup_loop(worker, now_us)));
        } else {
            worker.run_once(&mut At(now_us));
        }
        move_all(&backup.from_link, &self.primary.to_link);
        reply_to_arp(backup);
        move_all(&backup.from_lan, &self.primary.to_lan);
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
        counted::counted_takeover_loop(&mut backup.worker, self.now_us);
    }

    /// Moves the frames that the backup sent on the LAN to `output`.
    pub(crate) fn take_from_backup(&mut self, output: &mut Vec<PoolFrame>) {
        let Some(backup) = &mut self.backup else { return };
        reply_to_arp(backup);
        output.extend(backup.from_lan.borrow_mut().drain(..));
    }
}

/// Replies to ARP requests on behalf of the clients.
fn reply_to_arp(station: &BenchNode) {
    let mut to_lan = station.to_lan.borrow_mut();
    station.from_lan.borrow_mut().retain(|frame| {
        let reply = clients::arp_reply(frame);
        let kept = reply.is_none();
        to_lan.extend(reply);
        kept
    });
}

fn move_all(from: &Queue, to: &Queue) {
    to.borrow_mut().append(&mut from.borrow_mut());
}

impl Node for BenchCluster {
    fn poll(&mut self, input: &mut Vec<PoolFrame>, output: &mut Vec<PoolFrame>, meter: &mut Meter) {
        self.now_us += ITERATION_US;
        self.primary.to_lan.borrow_mut().extend(input.drain(..));
        let (worker, now_us) = (&mut self.primary.worker, self.now_us);
        if meter.enabled {
            meter.node(|| counted::counted_loop(worker, now_us));
        } else {
            worker.run_once(&mut At(now_us));
        }
        output.extend(self.primary.from_lan.borrow_mut().drain(..));
        self.run_backup(meter);
    }

    fn now_us(&self) -> u64 {
        self.now_us
    }
}
