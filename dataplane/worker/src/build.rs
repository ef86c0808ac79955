//! Builds all workers of a node at once, because they share rings and mailboxes.

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::{Builder, JoinHandle};

use arrayvec::ArrayVec;
use contract::{Link, MAX_LINKS, Path};
use crossbeam::channel::Receiver;
use engine::addr::Addr;
use engine::shard::ConnectionRecord;
use engine::wire::ethernet::Mac;
use engine::wire::ipv6;
use handshake::{Handshaker, StepRunner};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity, set_current_timer_slack};

use crate::Layout;
use crate::MAX_VIPS;
use crate::NetworkConfig;
use crate::clock::Clock;
use crate::config::{GroupConfig, WorkerConfig};
use crate::control_plane::ControlPlane;
use crate::counters::Counters;
use crate::events::{self, Events, Stamped};
use crate::group::Group;
use crate::group::handshakes::Handshakes;
use crate::idle::waker::{Waker, WakingSender};
use crate::io::classify::{Local, MAX_OWN};
use crate::io::held::HeldSegments;
use crate::io::loss::FrameLoss;
use crate::io::port::Port;
use crate::io::rings::Rings;
use crate::io::syns::SynSample;
use crate::io::{Io, Limits, MAIN_WORKER, Ports};
use crate::latency::Recorder;
use crate::mailbox::Mailbox;
use crate::monitor::unserved::Unserved;
use crate::nic::Nic;
use crate::query::{self, Query};
use crate::replica::Replica;
use crate::worker::{FRAMES_PER_RECEIVE, Worker};

const LINK_NAMES: [&str; MAX_LINKS] = ["link", "second link"];

/// One worker's share of each port.
#[derive(Debug)]
pub struct Shares<N> {
    pub lan: N,
    /// The NICs of the [further networks](crate::networks). They must have queues if `lan` does,
    /// and support its offloads.
    pub further: Vec<N>,
    /// The shares of the replication link ports, in the order of [`WorkerConfig::links`].
    pub links: ArrayVec<N, MAX_LINKS>,
}

/// A node's workers and the control thread's ends of the channels to them.
#[derive(Debug)]
pub struct Workers<N: Nic, S: ControlPlane> {
    /// The workers, by index. Worker 0 is the main worker.
    pub workers: Vec<Worker<N, S>>,
    /// For each worker, the runner of its TLS handshake steps. The caller must run it on another thread.
    pub handshakes: Vec<StepRunner>,
    /// One query channel per group and worker, ordered by group and then by worker.
    pub queries: Vec<WakingSender<Query>>,
    pub events: Receiver<Stamped>,
    /// Records of closed connections, for services that have connection logging enabled.
    pub ends: Receiver<ConnectionRecord>,
    /// The caller reports the frames that the LAN's NIC drops, which the workers cannot see.
    pub frame_loss: FrameLoss,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The number of workers is out of range.
    #[error("invalid number of workers {workers}: expected 1 to 1024; adjust `cores`")]
    Workers {
        /// The requested number of workers.
        workers: usize,
    },
    /// There is no replication link, or a worker does not have exactly one share of each link.
    #[error(
        "invalid setup of {links} replication links: expected at least one link, and a share of each for every worker"
    )]
    Links {
        /// The configured number of links.
        links: usize,
    },
    /// The main worker has no queue on one of the ports.
    #[error("worker 0 has no queue on the {port}: assign the first queue pair to the first worker")]
    NoQueue { port: &'static str },
    /// The number of VIPs is out of range.
    #[error("invalid number of service addresses {vips}: expected 1 to {MAX_VIPS}")]
    Vips {
        /// The configured number of VIPs.
        vips: usize,
    },
    /// The port has no address of the IP version that a service or peer uses.
    #[error(
        "cannot use {address}: the node has no address of the same IP version on its {port}; add one"
    )]
    Version {
        /// The VIP or the peer's address.
        address: Addr,
        port: &'static str,
    },
}

