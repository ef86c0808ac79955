//! A test rig with a client and a backend on either side of a pair. Each uses its own engine as its TCP stack.

use std::net::Ipv4Addr;
use std::sync::Arc;

use engine::addr::{Endpoint, Flow};
use engine::egress::{Egress, Outgoing};
use engine::seq::SeqNumber;
use engine::service::ByteStream;
use engine::settings::{
    PoolMode, PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, SettingsBuilder,
};
use engine::shard::{
    BackendChange, BackendUpdate, Client, ConnectionId, ConnectionRecord, End, Shard,
};
use engine::time::Instant;
use engine::wire::ethernet::{ETHERTYPE_IPV4, Header};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;
use engine::wire::{Checksums, checksum, ipv4};
use worker::Query;

use crate::cluster::cluster_with;
use crate::network::{Location, Random};
use crate::packets::{TEST_HOST, TEST_HOST_MAC, arp_request_from, client_flow, packet};
use crate::world::{VIP, VMAC, World, shard_config};

pub const BACKEND: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 50);
/// A second backend, for which only a [`Filter`] generates replies.
pub const FAULTY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 51);
pub const HEADER: &[u8] = b"PROXY TCP4 10.77.0.77 10.77.0.100 4000 7\r\n";
const STEP_US: u64 = 1_000;

pub fn config(mode: PoolMode, backends: &[Ipv4Addr]) -> SettingsBuilder {
    let backends: Vec<_> = backends.iter().map(|address| Endpoint::new(*address, 7)).collect();
    let mut config = shard_config();
    let proxy_header = if mode == PoolMode::Direct { ProxyHeader::None } else { ProxyHeader::V1 };
    config.pools = vec![PoolSettings::new("backends", &backends).with(|it| {
        it.mode = mode;
        it.proxy_header = proxy_header;
    })];
    config.services[0].kind = ServiceKind::Relay { pool: 0 };
    config.services[0].clients.log = true;
    config
}

#[derive(Default)]
struct Packets(Vec<Vec<u8>>);

impl Egress for Packets {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut header = packet.header.to_vec();
        checksum::finish_tcp(&mut header, packet.ip_header_len.into(), packet.payload);
        self.0.push([header, packet.payload.concat()].concat());
    }
}

/// A simulated host and its most recent connection.
pub struct Host {
    shard: Client,
    id: Option<ConnectionId>,
    /// Earlier connections that are still open.
    older: Vec<ConnectionId>,
    pub unsent: Vec<u8>,
    pub received: Vec<u8>,
    pub got_fin: bool,
    pub end: Option<End>,
}

impl Host {
    /// Boots a host. The seed determines its initial sequence numbers.
    fn boot(addresses: &[Ipv4Addr], seed: u64) -> Host {
        let config = shard_config().with(|it| {
            it.vips = addresses.iter().map(|address| (*address).into()).collect();
            it.services = vec![ServiceSettings::new("program", 7, ServiceKind::External)];
            it.isn_key = u128::from(seed).to_le_bytes();
            it.shards = 1;
            it.pool_blocks = 256;
        });
        let shard = Shard::new(0, config.build().unwrap(), Arc::default()).into();
        Host {
            shard,
            id: None,
            older: Vec::new(),
            unsent: Vec::new(),
            received: Vec::new(),
            got_fin: false,
            end: None,
        }
    }

    /// Makes the next incoming connection the current one.
    pub fn listen(&mut self) {
        self.older.extend(self.id.filter(|_| self.end.is_none()));
        (self.id, self.got_fin, self.end) = (None, false, None);
        self.received.clear();
        self.unsent.clear();
    }

    pub fn close(&mut self) {
        if let Some(mut stream) = self.id.and_then(|id| self.shard.stream(id)) {
            stream.close();
        }
    }

    pub fn abort(&mut self) {
        if let Some(mut stream) = self.id.and_then(|id| self.shard.stream(id)) {
            stream.abort();
        }
    }

    /// Returns the sequence and ACK numbers of the host's next segment.
    pub fn numbers(&self) -> (SeqNumber, SeqNumber) {
        let flow = self.shard.connections().info(self.id.unwrap()).unwrap().flow;
        let state = self.shard.connections().state_of(&flow).unwrap();
        (state.snd_nxt, state.rcv_nxt)
    }

