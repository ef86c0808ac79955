//! Emulates the clients and the backends of a service with bare packets. Replies are stateless, because two full TCP
//! stacks would be slower than the node.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use arrayvec::ArrayVec;
use dpdk::{Mbuf, Mempool, free_burst};
use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV4, Header, Mac};
use engine::wire::plain::{Fields, PlainHeader, header_words};
use engine::wire::segment::Segment;
use engine::wire::tcp::{Flags, Timestamps};
use engine::wire::{Checksums, arp};
use worker::nic::BURST;
use worker::{DpdkNic, Nic};

/// Number of ports per client address.
pub const PORTS: u32 = 50_000;
/// Number of clients, which use four consecutive addresses.
pub const CLIENTS: u32 = 4 * PORTS;
/// Payload that results in a 64-byte frame.
pub const DATA: [u8; 10] = [0x5a; 10];
/// Maximum number of concurrent handshakes.
const MAX_HANDSHAKES: u32 = 64;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The emulated clients and backends.
#[derive(Debug)]
pub struct Hosts<'a> {
    nic: &'a mut DpdkNic,
    pool: Mempool,
    service: SocketAddrV4,
    first_client: Ipv4Addr,
    /// Ethernet header for frames to the service. The destination is broadcast until the node replies to ARP.
    link: Header,
    waiting: VecDeque<Mbuf>,
    sending: ArrayVec<Mbuf, BURST>,
    /// Whether a client sends one request as soon as it is connected, and then closes.
    is_cycling: bool,
    /// One data frame for each open connection, and the index of the next one to send.
    frames: Vec<[u8; 64]>,
    next_frame: usize,
    /// Numbers of clients that have sent a SYN, received a SYN-ACK, and closed, respectively.
    started: u32,
    opened: u32,
    closed: u32,
}

/// The numbers of packets that one call of [`Hosts::flood`] has moved.
#[derive(Debug, Clone, Copy)]
pub struct Moved {
    pub sent: usize,
    pub received: usize,
}

impl<'a> Hosts<'a> {
    /// Resolves the service's MAC address.
    ///
    /// # Errors
    /// Fails if the service does not reply.
    pub fn new(
        nic: &'a mut DpdkNic,
        pool: Mempool,
        service: SocketAddrV4,
        first_client: Ipv4Addr,
    ) -> anyhow::Result<Hosts<'a>> {
        let source = nic.mac();
        let link = Header { destination: Mac::BROADCAST, source, ethertype: ETHERTYPE_IPV4 };
        let mut hosts = Hosts {
            nic,
            pool,
            service,
            first_client,
            link,
            waiting: VecDeque::new(),
            sending: ArrayVec::new(),
            is_cycling: false,
            frames: Vec::new(),
            next_frame: 0,
            started: 0,
            opened: 0,
            closed: 0,
        };

