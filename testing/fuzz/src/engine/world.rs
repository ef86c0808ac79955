//! A shard, its twin, and their peers.

use std::sync::Arc;

use engine::egress::{CountingEgress, Egress, Outgoing};
use engine::service::ByteStream;
use engine::service::external::Events;
use engine::settings::Settings;
use engine::shard::{Arrival, Client, Input, NO_SLOT, Shard};
use engine::time::Instant;
use engine::wire::Checksums;
use engine::wire::checksum::finish_tcp;
use engine::wire::segment::Segment;

use super::action::{Action, Kind};
use super::peer::Peer;
use super::setup;
use crate::VALID;
use crate::{forwarding, packets};

/// The number of peers, two per service.
const PEERS: usize = 12;
/// The maximum number of steps at the same instant before a shard that sends nothing must be idle.
const MAX_IDLE_STEPS: usize = 200;
/// A time that no clock reaches, about 146,000 years after startup. Only a mutated snapshot has later deadlines.
const END_OF_TIME: Instant = Instant::from_micros(1 << 62);

pub struct World {
    config: Arc<Settings>,
    shard: Client,
    twin: Client,
    now: Instant,
    peers: Vec<Peer>,
    burst: Option<Vec<Vec<u8>>>,
    program: Program,
    /// Whether the shard's packets are validated. False if the shard may come from a corrupted snapshot.
    validates: bool,
}

/// Collects emitted packets and fills in their checksums.
#[derive(Default)]
struct Recorder(Vec<Vec<u8>>);

impl Egress for Recorder {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        let mut bytes = packet.header.to_vec();
        finish_tcp(&mut bytes, packet.ip_header_len.into(), packet.payload);
        packet.payload.iter().for_each(|part| bytes.extend_from_slice(part));
        assert_eq!(bytes.len(), packet.header.len() + usize::from(packet.payload_len));
        self.0.push(bytes);
    }
}

/// The application that drives the shard's external connections. The bits of `behavior` select its operations.
#[derive(Clone, Copy, Debug, Default)]
struct Program {
    behavior: u8,
}

impl World {
    #[must_use]
    pub fn new(variant: u8) -> World {
        let config = setup::config(variant).build().expect("the settings should be valid");
        let shard = || Shard::new(0, Arc::clone(&config), setup::content());
        let mut world = World::from_shards(Arc::clone(&config), shard(), shard());
        world.validates = true;
        world
    }

    /// Restores a world from a snapshot. The shard's history is unknown, so only its state is validated, not its
    /// packets.
    #[must_use]
    pub fn restored(variant: u8, snapshot: &[u8]) -> Option<World> {
        let config = setup::config(variant).build().expect("the settings should be valid");
        let shard = || Shard::restore(Arc::clone(&config), setup::content(), snapshot).ok();
        Some(World::from_shards(Arc::clone(&config), shard()?, shard()?))
    }

    fn from_shards(config: Arc<Settings>, shard: Shard, twin: Shard) -> World {
        let (shard, twin) = (Client::from(shard), Client::from(twin));
        World {
            config,
            now: shard.now(),
            shard,
            twin,
            peers: (0..PEERS).map(Peer::new).collect(),
            burst: None,
            program: Program::default(),
            validates: false,
        }
    }

    /// Returns a snapshot of the shard.
    #[must_use]
    pub fn save(&self) -> Vec<u8> {
        forwarding::save(&self.shard)
    }

