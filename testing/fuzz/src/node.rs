//! Fuzzes a worker with two in-memory NICs, using arbitrary frames, directives and timing. The worker must not panic,
//! must send only well-formed frames, and must send service traffic only when its role allows it.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use arbitrary::{Arbitrary, Unstructured};
use contract::{
    Address, Directive, Epoch, GateMode, Incarnation, KeyRing, Link, MAX_PEERS, Path, PeerIndex,
    PeerLog, Report, Role, Votes,
};
use engine::addr::{Addr, Endpoint};
use engine::content::Content;
use engine::seq::SeqNumber;
use engine::settings::{ServiceKind, ServiceSettings};
use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Header, Mac};
use engine::wire::plain::Plain;
use engine::wire::segment::Segment as Parsed;
use engine::wire::tcp::{Flags, Options};
use engine::wire::{Checksums, arp, checksum, icmpv6, ipv4, ipv6, ndp, udp};
use hw_profiles::{Idle, IdleStrategy};
use replication::frame::{self, Confirm, Data};
use replication::record::header;
use replication::seal::Sealer;
use replication::{Nonces, Protection, RecordKind};
use worker::{
    AddressConfig, At, ConfirmLimits, ControlPlane, Ingress, MemoryNic, NetworkConfig, Query,
    Shares, Wire, WorkerConfig, Workers, build,
};

use crate::forwarding::{self, CLIENT, CLIENT_V6, VIP, VIP_V6};
use crate::packets::{self, Segment, icmpv6_header};

const VMAC: Mac = Mac([2, 0x48, 0x46, 0, 0, 0x64]);
const LAN_MAC: Mac = Mac([2, 0, 0, 0, 1, 1]);
const LINK_MAC: Mac = Mac([2, 0, 0, 0, 2, 1]);
const CLIENT_MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);
const LAN_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1);
const LAN: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);
const ROUTER_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0xfe);
const LINK: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);
const LINK_V6: Ipv6Addr = Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, 0, 1);
const LINK_PEERS_V6: [Ipv6Addr; 2] =
    [Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, 0, 2), Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, 0, 3)];
const LINK_PEERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 78, 0, 2), Ipv4Addr::new(10, 78, 0, 3)];
const LAN_PEERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 77, 0, 2), Ipv4Addr::new(10, 77, 0, 3)];
const CONTROL_PORT: u16 = 7400;
const US: Incarnation = Incarnation(100);
const PEERS: [Incarnation; 2] = [Incarnation(101), Incarnation(102)];
/// A forwarding service that always uses SYN cookies, so that its clients are bound late.
const LATE_PORT: u16 = 85;
const MTU: u16 = 1500;
const MAX_ACTIONS: usize = 200;

/// One fuzzer action, encoded in six bytes. A raw frame action is followed by the frame's bytes.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub struct Action {
    pub kind: u8,
    pub a: u8,
    pub b: u16,
    pub c: u16,
}

impl Action {
    #[must_use]
    pub fn to_bytes(self) -> [u8; 6] {
        let ([b0, b1], [c0, c1]) = (self.b.to_le_bytes(), self.c.to_le_bytes());
        [self.kind, self.a, b0, b1, c0, c1]
    }
}

pub fn run(input: &[u8]) {
    // The last byte also selects the link's IP version, in addition to its normal meaning.
    let link_over_ipv6 = input.last().is_some_and(|last| last & 1 == 1);
    let mut input = Unstructured::new(input);
    let mut world = World::new(link_over_ipv6);
    for _ in 0..MAX_ACTIONS {
        if input.is_empty() {
            break;
        }
        let Ok(action) = Action::arbitrary(&mut input) else { break };
        world.act(&action, &mut input);
    }
}

/// A stub control plane that returns the directive set by the fuzzer input.
#[derive(Clone)]
struct Scripted(Arc<Mutex<Directive>>);

impl ControlPlane for Scripted {
    fn receive(&mut self, _now_us: u64, _group: usize, _path: Path, _datagram: &[u8]) {}

    fn poll(
        &mut self,
        _now_us: u64,
        _group: usize,
        _report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        PeerIndex::all().for_each(|peer| emit(Path::Link(Link::First), peer, b"heartbeat"));
        *self.0.lock().expect("the lock is used by only one thread")
    }

    fn next_deadline_us(&self) -> Option<u64> {
        None
    }
}

