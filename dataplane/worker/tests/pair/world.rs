//! The test world: nodes, clients, the network between them, and a shared simulated clock.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use contract::{Directive, Incarnation, KeyRing, LinkSecrets, Role};
use controlplane::{
    FileStamp, Identity, Manifest, MemberConfig, NodeName, Offer, Origin, RoleCommand,
};
use crossbeam::channel::{Receiver, Sender};
use engine::addr::{Addr, Endpoint};
use engine::settings::{PoolSettings, ServiceKind, ServiceSettings, SettingsBuilder, StreamLength};
use engine::shard::ConnectionRecord;
use engine::wire::ethernet::{ETHERTYPE_IPV4, Mac};
use hw_profiles::{Idle, IdleStrategy};
use replication::Protection;
use worker::checks::Findings;
use worker::latency::Latency;
use worker::query::{ShardSummary, Summary};
use worker::{
    AddressConfig, At, ConfirmLimits, Counters, Event, Ingress, MemoryNic, NetworkConfig, Query,
    Shares, WakingSender, Wire, Worker, WorkerConfig, Workers, build,
};

use crate::client::{Client, Workload};
use crate::manual::{AnyControl, Manual};
use crate::network::{Impairments, Location, Network, Random};
use crate::packets::frame;

pub const DETECTION_US: u64 = 50_000;
pub const HEARTBEAT_US: u64 = 10_000;
/// The port numbers that identify the link NICs in their MAC addresses.
pub const LINK_NICS: [u8; 2] = [2, 3];
pub const VMAC: Mac = Mac([2, 0x48, 0x46, 0, 0, 0x64]);
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
pub const VIP_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x64);
/// The clock origin of each node. The nodes' clocks are deliberately unrelated.
const CLOCK_ORIGIN_US: [u64; 3] = [1_000, 7_000_000_000, 300_000_000];
/// Simulated duration of a busy iteration.
const BUSY_ITERATION_US: u64 = 10;
const MAX_STEP_US: u64 = 1_000;

pub struct Node {
    pub workers: Vec<Worker<MemoryNic, AnyControl>>,
    pub queries: Vec<WakingSender<Query>>,
    pub events: Receiver<worker::events::Stamped>,
    /// Records of ended connections, for the connection log.
    pub ended: Receiver<ConnectionRecord>,
    pub frame_loss: worker::FrameLoss,
    lan: Wire,
    /// One wire per replication link.
    links: Vec<Wire>,
    pub alive: bool,
    paused_until_us: u64,
    /// If the workers block, when the wait of each one ends. Otherwise, all workers run in every step.
    pub blocked_until_us: Vec<u64>,
    pub event_log: Vec<Event>,
    /// The node's member, unless the test controls this node.
    member: Option<Arc<Mutex<controlplane::Node>>>,
    /// The manual control plane, if the test controls this node.
    pub manual: Option<Manual>,
}

pub struct World {
    pub now_us: u64,
    pub nodes: Vec<Node>,
    pub clients: Vec<Client>,
    pub network: Network,
    pub random: Random,
    ingress: Ingress,
    /// The configuration and the log version that a restarted node reports to its peer.
    manifest: Manifest,
    pub log_version: u16,
}

pub fn shard_config() -> SettingsBuilder {
    let requested =
        ServiceKind::Stream { length: StreamLength::Requested, rate_bps: None, seed: 0 };
    SettingsBuilder::default().with(|it| {
        it.vips = vec![VIP.into(), VIP_V6.into()];
        it.shards = 4;
        it.max_connections = 64;
        it.pool_blocks = 2048;
        it.tx_segments = 4096;
        it.max_packets_per_step = 64;
        it.services = vec![
            ServiceSettings::new("echo", 7, ServiceKind::Echo),
            ServiceSettings::new("discard", 9, ServiceKind::Discard),
            ServiceSettings::new("stream-n", 20, requested),
        ];
    })
}

/// Adds a relay on port 443, whose backends listen on `port` of the LAN hosts with the given last octets.
pub fn relay_config(pool: &str, hosts: &[u8], port: u16) -> SettingsBuilder {
    let backend = |last: &u8| Endpoint::new(Ipv4Addr::new(10, 77, 0, *last), port);
    let mut config = shard_config();
    config.pools = vec![PoolSettings::new(pool, &hosts.iter().map(backend).collect::<Vec<_>>())];
    config.services.push(ServiceSettings::new("front", 443, ServiceKind::Relay { pool: 0 }));
    config
}

