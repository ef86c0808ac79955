//! Makes the workers of a node together: they share rings and a board.

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::{Builder, JoinHandle};

use arrayvec::ArrayVec;
use crossbeam::channel::{Receiver, Sender};
use engine::addr::Addr;
use engine::shard::EndRecord;
use engine::wire::ethernet::Mac;
use engine::wire::ipv6;
use replication::{Link, MAX_LINKS, Path};
use rustix::thread::set_current_timer_slack;

use crate::clock::Clock;
use crate::config::{NetworkConfig, WorkerConfig};
use crate::control_plane::ControlPlane;
use crate::counters::Counters;
use crate::events::{self, Events, Stamped};
use crate::group::Group;
use crate::io::classify::{Local, MAX_OWN, MAX_VIPS};
use crate::io::port::Port;
use crate::io::rings::Rings;
use crate::io::{Io, Limits, Ports};
use crate::latency::Recorder;
use crate::layout::Layout;
use crate::mailbox::Mailbox;
use crate::monitor::unserved::Unserved;
use crate::nic::Nic;
use crate::query::{self, Query};
use crate::replica::Replica;
use crate::worker::Worker;

/// Frames that wait for a card beside those that the gate may release at once.
const QUEUE_FRAMES: usize = 1024;

/// What the links are called, by their places.
const LINK_NAMES: [&str; MAX_LINKS] = ["link", "second link"];

/// One worker's shares of all ports.
#[derive(Debug)]
pub struct Shares<N> {
    /// Of the service LAN.
    pub lan: N,
    /// Of the replication links, in the order of [`WorkerConfig::links`].
    pub links: ArrayVec<N, MAX_LINKS>,
}

/// A node's workers, and the control thread's ends of what they talk through.
#[derive(Debug)]
pub struct Workers<N: Nic, S: ControlPlane> {
    /// Worker 0 is the lead.
    pub workers: Vec<Worker<N, S>>,
    /// Queries to each worker: those of the first group, then those of the next.
    pub queries: Vec<Sender<Query>>,
    /// What happened.
    pub events: Receiver<Stamped>,
    /// Connections that have ended, of services that have them logged.
    pub ends: Receiver<EndRecord>,
}

/// Why no workers can be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The number of workers is out of range.
    #[error("{workers} workers were asked for, expected 1 to 1024: set `cores` to that many")]
    Workers {
        /// How many.
        workers: usize,
    },
    /// The number of links is out of range.
    #[error("the node has {links} replication links and not a share of each for every worker")]
    Links {
        /// How many.
        links: usize,
    },
    /// A port has no queue.
    #[error("worker 0 has no queue of the {port}: give the first queue pair to the first worker")]
    NoQueue {
        /// Which port.
        port: &'static str,
    },
    /// More than the workers are built for.
    #[error("{vips} service addresses were given, expected 1 to {MAX_VIPS}")]
    Vips {
        /// How many.
        vips: usize,
    },
    /// The port has no address of the IP version that a service or peer uses.
    #[error(
        "{address} is of an IP version of which the node has no address on its {port}: add one"
    )]
    Version {
        /// The service address, or the other node's.
        address: Addr,
        /// Which port.
        port: &'static str,
    },
}

