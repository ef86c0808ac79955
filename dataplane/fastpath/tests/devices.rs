//! Runs the program in the kernel on generated packets, and compares it with the model that the simulator uses, which
//! translates as the node does. These tests require root.

#![allow(clippy::unwrap_used)]

use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::checksum::checksum;
use engine::wire::offsets::Offsets;
use fastpath::{Hook, Program};
use host::Plan;
use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, unshare};
use random::Random;
use worker::flow_cache::{FlowCache, Partition, Progress};

const NORMAL_PATH: i32 = -1;
const REDIRECT: i32 = 7;
const HOPS: u8 = 3;
const RECORDS: u32 = 32;
const DEVICE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 9];
const FOREVER_NS: u64 = 1 << 60;
const PROBE_SEQ: u32 = 0x0102_0304;
const PROBE_ACK: u32 = 0x0506_0708;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Clients are behind a gateway on the uplink, and backends are on its subnet. `other` is not an uplink.
const NETWORK: &str = "
    ip link add uplink up mtu 1400 type veth peer name other; ip link set other up
    ip link add device up type veth peer name node; ip link set node up
    ip address add 10.0.0.1/24 dev uplink; ip address add fd00::1/64 dev uplink nodad
    ip address add 10.9.0.1/24 dev other
    for it in 10.0.0.2 10.0.0.3 fd00::2 fd00::3; do ip neigh add $it lladdr 2:0:0:0:0:1 dev uplink; done
    ip neigh add 10.9.0.3 lladdr 2:0:0:0:0:1 dev other
    ip route add default via 10.0.0.2; ip route add default via fd00::2
    sysctl -qw net.ipv4.conf.device.forwarding=1 net.ipv6.conf.device.forwarding=1";

/// Loads the program in a new network namespace, with a lease.
fn load(now_ns: impl FnOnce() -> u64) -> Program {
    unshare(CloneFlags::CLONE_NEWNET)
        .expect("cannot create a network namespace; run the test as root");
    assert!(Command::new("sh").args(["-ec", NETWORK]).status().unwrap().success());
    let plan = Plan {
        device: "device".into(),
        mac: DEVICE_MAC,
        mtu: 1500,
        vips: ["10.0.0.100", "fd00::100"].map(|vip| vip.parse().unwrap()).into(),
        internal: vec!["254.72.0.1".parse().unwrap()],
        address: "10.0.0.1".parse().unwrap(),
        timeout: Duration::ZERO,
        detects_conflicts: false,
        port: 7400,
        probe_tag: Some(u64::from(PROBE_SEQ) << 32 | u64::from(PROBE_ACK)),
    };
    let mut program =
        Program::load(&plan, if_nametoindex("device").unwrap(), RECORDS, keys(), now_ns).unwrap();
    program.set_uplinks(&[(if_nametoindex("uplink").unwrap(), u32::MAX)].into()).unwrap();
    program.cache().renew_lease(FOREVER_NS);
    program
}

fn keys() -> [u64; 9] {
    let mut random = Random(1);
    std::array::from_fn(|_| random.bits())
}

fn flow(remote: &str, remote_port: u16, local_port: u16) -> Flow {
    let remote: IpAddr = remote.parse().unwrap();
    let local: IpAddr = if remote.is_ipv4() { "10.0.0.100" } else { "fd00::100" }.parse().unwrap();
    Flow { local: Endpoint::new(local, local_port), remote: Endpoint::new(remote, remote_port) }
}

fn reversed(flow: Flow) -> Flow {
    Flow { local: flow.remote, remote: flow.local }
}

/// A segment from `flow.remote`.
#[derive(Clone, Debug)]
struct Segment {
    flow: Flow,
    seq: u32,
    ack: u32,
    flags: u8,
    hop_limit: u8,
    window: u16,
    options: Vec<u8>,
    payload: Vec<u8>,
}

impl Segment {
    fn new(flow: Flow, flags: u8) -> Segment {
        Segment {
            flow,
            seq: 0,
            ack: 0,
            flags,
            hop_limit: 64,
            window: 256,
            options: Vec::new(),
            payload: vec![7; 10],
        }
    }