/// Adds so many services that an iteration of the poll loop has time for only one shard.
pub fn enlarged(mut config: SettingsBuilder) -> SettingsBuilder {
    let service = |port| ServiceSettings::new(&format!("port-{port}"), port, ServiceKind::Echo);
    config.services.extend((10_000..14_100).map(service));
    config
}

/// Returns a node's own IPv6 address on the LAN.
pub fn own_v6(node: usize) -> Ipv6Addr {
    Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1 + node as u16)
}

pub fn mac(node: usize, port: u8) -> Mac {
    Mac([2, 0, 0, 0, port, 1 + node as u8])
}

/// Returns a node's own address on an IPv6 link.
fn link_v6(node: usize) -> Ipv6Addr {
    Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, 0, 1 + node as u16)
}

/// Returns an offer whose number is unique to `name`.
pub fn offer(name: &str) -> Offer {
    Offer::new(Manifest::new(name), Manifest::new(""))
}

/// Returns the log encryption that all test nodes use.
pub fn protection() -> Protection {
    Protection::Sealed(KeyRing::single("lab", b"secret"))
}

/// Returns the configuration for one node of a pair.
pub fn config_of(index: usize, incarnation: Incarnation, shard: SettingsBuilder) -> WorkerConfig {
    cluster_config(2, 1, index, incarnation, shard)
}

/// Returns the configuration for one of `nodes` nodes. If the service has no IPv4 VIP, LAN and link use only IPv6.
fn cluster_config(
    nodes: usize,
    links: usize,
    index: usize,
    incarnation: Incarnation,
    shard: SettingsBuilder,
) -> WorkerConfig {
    let others = || (0..nodes).filter(move |node| *node != index);
    let own = |net: u8, node: usize| Ipv4Addr::new(10, net, 0, 1 + node as u8);
    let port = |net| {
        let address =
            AddressConfig { address: own(net, index).into(), prefix_len: 24, gateway: None };
        NetworkConfig::new(address, others().map(|node| own(net, node)))
    };
    let v6 = |own: fn(usize) -> Ipv6Addr| {
        let address = own(index).into();
        NetworkConfig::new(
            AddressConfig { address, prefix_len: 64, gateway: None },
            others().map(own),
        )
    };
    let (lan, first) = if shard.vips.iter().any(Addr::is_ipv4) {
        let mut both = port(77);
        both.addresses.extend(v6(own_v6).addresses);
        (both, port(78))
    } else {
        (v6(own_v6), v6(link_v6))
    };
    WorkerConfig {
        incarnation,
        ingress: Ingress::Switch,
        lan,
        links: [first, port(79)].into_iter().take(links).collect(),
        control_port: 7400,
        protection: protection(),
        commit: ConfirmLimits::default(),
        detection_timeout_us: DETECTION_US,
        idle: Idle {
            strategy: IdleStrategy::Spin,
            spin_polls: 0,
            yield_polls: 0,
            sleep_us: 0,
            coalesce_us: 0,
        },
        pending_log_bytes: 0,
        acceptor: Arc::default(),
        flow_cache: None,
        burst_size: worker::nic::BURST,
        transfer_bytes_per_second: 20 << 20,
        queue_frames: WorkerConfig::DEFAULT_QUEUE_FRAMES,
        gate_frames: 1024,
        vmac: VMAC,
        split: worker::Split::Hash,
        groups: vec![worker::GroupConfig {
            checks: Arc::new(Findings::new(&crate::checks::for_config(&shard), &shard.pools)),
            shard: shard.build().unwrap(),
            content: Arc::default(),
        }],
    }
}

/// Builds a manually controlled node outside a world. Returns its control plane, workers, LAN wire and link wire.
pub fn single_node(
    index: usize,
    workers: u16,
    directive: Directive,
) -> (Manual, Workers<MemoryNic, AnyControl>, Wire, Wire) {
    let config = config_of(index, incarnation_of(index), shard_config());
    let manual = Manual::new(directive);
    let (built, lan, mut links) = build_from(config, index, workers, manual.plane());
    (manual, built, lan, links.remove(0))
}

