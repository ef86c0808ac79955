//! `forward-rate`: measures how many packets or connections a node forwards per second. It emulates both the clients
//! and the backends. Replies are stateless, because two full TCP stacks would be slower than the node.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use arrayvec::ArrayVec;
use clap::Parser;
use dpdk::{Mbuf, free_burst};
use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV4, Header, Mac};
use engine::wire::plain::{Fields, PlainHeader, header_words};
use engine::wire::segment::Segment;
use engine::wire::tcp::{Flags, Timestamps};
use engine::wire::{Checksums, arp};
use perf::nic::{Nic, Request};

const BURST: usize = 32;
/// Number of ports per client address. `CLIENTS` is the total number of clients.
const PORTS: u32 = 50_000;
const CLIENTS: u32 = 4 * PORTS;
/// Maximum number of concurrent handshakes.
const MAX_HANDSHAKES: u32 = 64;
/// Payload that results in a 64-byte frame.
const DATA: [u8; 10] = [0x5a; 10];
const WARM_UP: Duration = Duration::from_millis(300);

/// Measures a node's forwarding rate by emulating both the clients and the backends.
#[derive(Debug, Parser)]
#[command(name = "forward-rate", version)]
struct Args {
    /// Device to use, such as role=client,socket=PATH
    #[arg(long)]
    device: String,
    /// File that overrides individual keys of the memif profile
    #[arg(long)]
    profile_file: Option<PathBuf>,
    /// CPU core to run on
    #[arg(long)]
    core: Option<u16>,
    /// Address of the service
    #[arg(long)]
    vip: Ipv4Addr,
    /// Port of the service
    #[arg(long)]
    port: u16,
    /// Address of the backends that this program emulates
    #[arg(long)]
    server: Ipv4Addr,
    /// First of four consecutive client addresses
    #[arg(long)]
    client: Ipv4Addr,
    /// Number of concurrent connections
    #[arg(long, default_value_t = 64, value_parser = 1..=i64::from(CLIENTS))]
    connections: i64,
    /// Count connections instead of packets, with one request and one response per connection
    #[arg(long)]
    crr: bool,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

/// The emulated clients and backends.
struct Hosts {
    args: Args,
    nic: Nic,
    /// Ethernet header for frames to the service. The destination is broadcast until the node replies to ARP.
    link: Header,
    waiting: VecDeque<Mbuf>,
    sending: ArrayVec<Mbuf, BURST>,
    /// Numbers of clients that have sent a SYN, received a SYN-ACK, and closed, respectively.
    started: u32,
    opened: u32,
    closed: u32,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let nic = Nic::open(&Request {
        device: &args.device,
        profile: "memif",
        profile_file: args.profile_file.as_deref(),
        mtu: 1500,
        core: args.core,
        file_prefix: "hf-bench-forward",
        memory_mib: None,
    })?;
    let source = Mac(nic.port.mac().context("cannot read the MAC address of the device")?);
    let link = Header { destination: Mac::BROADCAST, source, ethertype: ETHERTYPE_IPV4 };
    let (waiting, sending) = Default::default();
    let mut hosts = Hosts { args, nic, link, waiting, sending, started: 0, opened: 0, closed: 0 };
    hosts.send_arp(&arp::Packet::request(source, hosts.args.client, hosts.args.vip));
    hosts.poll_until("no ARP reply from the node", |hosts| hosts.link != link)?;
    if hosts.args.crr { hosts.count_connections() } else { hosts.count_packets() }
}

impl Hosts {
    fn count_connections(&mut self) -> anyhow::Result<()> {
        self.measure("connections/s", |hosts| {
            let before = hosts.closed;
            hosts.connect_up_to(before + hosts.args.connections as u32);
            hosts.exchange_burst();
            (hosts.closed - before).into()
        });
        self.poll_until("some connections did not complete", |hosts| hosts.closed == hosts.started)
    }

    fn count_packets(&mut self) -> anyhow::Result<()> {
        let count = self.args.connections as u32;
        self.poll_until("timed out opening connections through the node", |hosts| {
            hosts.connect_up_to(count.min(hosts.opened + MAX_HANDSHAKES));
            hosts.opened == count && hosts.waiting.is_empty()
        })?;
        let mut frames: Vec<[u8; 64]> = Vec::new();
        for number in 0..count {
            let numbers = (SeqNumber(1), SeqNumber(1));
            let frame = self.frame(&self.client(number), numbers, Flags::ACK, &DATA);
            frames.push(frame.context("cannot allocate an mbuf")?.data().try_into()?);
        }
        // Shuffle the frames. If they arrived in connection order, the node's CPU could prefetch the table entries.
        fastrand::Rng::with_seed(1).shuffle(&mut frames);
        let mut next = frames.iter().cycle();
        let mut burst: ArrayVec<Mbuf, BURST> = ArrayVec::new();
        self.measure("packets/s", |Hosts { nic, sending, .. }| {
            if sending.is_empty() && nic.pool.allocate_burst(sending) {
                for (frame, bytes) in sending.iter_mut().zip(&mut next) {
                    frame.extend_from_slice(bytes);
                }
            }
            nic.queues.tx.transmit(sending);
            let received = nic.queues.rx.receive(&mut burst);
            free_burst(&mut burst);
            received as u64
        });
        Ok(())
    }