/// Makes a worker for each element of `shares`. The first workers must be those with queues. Each group has a
/// control plane.
///
/// # Errors
/// When the shares can't serve a node; see [`BuildError`].
pub fn build<N: Nic, S: ControlPlane>(
    mut node: WorkerConfig,
    shares: Vec<Shares<N>>,
    control_planes: impl IntoIterator<Item = S>,
) -> Result<Workers<N, S>, BuildError> {
    let workers = u16::try_from(shares.len()).unwrap_or(u16::MAX);
    if !(1..=1024).contains(&workers) {
        return Err(BuildError::Workers { workers: shares.len() });
    }
    let lan_queues = shares.iter().take_while(|share| share.lan.has_queues()).count();
    let links = node.links.len();
    if links == 0 || shares.iter().any(|share| share.links.len() != links) {
        return Err(BuildError::Links { links });
    }
    let queues_of =
        |link: usize| shares.iter().take_while(|share| share.links[link].has_queues()).count();
    let link_queues: ArrayVec<usize, MAX_LINKS> = (0..links).map(queues_of).collect();
    // Workers must not keep the files of the start for good.
    let configs = std::mem::take(&mut node.groups);
    let first = &configs[0];
    let layout =
        Layout { groups: configs.len() as u8, split: node.split, shards: first.shard.shards };
    let vips: ArrayVec<_, MAX_VIPS> = first.shard.vips.iter().copied().take(MAX_VIPS).collect();
    if vips.len() != first.shard.vips.len() || vips.is_empty() {
        return Err(BuildError::Vips { vips: first.shard.vips.len() });
    }
    let on_lan = first.shard.vips.iter().chain(&node.lan.peers);
    check_versions(&node.lan, on_lan, "service LAN")?;
    for (net, name) in node.links.iter().zip(LINK_NAMES) {
        check_versions(net, &net.peers, name)?;
    }
    let queues =
        [(&lan_queues, "service LAN")].into_iter().chain(link_queues.iter().zip(LINK_NAMES));
    if let Some((_, port)) = queues.into_iter().find(|(queues, _)| **queues == 0) {
        return Err(BuildError::NoQueue { port });
    }
    let node = Arc::new(node);
    let (event_sender, events) = events::channel();
    let (end_sender, ends) = events::end_record_channel(&first.shard);
    let capacity = configs.len() * first.gate_packets(&node) + QUEUE_FRAMES;
    let mut parts = Vec::with_capacity(shares.len());
    for ((index, share), rings) in (0..workers).zip(shares).zip(Rings::mesh(workers.into())) {
        let port = |path, nic: N, net: &NetworkConfig, vips, queues: usize, capacity| {
            let local = local(path, nic.mac(), layout, net, &node, vips);
            Port::new(nic, local, net.clone(), index % queues as u16, capacity)
        };
        let links =
            Link::ALL.into_iter().zip(share.links).zip(&node.links).map(|((link, nic), net)| {
                port(
                    Path::Link(link),
                    nic,
                    net,
                    ArrayVec::new(),
                    link_queues[link.index()],
                    QUEUE_FRAMES,
                )
            });
        let lan = port(Path::Lan, share.lan, &node.lan, vips.clone(), lan_queues, capacity);
        let io = Io {
            index,
            workers,
            node: Arc::clone(&node),
            ports: Ports { lan, links: links.collect(), links_idle: true },
            rings,
            handoffs_left: false,
            silent: true,
            probe: None,
            dispatches_from: None,
            limits: Limits::default(),
            counters: Counters::default(),
            recorder: Recorder::new(layout.groups),
            events: Events::new(index, event_sender.clone(), end_sender.clone()),
        };
        parts.push((io, Vec::new()));
    }
    let mut queries = Vec::new();
    for ((group, config), control_plane) in (0..).zip(&configs).zip(control_planes) {
        let mut control_plane = Some(control_plane);
        let shared = Mailbox::all(workers, config.shard.shards)
            .into_iter()
            .zip(Unserved::shared(workers.into()));
        for ((io, groups), (mailbox, unserved)) in parts.iter_mut().zip(shared) {
            let (sender, receiver) = query::channel();
            let replica = Replica::new(group, config.clone(), mailbox, io);
            groups.push(Group::new(replica, control_plane.take(), receiver, unserved, io));
            queries.push(sender);
        }
    }
    let workers = parts.into_iter().map(|(io, groups)| Worker::new(io, groups.into())).collect();
    Ok(Workers { workers, queries, events, ends })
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
    let mut own: ArrayVec<_, MAX_OWN> = net.addresses.iter().map(|own| own.address).collect();
    let has_ipv6 = own.iter().any(|address| !address.is_ipv4());
    let link_local = has_ipv6.then(|| ipv6::link_local(mac));
    own.extend(link_local.map(Addr::from));
    let (peers, control_port) = (net.peers.clone(), node.control_port);
    Local { path, mac, vmac: node.vmac, layout, own, link_local, peers, vips, control_port }
}

/// How much longer than asked for a worker's sleep may be, in nanoseconds.
const TIMER_SLACK_NS: u64 = 1000;

/// Runs a worker on a thread of its own, pinned to `core` if one is given, until `stop` is set.
/// `enter` runs on the thread first; what it returns is dropped there at the end, which is the
/// place for a registration with the driver.
///
/// # Errors
/// When the system has no thread to give.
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
    let name = format!("worker-{}", worker.io.index);
    Builder::new().name(name).spawn(move || {
        let _guard = enter();
        if let Some(id) = core {
            let pinned = core_affinity::set_for_current(core_affinity::CoreId { id });
            if !pinned {
                tracing::warn!(worker = worker.io.index, core = id, "cannot pin to this core");
            }
        }
        // The kernel may lengthen a sleep by 50 µs to save wake-ups; a packet would wait for it.
        if let Err(error) = set_current_timer_slack(NonZeroU64::new(TIMER_SLACK_NS)) {
            tracing::warn!(worker = worker.io.index, %error, "sleeps will be longer than asked for");
        }
        worker.run(&mut clock, &stop);
        worker
    })
}