/// Builds a node's workers, of which only the first has NIC queues, and returns them with the LAN and link wires.
pub fn build_from(config: WorkerConfig, index: usize, workers: u16, control: AnyControl) -> Built {
    let (lan, lan_wire) = MemoryNic::new(mac(index, 1), 1500);
    let nics = LINK_NICS.iter().take(config.links.len());
    let (links, link_wires): (Vec<_>, Vec<_>) =
        nics.map(|nic| MemoryNic::new(mac(index, *nic), 1500)).unzip();
    let without_queues = || Shares {
        lan: lan.without_queues(),
        further: Vec::new(),
        links: links.iter().map(MemoryNic::without_queues).collect(),
    };
    let mut shares: Vec<_> = (1..workers).map(|_| without_queues()).collect();
    shares.insert(0, Shares { lan, further: Vec::new(), links: links.into_iter().collect() });
    (build(config, shares, control).unwrap(), lan_wire, link_wires)
}

type Built = (Workers<MemoryNic, AnyControl>, Wire, Vec<Wire>);

fn node_of((built, lan, links): Built) -> Node {
    Node {
        workers: built.workers,
        queries: built.queries,
        events: built.events,
        ended: built.ends,
        frame_loss: built.frame_loss,
        lan,
        links,
        alive: true,
        paused_until_us: 0,
        blocked_until_us: Vec::new(),
        event_log: Vec::new(),
        member: None,
        manual: None,
    }
}

/// Creates a node whose directive is set by the test.
fn manual_node(config: WorkerConfig, index: usize, workers: u16, directive: Directive) -> Node {
    let manual = Manual::new(directive);
    let built = build_from(config, index, workers, manual.plane());
    Node { manual: Some(manual), ..node_of(built) }
}

/// Returns the first incarnation of a node.
fn incarnation_of(index: usize) -> Incarnation {
    Incarnation(100 + index as u64)
}

impl Node {
    /// Returns the number of client frames in the node's flood buffers.
    pub fn buffered_frames(&self) -> usize {
        self.workers.iter().flat_map(Worker::groups).map(worker::Group::flood_buffer_len).sum()
    }
}

impl World {
    /// Creates a pair that is in sync.
    pub fn new(seed: u64, clients: usize) -> World {
        World::with_workers(seed, clients, [1, 1])
    }

    pub fn with_workers(seed: u64, clients: usize, workers: [u16; 2]) -> World {
        World::with(seed, clients, workers, &shard_config())
    }

    pub fn with(seed: u64, clients: usize, workers: [u16; 2], shard: &SettingsBuilder) -> World {
        World::customized(seed, clients, workers, shard, |_, _| {})
    }

    /// Like `with`, but passes each node's index and configuration to `change` first.
    pub fn customized(
        seed: u64,
        clients: usize,
        workers: [u16; 2],
        shard: &SettingsBuilder,
        change: impl Fn(usize, &mut WorkerConfig),
    ) -> World {
        let mut world = World::unstarted(seed, clients, 2);
        for (index, workers) in workers.into_iter().enumerate() {
            let mut config = config_of(index, incarnation_of(index), shard.clone());
            change(index, &mut config);
            world.ingress = config.ingress;
            world.nodes.push(world.start_node(config, index, workers));
        }
        world.run(100_000, |world| world.is_serving(0) && world.role(1) == Role::Backup);
        world.run_for(20_000);
        world
    }

    /// Creates a manually controlled cluster with one or two links. `nodes` has each worker count and directive.
    pub fn manual(
        seed: u64,
        clients: usize,
        links: usize,
        shard: &SettingsBuilder,
        nodes: &[(u16, Directive)],
    ) -> World {
        let manual = |(index, (workers, directive)): (usize, &(u16, Directive))| {
            let config =
                cluster_config(nodes.len(), links, index, incarnation_of(index), shard.clone());
            let ingress = directive.routed.map_or(config.ingress, |_| Ingress::Routed);
            manual_node(WorkerConfig { ingress, ..config }, index, *workers, *directive)
        };
        let world = World::unstarted(seed, clients, nodes.len());
        World { nodes: nodes.iter().enumerate().map(manual).collect(), ..world }
    }