    pub fn act(&mut self, action: &Action) {
        match action.kind() {
            Kind::Segment => self.send(action, Peer::segment),
            Kind::Data => self.send(action, Peer::data),
            Kind::Acknowledge => self.send(action, Peer::acknowledge),
            Kind::Close => self.send(action, Peer::close),
            Kind::Syn => self.send(action, Peer::syn),
            Kind::Wait => {
                let unit_us = [1, 100, 10_000, 1_000_000][usize::from(action.a) % 4];
                self.now = self.now.plus_us(unit_us * u64::from(action.d));
                self.step(&[]);
            }
            Kind::Deadline => (0..=action.a % 16).for_each(|_| self.advance_to_deadline()),
            Kind::Kick => {
                if !action.b.is_multiple_of(2) {
                    self.shard.take_over(self.now);
                    self.twin.take_over(self.now);
                }
                self.kick(action.a.is_multiple_of(2));
            }
            Kind::Snapshot => self.replace_twin(),
            Kind::Connect => self.connect(action),
            Kind::Burst => match self.burst.take() {
                Some(packets) => self.step(&packets),
                None => self.burst = Some(Vec::new()),
            },
            Kind::Program => self.program.behavior = action.a,
            Kind::Icmp => self.icmp_error(action),
        }
    }

    fn peer(&mut self, action: &Action) -> &mut Peer {
        &mut self.peers[usize::from(action.peer) % PEERS]
    }

    fn send(&mut self, action: &Action, build: fn(&mut Peer, &Action) -> packets::Segment) {
        let packet = build(self.peer(action), action).to_bytes();
        match &mut self.burst {
            Some(packets) => packets.push(packet),
            None => self.step(&[packet]),
        }
    }

    /// Delivers any pending burst, then advances the time until the shard is mostly idle.
    pub fn settle(&mut self) {
        if let Some(packets) = self.burst.take() {
            self.step(&packets);
        }
        self.replace_twin();
        (0..24).for_each(|_| self.advance_to_deadline());
        self.replace_twin();
    }

    /// Advances to the next deadline and runs everything that is due.
    fn advance_to_deadline(&mut self) {
        let Some(at) = self.shard.next_deadline().filter(|at| *at < END_OF_TIME) else { return };
        self.now = self.now.max(at);
        let mut sent = self.step_and_count(&[]);
        for _ in 0..MAX_IDLE_STEPS {
            if self.shard.next_deadline().is_none_or(|at| at > self.now) {
                return;
            }
            sent += self.step_and_count(&[]);
        }
        assert!(sent > 0, "the shard is spinning without sending packets");
    }

    fn step(&mut self, packets: &[Vec<u8>]) {
        self.step_and_count(packets);
    }

    /// Steps both shards and returns the number of packets sent.
    fn step_and_count(&mut self, packets: &[Vec<u8>]) -> usize {
        let parse = |packet| Segment::parse(packet, Checksums::Verify);
        // Skip segments that do not parse, since a peer's port or address may be invalid.
        let segments: Vec<_> = packets.iter().filter_map(|p| parse(p).ok()).collect();
        let (mut sent, mut counted) = (Recorder::default(), CountingEgress::default());
        self.program.step(&mut self.shard, self.now, &segments, &mut sent);
        self.program.step(&mut self.twin, self.now, &segments, &mut counted);
        self.check_step(sent, counted)
    }

    fn kick(&mut self, all: bool) {
        loop {
            let (mut sent, mut counted) = (Recorder::default(), CountingEgress::default());
            self.shard.apply(self.now, Input::Kick, &mut sent).expect(VALID);
            self.twin.apply(self.now, Input::Kick, &mut counted).expect(VALID);
            self.check_step(sent, counted);
            if !all || self.shard.kicks_next().is_none() {
                return;
            }
        }
    }

    fn icmp_error(&mut self, action: &Action) {
        let error = &self.peer(action).icmp(action);
        assert_eq!(
            self.shard.connections().accepts_error(error),
            self.twin.connections().accepts_error(error)
        );
        let (mut sent, mut counted) = (Recorder::default(), CountingEgress::default());
        self.shard.apply(self.now, Input::Icmp(error), &mut sent).expect(VALID);
        self.twin.apply(self.now, Input::Icmp(error), &mut counted).expect(VALID);
        self.check_step(sent, counted);
    }

