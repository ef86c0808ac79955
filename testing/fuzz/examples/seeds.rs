//! Generates the checked-in corpora with the project's own encoders. Run `cargo run -p fuzz --example seeds` whenever a
//! format changes. Existing files from fuzzer findings are kept.

use std::fs;
use std::io;
use std::net::Ipv6Addr;
use std::path::Path;

use contract::{Address, Epoch, Incarnation, KeyRing};
use controlplane::message::{Body, ManifestKind, Message};
use controlplane::{NodeId, NodeName};
use engine::addr::{Addr, Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::settings::ProxyHeader;
use engine::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, Header, Mac};
use engine::wire::offsets::Offsets;
use engine::wire::proxy;
use engine::wire::tcp::{Flags, Options, Timestamps};
use engine::wire::{arp, icmpv6, ipv4, ipv6, mld, ndp, tcp, udp};
use fuzz::engine::action::{Action, Kind};
use fuzz::forwarding::{CLIENT, CLIENT_V6, VIP, VIP_V6};
use fuzz::packets::{Segment, fix, icmpv6_header};
use fuzz::{link, node, snapshot};
use replication::RecordKind;
use replication::frame::{self, Confirm, Data, Gap};
use replication::record::header;

fn main() -> io::Result<()> {
    frames()?;
    frames_over_ipv6()?;
    options()?;
    translations()?;
    first_bytes()?;
    engine()?;
    snapshots()?;
    batches()?;
    links()?;
    configs()?;
    admin()?;
    control()?;
    http()?;
    tls_records()?;
    tunnel()?;
    chains()?;
    nodes()
}