    /// Creates a node of a pair, with the production control plane.
    fn start_node(&self, config: WorkerConfig, index: usize, workers: u16) -> Node {
        let name = |node: usize| NodeName::new(["a", "b"][node]).unwrap();
        let identity = Identity {
            name: name(index),
            incarnation: config.incarnation,
            peers: [name(1 - index)].into_iter().collect(),
            keys: KeyRing::single("lab", b"secret"),
            config: self.manifest.clone(),
            content: Manifest::new(""),
            source: None,
            log_version: self.log_version,
            link_version: 1,
            snapshot_version: 1,
            workers,
        };
        let settings = MemberConfig {
            heartbeat_us: HEARTBEAT_US,
            detection_timeout_us: DETECTION_US,
            ..MemberConfig::default()
        };
        let member = controlplane::Node::of_pair(settings, identity, self.clock_us(index)).unwrap();
        let member = Arc::new(Mutex::new(member));
        let control = AnyControl::Member(Arc::clone(&member), LinkSecrets::default());
        Node { member: Some(member), ..node_of(build_from(config, index, workers, control)) }
    }

    fn unstarted(seed: u64, clients: usize, nodes: usize) -> World {
        let mut random = Random(seed);
        World {
            now_us: 0,
            clients: (0..clients).map(|index| Client::new(index, random.bits())).collect(),
            network: Network::new(random.bits(), nodes, clients),
            nodes: Vec::new(),
            random,
            ingress: Ingress::Switch,
            manifest: Manifest::new(""),
            log_version: 1,
        }
    }

    pub fn impairments(&mut self, impairments: Impairments) {
        self.network.impairments = impairments;
    }

    pub fn start(&mut self, client: usize, workload: Workload) {
        self.clients[client].start(workload, VIP.into(), &mut self.random);
    }

    pub fn start_over_ipv6(&mut self, client: usize, workload: Workload) {
        self.clients[client].start(workload, VIP_V6.into(), &mut self.random);
    }

    /// Runs until `until` returns true. Panics if that takes longer than `limit_us`.
    pub fn run(&mut self, limit_us: u64, until: impl Fn(&World) -> bool) {
        let limit_us = self.now_us + limit_us;
        while !until(self) {
            assert!(self.now_us < limit_us, "not done in time:\n{}", self.describe());
            self.step();
        }
    }

    pub fn run_for(&mut self, time_us: u64) {
        let end_us = self.now_us + time_us;
        while self.now_us < end_us {
            self.step();
        }
    }

    pub fn run_clients(&mut self) {
        self.run(120_000_000, |world| world.clients.iter().all(Client::is_done));
    }

    fn step(&mut self) {
        let now_us = self.now_us;
        while let Some((location, frame)) = self.network.arrived(now_us) {
            // The NIC of a dead or paused node still fills its receive ring.
            self.inject(location, frame);
        }
        let mut next_us = now_us + MAX_STEP_US;
        for index in 0..self.nodes.len() {
            next_us = next_us.min(self.run_node(index));
        }
        for (index, client) in self.clients.iter_mut().enumerate() {
            for frame in client.poll(now_us) {
                self.network.send(now_us, Location::Client(index), frame);
            }
            next_us = next_us.min(client.next_deadline_us(now_us).unwrap_or(u64::MAX));
        }
        next_us = next_us.min(self.network.next_arrival_us().unwrap_or(u64::MAX));
        self.now_us = next_us.max(now_us + 1);
    }

    /// Runs a node's workers, and returns when they must run again.
    pub fn run_node(&mut self, index: usize) -> u64 {
        let now_us = self.now_us;
        let node = &mut self.nodes[index];
        if !node.alive || node.paused_until_us > now_us {
            return u64::MAX;
        }
        let origin_us = CLOCK_ORIGIN_US[index];
        let mut next_us = u64::MAX;
        let mut has_input = node.lan.has_input() || node.links.iter().any(Wire::has_input);
        for (worker, until_us) in node.workers.iter_mut().zip(&mut node.blocked_until_us) {
            // Only the first worker has NIC queues.
            if std::mem::take(&mut has_input) | worker.waker().take() || *until_us <= now_us {
                let outcome = worker.run_once(&mut At(now_us + origin_us));
                *until_us =
                    now_us + if outcome.busy { 0 } else { worker.plan_wait(&outcome).timeout_us };
                next_us = next_us.min(now_us + BUSY_ITERATION_US);
            } else {
                next_us = next_us.min(*until_us);
            }
        }
        for worker in node.workers.iter_mut().skip(node.blocked_until_us.len()) {
            let outcome = worker.run_once(&mut At(now_us + origin_us));
            if outcome.busy {
                next_us = next_us.min(now_us + BUSY_ITERATION_US);
            }
            let deadline_us = outcome.deadline_us.map(|at| at.saturating_sub(origin_us));
            next_us = next_us.min(deadline_us.unwrap_or(u64::MAX));
        }
        node.event_log.extend(node.events.try_iter().map(|(_, _, event)| event));
        while let Some(frame) = node.lan.take() {
            self.network.send(now_us, Location::Lan(index), frame);
        }
        for (wire, location_of) in node.links.iter().zip([Location::Link, Location::SecondLink]) {
            while let Some(frame) = wire.take() {
                self.network.send(now_us, location_of(index), frame);
            }
        }
        next_us.max(now_us + 1)
    }