struct World {
    built: Workers<MemoryNic, Scripted>,
    lan: Wire,
    link: Wire,
    link_over_ipv6: bool,
    /// The nonce counter of each peer.
    nonces: [Nonces; 2],
    directive: Scripted,
    now_us: u64,
    epoch: u64,
    /// The next link frame sequence number of each peer.
    sequences: [u64; 2],
    /// The timestamp of the peers' latest batch.
    time_us: u64,
    /// The segments sent on the LAN, starting at the IP header.
    sent: Vec<Vec<u8>>,
    /// Whether a raw frame was injected on the LAN. A malformed one may be forwarded unchanged.
    had_raw: bool,
}

fn protection() -> Protection {
    Protection::Sealed(KeyRing::single("fuzz", b"not one"))
}

impl World {
    fn new(link_over_ipv6: bool) -> World {
        let mut config = forwarding::config().with(|it| it.shards = 2);
        config.services.extend([
            ServiceSettings::new("echo", 7, ServiceKind::Echo),
            ServiceSettings::new("discard", 9, ServiceKind::Discard),
            ServiceSettings::new("late", LATE_PORT, ServiceKind::Relay { pool: 1 })
                .with(|it| it.cookies_above = 0),
        ]);
        let port = |address: Ipv4Addr, peers: [Ipv4Addr; 2]| {
            NetworkConfig::new(
                AddressConfig { address: address.into(), prefix_len: 24, gateway: None },
                peers,
            )
        };
        let mut lan = port(LAN, LAN_PEERS);
        lan.addresses.push(AddressConfig { address: LAN_V6.into(), prefix_len: 64, gateway: None });
        let idle = Idle {
            strategy: IdleStrategy::Spin,
            spin_polls: 0,
            yield_polls: 0,
            sleep_us: 0,
            coalesce_us: 0,
        };
        let node = WorkerConfig {
            incarnation: US,
            ingress: Ingress::Switch,
            lan,
            links: [match link_over_ipv6 {
                true => NetworkConfig::new(
                    AddressConfig { address: LINK_V6.into(), prefix_len: 64, gateway: None },
                    LINK_PEERS_V6,
                ),
                false => port(LINK, LINK_PEERS),
            }]
            .into_iter()
            .collect(),
            control_port: CONTROL_PORT,
            commit: ConfirmLimits::default(),
            protection: protection(),
            detection_timeout_us: 50_000,
            idle,
            pending_log_bytes: 0,
            acceptor: Arc::default(),
            flow_cache: None,
            burst_size: worker::nic::BURST,
            transfer_bytes_per_second: 1 << 20,
            queue_frames: WorkerConfig::DEFAULT_QUEUE_FRAMES,
            gate_frames: 64,
            vmac: VMAC,
            split: worker::Split::Hash,
            groups: vec![worker::GroupConfig {
                shard: config.build().expect("the settings should be valid"),
                content: Arc::new(Content::default()),
                checks: Arc::default(),
            }],
        };
        let (lan_nic, lan) = MemoryNic::new(LAN_MAC, MTU);
        let (link_nic, link) = MemoryNic::new(LINK_MAC, MTU);
        let directive = Scripted(Arc::new(Mutex::new(Directive::SPARE)));
        let shares = vec![Shares {
            lan: lan_nic,
            further: Vec::new(),
            links: [link_nic].into_iter().collect(),
        }];
        let built =
            build(node, shares, directive.clone()).expect("the worker configuration is valid");
        let (now_us, epoch, sequences, time_us) = (1_000, 1, [0; 2], 1);
        World {
            built,
            lan,
            link,
            link_over_ipv6,
            nonces: Default::default(),
            directive,
            now_us,
            epoch,
            sequences,
            time_us,
            sent: Vec::new(),
            had_raw: false,
        }
    }

    fn act(&mut self, action: &Action, input: &mut Unstructured<'_>) {
        match action.kind % 16 {
            0 => self.raw(action, input),
            1 => self.arp(action),
            2 | 3 => self.lan.deliver(segment(action)),
            4 => self.session(action),
            5 => self.set_directive(action),
            6 => self.now_us += u64::from(action.b) << (action.a & 7),
            7 => self.resolve(),
            8 => self.now_us += 10,
            9 => self.neighbor(action),
            10 => self.icmp_error(action),
            11 => self.other_icmpv6(action),
            12 => self.connect(action),
            13 | 14 => self.reply(action),
            _ => self.idle(action),
        }
        self.run_iteration();
        self.built.workers[0].groups()[0]
            .shards()
            .for_each(|shard| assert_eq!(shard.check(), Ok(())));
    }