    fn connect(&mut self, action: &Action) {
        let (theirs, ours) = self.peer(action).endpoints();
        let service = u16::from(action.a) % (setup::PORTS.len() as u16 + 1);
        let (mut sent, mut counted) = (Recorder::default(), CountingEgress::default());
        let first = self.shard.connect(self.now, ours, theirs, service, &mut sent);
        let second = self.twin.connect(self.now, ours, theirs, service, &mut counted);
        assert_eq!(first, second);
        if first.is_ok() {
            self.peer(action).record_active_open();
        }
        self.check_step(sent, counted);
    }

    /// Validates the packets and the resulting state of a step. Returns the number of packets.
    fn check_step(&mut self, sent: Recorder, counted: CountingEgress) -> usize {
        assert_eq!(sent.0.len() as u64, counted.packets);
        assert!(sent.0.len() <= 2 * self.config.max_packets_per_step as usize);
        for packet in &sent.0 {
            assert!(packet.len() <= usize::from(self.config.mtu), "{} bytes", packet.len());
            let segment = Segment::parse(packet, Checksums::Verify);
            // A corrupted snapshot may contain connections with invalid endpoints.
            let Ok(segment) = segment else {
                assert!(!self.validates, "the shard sent a malformed packet: {segment:?}");
                continue;
            };
            let flow = (segment.flow.local, segment.flow.remote);
            let validates = self.validates;
            if let Some(peer) = self.peers.iter_mut().find(|peer| peer.endpoints() == flow) {
                peer.receive(&segment, validates);
            }
        }
        assert_eq!(self.shard.check(), Ok(()));
        assert_eq!(self.shard.digest(), self.twin.digest(), "the twin's state diverged");
        assert_eq!(self.shard.next_deadline(), self.twin.next_deadline());
        assert_eq!(self.shard.kicks_next(), self.twin.kicks_next());
        let memory = self.shard.memory();
        assert!(memory.connections <= memory.max_connections);
        assert!(memory.pool_used <= memory.pool_blocks && memory.sent_used <= memory.sent_segments);
        sent.0.len()
    }

    /// Replaces the twin with a shard restored from the current snapshot, and asserts that the state is identical.
    fn replace_twin(&mut self) {
        let bytes = self.save();
        let restored = Shard::restore(Arc::clone(&self.config), setup::content(), &bytes);
        if !self.validates && restored.as_ref().is_err_and(crate::snapshot::is_counter_overflow) {
            return;
        }
        self.twin = restored.expect("a fresh snapshot should be restorable").into();
        assert_eq!(self.shard.full_digest(), self.twin.full_digest());
    }
}

impl Program {
    fn step<E: Egress>(
        self,
        shard: &mut Client,
        now: Instant,
        segments: &[Segment<'_>],
        egress: &mut E,
    ) {
        if self.behavior.is_multiple_of(2) {
            let arrivals =
                segments.iter().map(|segment| Arrival { packet: segment.packet, slot: NO_SLOT });
            return shard
                .apply(now, Input::Segments(&Vec::from_iter(arrivals)), egress)
                .expect(VALID);
        }
        shard.take_in(now, segments, egress);
        while let Some(ready) = shard.next_ready() {
            if let Some(mut stream) = shard.stream(ready.id) {
                self.use_stream(&mut stream, ready.events);
            }
        }
        shard.flush(egress);
    }

    fn use_stream<S: ByteStream>(self, stream: &mut S, events: Events) {
        let bit = |n: u32| self.behavior >> n & 1 == 1;
        if bit(1) && events.has(Events::READABLE) {
            stream.consume(stream.readable() / 2 + 1);
        }
        if bit(2) {
            stream.forward(700);
        }
        if bit(3) {
            stream.write_pattern(5, 3000);
            stream.write(&[self.behavior; 5000]);
        }
        if bit(4) && events.has(Events::PEER_CLOSED) || bit(4) && bit(5) {
            stream.close();
        }
        if bit(6) {
            stream.set_timer(1500);
        }
        if bit(7) && events.has(Events::TIMER) {
            stream.abort();
        }
    }
}