    /// Kills a node between two iterations. Some frames that its NIC has not transmitted yet are lost.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].alive = false;
        self.network.lose_last_on_link(node);
    }

    /// Kills node 0, and waits until node 1 has taken over.
    pub fn fail_over(&mut self) {
        self.kill(0);
        self.run(1_000_000, |world| world.is_serving(1));
    }

    /// Restarts a killed node. Its peer will transfer the state to it.
    pub fn restart(&mut self, index: usize, workers: u16) {
        self.restart_with(index, workers, shard_config());
    }

    /// Like `restart`, but with the given configuration.
    pub fn restart_with(&mut self, index: usize, workers: u16, shard: SettingsBuilder) {
        let incarnation = Incarnation(200 + self.random.below(1_000_000));
        let config = WorkerConfig { ingress: self.ingress, ..config_of(index, incarnation, shard) };
        self.nodes[index] = self.start_node(config, index, workers);
    }

    /// Runs for a random duration shorter than `max_us`.
    pub fn run_up_to(&mut self, max_us: u64) {
        let time_us = self.random.below(max_us);
        self.run_for(time_us);
    }

    /// Enables random loss on the LAN and the link. The link also reorders and duplicates frames.
    pub fn make_lossy(&mut self) {
        let (lan_loss, link_loss) = (10 + self.random.below(40), 10 + self.random.below(200));
        self.impairments(Impairments {
            lan_loss,
            link_loss,
            link_reorder: 100,
            link_duplicate: 20,
        });
    }

    /// Returns whether two nodes have the same state. Tries twice, as an idle primary's time record may be in flight.
    pub fn converges(&mut self, one: usize, other: usize) -> bool {
        let digests = |summaries: Vec<Summary>| {
            let shards = summaries.into_iter().flat_map(|summary| summary.shards);
            let mut digests: Vec<_> = shards.map(|shard| (shard.index, shard.digest)).collect();
            digests.sort_unstable();
            digests
        };
        (0..2).any(|_| {
            let [one, other] = self.query_at_once([one, other], Query::Summary).map(digests);
            one == other
        })
    }

    fn clock_us(&self, node: usize) -> u64 {
        self.now_us + CLOCK_ORIGIN_US[node]
    }

    /// Commands a node to switch over to its peer.
    #[track_caller]
    pub fn begin_switchover(&mut self, node: usize) {
        let mut member = self.nodes[node].member.as_ref().unwrap().lock().unwrap();
        member
            .command(self.clock_us(node), RoleCommand::Switchover { to: None, force: false })
            .unwrap();
    }

    /// Passes `offer` to the members of a pair. If it is a change, returns as soon as node 0 has adopted it.
    pub fn reload(&mut self, offer: &Offer) {
        if std::mem::replace(&mut self.manifest, offer.config.clone()) == offer.config {
            return self.offer_to_pair(offer).run_for(100);
        }
        let member = self.offer_to_pair(offer).nodes[0].member.clone().unwrap();
        self.run(100_000, |_| member.lock().unwrap().directive(0).settings == offer.number());
    }

    fn offer_to_pair(&mut self, offer: &Offer) -> &mut World {
        for node in 0..2 {
            let member = self.nodes[node].member.as_ref().unwrap();
            let origin = Origin::Reload {
                file: FileStamp { digest: offer.number(), changed_ms: 0 },
                force: false,
            };
            member.lock().unwrap().offer(self.clock_us(node), offer.clone(), origin);
        }
        self
    }

    pub fn pause(&mut self, node: usize, time_us: u64) {
        self.nodes[node].paused_until_us = self.now_us + time_us;
    }

    /// Discards the frames in a node's LAN receive queue.
    pub fn discard_input(&mut self, node: usize) {
        self.nodes[node].lan.discard_input();
    }

    /// Discards the frames in the receive queue of a node's first link.
    pub fn discard_link_input(&mut self, node: usize) {
        self.nodes[node].links[0].discard_input();
    }

    /// Delivers a frame directly to `location`, as if it had arrived from the network.
    pub fn inject(&mut self, location: Location, frame: Vec<u8>) {
        match location {
            Location::Lan(node) => self.nodes[node].lan.deliver(frame),
            Location::Link(node) => self.nodes[node].links[0].deliver(frame),
            Location::SecondLink(node) => self.nodes[node].links[1].deliver(frame),
            Location::Client(client) => self.clients[client].deliver(frame),
        }
    }

    /// Delivers an IPv4 packet from the test host to the VMAC on a node's LAN port.
    pub fn inject_packet(&mut self, node: usize, packet: &[u8]) {
        self.inject(Location::Lan(node), frame(VMAC, ETHERTYPE_IPV4, packet));
    }

    /// Injects a frame into a node's LAN port, and returns the frames that are sent back to its source MAC address.
    pub fn replies_to(&mut self, node: usize, frame: &[u8]) -> Vec<Vec<u8>> {
        self.inject(Location::Lan(node), frame.to_vec());
        self.network.watch(&frame[6..12]);
        self.run_for(2_000);
        self.network.watched()
    }

    pub fn role(&self, node: usize) -> Role {
        let event_log = self.nodes[node].event_log.iter().rev();
        let directives = event_log.filter_map(|event| match event {
            Event::Directive(directive) => Some(directive.role),
            _ => None,
        });
        directives.into_iter().next().unwrap_or(Role::Spare)
    }

    pub fn is_serving(&self, node: usize) -> bool {
        let claimed = |event: &Event| matches!(event, Event::Claimed { .. });
        matches!(self.role(node), Role::Primary(_))
            && self.nodes[node].event_log.iter().any(claimed)
    }

    /// Returns the status of each of a node's workers. Like any [query](Self::query), this advances the time.
    pub fn summaries(&mut self, node: usize) -> Vec<Summary> {
        self.query(node, Query::Summary)
    }

    /// Returns the status of each of a node's shards. Like any [query](Self::query), this advances the time.
    pub fn shards(&mut self, node: usize) -> Vec<ShardSummary> {
        self.summaries(node).into_iter().flat_map(|summary| summary.shards).collect()
    }

    /// Returns a node's latency histograms, merged across its workers.
    pub fn latency(&mut self, node: usize) -> Latency {
        let mut sum = Latency::default();
        self.query(node, Query::Latency).iter().for_each(|worker| sum.add(&worker.latency));
        sum
    }

    /// Advances the world by 200 steps, so that every worker responds. To time an event, use `Rig::run_until` instead.
    pub fn query<T>(&mut self, node: usize, query: impl Fn(Sender<T>) -> Query) -> Vec<T> {
        let [responses] = self.query_at_once([node], query);
        responses
    }

    /// Sends a query to all workers of the given nodes at the same time, and returns the responses per node.
    fn query_at_once<T, const N: usize>(
        &mut self,
        nodes: [usize; N],
        query: impl Fn(Sender<T>) -> Query,
    ) -> [Vec<T>; N] {
        let send = |queries: &WakingSender<Query>| {
            let (sender, receiver) = crossbeam::channel::bounded(1);
            queries.try_send(query(sender)).unwrap();
            receiver
        };
        let pending =
            nodes.map(|node| self.nodes[node].queries.iter().map(send).collect::<Vec<_>>());
        (0..200).for_each(|_| self.step());
        // The summary of large shards takes several rounds of housekeeping.
        self.run(1_000_000, |_| pending.iter().flatten().all(|receiver| !receiver.is_empty()));
        pending.map(|receivers| {
            receivers.iter().map(|receiver| receiver.try_recv().expect("a response")).collect()
        })
    }

    pub fn counters(&mut self, node: usize) -> Counters {
        let mut sum = Counters::default();
        self.summaries(node).iter().for_each(|summary| sum.add(&summary.counters));
        sum
    }

    pub fn describe(&self) -> String {
        let mut text = format!("at {} us\n", self.now_us);
        for node in &self.nodes {
            for worker in &node.workers {
                text += &format!("{worker:?}\n");
            }
            text += &format!("{:?}\n", node.event_log);
        }
        self.clients.iter().for_each(|client| text += &client.describe());
        text
    }
}