    fn deliver(&self, segment: &Segment) {
        let ethertype = if segment.to.addr.is_ipv4() { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 };
        self.lan.deliver(frame_to(VMAC, ethertype, &segment.to_bytes()));
    }

    /// Sends the SYN of the forwarded client `a`. `b` selects late binding.
    fn connect(&self, action: &Action) {
        let mut syn = forwarding::syn(action.a);
        if action.b & 1 == 1 {
            syn.to.port = LATE_PORT;
        }
        self.deliver(&syn);
    }

    /// Replies as a client or backend to one of the last segments sent. `a` holds the flags, `b` selects the segment
    /// and the length, and `c` offsets the sequence and ACK numbers.
    fn reply(&mut self, action: &Action) {
        let Some(sent) = self.sent.iter().nth_back(usize::from(action.b & 7)) else { return };
        let Ok(sent) = Parsed::parse(sent, Checksums::Trusted) else { return };
        let mut endpoints =
            [(sent.flow.local, sent.ack), (sent.flow.remote, sent.seq + sent.len_seq())];
        // On a direct connection, only the client's packets pass through the node.
        if sent.flow.local.addr == VIP.into() {
            endpoints.reverse();
        }
        let [(from, seq), (to, ack)] = endpoints;
        let offset = action.c.to_le_bytes().map(|offset| i32::from(offset as i8).pow(3) as u32);
        self.deliver(&Segment {
            from,
            to,
            seq: seq + offset[0],
            ack: ack + (offset[1] << 8),
            flags: Flags(action.a),
            window: 1000,
            options: Options { mss: Flags(action.a).syn().then_some(MTU), ..Options::default() },
            payload: vec![1; usize::from(action.b >> 8)],
        });
    }

    /// Sends the backend command in `a`, if any, then runs enough iterations of `b` microseconds for the worker to
    /// process it and to check idle connections.
    fn idle(&mut self, action: &Action) {
        if action.a & 0x80 != 0 {
            let (response, _) = crossbeam::channel::bounded(1);
            let _full = self.built.queries[0]
                .try_send(Query::Backend(forwarding::backend_command(action.a), response));
        }
        for _ in 0..64 {
            self.now_us += u64::from(action.b);
            self.run_iteration();
        }
    }

    /// Delivers a frame of raw input bytes. `a` selects which lengths, checksums and addresses to fix.
    fn raw(&mut self, action: &Action, input: &mut Unstructured<'_>) {
        let len = usize::from(action.b) % 200;
        let mut frame = input.bytes(len.min(input.len())).unwrap_or_default().to_vec();
        let bit = |n: u32| action.a >> n & 1 == 1;
        let on_link = bit(0);
        self.had_raw |= !on_link;
        if frame.len() > ethernet::HEADER_LEN + ipv4::HEADER_LEN {
            if bit(1) {
                let mac = if on_link { LINK_MAC } else { [LAN_MAC, VMAC][usize::from(bit(2))] };
                let ethertype = match (bit(6), bit(3)) {
                    (true, _) => ETHERTYPE_IPV6,
                    (false, true) => ETHERTYPE_IPV4,
                    (false, false) => ETHERTYPE_ARP,
                };
                let header = Header { destination: mac, source: CLIENT_MAC, ethertype };
                frame[..ethernet::HEADER_LEN].copy_from_slice(&header.to_bytes());
            }
            let packet = &mut frame[ethernet::HEADER_LEN..];
            if bit(4) && bit(6) && packet.len() >= ipv6::HEADER_LEN {
                packet[0] = 0x60;
                packet[8..24].copy_from_slice(&CLIENT_V6.octets());
                let ours = [LAN_V6, VIP_V6][usize::from(bit(2))];
                packet[24..40].copy_from_slice(&ours.octets());
            } else if bit(4) {
                let ours = if on_link { LINK } else { [LAN, VIP][usize::from(bit(2))] };
                packet[12..16].copy_from_slice(&CLIENT.octets());
                packet[16..20].copy_from_slice(&ours.octets());
            }
            if bit(5) {
                packets::fix(packet);
            }
        }
        let wire = if on_link { &self.link } else { &self.lan };
        wire.deliver(frame);
    }

