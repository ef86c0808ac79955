//! Clients that use our engine as their TCP stack, with active opens.

use std::sync::Arc;

use engine::addr::{Addr, Endpoint};
use engine::content::Content;
use engine::egress::{Egress, Outgoing};
use engine::service::ByteStream;
use engine::service::external::Events;
use engine::settings::{Ecn, ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::{Client, ConnectionId, End, Shard, Stream};
use engine::tcp::State;
use engine::time::Instant;
use engine::wire::ethernet::{self, Mac};
use engine::wire::icmp_error::IcmpError;
use engine::wire::segment::Segment;
use engine::wire::{Checksums, checksum, icmpv4, icmpv6, ipv4, ipv6};

use super::neighbor::{self, NeighborEvent};
use super::work::{Job, Phase, Pipe};
use super::{Address, Settings};
use crate::node::leftover;
use crate::plan::HostPlan;
use crate::plan::VMAC;
use crate::time::{MS, US};

/// The initial shard time. It must be later than the time that the engine treats as the distant past.
const ORIGIN_US: u64 = 1_000_000;
/// Interval between requests for the service's MAC address.
const RESOLVE_INTERVAL_NS: u64 = 100 * MS;
/// Maximum number of segments per step.
const BURST: usize = 32;

/// A client host that runs our engine.
pub struct EngineHost {
    settings: Settings,
    shard: Client,
    received: Vec<Vec<u8>>,
    wire: Wire,
    requested_ns: Option<u64>,
    jobs: Vec<EngineJob>,
}

struct EngineJob {
    job: Job,
    id: ConnectionId,
    opened: bool,
    end: Option<End>,
}

impl EngineHost {
    /// Creates a host on the service LAN, with receive buffers of up to `buffer` bytes.
    #[must_use]
    pub fn new(settings: Settings, buffer: u32, plan: &HostPlan) -> EngineHost {
        let mut service = ServiceSettings::new("client", 1, ServiceKind::External);
        service.recv_buffer_bytes = buffer;
        let isn_key = std::array::from_fn(|i| (settings.seed >> (i % 8 * 8)) as u8);
        let mut config = SettingsBuilder::default().with(|it| {
            it.vips = vec![Addr::from(settings.address.ip)];
            it.max_connections = 16.max(plan.jobs.len() as u32);
            it.pool_blocks = 4096;
            it.tx_segments = 4096;
            it.mtu = settings.mtu;
            it.isn_key = isn_key;
            it.services = vec![service];
        });
        // A half-closed client must outlast black hole detection.
        config.tcp.fin_wait_2_us = 700_000_000;
        config.tcp.msl_us = plan.msl_us.map_or(config.tcp.msl_us, |us| us as _);
        if settings.ecn {
            config.tcp.ecn = Ecn::Ask;
        }
        let shard = Shard::new(
            0,
            config.build().expect("the settings should be valid"),
            Arc::new(Content::default()),
        )
        .into();
        let wire =
            Wire { address: settings.address, hop: None, waiting: Vec::new(), sent: Vec::new() };
        EngineHost {
            settings,
            shard,
            received: Vec::new(),
            wire,
            requested_ns: None,
            jobs: Vec::new(),
        }
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Opens a connection and starts its job.
    pub fn start(&mut self, job: Job) {
        let local = Endpoint::new(self.settings.address.ip, self.settings.port(self.jobs.len()));
        let remote = Endpoint::new(self.settings.vip, job.plan().work.port());
        let id = self.shard.open(shard_time(job.progress_ns), local, remote, 0);
        let id = id.expect("opening a new flow should succeed");
        self.jobs.push(EngineJob { job, id, opened: false, end: None });
    }

    /// Queues a received frame.
    pub fn deliver(&mut self, frame: Vec<u8>) {
        self.received.push(frame);
    }

    /// Processes received frames and timers, and returns the frames to send.
    pub fn poll(&mut self, now_ns: u64) -> Vec<Vec<u8>> {
        let frames = std::mem::take(&mut self.received);
        let mut segments = Vec::new();
        for frame in &frames {
            let Ok((header, packet)) = ethernet::Header::parse(frame) else { continue };
            self.handle_neighbor(&header, packet);
            // A switch may flood a backend's replies to the service, which can have this host's address.
            if header.destination == VMAC {
                continue;
            }
            match icmp_error(header.ethertype, packet) {
                Some(error) => self.shard.take_in_error(shard_time(now_ns), &error),
                None => segments.extend(Segment::parse(packet, Checksums::Verify)),
            }
        }
        let ip = Addr::from(self.settings.address.ip);
        segments.retain(|segment| segment.flow.local.addr == ip);
        // Run at least one step, so that timers fire and jobs can write.
        let empty: [&[Segment<'_>]; 1] = [&[]];
        let bursts = segments.chunks(BURST).chain(empty.into_iter().take(1));
        for burst in bursts {
            self.step(now_ns, burst);
        }
        self.resolve_vip(now_ns);
        std::mem::take(&mut self.wire.sent)
    }

    fn step(&mut self, now_ns: u64, segments: &[Segment<'_>]) {
        self.shard.take_in(shard_time(now_ns), segments, &mut self.wire);
        while let Some(ready) = self.shard.next_ready() {
            // IDs are reused, so take the most recent job with this ID.
            let job = self.jobs.iter_mut().rev().find(|job| job.id == ready.id);
            let Some(job) = job else { continue };
            job.opened |= ready.events.has(Events::OPENED);
            job.end = job.end.or(ready.end);
        }
        for entry in self.jobs.iter_mut().filter(|entry| entry.job.is_running()) {
            let is_aborted = entry.end.is_some_and(|end| end != End::Closed);
            let stream = if is_aborted { None } else { self.shard.stream(entry.id) };
            let mut pipe = EnginePipe { stream, opened: entry.opened, end: entry.end };
            entry.job.run(now_ns, &mut pipe);
            // This stack cannot drop a connection silently.
            if entry.job.is_abandoned() {
                pipe.abort();
            }
        }
        loop {
            let before = self.wire.emitted();
            self.shard.flush(&mut self.wire);
            if self.wire.emitted() == before {
                return;
            }
        }
    }

    /// Handles ARP and neighbor discovery packets.
    fn handle_neighbor(&mut self, header: &ethernet::Header, packet: &[u8]) {
        let vip = self.settings.vip;
        match neighbor::receive(self.settings.address, vip, header, packet) {
            Some(NeighborEvent::Resolved(mac)) => self.wire.resolve(mac),
            Some(NeighborEvent::Reply(response)) => self.wire.sent.push(response),
            None => {}
        }
    }

    /// Requests the service's MAC address while packets are waiting for it.
    fn resolve_vip(&mut self, now_ns: u64) {
        let due = self.requested_ns.is_none_or(|at_ns| now_ns >= at_ns + RESOLVE_INTERVAL_NS);
        if self.wire.hop.is_none() && !self.wire.waiting.is_empty() && due {
            self.requested_ns = Some(now_ns);
            let query = neighbor::request(self.settings.address, self.settings.vip);
            self.wire.sent.push(query);
        }
    }

    /// Returns the deadline for the next poll.
    #[must_use]
    pub fn next_ns(&self, now_ns: u64) -> Option<u64> {
        let due = self.shard.next_deadline();
        let shard = due.map(|at| at.as_micros().saturating_sub(ORIGIN_US) * US);
        let jobs = self.jobs.iter().filter_map(|entry| entry.job.next_ns(now_ns));
        let is_resolving = self.wire.hop.is_none() && !self.wire.waiting.is_empty();
        let retry =
            self.requested_ns.filter(|_| is_resolving).map(|at_ns| at_ns + RESOLVE_INTERVAL_NS);
        shard.into_iter().chain(jobs).chain(retry).min()
    }

    /// Returns the job of each connection.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.iter().map(|entry| &entry.job)
    }

    pub fn job_mut(&mut self, job: usize) -> &mut Job {
        &mut self.jobs[job].job
    }

    /// Returns the local port and state of each connection.
    pub fn states(&self) -> impl Iterator<Item = (u16, State)> {
        self.shard.connections().states().map(|(flow, state)| (flow.local.port, state))
    }

    /// Describes any resources that remain allocated after all connections have closed.
    #[must_use]
    pub fn leftover(&self) -> Option<String> {
        leftover(&self.shard)
    }

    /// Describes the state of a connection.
    #[must_use]
    pub fn describe(&self, job: usize) -> String {
        let Some(entry) = self.jobs.get(job) else { return String::new() };
        let id = entry.id.0;
        let info = self.shard.connections().list(id).find(|info| info.id == id);
        info.map_or("no connection".to_owned(), |info| format!("{info:?}"))
    }
}

fn shard_time(now_ns: u64) -> Instant {
    Instant::from_micros(ORIGIN_US + now_ns / US)
}

/// Parses an ICMP error that refers to one of this host's segments.
fn icmp_error(ethertype: u16, packet: &[u8]) -> Option<IcmpError> {
    if ethertype == ethernet::ETHERTYPE_IPV6 {
        let ip = ipv6::Packet::parse(packet).ok()?;
        return icmpv6::parse_error(&ip).ok();
    }
    let ip = ipv4::Packet::parse(packet, Checksums::Verify).ok()?;
    (ip.header.protocol == ipv4::PROTOCOL_ICMP).then(|| icmpv4::parse_error(&ip).ok())?
}

/// The host's NIC, and the MAC address of its only neighbor.
struct Wire {
    address: Address,
    hop: Option<Mac>,
    waiting: Vec<Vec<u8>>,
    sent: Vec<Vec<u8>>,
}

impl Wire {
    fn emitted(&self) -> usize {
        self.waiting.len() + self.sent.len()
    }

    fn frame(&self, hop: Mac, packet: &[u8]) -> Vec<u8> {
        neighbor::frame(hop, self.address, packet)
    }

    fn resolve(&mut self, mac: Mac) {
        self.hop = Some(mac);
        for packet in std::mem::take(&mut self.waiting) {
            let frame = self.frame(mac, &packet);
            self.sent.push(frame);
        }
    }
}

impl Egress for Wire {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut header = packet.header.to_vec();
        checksum::finish_tcp(&mut header, usize::from(packet.ip_header_len), packet.payload);
        let packet = [&header[..], &packet.payload.concat()].concat();
        match self.hop {
            Some(hop) => self.sent.push(self.frame(hop, &packet)),
            None => self.waiting.push(packet),
        }
    }
}

struct EnginePipe<'a> {
    stream: Option<Stream<'a>>,
    opened: bool,
    end: Option<End>,
}

impl Pipe for EnginePipe<'_> {
    fn phase(&self) -> Phase {
        match self.end {
            Some(End::Closed) => Phase::Open,
            Some(_) => Phase::Aborted,
            None if self.opened => Phase::Open,
            None => Phase::Opening,
        }
    }

    fn send(&mut self, bytes: &[u8]) -> usize {
        self.stream.as_mut().map_or(0, |stream| stream.write(bytes))
    }

    fn receive(&mut self, take: &mut impl FnMut(&[u8])) {
        let Some(stream) = &mut self.stream else { return };
        loop {
            let bytes = stream.read_slice();
            let len = bytes.len();
            if len == 0 {
                return;
            }
            take(bytes);
            stream.consume(len);
        }
    }

    fn ended(&self) -> bool {
        match &self.stream {
            Some(stream) => stream.peer_closed() && stream.readable() == 0,
            None => self.end == Some(End::Closed),
        }
    }

    fn close(&mut self) {
        self.stream.iter_mut().for_each(ByteStream::close);
    }

    fn abort(&mut self) {
        self.stream.iter_mut().for_each(ByteStream::abort);
    }
}

impl std::fmt::Debug for EngineHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EngineHost").finish_non_exhaustive()
    }
}