/// Builds one worker per element of `shares`. Workers that have NIC queues must come first.
///
/// # Errors
/// Returns a [`BuildError`] if the shares or the addresses are not valid for the node.
pub fn build<N: Nic, S: ControlPlane>(
    node: WorkerConfig,
    shares: Vec<Shares<N>>,
    control_plane: S,
) -> Result<Workers<N, S>, BuildError> {
    build_on(&[], node, shares, control_plane)
}

/// Like [`build`], but allocates each worker's memory while running on its element of `cores`. Linux places a page on
/// the NUMA node that first writes to it.
///
/// # Errors
/// Fails under the same conditions as [`build`].
pub fn build_on<N: Nic, S: ControlPlane>(
    cores: &[u16],
    mut node: WorkerConfig,
    shares: Vec<Shares<N>>,
    control_plane: S,
) -> Result<Workers<N, S>, BuildError> {
    let workers = u16::try_from(shares.len()).unwrap_or(u16::MAX);
    if !(1..=1024).contains(&workers) {
        return Err(BuildError::Workers { workers: shares.len() });
    }
    let queues = QueueCounts::of(&shares, node.links.len())?;

    // Move the group settings out, so that the workers do not keep the initial content files alive
    // forever.
    let configs = std::mem::take(&mut node.groups);
    let first = &configs[0];
    let layout =
        Layout { groups: configs.len() as u8, split: node.split, shards: first.shard.shards };
    let vips = check_addresses(&node, &first.shard.vips)?;
    queues.check_main_worker()?;

    let node = Arc::new(node);
    let (event_sender, events) = events::channel();
    let (end_sender, ends) = events::connection_channel(&first.shard);
    let lan_capacity = configs.len() * first.gate_packets(&node) + node.queue_frames;
    let port_builder = PortBuilder { node: &node, layout, vips, queues, lan_capacity };

    let frame_loss = FrameLoss::default();
    let mut parts = Vec::with_capacity(shares.len());
    for ((index, share), rings) in (0..workers).zip(shares).zip(Rings::mesh(workers.into())) {
        let _on_core = cores.get(usize::from(index)).and_then(|core| OnCore::enter(*core));
        let io = Io {
            index,
            workers,
            node: Arc::clone(&node),
            ports: port_builder.build(index, share),
            rings,
            control_frames: Vec::with_capacity(FRAMES_PER_RECEIVE),
            handoffs_left: false,
            periods: 0,
            silent: true,
            probe: None,
            dispatches_from: None,
            limits: Limits::default(),
            held: HeldSegments::new(),
            counters: Counters::default(),
            frame_loss: frame_loss.clone(),
            syns: SynSample::new(),
            recorder: Recorder::new(layout.groups),
            events: Events::new(index, event_sender.clone(), end_sender.clone()),
        };
        parts.push(WorkerParts { io, groups: Vec::new() });
    }

    let wakers: Arc<[Waker]> = (0..workers).map(|_| Waker::default()).collect();
    let queries = add_groups(&mut parts, &configs, cores, &wakers);

    // Only the first worker gets the control plane, because it is the main worker.
    let mut control_plane = Some(control_plane);
    let mut workers = Vec::with_capacity(parts.len());
    let mut runners = Vec::with_capacity(parts.len());
    for WorkerParts { io, groups } in parts {
        let (handshakes, runner) = Handshakes::new(Handshaker::new(Arc::clone(&node.acceptor)));
        let wakers = Arc::clone(&wakers);
        workers.push(Worker::new(io, groups.into(), control_plane.take(), handshakes, wakers));
        runners.push(runner);
    }

    Ok(Workers { workers, handshakes: runners, queries, events, ends, frame_loss })
}

/// For each port, the number of workers that have NIC queues on it.
struct QueueCounts {
    lan: usize,
    links: ArrayVec<usize, MAX_LINKS>,
}