    fn arp(&mut self, action: &Action) {
        let target = [VIP, LAN, LINK, CLIENT][usize::from(action.b & 3)];
        let sender = [CLIENT, VIP, LINK_PEERS[0], LAN][usize::from(action.b >> 2 & 3)];
        let request = arp::Packet::request(CLIENT_MAC, sender, target);
        let packet = if action.a & 1 == 0 { request } else { request.reply(CLIENT_MAC) };
        let frame = frame_to(Mac::BROADCAST, ETHERTYPE_ARP, &packet.to_bytes());
        if action.a & 2 == 0 { self.lan.deliver(frame) } else { self.link.deliver(frame) }
    }

    /// Delivers a neighbor solicitation or advertisement. `b` selects the addresses, and `a` the type and flags.
    fn neighbor(&mut self, action: &Action) {
        let bit = |n: u32| action.a >> n & 1 == 1;
        let own = ipv6::link_local(LAN_MAC);
        let target = [VIP_V6, LAN_V6, CLIENT_V6, own][usize::from(action.b & 3)];
        let none = Ipv6Addr::UNSPECIFIED;
        let source = [CLIENT_V6, none, VIP_V6, LAN_V6][usize::from(action.b >> 2 & 3)];
        let group = if bit(0) { ipv6::solicited_node(target.into()) } else { ipv6::ALL_NODES };
        let to = [group, LAN_V6, VIP_V6, target][usize::from(action.b >> 4 & 3)];
        let mut packet = if bit(0) {
            let source_mac = Some(CLIENT_MAC);
            ndp::Solicitation { source, target, source_mac }.to_bytes(to).to_vec()
        } else {
            let (target_mac, solicited, replaces) = (Some(CLIENT_MAC), bit(1), bit(2));
            ndp::Advertisement { target, target_mac, solicited, replaces }.to_bytes(to).to_vec()
        };
        // Optionally drop the link-layer address option, as in duplicate address detection.
        packet.truncate(packet.len() - if bit(3) { 8 } else { 0 });
        if bit(4) {
            let index = usize::from(action.c) % packet.len();
            packet[index] ^= (action.c >> 8) as u8;
        }
        packets::fix(&mut packet);
        let wire = if bit(5) { &self.link } else { &self.lan };
        wire.deliver(frame_to(mac_of(to), ETHERTYPE_IPV6, &packet));
    }

    /// Delivers an ICMP error about the last segment sent. `a` selects the type and code, `b` the length and corruption
    /// of the quoted packet, and `c` the MTU.
    fn icmp_error(&mut self, action: &Action) {
        let Some(sent) = self.sent.last() else { return };
        let is_ipv6 = sent[0] >> 4 == 6;
        let kinds = if is_ipv6 { [1, 2, 3, 4] } else { [3, 3, 11, 12] };
        let mut message = vec![kinds[usize::from(action.a & 3)], action.a >> 2 & 15, 0, 0, 0, 0];
        message.extend(action.c.to_be_bytes());
        message.extend(&sent[..sent.len().min(28 + usize::from(action.b & 0x3f))]);
        if action.b & 0x40 != 0 {
            let index = usize::from(action.b >> 7) % message.len();
            message[index] ^= 1 << (action.a >> 5);
        }
        let (ethertype, header) = if is_ipv6 {
            let header = ipv6::Header { source: ROUTER_V6, ..icmpv6_header(VIP_V6) };
            (ETHERTYPE_IPV6, header.to_bytes(message.len() as u16).to_vec())
        } else {
            let (source, destination, protocol) = (ROUTER, VIP, ipv4::PROTOCOL_ICMP);
            let header = ipv4::Header { source, destination, protocol, ttl: 64 };
            (ETHERTYPE_IPV4, header.to_bytes(message.len() as u16).to_vec())
        };
        let mut packet = [header, message].concat();
        packets::fix(&mut packet);
        self.lan.deliver(frame_to(VMAC, ethertype, &packet));
    }