    fn frame(&self) -> Vec<u8> {
        let Flow { local, remote } = self.flow;
        let mut tcp = [remote.port.to_be_bytes(), local.port.to_be_bytes()].concat();
        tcp.extend([self.seq, self.ack].map(u32::to_be_bytes).as_flattened());
        tcp.extend([(5 + self.options.len() as u8 / 4) << 4, self.flags]);
        tcp.extend(self.window.to_be_bytes());
        tcp.extend([0; 4]);
        tcp.extend(&self.options);
        tcp.extend(&self.payload);
        let (is_ipv4, len) = (local.addr.is_ipv4(), tcp.len() as u16);
        let addresses = [remote, local]
            .map(|end| end.addr.octets()[if is_ipv4 { 12 } else { 0 }..].to_vec())
            .concat();
        let sum = checksum(&[&addresses[..], &[0, 6], &len.to_be_bytes(), &tcp].concat());
        tcp[16..18].copy_from_slice(&sum.to_be_bytes());
        let (ethertype, ip) = if is_ipv4 {
            let start =
                [&[0x45, 0][..], &(20 + len).to_be_bytes(), &[0, 1, 0x40, 0, self.hop_limit, 6]]
                    .concat();
            let sum = checksum(&[&start[..], &addresses].concat());
            ([8, 0], [&start[..], &sum.to_be_bytes()].concat())
        } else {
            (
                [0x86, 0xdd],
                [&[0x60, 0, 0, 1][..], &len.to_be_bytes(), &[6, self.hop_limit]].concat(),
            )
        };
        // The test runs on the loopback interface, whose MAC address is zero.
        [&[0; 12][..], &ethertype, &ip, &addresses, &tcp].concat()
    }
}

/// Returns the frame that the program redirects, if any.
#[track_caller]
fn redirected(program: &Program, hook: Hook, frame: &[u8]) -> Option<Vec<u8>> {
    let mut output = frame.to_vec();
    match program.run(hook, &mut output).unwrap() {
        REDIRECT => return Some(output),
        action => assert_eq!((action, &output[..]), (NORMAL_PATH, frame)),
    }
    None
}

fn offload(program: &Program, id: u32, flows: [Flow; 2]) {
    let progress = Progress { acked: SeqNumber(0), sent: SeqNumber(0) };
    Partition::new(program.cache(), 0, 1).record(id).unwrap().insert(
        flows.each_ref(),
        None,
        [progress; 2],
    );
}

/// Returns a number that is usually `usual`, and otherwise near it or near a limit of the largest window.
fn near(random: &mut Random, usual: SeqNumber) -> u32 {
    let offset: u32 = random.pick(&[0, 0, 0, 0, 0, 0, 0, 0, 1 << 29, 1 << 30, 1 << 31]);
    usual
        .0
        .wrapping_add(offset)
        .wrapping_add_signed(random.pick(&[0, 0, 0, 0, 0, -1, 1, -1000, 1000]))
}

fn random_offsets(random: &mut Random) -> Offsets {
    let offsets = Offsets::from_words([(); 4].map(|()| random.bits()));
    Offsets { handshake_ms: 1000, ..offsets }
}

/// Returns timestamps, SACK blocks, both or neither, and sometimes padding. The echo is often near `echo`.
fn random_options(random: &mut Random, echo: u32) -> Vec<u8> {
    let mut options = Vec::new();
    if !random.one_in(3) {
        options.extend([1, 1, 8, 10]);
        options.extend((random.bits() as u32).to_be_bytes());
        options
            .extend(near(random, SeqNumber(echo)).wrapping_sub(random.pick(&[0, 1])).to_be_bytes());
    }
    if random.one_in(2) {
        let blocks = random.below(if options.is_empty() { 5 } else { 4 }) as u8;
        options.extend([1, 1, 5, 2 + 8 * blocks]);
        options.extend((0..8 * blocks).map(|_| random.bits() as u8));
    }
    if random.one_in(10) {
        options.resize(random.pick(&[4, 12, 40]), 1);
    }
    options
}