impl QueueCounts {
    /// Fails unless there is a link, and every worker has a share of each.
    fn of<N: Nic>(shares: &[Shares<N>], links: usize) -> Result<QueueCounts, BuildError> {
        let lan = shares.iter().take_while(|share| share.lan.has_queues()).count();

        if links == 0 || shares.iter().any(|share| share.links.len() != links) {
            return Err(BuildError::Links { links });
        }
        let queues_of =
            |link: usize| shares.iter().take_while(|share| share.links[link].has_queues()).count();
        Ok(QueueCounts { lan, links: (0..links).map(queues_of).collect() })
    }

    /// Fails unless the main worker has a queue on every port.
    fn check_main_worker(&self) -> Result<(), BuildError> {
        if self.lan == 0 {
            return Err(BuildError::NoQueue { port: "service LAN" });
        }
        for (&queues, port) in self.links.iter().zip(LINK_NAMES) {
            if queues == 0 {
                return Err(BuildError::NoQueue { port });
            }
        }
        Ok(())
    }
}

/// The port settings that all workers have in common.
struct PortBuilder<'a> {
    node: &'a WorkerConfig,
    layout: Layout,
    vips: ArrayVec<Addr, MAX_VIPS>,
    queues: QueueCounts,
    /// The capacity of the LAN's transmit queue, in frames.
    lan_capacity: usize,
}

impl PortBuilder<'_> {
    fn build<N: Nic>(&self, worker: u16, share: Shares<N>) -> Ports<N> {
        let node = self.node;
        let port = |path, nic: N, net: &NetworkConfig, vips, queues: usize, capacity| {
            let local = local(path, nic.mac(), self.layout, net, node, vips);
            Port::new(nic, local, net.clone(), worker % queues as u16, capacity)
        };

        let vips = self.vips.clone();
        let mut lan =
            port(Path::Lan, share.lan, &node.lan, vips, self.queues.lan, self.lan_capacity);
        lan.attach_networks(share.further, worker == MAIN_WORKER);
        let links = Link::ALL.into_iter().zip(share.links).map(|(link, nic)| {
            let net = &node.links[link.index()];
            let queues = self.queues.links[link.index()];
            port(
                Path::Link(link),
                nic,
                net,
                ArrayVec::new(),
                queues,
                WorkerConfig::DEFAULT_QUEUE_FRAMES,
            )
        });
        Ports { lan, links: links.collect(), links_idle: true, lan_idle: true }
    }
}

/// A worker under construction.
struct WorkerParts<N: Nic> {
    io: Io<N>,
    groups: Vec<Group<N>>,
}

/// Adds every group to every worker, and returns the channels for [`Workers::queries`].
fn add_groups<N: Nic>(
    parts: &mut [WorkerParts<N>],
    configs: &[GroupConfig],
    cores: &[u16],
    wakers: &[Waker],
) -> Vec<WakingSender<Query>> {
    let mut queries = Vec::new();
    for (group, config) in (0..).zip(configs) {
        let ledger = Arc::new(engine::ledger::Ledger::new(&config.shard));
        let mailboxes = Mailbox::all(parts.len() as u16, config.shard.shards);
        let shared = mailboxes.into_iter().zip(Unserved::shared(parts.len()));

        for (WorkerParts { io, groups }, (mailbox, unserved)) in parts.iter_mut().zip(shared) {
            let _on_core = cores.get(usize::from(io.index)).and_then(|core| OnCore::enter(*core));
            let (sender, receiver) = query::channel();
            let replica = Replica::new(group, config.clone(), mailbox, Arc::clone(&ledger), io);
            groups.push(Group::new(replica, receiver, unserved, io));
            queries.push(WakingSender::new(sender, &wakers[usize::from(io.index)]));
        }
    }
    queries
}

/// Pins the calling thread to a core, and restores its previous affinity when dropped.
struct OnCore(CpuSet);

impl OnCore {
    /// Returns `None` if the core is unavailable, which [`spawn`] reports.
    fn enter(core: u16) -> Option<OnCore> {
        let previous = sched_getaffinity(None).ok()?;
        core_affinity::set_for_current(core_affinity::CoreId { id: core.into() })
            .then(|| OnCore(previous))
    }
}