    /// Delivers an ICMPv6 message other than a neighbor solicitation or advertisement. `a` selects the type, and the
    /// body is `b` bytes with the value `c`.
    fn other_icmpv6(&mut self, action: &Action) {
        // The types are echo request, MLD query and reports, router solicitation and advertisement, and redirect.
        let kinds = [128, 130, 131, 143, 133, 134, 137, action.c as u8];
        let to = [ipv6::ALL_NODES, VIP_V6, LAN_V6, CLIENT_V6][usize::from(action.a >> 3 & 3)];
        let mut message = vec![kinds[usize::from(action.a & 7)], 0, 0, 0];
        message.resize(4 + usize::from(action.b & 0x3f), action.c as u8);
        let hop_limit = [64, 1, 255, 255][usize::from(action.a >> 5 & 3)];
        let source = if action.a >> 7 == 1 { ROUTER_V6 } else { CLIENT_V6 };
        let header = ipv6::Header { source, hop_limit, ..icmpv6_header(to) };
        let mut packet = [&header.to_bytes(message.len() as u16)[..], &message].concat();
        packets::fix(&mut packet);
        self.lan.deliver(frame_to(mac_of(to), ETHERTYPE_IPV6, &packet));
    }

    /// Delivers ARP replies and neighbor advertisements for the client and the link peers.
    fn resolve(&mut self) {
        let (target, target_mac) = (CLIENT_V6, Some(CLIENT_MAC));
        let advert = ndp::Advertisement { target, target_mac, solicited: true, replaces: true };
        self.lan.deliver(frame_to(LAN_MAC, ETHERTYPE_IPV6, &advert.to_bytes(LAN_V6)));
        for target in LINK_PEERS_V6 {
            let advert = ndp::Advertisement { target, ..advert };
            self.link.deliver(frame_to(LINK_MAC, ETHERTYPE_IPV6, &advert.to_bytes(LINK_V6)));
        }
        for (wire, mac, from, to) in [
            (&self.lan, LAN_MAC, CLIENT, LAN),
            (&self.link, LINK_MAC, LINK_PEERS[0], LINK),
            (&self.link, LINK_MAC, LINK_PEERS[1], LINK),
        ] {
            let reply = arp::Packet::request(mac, to, from).reply(CLIENT_MAC);
            wire.deliver(frame_to(mac, ETHERTYPE_ARP, &reply.to_bytes()));
        }
    }

    /// Delivers a datagram from a link peer: the next batch, a confirmation, or a malformed variant of either.
    fn session(&mut self, action: &Action) {
        let epoch = Epoch(self.epoch);
        let (peer, number) = (usize::from(action.b >> 15), u64::from(action.b & 0x7fff));
        let address = Address { channel: 0, epoch, sender: PEERS[peer], receiver: US };
        let payload = self.batch(action);
        let bit = |n: u32| action.a >> n & 1 == 1;
        let confirm =
            bit(0).then(|| Confirm { next: number, credit: 1000, gaps: Default::default() });
        let sequence = if bit(1) { number } else { self.sequences[peer] };
        let data = Data { sequence, batch_end: !bit(2), payload: &payload };
        let data = (confirm.is_none() || bit(3)).then_some(data);
        self.sequences[peer] += u64::from(data.is_some() && !bit(1));
        let mut datagram = frame::encode(&address, confirm.as_ref(), data.as_ref()).to_vec();
        datagram.extend_from_slice(data.map_or(&[], |data| data.payload));
        let mut sealer = Sealer::new(address, &protection());
        let seal = sealer.seal(&mut self.nonces[peer], &mut datagram);
        datagram.extend_from_slice(&seal);
        let ports = (7401, CONTROL_PORT + 1);
        let (ethertype, mut packet) = if self.link_over_ipv6 {
            let (source, protocol) = (LINK_PEERS_V6[peer], ipv6::PROTOCOL_UDP);
            let ip = ipv6::Header { source, protocol, ..icmpv6_header(LINK_V6) };
            let mut packet = vec![0; ipv6::HEADER_LEN + udp::HEADER_LEN];
            udp::emit_ipv6(&ip, ports, &[&datagram], &mut packet);
            (ETHERTYPE_IPV6, packet)
        } else {
            let protocol = ipv4::PROTOCOL_UDP;
            let source = LINK_PEERS[peer];
            let ip = ipv4::Header { source, destination: LINK, protocol, ttl: 64 };
            let mut packet = vec![0; ipv4::HEADER_LEN + udp::HEADER_LEN];
            udp::emit(&ip, ports, &[&datagram], &mut packet);
            (ETHERTYPE_IPV4, packet)
        };
        packet.extend_from_slice(&datagram);
        self.link.deliver(frame_to(LINK_MAC, ethertype, &packet));
    }