#[test]
#[ignore = "needs root"]
fn program_agrees_with_the_model() {
    let (program, model) = (load(|| 0), Arc::new(FlowCache::private(RECORDS as usize, keys())));
    model.renew_lease(FOREVER_NS);
    let tables = [program.cache(), &model].map(|cache| Partition::new(cache, 0, 1));
    let random = &mut Random(2);
    let mut offsets = [None; RECORDS as usize];
    // The packets that were forwarded without offsets, and with them.
    let mut forwarded = [0; 2];
    for round in 0..100_000 {
        let id = random.below(RECORDS.into()) as u32;
        let (client, backend) = if id.is_multiple_of(2) {
            ("192.0.2.7", "10.0.0.3")
        } else {
            ("2001:db8::7", "fd00::3")
        };
        let flows =
            [flow(client, 40_000 + id as u16, 443), flow(backend, 8443, 50_000 + id as u16)];
        let records = tables.each_ref().map(|table| table.record(id).unwrap());
        if random.one_in(20) {
            let [first, second] = [(); 2].map(|()| SeqNumber(random.bits() as u32));
            let progress =
                [Progress { acked: first, sent: second }, Progress { acked: second, sent: first }];
            let inserts = !random.one_in(5);
            let first_byte = second + random.pick(&[0, 100]);
            offsets[id as usize] = random.one_in(2).then(|| random_offsets(random));
            for record in records {
                assert!(!record.is_live() || record.remove());
                if inserts && id < RECORDS / 2 {
                    record.insert(flows.each_ref(), offsets[id as usize].as_ref(), progress);
                } else if inserts {
                    record.mirror(
                        flows.each_ref(),
                        offsets[id as usize].as_ref(),
                        progress,
                        first_byte,
                    );
                }
            }
        } else if random.one_in(20) {
            records.iter().for_each(|record| record.publish(record.progress()));
        } else if random.one_in(3) {
            assert_eq!(records[0].take_samples(), records[1].take_samples(), "round {round}");
        }
        let (side, progress) = (random.index(2), records[1].progress());
        let own = offsets[id as usize].unwrap_or_default();
        let (seq, ack) = (progress[side].sent, progress[1 - side].sent);
        // The record has the numbers of the client's side.
        let (seq, ack) = if side == 0 { (seq, ack) } else { (own.ack(0, seq), own.seq(0, ack)) };
        let segment = Segment {
            flow: flows[side],
            seq: near(random, seq),
            ack: near(random, ack),
            flags: if random.one_in(5) { random.bits() as u8 } else { ACK },
            hop_limit: random.pick(&[1, HOPS, HOPS + 1, 64, 64, 64, 128, 255]),
            window: random.magnitude(1, 1 << 16) as u16,
            options: random_options(
                random,
                own.last_clock[1 - side].wrapping_add(own.clock[1 - side]),
            ),
            payload: (0..random.magnitude(1, 1300) - 1).map(|_| random.bits() as u8).collect(),
        };
        let mut frame = segment.frame();
        if random.one_in(4) {
            let at = 14 + random.index(frame.len().min(100) - 14);
            frame[at] ^= 1 << random.below(8);
        }
        frame
            .resize(frame.len() + random.pick(&[0, 0, 6]) - random.pick(&[0, 0, 0, 0, 0, 0, 1]), 0);
        let actual = redirected(&program, Hook::FromLan, &frame);
        let expected = model.translate(0, &mut frame, HOPS).map(|_| frame);
        assert_eq!(actual, expected, "round {round}: {segment:?}");
        let [actual, model] = records.map(|record| (record.progress(), record.take_traffic()));
        assert_eq!(actual, model, "round {round}: {segment:?}");
        forwarded[usize::from(offsets[id as usize].is_some())] += u32::from(expected.is_some());
    }
    let is_plausible = |count: &u32| (2_500..45_000).contains(count);
    assert!(forwarded.iter().all(is_plausible), "{forwarded:?} packets were forwarded");
}