    pub fn has_unacknowledged(&self) -> bool {
        let info = self.id.and_then(|id| self.shard.connections().info(id));
        info.is_some_and(|info| info.send_queue > 0)
    }

    fn run(&mut self, now: Instant, segments: &[Segment<'_>]) -> Vec<Vec<u8>> {
        let mut out = Packets::default();
        self.shard.take_in(now, segments, &mut out);
        while let Some(ready) = self.shard.next_ready() {
            if ready.end.is_some() {
                self.older.retain(|id| *id != ready.id);
            } else if self.id.is_none() && !self.older.contains(&ready.id) {
                self.id = Some(ready.id);
            }
            if self.id == Some(ready.id) {
                self.end = self.end.or(ready.end);
            }
        }
        if let Some(mut stream) = self.id.and_then(|id| self.shard.stream(id)) {
            while stream.readable() > 0 {
                self.received.extend(stream.read_slice());
                stream.consume(stream.read_slice().len());
            }
            self.got_fin |= stream.peer_closed();
            let written = stream.write(&self.unsent);
            self.unsent.drain(..written);
        }
        self.shard.flush(&mut out);
        out.0
    }
}

/// Inspects each segment sent to a host. If it returns packets, they are sent to the pair and the segment is dropped.
pub type Filter = Box<dyn FnMut(&Segment<'_>) -> Option<Vec<Vec<u8>>>>;

pub struct Rig {
    pub world: World,
    pub client: Host,
    pub backend: Host,
    pub filter: Filter,
    /// Whether the backend's TCP stack is stopped.
    pub is_backend_frozen: bool,
    /// The probability of each of packet loss, delay and duplication, in permille.
    pub fault_rate: u64,
    /// The time of a pending failover, and whether it is a switchover rather than a crash of the primary.
    pub failover: Option<(u64, bool)>,
    /// The node that a crash has killed.
    killed: Option<usize>,
    pub random: Random,
    /// Packets in flight, as (arrival time, whether addressed to the pair, packet).
    wire: Vec<(u64, bool, Vec<u8>)>,
}

impl Rig {
    pub fn new(seed: u64, config: &SettingsBuilder) -> Rig {
        Rig::around(seed, World::with(seed, 0, [1, 1], config))
    }

    /// Creates a pair whose directives are set by the test.
    pub fn scripted(seed: u64, workers: [u16; 2], config: &SettingsBuilder) -> Rig {
        Rig::around(seed, cluster_with(config, seed, 0, &workers, &[1]))
    }

    fn around(seed: u64, world: World) -> Rig {
        let mut rig = Rig {
            world,
            client: Host::boot(&[TEST_HOST], 0),
            backend: Host::boot(&[BACKEND, VIP], 0),
            filter: Box::new(|_| None),
            is_backend_frozen: false,
            fault_rate: 0,
            failover: None,
            killed: None,
            random: Random(seed),
            wire: Vec::new(),
        };
        rig.announce_hosts();
        rig.run_ms(5);
        rig
    }

    fn announce_hosts(&mut self) {
        for address in [TEST_HOST, BACKEND, FAULTY] {
            let request = arp_request_from(TEST_HOST_MAC, address, VIP);
            (0..2).for_each(|node| self.world.inject(Location::Lan(node), request.clone()));
        }
    }

    /// Reboots the client and connects from the same port as before.
    pub fn connect(&mut self) {
        self.connect_from(4000);
    }

    pub fn connect_from(&mut self, port: u16) {
        self.client = Host::boot(&[TEST_HOST], self.random.bits());
        let now = Instant::from_micros(self.world.now_us);
        let Flow { local, remote } = client_flow(port, 7);
        self.client.id = self.client.shard.open(now, local, remote, 0).ok();
        self.backend.listen();
    }

    /// Sends the primary a command for a backend. With `ends`, its connections are reset.
    pub fn command(&mut self, backend: u16, change: BackendChange, ends: bool) {
        let command = BackendUpdate { pool: 0, backend, change, ends };
        for queries in &self.world.nodes[self.primary()].queries {
            let (sender, _receiver) = crossbeam::channel::bounded(1);
            queries.try_send(Query::Backend(command, sender)).unwrap();
        }
    }

    pub fn reboot_backend(&mut self) {
        self.backend = Host::boot(&[BACKEND, VIP], self.random.bits());
    }

    /// Sends a segment to the service from the client's port.
    pub fn forge(&mut self, flags: Flags, numbers: (SeqNumber, SeqNumber), payload: &[u8]) {
        let flow = client_flow(4000, 7);
        self.wire.push((self.world.now_us, true, packet(flow, flags, numbers, payload)));
    }

    pub fn primary(&self) -> usize {
        usize::from(self.world.network.learned(VMAC) == Some(Location::Lan(1)))
    }

    /// Returns whether a failover is pending, or the backup has not yet replaced a killed primary.
    pub fn awaits_failover(&self) -> bool {
        self.failover.is_some() || self.killed == Some(self.primary())
    }

    /// Returns the ended connections that either node has logged since the last call.
    pub fn ended_connections(&self) -> Vec<ConnectionRecord> {
        self.world.nodes.iter().flat_map(|node| node.ended.try_iter()).collect()
    }

    pub fn run_ms(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step());
    }

    /// Runs until `condition` is true, for at most `limit_ms`. Returns whether the condition was met.
    pub fn run_until(&mut self, limit_ms: u64, condition: impl Fn(&Rig) -> bool) -> bool {
        (0..limit_ms).any(|_| {
            self.step();
            condition(self)
        })
    }

    pub fn send(&mut self, to_pair: bool, packet: Vec<u8>) {
        let copies = 1 + u64::from(self.random.chance(self.fault_rate, 1000));
        for _ in 0..copies {
            let delay_us = if self.random.chance(self.fault_rate, 1000) {
                self.random.below(20_000)
            } else {
                0
            };
            if !self.random.chance(self.fault_rate, 1000) {
                self.wire.push((self.world.now_us + delay_us, to_pair, packet.clone()));
            }
        }
    }

    fn step(&mut self) {
        let now_us = self.world.now_us;
        match self.failover.take_if(|(at_us, _)| *at_us <= now_us) {
            Some((_, true)) => self.world.begin_switchover(self.primary()),
            Some((_, false)) => {
                self.killed = Some(self.primary());
                self.world.kill(self.primary());
            }
            None => {}
        }
        if (now_us / STEP_US).is_multiple_of(500) {
            self.announce_hosts();
        }
        let (due, later) =
            std::mem::take(&mut self.wire).into_iter().partition(|(at_us, ..)| *at_us <= now_us);
        self.wire = later;
        self.deliver(due);
        self.world.network.watch(&TEST_HOST_MAC.0);
        self.world.run_for(STEP_US);
        for bytes in self.world.network.watched() {
            let (link, packet) = Header::parse(&bytes).unwrap();
            if link.ethertype == ETHERTYPE_IPV4 && packet[9] == ipv4::PROTOCOL_TCP {
                self.send(false, packet.to_vec());
            }
        }
    }

    fn deliver(&mut self, packets: Vec<(u64, bool, Vec<u8>)>) {
        let (mut to_client, mut to_backend) = (Vec::new(), Vec::new());
        for (_, to_pair, packet) in &packets {
            if *to_pair {
                self.world.inject_packet(self.primary(), packet);
                continue;
            }
            let segment = Segment::parse(packet, Checksums::Verify)
                .expect("the pair should send valid segments");
            match (self.filter)(&segment) {
                Some(replies) => replies.into_iter().for_each(|reply| self.send(true, reply)),
                None if segment.flow.local.addr == TEST_HOST.into() => to_client.push(segment),
                None if segment.flow.local.addr != FAULTY.into() => to_backend.push(segment),
                None => {}
            }
        }
        let now = Instant::from_micros(self.world.now_us);
        let mut sent = self.client.run(now, &to_client);
        if !self.is_backend_frozen {
            sent.extend(self.backend.run(now, &to_backend));
        }
        for packet in sent {
            // A direct backend's packets bypass the pair.
            self.send(packet[12..16] != VIP.octets(), packet);
        }
    }
}