    /// Builds a batch with one record for one of the shards.
    fn batch(&mut self, action: &Action) -> Vec<u8> {
        let bit = |n: u32| action.a >> n & 1 == 1;
        self.time_us += u64::from(action.c);
        let mut body = self.time_us.to_le_bytes().to_vec();
        let kind = match action.a >> 4 & 3 {
            0 => RecordKind::Kick,
            1 => RecordKind::Digest,
            3 if action.b & 0x600 == 0x200 => RecordKind::Forwarded,
            3 if action.b & 0x600 == 0x400 => RecordKind::ForwardReports,
            _ => RecordKind::Input,
        };
        let [id, value] = action.c.to_le_bytes();
        if kind == RecordKind::Forwarded {
            body.extend([id & 7, 0, 0, 0, value & 15]);
        } else if kind == RecordKind::ForwardReports {
            body.extend([id & 7, 0, 0, 0].into_iter().chain([value; 25]));
        } else if kind == RecordKind::Input {
            let packet = &segment(action)[ethernet::HEADER_LEN..];
            body.extend_from_slice(&(packet.len() as u16).to_le_bytes());
            body.extend_from_slice(packet);
        }
        if bit(6) {
            body.truncate(usize::from(action.b) % (body.len() + 1));
        }
        if bit(7) && !body.is_empty() {
            let index = usize::from(action.b >> 4) % body.len();
            body[index] ^= action.c as u8 | 1;
        }
        let mut batch = header(action.b & 3, kind, body.len() as u32).to_vec();
        batch.extend_from_slice(&body);
        batch
    }

    fn set_directive(&mut self, action: &Action) {
        self.epoch += u64::from(action.b & 1);
        if action.b & 1 == 1 {
            self.sequences = [0; 2];
        }
        let roles = [
            Role::Spare,
            Role::Backup,
            Role::Primary(GateMode::Open),
            Role::Primary(GateMode::Confirmed),
        ];
        let role = roles[usize::from(action.a & 3)];
        let forward_to = !matches!(role, Role::Primary(_)) && action.b & 32 != 0;
        *self.directive.0.lock().expect("the lock is used by only one thread") = Directive {
            epoch: Epoch(self.epoch),
            role,
            silent: action.a & 4 != 0,
            logs: self.logs(role, action),
            quiesce: u32::from(action.b >> 6),
            forward_to: forward_to.then_some(PeerIndex((action.b >> 1 & 3) as u8)),
            probe_lan: action.b & 64 != 0,
            measure_loss: action.b & 32 != 0,
            ..Directive::SPARE
        };
    }

    /// Returns log sessions with the first peer, the second peer or both. Their settings may be inconsistent.
    fn logs(&self, role: Role, action: &Action) -> [Option<PeerLog>; MAX_PEERS] {
        let bit = |n: u32| action.a >> n & 1 == 1;
        let follows = matches!(role, Role::Backup | Role::Primary(GateMode::Confirmed));
        let (epoch, workers) = (Epoch(self.epoch), 1 + u16::from(action.a >> 6));
        let log = |incarnation, carries_state, counts| PeerLog {
            epoch,
            incarnation,
            workers,
            link: Link::First,
            required: counts,
            carries_state,
            votes: Votes::NONE,
            forward_secret: false,
        };
        let first = log(PEERS[0], bit(4), !bit(4) || bit(5));
        let second = log(PEERS[1], !bit(4), bit(5));
        [follows.then_some(first), bit(3).then_some(second), None]
    }

    fn run_iteration(&mut self) {
        self.now_us += 1;
        self.built.workers[0].run_once(&mut At(self.now_us));
        let directive = *self.directive.0.lock().expect("the lock is used by only one thread");
        while let Some(frame) = self.lan.take() {
            let (header, packet) =
                Header::parse(&frame).expect("the worker sent a malformed frame");
            let forwards = self.built.workers[0].groups()[0]
                .shards()
                .any(|shard| !shard.forwarded().is_empty());
            if !(self.had_raw && forwards && Plain::read(packet).is_some()) {
                validate(&frame);
            }
            if Parsed::parse(packet, Checksums::Trusted).is_ok() {
                self.sent.push(packet.to_vec());
            }
            // A silent node still resolves its peers' addresses, so only the VMAC is checked.
            let may_send = matches!(directive.role, Role::Primary(_)) && !directive.silent;
            assert!(
                may_send || header.source != VMAC,
                "the node sent from the VMAC while not serving"
            );
        }
        while let Some(frame) = self.link.take() {
            validate(&frame);
        }
        while self.built.events.try_recv().is_ok() {}
    }
}