impl Drop for OnCore {
    fn drop(&mut self) {
        if let Err(error) = sched_setaffinity(None, &self.0) {
            tracing::warn!(%error, "cannot restore the main thread's CPU affinity");
        }
    }
}

/// Validates the number of VIPs, and the IP versions of the VIPs and the peers. Returns the VIPs.
fn check_addresses(
    node: &WorkerConfig,
    vips: &[Addr],
) -> Result<ArrayVec<Addr, MAX_VIPS>, BuildError> {
    if !(1..=MAX_VIPS).contains(&vips.len()) {
        return Err(BuildError::Vips { vips: vips.len() });
    }

    check_versions(&node.lan, vips.iter().chain(&node.lan.peers), "service LAN")?;
    for (net, name) in node.links.iter().zip(LINK_NAMES) {
        check_versions(net, &net.peers, name)?;
    }
    Ok(vips.iter().copied().collect())
}

fn check_versions<'a>(
    net: &NetworkConfig,
    addresses: impl IntoIterator<Item = &'a Addr>,
    port: &'static str,
) -> Result<(), BuildError> {
    let unsupported =
        addresses.into_iter().find(|address| net.own_address_for(**address).is_none());
    unsupported.map_or(Ok(()), |address| Err(BuildError::Version { address: *address, port }))
}

fn local(
    path: Path,
    mac: Mac,
    layout: Layout,
    net: &NetworkConfig,
    node: &WorkerConfig,
    vips: ArrayVec<Addr, MAX_VIPS>,
) -> Local {
    let mut own: ArrayVec<_, MAX_OWN> = net.own_addresses().collect();
    let has_ipv6 = own.iter().any(|address| !address.is_ipv4());
    let link_local = has_ipv6.then(|| ipv6::link_local(mac));
    own.extend(link_local.map(Addr::from));
    let (peers, control_port) = (net.peers.clone(), node.control_port);
    Local { path, mac, vmac: node.vmac, layout, own, link_local, peers, vips, control_port }
}

/// Maximum time by which the kernel may extend a worker's sleep, in nanoseconds.
const TIMER_SLACK_NS: u64 = 1000;

/// Runs a worker on its own thread until `stop` is set. The thread is pinned to `core`, if given. It first calls
/// `enter` and drops the returned guard on exit, which allows the caller to register the thread with the driver.
///
/// # Errors
/// Returns an error if the thread cannot be spawned.
pub fn spawn<N, S, C, G>(
    mut worker: Worker<N, S>,
    core: Option<usize>,
    mut clock: C,
    stop: Arc<AtomicBool>,
    enter: impl FnOnce() -> G + Send + 'static,
) -> io::Result<JoinHandle<Worker<N, S>>>
where
    N: Nic + Send + 'static,
    S: ControlPlane + Send + 'static,
    C: Clock + Send + 'static,
{
    worker.waker().open()?;
    let name = format!("worker-{}", worker.io.index);
    Builder::new().name(name).spawn(move || {
        let _guard = enter();
        if let Some(id) = core {
            if let Err(error) = worker.watch_core(id) {
                tracing::warn!(worker = worker.io.index, %error, "cannot read the core's usage; assuming that it is shared");
            }
            let pinned = core_affinity::set_for_current(core_affinity::CoreId { id });
            if !pinned {
                tracing::warn!(worker = worker.io.index, core = id, "cannot pin the worker to its core");
            }
        }
        // By default the kernel may extend a sleep by 50 µs to coalesce wakeups, which would delay packets.
        if let Err(error) = set_current_timer_slack(NonZeroU64::new(TIMER_SLACK_NS)) {
            tracing::warn!(worker = worker.io.index, %error, "cannot set the timer slack; idle sleeps will overrun");
        }
        worker.run(&mut clock, &stop);
        worker
    })
}