fn record(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

fn tunnel() -> io::Result<()> {
    let fragment = |number: u16, total: u16, offset: u16, len: u16| {
        let header = [0x0111, number, total, offset, len].map(u16::to_be_bytes);
        [header.as_flattened(), &vec![7; len.into()]].concat()
    };
    let [whole, first, last] =
        [fragment(1024, 9, 0, 9), fragment(1, 1030, 0, 1024), fragment(1, 1030, 1024, 6)];
    write_seed("tunnel", "interleaved", &[&record(&last), &record(&whole), &record(&first)])?;
    write_seed("tunnel", "merged", &[&record(&[first, last, whole].concat())])
}

fn chains() -> io::Result<()> {
    use handshake::testing::{CA, CLIENT, CLIENT_EXPIRED, CLIENT_SELF_SIGNED, ECDSA, chain};
    let records = |pem| chain(pem).iter().flat_map(|der| record(der)).collect::<Vec<_>>();
    for (name, trusted, sent) in [
        ("client", CA, CLIENT),
        ("expired", CA, CLIENT_EXPIRED),
        ("intermediate", CA, ECDSA),
        ("pinned", CLIENT_SELF_SIGNED, CLIENT_SELF_SIGNED),
    ] {
        write_seed("chain", name, &[&[1], &records(trusted), &records(sent)])?;
    }
    Ok(())
}

fn tls_records() -> io::Result<()> {
    for (name, actions) in fuzz::tls_records::seeds() {
        for suite in 0..6 {
            write_seed("tls_records", &format!("{name}-{suite}"), &[&[suite], &actions])?;
        }
    }
    Ok(())
}

/// Writes seeds for the first bytes from a relay's client. The leading byte selects where the input is split.
fn first_bytes() -> io::Result<()> {
    let endpoint = |last, port| Endpoint::new(Addr::from_ipv4_octets([10, 77, 0, last]), port);
    let flow = Flow { local: endpoint(100, 443), remote: endpoint(9, 40_000) };
    let name = b"api.example.org";
    let number = |number: usize| (number as u16).to_be_bytes();
    let entry = [&number(name.len() + 3)[..], &[0], &number(name.len()), name].concat();
    let extensions = [&number(0)[..], &number(entry.len()), &entry].concat();
    let head = [&[3, 3][..], &[7; 32], &[0, 0, 2, 19, 1, 1, 0], &number(extensions.len())].concat();
    let body = [head, extensions].concat();
    let message = [&[1, 0][..], &number(body.len()), &body].concat();
    let record = |part: &[u8]| [&[22, 3, 1][..], &number(part.len()), part].concat();
    let (first, second) = message.split_at(40);
    write_seed("first_bytes", "proxy-v1", &[&[128], &proxy::header(ProxyHeader::V1, &flow)])?;
    write_seed("first_bytes", "proxy-v2", &[&[128], &proxy::header(ProxyHeader::V2, &flow)])?;
    write_seed("first_bytes", "hello", &[&[128], &record(&message)])?;
    write_seed("first_bytes", "hello-in-two", &[&[64], &record(first), &record(second)])
}

fn write_seed(target: &str, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    fs::create_dir_all(&directory)?;
    fs::write(directory.join(name), parts.concat())
}

fn segment(flags: Flags, options: Options, payload: &[u8]) -> Vec<u8> {
    segment_between([CLIENT, VIP].map(Addr::from), flags, options, payload)
}

fn segment_between(
    [from, to]: [Addr; 2],
    flags: Flags,
    options: Options,
    payload: &[u8],
) -> Vec<u8> {
    let segment = Segment {
        from: Endpoint::new(from, 40_000),
        to: Endpoint::new(to, 80),
        seq: SeqNumber(1),
        ack: SeqNumber(2),
        flags,
        window: 65_535,
        options,
        payload: payload.to_vec(),
    };
    segment.to_bytes()
}

fn syn_options() -> Options {
    Options {
        mss: Some(1460),
        window_scale: Some(7),
        sack_permitted: true,
        timestamps: Some(Timestamps { value: 1, echo: 0 }),
        ..Options::default()
    }
}

fn sack_options() -> Options {
    let sack = [(SeqNumber(10), SeqNumber(20)), (SeqNumber(30), SeqNumber(40))];
    Options { sack: sack.into_iter().collect(), ..Options::default() }
}

fn frames() -> io::Result<()> {
    let (local_mac, remote_mac) = (Mac([2, 0, 0, 0, 0, 1]), Mac([2, 0, 0, 0, 0, 9]));
    let ethernet =
        |ethertype| Header { destination: local_mac, source: remote_mac, ethertype }.to_bytes();
    let request = arp::Packet::request(remote_mac, CLIENT, VIP);
    write_seed("frame", "arp", &[&[0], &ethernet(ETHERTYPE_ARP), &request.to_bytes()])?;
    let ip = |protocol| ipv4::Header {
        source: CLIENT,
        destination: [10, 77, 0, 1].into(),
        protocol,
        ttl: 64,
    };
    let mut datagram = vec![0; ipv4::HEADER_LEN + udp::HEADER_LEN];
    udp::emit(&ip(ipv4::PROTOCOL_UDP), (7400, 7401), &[b"hello"], &mut datagram);
    write_seed("frame", "udp", &[&[0], &ethernet(ETHERTYPE_IPV4), &datagram, b"hello"])?;
    let mut echo = ip(ipv4::PROTOCOL_ICMP).to_bytes(12).to_vec();
    echo.extend_from_slice(&[8, 0, 0, 0, 0, 7, 0, 9, 1, 2, 3, 4]);
    fix(&mut echo);
    write_seed("frame", "icmp", &[&[1], &ethernet(ETHERTYPE_IPV4), &echo])?;
    let syn = segment(Flags::SYN, syn_options(), b"");
    write_seed("frame", "syn", &[&[1], &ethernet(ETHERTYPE_IPV4), &syn, &[0; 6]])?;
    let data = segment(Flags::ACK | Flags::PSH, sack_options(), b"some bytes");
    write_seed("frame", "data", &[&[0], &ethernet(ETHERTYPE_IPV4), &data])?;
    // A router's ICMP error about a segment that the node has sent.
    let sent =
        segment_between([VIP, CLIENT].map(Addr::from), Flags::ACK, Options::default(), &[0; 8]);
    let mut error = ip(ipv4::PROTOCOL_ICMP).to_bytes(8 + sent.len() as u16).to_vec();
    error.extend([3, 4, 0, 0, 0, 0, 5, 0]);
    error.extend(&sent);
    fix(&mut error);
    write_seed("frame", "icmp-error", &[&[1], &ethernet(ETHERTYPE_IPV4), &error])
}

fn icmpv6_packet(source: Ipv6Addr, hop_limit: u8, message: &[u8]) -> Vec<u8> {
    let header = ipv6::Header { source, hop_limit, ..icmpv6_header(VIP_V6) };
    let mut packet = [&header.to_bytes(message.len() as u16)[..], message].concat();
    fix(&mut packet);
    packet
}

/// Returns `packet` with an extension header of type `kind` inserted before its payload.
fn with_extension_header(packet: &[u8], kind: u8, body: &[u8]) -> Vec<u8> {
    let (header, rest) = packet.split_at(ipv6::HEADER_LEN);
    let mut packet = [header, &[header[6]], body, rest].concat();
    packet[6] = kind;
    fix(&mut packet);
    packet
}

fn frames_over_ipv6() -> io::Result<()> {
    let (local_mac, remote_mac) = (Mac([2, 0, 0, 0, 0, 1]), Mac([2, 0, 0, 0, 0, 9]));
    let ethernet =
        Header { destination: local_mac, source: remote_mac, ethertype: ETHERTYPE_IPV6 }.to_bytes();
    let write_seed =
        |name: &str, packet: &[u8]| write_seed("frame", name, &[&[1], &ethernet, packet]);
    let addresses = [CLIENT_V6, VIP_V6].map(Addr::from);
    let syn = segment_between(addresses, Flags::SYN, syn_options(), b"");
    write_seed("syn-ipv6", &syn)?;
    for (name, kind, body) in [
        ("options-ipv6", ipv6::DESTINATION_OPTIONS, [0, 1, 4, 0, 0, 0, 0]),
        ("hop-by-hop-ipv6", ipv6::HOP_BY_HOP, [0, 5, 2, 0, 0, 1, 0]),
        ("routing-ipv6", ipv6::ROUTING, [0, 0, 0, 0, 0, 0, 0]),
        ("atomic-fragment-ipv6", ipv6::FRAGMENT, [0, 0, 0, 0, 0, 0, 7]),
    ] {
        write_seed(name, &with_extension_header(&syn, kind, &body))?;
    }
    let group = ipv6::solicited_node(VIP_V6.into());
    let solicitation =
        ndp::Solicitation { source: CLIENT_V6, target: VIP_V6, source_mac: Some(remote_mac) };
    write_seed("solicitation", &solicitation.to_bytes(group))?;
    let (target, target_mac) = (CLIENT_V6, Some(remote_mac));
    let advert = ndp::Advertisement { target, target_mac, solicited: true, replaces: true };
    write_seed("advertisement", &advert.to_bytes(VIP_V6))?;
    let mut report = [0; mld::MAX_PACKET_LEN];
    let len = mld::report(CLIENT_V6, &[group], &mut report);
    write_seed("listener-report", &report[..len])?;
    let router = "fe80::1".parse().expect("the address literal is valid");
    let query = [&[icmpv6::MULTICAST_LISTENER_QUERY][..], &[0; 27]].concat();
    write_seed("listener-query", &icmpv6_packet(router, 1, &query))?;
    let echo = [icmpv6::ECHO_REQUEST, 0, 0, 0, 0, 7, 0, 9, 1, 2, 3];
    write_seed("echo-ipv6", &icmpv6_packet(CLIENT_V6, 64, &echo))?;
    let sent =
        segment_between([VIP_V6, CLIENT_V6].map(Addr::from), Flags::ACK, Options::default(), b"");
    for (name, kind, code) in
        [("too-big", 2, 0), ("unreachable", 1, 4), ("exceeded", 3, 0), ("problem", 4, 1)]
    {
        let message = [&[kind, code, 0, 0, 0, 0, 5, 0x14][..], &sent].concat();
        write_seed(name, &icmpv6_packet(router, 64, &message))?;
    }
    let ip = ipv6::Header { protocol: ipv6::PROTOCOL_UDP, ..icmpv6_header(VIP_V6) };
    let mut datagram = vec![0; ipv6::HEADER_LEN + udp::HEADER_LEN];
    udp::emit_ipv6(&ip, (7400, 7401), &[b"hello"], &mut datagram);
    write_seed("udp-ipv6", &[&datagram[..], b"hello"].concat())
}

fn options() -> io::Result<()> {
    for (name, options) in [("syn", syn_options()), ("sack", sack_options())] {
        let mut bytes = [0; 40];
        let len = options.emit(&mut bytes);
        write_seed("options", name, &[&bytes[..len]])?;
    }
    write_seed("options", "unknown", &[&[1, 254, 4, 9, 9, 2, 4, 5, 0xb4, 0]])
}

fn translations() -> io::Result<()> {
    let offsets = Offsets {
        seq: [100, u32::MAX - 999],
        clock: [7, 70],
        last_clock: [5_000, 9_000],
        handshake_ms: 50,
        sender_scale: [7, 9],
        receiver_scale: [10, 7],
    };
    let words = offsets.to_words().map(u64::to_le_bytes).concat();
    let write = |name, side: u8, packet: &[u8]| {
        let segment = &packet[ipv4::HEADER_LEN..];
        write_seed("translation", name, &[&words, &[side], &1200_u16.to_be_bytes(), segment])
    };

    let timestamps = Some(Timestamps { value: 6_000, echo: 9_060 });
    let data = segment(Flags::ACK, Options { timestamps, ..Options::default() }, b"odd");
    let mut sack = segment(Flags::ACK, Options { timestamps, ..sack_options() }, b"");
    write("syn", 1, &segment(Flags::SYN, syn_options(), b""))?;
    write("data", 0, &data)?;
    write("sack", 1, &sack)?;

    // Moving the first NOP to the end puts every option at an odd offset.
    sack[ipv4::HEADER_LEN + tcp::HEADER_LEN..].rotate_left(1);
    write("unaligned", 0, &sack)
}

fn bytes_of(actions: &[Action]) -> Vec<u8> {
    actions.iter().flat_map(|action| action.to_bytes()).collect()
}

/// Returns the actions for a complete connection: the handshake, data, and both FINs.
fn lifecycle(peer: u8) -> Vec<Action> {
    vec![
        Action { a: 0b1111, b: 7, d: 1460, ..Action::of(Kind::Syn, peer) },
        Action::of(Kind::Acknowledge, peer),
        Action { d: 190, ..Action::of(Kind::Data, peer) },
        Action::of(Kind::Acknowledge, peer),
        Action { a: 1, d: 50, ..Action::of(Kind::Wait, peer) },
        Action { d: 1400, ..Action::of(Kind::Data, peer) },
        Action { a: 1, ..Action::of(Kind::Close, peer) },
        Action::of(Kind::Acknowledge, peer),
        Action { a: 3, ..Action::of(Kind::Deadline, peer) },
    ]
}

fn engine() -> io::Result<()> {
    for (peer, name) in (0..).zip(["echo", "discard", "stream", "requested", "http"]) {
        write_seed("engine", name, &[&[0], &bytes_of(&lifecycle(peer))])?;
    }
    write_seed("engine", "echo-ipv6", &[&[0], &bytes_of(&lifecycle(6))])?;
    let path_mtu = [
        Action { a: 0b111, b: 7, d: 1440, ..Action::of(Kind::Syn, 8) },
        Action::of(Kind::Acknowledge, 8),
        Action { a: 2, c: 100, ..Action::of(Kind::Icmp, 8) },
        Action { a: 3, c: 1280, ..Action::of(Kind::Icmp, 8) },
        Action::of(Kind::Acknowledge, 8),
        Action { a: 0, ..Action::of(Kind::Connect, 1) },
        Action { a: 1, b: 1, ..Action::of(Kind::Icmp, 1) },
        Action { a: 0, b: 1, ..Action::of(Kind::Icmp, 1) },
    ];
    write_seed("engine", "icmp", &[&[0], &bytes_of(&path_mtu)])?;
    write_seed("engine", "plain", &[&[0b111], &bytes_of(&lifecycle(2))])?;
    write_seed("engine", "scarce", &[&[0b1100_1000], &bytes_of(&snapshot::setup_actions())])?;
    let program = Action { a: 0b1_1111, ..Action::of(Kind::Program, 0) };
    write_seed("engine", "program", &[&[0], &bytes_of(&[program]), &bytes_of(&lifecycle(5))])?;
    let lossy = [
        Action { a: 0b111, b: 7, d: 1000, ..Action::of(Kind::Syn, 2) },
        Action::of(Kind::Acknowledge, 2),
        Action { a: 1, b: 60, d: 1000, ..Action::of(Kind::Acknowledge, 2) },
        Action { a: 2, b: 180, d: 1000, ..Action::of(Kind::Acknowledge, 2) },
        Action { a: 5, ..Action::of(Kind::Deadline, 2) },
        Action { a: 5, d: 1000, ..Action::of(Kind::Acknowledge, 2) },
        Action { a: 9, ..Action::of(Kind::Deadline, 2) },
        Action::of(Kind::Kick, 0),
        Action::of(Kind::Snapshot, 0),
        Action::of(Kind::Acknowledge, 2),
    ];
    write_seed("engine", "lossy", &[&[0], &bytes_of(&lossy)])?;
    let active = [
        Action { a: 2, ..Action::of(Kind::Connect, 0) },
        Action { a: 0b1000_1111, b: 3, d: 1460, ..Action::of(Kind::Syn, 0) },
        Action { d: 700, ..Action::of(Kind::Data, 0) },
        Action { a: 0, ..Action::of(Kind::Close, 0) },
    ];
    write_seed("engine", "active", &[&[0], &bytes_of(&active)])?;
    let window = [
        Action { a: 0b111, d: 1460, c: 500, ..Action::of(Kind::Syn, 4) },
        Action { c: 0, ..Action::of(Kind::Acknowledge, 4) },
        Action { d: 190, c: 3, ..Action::of(Kind::Data, 4) },
        Action { a: 4, ..Action::of(Kind::Deadline, 4) },
        Action { c: 1, ..Action::of(Kind::Acknowledge, 4) },
        Action { b: 2, a: 0x19, d: 300, ..Action::of(Kind::Segment, 4) },
        Action::of(Kind::Burst, 0),
        Action { b: 0, a: 0x10, d: 300, ..Action::of(Kind::Segment, 4) },
        Action { b: 3, a: 0x11, d: 600, ..Action::of(Kind::Segment, 4) },
        Action::of(Kind::Burst, 0),
    ];
    write_seed("engine", "window", &[&[0], &bytes_of(&window)])
}

fn snapshots() -> io::Result<()> {
    let after = bytes_of(&lifecycle(3));
    for scenario in 0..8_u8 {
        let change = u16::from(scenario) * 97 + 40;
        let [low, high] = change.to_le_bytes();
        write_seed(
            "snapshot",
            &format!("scenario-{scenario}"),
            &[&[scenario, 1, low, high, 3], &after],
        )?;
    }
    write_seed("snapshot", "encrypted", &[&[snapshot::ENCRYPTED, 0], &fuzz::tls::seed()])?;
    write_seed("snapshot", "forwarded", &[&[snapshot::FORWARDED, 1, 0, 3, 1], &after])?;
    write_seed("snapshot", "mirrored", &[&[snapshot::MIRRORED, 0], &fuzz::standby::seed()])?;
    write_seed("snapshot", "replayed", &[&[snapshot::REPLAYED, 0], &fuzz::replay::seed()])?;
    write_seed("snapshot", "unchanged", &[&[0, 0], &after])
}

fn link_address() -> Address {
    let (sender, receiver) = (Incarnation(2), Incarnation(1));
    Address { channel: 0, epoch: Epoch(1), sender, receiver }
}

fn batches() -> io::Result<()> {
    let mut batch = header(3, RecordKind::Input, 5).to_vec();
    batch.extend_from_slice(b"hello");
    batch.extend_from_slice(&header(1, RecordKind::Kick, 0));
    batch.extend_from_slice(&header(3, RecordKind::Digest, 8));
    batch.extend_from_slice(&[7; 8]);
    write_seed("batch", "records", &[&[0], &batch])?;
    let data = Data { sequence: 4, batch_end: true, payload: &batch };
    let gap = Gap { missing: 1, held: 3 };
    let confirm = Confirm { next: 9, credit: 64, gaps: [gap, gap].into_iter().collect() };
    let both = frame::encode(&link_address(), Some(&confirm), Some(&data));
    write_seed("batch", "frame", &[&[1], &both, &batch])?;
    write_seed(
        "batch",
        "confirmation",
        &[&[2], &frame::encode(&link_address(), Some(&confirm), None)],
    )
}

fn links() -> io::Result<()> {
    let action = |kind, end, a, b| link::Action { kind, endpoint: end, a, b }.to_bytes();
    let exchange = [
        action(0, 0, 700, 5),
        action(0, 0, 40, 6),
        action(2, 0, 0, 0),
        action(3, 0, 1, 63),
        action(4, 1, 1, 0),
        action(6, 1, 9, 0x301),
        action(3, 1, 1, 63),
        action(4, 0, 0, 0),
        action(5, 0, 2000, 0),
        action(3, 0, 1, 63),
        action(9, 1, 0, 0),
        action(4, 1, 0, 0),
        action(7, 1, 31, 0),
    ];
    write_seed("link", "honest", &[&[0], exchange.as_flattened()])?;
    let forged = [
        action(8, 0, 0, 3),
        action(8, 0, 1, 0x0512),
        action(8, 0, 32, 2),
        action(8, 0, 0x1c3, 0x77),
    ];
    write_seed("link", "hostile", &[&[1], exchange.as_flattened(), forged.as_flattened()])
}

const NODE_TOML: &str = r#"[cluster]
name = "lab"
secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"
vip = ["10.77.0.100/24"]
vmac = "02:48:46:00:00:64"
shards = 4
max_connections = 20000
buffer_mib = 256
detection_timeout_ms = 50
heartbeat_ms = 5
control_port = 7400
mtu = 1500
[cluster.tcp]
min_rto_ms = 200
delayed_ack_ms = 40
msl_ms = 1000
[[cluster.service]]
name = "echo"
kind = "echo"
port = 7
nagle = true
congestion = "newreno"
keepalive_s = 60
idle_timeout_s = 600
send_buffer_kib = 64
recv_buffer_kib = 64
backlog = 100
[[cluster.service]]
name = "stream"
kind = "stream"
port = 19
length = "requested"
rate_bps = 1000000
seed = 3
[node]
name = "a"
priority = 100
profile = "af_packet"
cores = [0, 1]
lone_start_ms = 10000
[node.lan]
device = "lan0"
address = "10.77.0.1/24"
gateway = "10.77.0.254"
[node.link]
device = "link0"
address = "10.78.0.1/24"
mtu = 9000
[peer]
name = "b"
lan = "10.77.0.2"
link = "10.78.0.2"
[admin]
socket = "/run/a.sock"
[log]
level = "info,worker=debug"
format = "json"
"#;

fn configs() -> io::Result<()> {
    write_seed("config", "node", &[&[0], NODE_TOML.as_bytes()])?;
    for (name, mode) in [("forwarded", "true"), ("direct", "'direct'")] {
        let relay = format!(
            "[[cluster.service]]\nname = 'db'\nkind = 'relay'\nport = 5432\npool = 'db'\n\
             [[cluster.pool]]\nname = 'db'\nforward = {mode}\n\
             backend = [{{ name = 'one', address = '10.77.0.20:5432' }}]\n"
        );
        write_seed("config", name, &[&[0], NODE_TOML.as_bytes(), relay.as_bytes()])?;
    }
    let over_ipv6 = [("10.77.0.", "fd77::"), ("10.78.0.", "fd78::"), ("/24", "/64")]
        .iter()
        .fold(NODE_TOML.to_owned(), |text, (old, new)| text.replace(old, new));
    write_seed("config", "node-ipv6", &[&[0], over_ipv6.as_bytes()])?;
    let profile = "burst_size = 16\n[queues]\npairs = 2\n[idle]\nstrategy = \"sleep\"\nsleep_us = 7\n\
        [timers]\nheartbeat_ms = 5\ndetection_timeout_ms = 50\n[mempool]\ncache = 64\n";
    write_seed("config", "profile", &[&[1], profile.as_bytes()])?;
    write_seed("config", "profile-tap", &[&[3], b"[device.standard]\nmtu = 1400\n"])
}

fn admin() -> io::Result<()> {
    let filter = "dst 10.0.0.0/8 and not (sport >= :80 or state synchronized) service != web";
    write_seed("admin", "filter", &[&[0], filter.as_bytes()])?;
    write_seed(
        "admin",
        "filter-ipv6",
        &[&[0], b"src [fd00::1]:80 || dst fd00::/8 && dport lt 1024"],
    )?;
    for (name, line) in [
        ("conns", "GET /v1/conns?limit=2&filter=state%20established"),
        ("events", "GET /v1/events?after=1&limit=1"),
        ("keys", "POST /v1/keys/reload?force=true"),
        ("latency", "POST /v1/latency/reset"),
        ("status", "GET /v1/status"),
    ] {
        let text = format!("{line} HTTP/1.1\r\nHost: holdfast\r\nContent-Length: 0\r\n\r\n");
        write_seed("admin", name, &[&[1 | 3 << 2], text.as_bytes()])?;
    }
    write_seed("admin", "answer", &[&[2], br#"{"rows":[],"matched":0,"total":2}"#])
}

fn control() -> io::Result<()> {
    let keys = KeyRing::single("fuzz", b"not one");
    let name = NodeName::new("b").expect("the node name is valid");
    let from = NodeId { name, incarnation: Incarnation(10) };
    let chunk =
        Body::ManifestChunk { which: ManifestKind::Config, chunk: 1, chunks: 3, bytes: b"x = 1\n" };
    let request = Body::ManifestRequest { which: ManifestKind::Content, chunk: 2 };
    for (file, body) in [("chunk", chunk), ("request", request)] {
        let message = Message { from, to: Some(Incarnation(1)), seq: 3, sent_us: 9, body };
        let datagram = message.encode(&keys);
        write_seed("control", file, &[&[0], &datagram])?;
        write_seed(
            "control",
            &format!("{file}-unsigned"),
            &[&[1], &datagram[..datagram.len() - 16]],
        )?;
    }
    let heartbeats = |state, view, epoch| [[0x10, 0, state, 0, view, epoch, 100, 4]; 3];
    let pair = [heartbeats(0, 0, 0), heartbeats(3, 0x03, 1), heartbeats(2, 0x13, 2)];
    write_seed("control", "pair", &[&[2], pair.as_flattened().as_flattened()])
}

fn http() -> io::Result<()> {
    let host = "Host: h\r\n";
    let get = format!("GET /a.txt HTTP/1.1\r\n{host}\r\n");
    let range = format!("GET /a.txt HTTP/1.1\r\n{host}Range: bytes=2-4\r\nIf-Range: \"x\"\r\n\r\n");
    let date =
        "If-Modified-Since: Sun, 06 Nov 1994 08:49:37 GMT\r\nIf-None-Match: \"a\", W/\"b\"\r\n";
    let old = format!("HEAD /x%20y/ HTTP/1.0\r\n{date}Connection: keep-alive\r\n\r\n");
    let body = format!("POST / HTTP/1.1\r\n{host}Content-Length: 3\r\n\r\nabc");
    write_seed("http", "pipeline", &[&[6, 3], get.as_bytes(), range.as_bytes(), old.as_bytes()])?;
    write_seed("http", "body", &[&[0, 9], b"\r\n", body.as_bytes()])?;
    write_seed(
        "http",
        "escape",
        &[&[2, 1], b"GET /docs/..%2f../secret HTTP/1.1\r\nHost: h\r\n\r\n"],
    )
}

fn nodes() -> io::Result<()> {
    let action = |kind, a, b, c| node::Action { kind, a, b, c }.to_bytes();
    let serve = [
        action(5, 2, 1, 0),
        action(7, 0, 0, 0),
        action(1, 0, 0, 0),
        action(2, 0, 0, 2),
        action(3, 0, 0x20, 0x0110),
        action(6, 4, 9000, 0),
        action(8, 0, 0, 0),
    ];
    write_seed("node", "serve", &[serve.as_flattened()])?;
    for mode in 0..4 {
        // A RST, the handshake, data in both directions, an idle period, and the close.
        let open = [0x14, 0x12, 0x10].map(|flags| action(13, flags, 0, 0));
        let data =
            [action(13, 0x18, 0x900, 0), action(13, 0x18, 0x900, 0), action(15, 0, 20_000, 0)];
        let close = [0x11, 0x11, 0x10].map(|flags| action(13, flags, 0, 0));
        let lifecycle = [open, data, close].concat();
        write_seed(
            "node",
            &format!("forwarded-{mode}"),
            &[serve.as_flattened(), &action(12, mode, 0, 0), lifecycle.as_flattened()],
        )?;
    }
    // A SYN cookie with data, the backend's SYN-ACK, data in both directions, and the close.
    let bound = [(0x18, 9), (0x12, 0), (0x18, 9), (0x18, 9), (0x11, 0), (0x11, 0), (0x10, 0)]
        .map(|(flags, len)| action(13, flags, len << 8, 0));
    write_seed(
        "node",
        "late-bound",
        &[serve.as_flattened(), &action(12, 0, 1, 0), bound.as_flattened()],
    )?;
    let follow = [
        action(5, 1, 1, 0),
        action(8, 0, 0, 0),
        action(4, 0x20, 0, 2),
        action(4, 0x20, 0x21, 0x0110),
        action(4, 0x00, 0, 1),
        action(7, 0, 0, 0),
        action(5, 2, 1, 0),
        action(8, 0, 0, 0),
    ];
    write_seed("node", "follow", &[follow.as_flattened()])?;
    // The last byte of the input selects IPv6 for the link.
    write_seed("node", "follow-ipv6", &[follow.as_flattened(), &action(8, 0, 0, 1 << 8)])?;
    // A primary with a backup and a joining node. The joining node becomes a backup before the first backup is lost.
    let several = [
        action(5, 0b0000_1011, 1, 0),
        action(7, 0, 0, 0),
        action(2, 0, 0, 2),
        action(4, 1, 1, 0),
        action(4, 1, 0x8001, 0),
        action(5, 0b0010_1011, 0, 0),
        action(3, 0, 0x20, 0x0110),
        action(4, 1, 0x8002, 0),
        action(5, 0b0010_1010, 0, 0),
        action(5, 0b0010_1011, 0, 0),
    ];
    write_seed("node", "several", &[several.as_flattened()])?;
    let neighbors = [
        action(9, 0b0000_0001, 0x0000, 0),
        action(9, 0b0000_1001, 0x0004, 0),
        action(9, 0b0000_0110, 0x0012, 0),
        action(11, 1, 24, 0),
        action(11, 0b0000_1000, 20, 0),
    ];
    write_seed("node", "neighbours", &[serve.as_flattened(), neighbors.as_flattened()])?;
    let errors = [
        action(2, 1, 0, 2),
        action(10, 1, 40, 1300),
        action(10, 0b1_0000, 40, 0),
        action(2, 0, 1, 2),
        action(10, 0b1_0000, 40, 1300),
    ];
    write_seed("node", "icmp-errors", &[serve.as_flattened(), errors.as_flattened()])?;
    let frame = segment(Flags::SYN, syn_options(), b"");
    let len = (frame.len() + 14) as u16;
    let raw = action(0, 0b11_1110, len, 0);
    write_seed("node", "raw", &[serve.as_flattened(), &raw, &[0; 14], &frame])
}