fn frame_to(destination: Mac, ethertype: u16, packet: &[u8]) -> Vec<u8> {
    let header = Header { destination, source: CLIENT_MAC, ethertype };
    [&header.to_bytes()[..], packet].concat()
}

/// Returns the destination MAC address for a local or multicast IPv6 address.
fn mac_of(destination: Ipv6Addr) -> Mac {
    match destination {
        group if group.is_multicast() => Mac::of_group(group),
        VIP_V6 => VMAC,
        _ => LAN_MAC,
    }
}

/// Builds a client's segment. `a` selects the IP version, `b` the ports and sequence number, and `c` the flags.
fn segment(action: &Action) -> Vec<u8> {
    let [flags, low] = action.c.to_le_bytes();
    let (client, vip, ethertype): (Addr, Addr, u16) = match action.a & 1 {
        0 => (CLIENT.into(), VIP.into(), ETHERTYPE_IPV4),
        _ => (CLIENT_V6.into(), VIP_V6.into(), ETHERTYPE_IPV6),
    };
    let ports = if action.b & 0x800 == 0 { [7, 9, 7, 8] } else { forwarding::PORTS };
    let segment = Segment {
        from: Endpoint::new(client, 40_000 + (action.b & 7)),
        to: Endpoint::new(vip, ports[usize::from(action.b >> 3 & 3)]),
        seq: SeqNumber(u32::from(action.b >> 5)),
        ack: SeqNumber(u32::from(low)),
        flags: Flags(flags),
        window: action.b,
        options: Options::default(),
        payload: vec![low; usize::from(low & 15)],
    };
    frame_to(VMAC, ethertype, &segment.to_bytes())
}

/// Asserts that a transmitted frame is well-formed and fits the MTU.
fn validate(frame: &[u8]) {
    assert!(frame.len() <= ethernet::HEADER_LEN + usize::from(MTU), "{} bytes", frame.len());
    let (header, packet) = Header::parse(frame).expect("the worker sent a malformed frame");
    match header.ethertype {
        ETHERTYPE_ARP => assert!(arp::Packet::parse(packet).is_ok()),
        ETHERTYPE_IPV4 => validate_ipv4(packet),
        ETHERTYPE_IPV6 => validate_ipv6(packet),
        other => panic!("unexpected EtherType {other:#06x}"),
    }
}

fn validate_ipv4(packet: &[u8]) {
    let ip = ipv4::Packet::parse(packet, Checksums::Verify)
        .expect("the worker sent a malformed IPv4 packet");
    match ip.header.protocol {
        ipv4::PROTOCOL_TCP => assert!(Parsed::parse(packet, Checksums::Verify).is_ok()),
        ipv4::PROTOCOL_UDP => assert!(udp::Datagram::parse(&ip, Checksums::Verify).is_ok()),
        _ => assert_eq!(checksum::checksum(ip.payload), 0),
    }
}

fn validate_ipv6(packet: &[u8]) {
    let ip = ipv6::Packet::parse(packet).expect("the worker sent a malformed IPv6 packet");
    match ip.header.protocol {
        ipv6::PROTOCOL_TCP => assert!(Parsed::parse(packet, Checksums::Verify).is_ok()),
        ipv6::PROTOCOL_UDP => assert!(udp::Datagram::parse_ipv6(&ip, Checksums::Verify).is_ok()),
        _ => {
            let (kind, _, _) = icmpv6::message(&ip, Checksums::Verify)
                .expect("the worker sent a malformed ICMPv6 message");
            let is_ours = [VIP_V6, LAN_V6].contains(&ip.header.source);
            assert!(
                !(icmpv6::is_error(kind) && is_ours),
                "a node may forward ICMPv6 errors but must not originate them"
            );
            if [icmpv6::NEIGHBOR_SOLICITATION, icmpv6::NEIGHBOR_ADVERTISEMENT].contains(&kind) {
                assert!(ndp::Message::parse(&ip, Checksums::Trusted).is_ok());
            }
        }
    }
}