        hosts.send_arp(&arp::Packet::request(source, first_client, *service.ip()));
        hosts.poll_until("no ARP reply from the node", |hosts| hosts.link != link)?;
        Ok(hosts)
    }

    /// Opens the connections for [`flood`](Self::flood).
    ///
    /// # Errors
    /// Fails if the connections do not open in time.
    pub fn open(&mut self, count: u32) -> anyhow::Result<()> {
        let failure = "timed out opening connections through the node; check that the port forwards \
            to the generator's address";
        self.poll_until(failure, |hosts| {
            hosts.connect_up_to(count.min(hosts.opened + MAX_HANDSHAKES));
            hosts.opened >= count && hosts.waiting.is_empty() && hosts.sending.is_empty()
        })?;

        for number in 0..count {
            let numbers = (SeqNumber(1), SeqNumber(1));
            let frame = self.frame(&self.client(number), numbers, Flags::ACK, &DATA);
            self.frames.push(frame.context("cannot allocate an mbuf")?.data().try_into()?);
        }
        // If the frames arrived in connection order, the node's CPU could prefetch the table entries.
        fastrand::Rng::with_seed(1).shuffle(&mut self.frames);
        Ok(())
    }

    /// Sends a burst of data packets on the open connections, and discards a burst of forwarded ones.
    #[inline]
    pub fn flood(&mut self) -> Moved {
        if self.sending.is_empty() && self.pool.allocate_burst(&mut self.sending) {
            for frame in &mut self.sending {
                frame.extend_from_slice(&self.frames[self.next_frame]);
                self.next_frame += 1;
                if self.next_frame == self.frames.len() {
                    self.next_frame = 0;
                }
            }
        }
        let offered = self.sending.len();
        self.nic.transmit(&mut self.sending);

        let mut burst = ArrayVec::new();
        self.nic.receive(&mut burst);
        let moved = Moved { sent: offered - self.sending.len(), received: burst.len() };
        free_burst(&mut burst);
        moved
    }

    /// Resets the connections of [`open`](Self::open).
    ///
    /// # Errors
    /// Fails if the device accepts no frames.
    pub fn reset(mut self) -> anyhow::Result<()> {
        let numbers = (SeqNumber(1) + DATA.len() as u32, SeqNumber(1));
        self.poll_until("timed out resetting the connections", |hosts| {
            if hosts.waiting.is_empty() && hosts.closed < hosts.started {
                let reset = hosts.frame(&hosts.client(hosts.closed), numbers, Flags::RST, &[]);
                hosts.waiting.extend(reset);
                hosts.closed += 1;
            }
            hosts.waiting.is_empty() && hosts.sending.is_empty()
        })
    }

    /// Keeps `concurrent` cycles of connect, request, response and close in progress. Returns how many have completed.
    pub fn cycle(&mut self, concurrent: u32) -> u32 {
        self.is_cycling = true;
        let before = self.closed;
        self.connect_up_to(before + concurrent);
        self.exchange_burst();
        self.closed - before
    }

    /// Waits for the cycles that are in progress.
    ///
    /// # Errors
    /// Fails if they do not complete in time.
    pub fn finish_cycles(mut self) -> anyhow::Result<()> {
        self.poll_until("some connections did not complete", |hosts| hosts.closed == hosts.started)
    }

    fn poll_until(
        &mut self,
        failure: &str,
        mut done: impl FnMut(&mut Hosts<'_>) -> bool,
    ) -> anyhow::Result<()> {
        let start = Instant::now();
        while !done(self) {
            ensure!(start.elapsed() < TIMEOUT, "{failure}");
            self.exchange_burst();
        }
        Ok(())
    }

    fn client(&self, number: u32) -> Flow {
        let address = Ipv4Addr::from_bits(self.first_client.to_bits() + number % CLIENTS / PORTS);
        Flow {
            local: Endpoint::new(address, (10_000 + number % PORTS) as u16),
            remote: self.service_endpoint(),
        }
    }

    fn service_endpoint(&self) -> Endpoint {
        Endpoint::new(*self.service.ip(), self.service.port())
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
        self.nic.receive(&mut burst);
        for frame in &burst {
            let packet = frame.data().get(ethernet::HEADER_LEN..).unwrap_or_default();
            if let Ok(segment) = Segment::parse(packet, Checksums::Trusted) {
                self.reply_to_segment(&segment);
            } else if let Ok(arp) = arp::Packet::parse(packet) {
                if arp.operation == arp::Operation::Request && arp.target_ip != *self.service.ip() {
                    self.send_arp(&arp.reply(self.link.source));
                } else if arp.sender_ip == *self.service.ip() {
                    self.link.destination = arp.sender_mac;
                }
            }
        }
        free_burst(&mut burst);
        let count = self.sending.remaining_capacity().min(self.waiting.len());
        self.sending.extend(self.waiting.drain(..count));
        self.nic.transmit(&mut self.sending);
    }

    /// Replies to a segment. Each client sends one request, the backend echoes it, and the client closes first.
    fn reply_to_segment(&mut self, segment: &Segment<'_>) {
        let (flags, data) = if segment.len_seq() == 0 {
            return;
        } else if segment.flow.remote != self.service_endpoint() {
            // Flooded packets are only counted, so they get no reply.
            if !self.is_cycling && !segment.payload.is_empty() {
                return;
            }
            (segment.flags.without(Flags::ECE | Flags::CWR), segment.payload)
        } else if segment.flags.syn() {
            self.opened += 1;
            (Flags::ACK, if self.is_cycling { &DATA[..] } else { &[] })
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
        let mut frame = self.pool.allocate()?;
        frame.extend_from_slice(&self.link.to_bytes());
        Headers::new(flow, &fields).with_checksums(&[data, &[]]).write(frame.append(Headers::LEN)?);
        frame.extend_from_slice(data).then_some(frame)
    }

    fn send_arp(&mut self, packet: &arp::Packet) {
        let link = Header { destination: Mac::BROADCAST, ethertype: ETHERTYPE_ARP, ..self.link };
        if let Some(mut frame) = self.pool.allocate() {
            frame.extend_from_slice(&[&link.to_bytes()[..], &packet.to_bytes()].concat());
            self.waiting.push_back(frame);
        }
    }
}