    /// Runs `poll` repeatedly, and prints the rate and the total of the counts that it returns.
    fn measure(&mut self, unit: &str, mut poll: impl FnMut(&mut Hosts) -> u64) {
        let seconds = self.args.seconds;
        let [warm_up, counted] = [WARM_UP.as_secs_f64(), seconds].map(|seconds| {
            let (start, mut count) = (Instant::now(), 0);
            while start.elapsed().as_secs_f64() < seconds {
                count += (0..16).map(|_| poll(self)).sum::<u64>();
            }
            count
        });
        let (value, requests) = (counted as f64 / seconds, warm_up + counted);
        println!("{}", serde_json::json!({ "value": value, "unit": unit, "requests": requests }));
    }

    fn poll_until(
        &mut self,
        failure: &str,
        mut done: impl FnMut(&mut Hosts) -> bool,
    ) -> anyhow::Result<()> {
        let start = Instant::now();
        while !done(self) {
            anyhow::ensure!(start.elapsed() < Duration::from_secs(10), "{failure}");
            self.exchange_burst();
        }
        Ok(())
    }

    fn client(&self, number: u32) -> Flow {
        let address = Ipv4Addr::from_bits(self.args.client.to_bits() + number % CLIENTS / PORTS);
        Flow {
            local: Endpoint::new(address, (10_000 + number % PORTS) as u16),
            remote: Endpoint::new(self.args.vip, self.args.port),
        }
    }

    fn connect_up_to(&mut self, count: u32) {
        while self.started < count {
            let syn = self.frame(&self.client(self.started), Default::default(), Flags::SYN, &[]);
            self.waiting.extend(syn);
            self.started += 1;
        }
    }

    /// Receives and replies to one burst, then transmits one burst.
    fn exchange_burst(&mut self) {
        let mut burst: ArrayVec<Mbuf, BURST> = ArrayVec::new();
        self.nic.queues.rx.receive(&mut burst);
        for frame in &burst {
            let packet = frame.data().get(ethernet::HEADER_LEN..).unwrap_or_default();
            if let Ok(segment) = Segment::parse(packet, Checksums::Trusted) {
                self.reply_to_segment(&segment);
            } else if let Ok(arp) = arp::Packet::parse(packet) {
                if arp.operation == arp::Operation::Request && arp.target_ip != self.args.vip {
                    self.send_arp(&arp.reply(self.link.source));
                } else if arp.sender_ip == self.args.vip {
                    self.link.destination = arp.sender_mac;
                }
            }
        }
        free_burst(&mut burst);
        let count = self.sending.remaining_capacity().min(self.waiting.len());
        self.sending.extend(self.waiting.drain(..count));
        self.nic.queues.tx.transmit(&mut self.sending);
    }

    /// Replies to a segment. Each client sends one request, the backend echoes it, and the client closes first.
    fn reply_to_segment(&mut self, segment: &Segment<'_>) {
        let (flags, data) = if segment.len_seq() == 0 {
            return;
        } else if segment.flow.local.addr == self.args.server.into() {
            (segment.flags.without(Flags::ECE | Flags::CWR), segment.payload)
        } else if segment.flags.syn() {
            self.opened += 1;
            (Flags::ACK, if self.args.crr { &DATA[..] } else { &[] })
        } else if segment.flags.fin() {
            self.closed += 1;
            (Flags::ACK, &[][..])
        } else {
            (Flags::FIN, &[][..])
        };
        let numbers = (segment.ack, segment.seq + segment.len_seq());
        self.waiting.extend(self.frame(&segment.flow, numbers, flags | Flags::ACK, data));
    }

    fn frame(
        &self,
        flow: &Flow,
        (seq, ack): (SeqNumber, SeqNumber),
        flags: Flags,
        data: &[u8],
    ) -> Option<Mbuf> {
        type Headers = PlainHeader<{ header_words(true, false) }>;
        let (timestamps, payload_len) = (Timestamps { value: 0, echo: 0 }, data.len() as u16);
        let fields = Fields {
            seq,
            ack,
            flags,
            window: 5000,
            timestamps,
            payload_len,
            ttl: 64,
            traffic_class: 0,
        };
        let mut frame = self.nic.pool.allocate()?;
        frame.extend_from_slice(&self.link.to_bytes());
        Headers::new(flow, &fields).with_checksums(&[data, &[]]).write(frame.append(Headers::LEN)?);
        frame.extend_from_slice(data).then_some(frame)
    }

    fn send_arp(&mut self, packet: &arp::Packet) {
        let link = Header { destination: Mac::BROADCAST, ethertype: ETHERTYPE_ARP, ..self.link };
        if let Some(mut frame) = self.nic.pool.allocate() {
            frame.extend_from_slice(&[&link.to_bytes()[..], &packet.to_bytes()].concat());
            self.waiting.push_back(frame);
        }
    }
}