#[test]
#[ignore = "needs root"]
fn translated_packet_is_what_the_other_side_expects() {
    let program = load(|| 0);
    for (id, (client, backend)) in
        (0..).zip([("192.0.2.7", "10.0.0.3"), ("2001:db8::7", "fd00::3")])
    {
        let flows = [flow(client, 40_000, 443), flow(backend, 8443, 50_000)];
        offload(&program, id, flows);
        for side in [0, 1] {
            let sent = Segment::new(flows[side], ACK);
            let expected =
                Segment { flow: reversed(flows[1 - side]), hop_limit: 64 - HOPS, ..sent.clone() };
            assert_eq!(redirected(&program, Hook::FromLan, &sent.frame()), Some(expected.frame()));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn packets_that_the_host_must_handle_take_the_normal_path() {
    let program = load(|| 0);
    let cases = [
        ("10.0.0.3", 1360, true),
        ("10.0.0.3", 1361, false),
        ("fd00::3", 1340, true),
        ("fd00::3", 1341, false),
        // An unresolved neighbor, the host itself, and a network that is not an uplink.
        ("10.0.0.4", 1, false),
        ("10.0.0.1", 1, false),
        ("10.9.0.3", 1, false),
    ];
    for (id, (backend, len, is_forwarded)) in (0..).zip(cases) {
        let client = flow(
            if backend.contains(':') { "2001:db8::7" } else { "192.0.2.7" },
            1 + id as u16,
            443,
        );
        offload(&program, id, [client, flow(backend, 8443, 50_000 + id as u16)]);
        let mut frame = Segment { payload: vec![0; len], ..Segment::new(client, ACK) }.frame();
        assert_eq!(
            redirected(&program, Hook::FromLan, &frame).is_some(),
            is_forwarded,
            "{backend} {len}"
        );
        frame[0] = 2;
        assert_eq!(redirected(&program, Hook::FromLan, &frame), None, "a frame for another host");
    }
}

#[test]
#[ignore = "needs root"]
fn nothing_is_redirected_after_the_lease() {
    let origin = Instant::now() - Duration::from_secs(1);
    let now_ns = || origin.elapsed().as_nanos() as u64;
    let (program, client) = (load(now_ns), flow("192.0.2.7", 40_000, 443));
    offload(&program, 0, [client, flow("10.0.0.3", 8443, 50_000)]);
    let frames = [
        (Hook::FromNode, reversed(client), ACK),
        (Hook::FromLan, client, ACK),
        (Hook::FromLan, client, ACK | FIN),
    ];
    for (until_ns, is_valid) in [(now_ns() + 60_000_000_000, true), (now_ns(), false)] {
        program.cache().end_lease();
        program.cache().renew_lease(until_ns);
        for (hook, flow, flags) in frames {
            assert_eq!(
                redirected(&program, hook, &Segment::new(flow, flags).frame()).is_some(),
                is_valid
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn only_admitted_connections_bypass_the_firewall() {
    let program = load(|| 0);
    let run = |hook, flow, flags| redirected(&program, hook, &Segment::new(flow, flags).frame());
    let routed = |flow, flags| Segment { hop_limit: 63, ..Segment::new(flow, flags) }.frame();
    for client in ["192.0.2.7", "2001:db8::7"].map(|address| flow(address, 40_000, 443)) {
        assert_eq!(run(Hook::FromLan, client, ACK), None);
        assert_eq!(run(Hook::FromNode, reversed(client), SYN | ACK), None);
        let delivered = [&DEVICE_MAC[..], &DEVICE_MAC, &routed(client, ACK)[12..]].concat();
        assert_eq!(run(Hook::FromLan, client, ACK), Some(delivered));
        assert_eq!(run(Hook::FromLan, client, SYN), None);
        assert_eq!(run(Hook::FromNode, reversed(client), ACK), Some(routed(reversed(client), ACK)));
        assert_eq!(run(Hook::FromNode, reversed(client), RST), None);
        assert_eq!(run(Hook::FromLan, client, ACK), None);
    }
    // A health check needs the host's NAT.
    let mut check = reversed(flow("10.0.0.3", 8443, 50_000));
    check.remote.addr = "254.72.0.1".parse::<IpAddr>().unwrap().into();
    assert_eq!(run(Hook::FromNode, check, ACK), None);
}

#[test]
#[ignore = "needs root"]
fn transparent_packets_bypass_the_firewall_but_direct_and_late_ones_do_not() {
    let program = load(|| 0);
    let run = |hook, flow, flags| redirected(&program, hook, &Segment::new(flow, flags).frame());
    let mut reply = flow("10.0.0.3", 8443, 50_000);
    reply.local.addr = "192.0.2.7".parse::<IpAddr>().unwrap().into();

    assert!(run(Hook::FromNode, reversed(reply), ACK).is_some());
    assert!(run(Hook::FromLan, reply, ACK).is_some());
    assert_eq!(run(Hook::FromLan, reply, SYN | ACK), None);
    assert_eq!(run(Hook::FromLan, reply, ACK), None, "the new connection may be a container's");

    for tag in [contract::hop_tags::LATE, contract::hop_tags::UNMATCHED] {
        let mut tagged = Segment::new(reply, ACK).frame();
        tagged[6..12].copy_from_slice(&tag);
        assert_eq!(redirected(&program, Hook::FromNode, &tagged), None);
    }
    assert_eq!(run(Hook::FromNode, flow("192.0.2.7", 40_000, 443), ACK), None);
}

#[test]
#[ignore = "needs root"]
fn path_probe_with_the_flow_of_a_connection_takes_the_normal_path() {
    let program = load(|| 0);
    let is_redirected = |flow, seq| {
        let segment = Segment { seq, ack: PROBE_ACK, ..Segment::new(flow, ACK) };
        redirected(&program, Hook::FromLan, &segment.frame()).is_some()
    };

    let admitted = flow("fd00::3", 8443, 61_999);
    redirected(&program, Hook::FromNode, &Segment::new(reversed(admitted), SYN).frame());

    let client = flow("192.0.2.7", 61_999, 443);
    let backend = flow("10.0.0.3", 8443, 61_999);
    let progress = Progress { acked: SeqNumber(0), sent: SeqNumber(PROBE_ACK) };
    let table = Partition::new(program.cache(), 0, 1);
    table.record(0).unwrap().insert([&client, &backend], None, [progress; 2]);

    for flow in [admitted, client, backend] {
        assert!(!is_redirected(flow, PROBE_SEQ), "{flow:?}");
    }
    for flow in [admitted, backend] {
        assert!(is_redirected(flow, PROBE_SEQ + 1), "{flow:?}");
    }
}
