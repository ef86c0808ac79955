//! A scripted TCP peer for testing a single shard. Sequence numbers in tests are relative to each side's initial
//! sequence number: 0 is the SYN and 1 is the first data byte.

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::settings::SettingsBuilder;
use engine::shard::{Client, ConnectionInfo};
use engine::tcp::State;
use engine::time::Instant;
use engine::wire::segment::SegmentHeader;
use engine::wire::tcp::{Flags, Options, Timestamps};

use super::{
    CLIENT_V6, Recorder, SERVER_V6, Step, build_packet, client, client_shard, parse, parse_all,
    server,
};

/// A segment sent by the shard, with relative sequence and acknowledgment numbers.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    pub seq: i64,
    pub ack: i64,
    pub flags: Flags,
    pub window: u16,
    pub options: Options,
    pub payload: Vec<u8>,
}

impl Reply {
    pub fn len(&self) -> usize {
        self.payload.len()
    }

    /// Returns the SACK blocks relative to `base`, the peer's initial sequence number.
    pub fn sack(&self, base: SeqNumber) -> Vec<(i64, i64)> {
        let relative = |seq: SeqNumber| i64::from(seq.distance(base));
        self.options.sack.iter().map(|(a, b)| (relative(*a), relative(*b))).collect()
    }
}

pub struct Peer {
    pub shard: Client,
    pub now_us: u64,
    pub local: Endpoint,
    pub remote: Endpoint,
    /// The peer's initial sequence number.
    pub isn: SeqNumber,
    /// The shard's initial sequence number.
    pub their_isn: SeqNumber,
    pub window: u16,
    /// The TSval to send in subsequent segments, or `None` if timestamps are disabled.
    pub ts: Option<u32>,
    /// The most recent TSval received from the shard.
    pub their_ts: u32,
}

pub const SYN: Flags = Flags::SYN;
pub const ACK: Flags = Flags::ACK;
pub const RST: Flags = Flags::RST;
pub const FIN_ACK: Flags = Flags(Flags::FIN.0 | Flags::ACK.0);
pub const SYN_ACK: Flags = Flags(Flags::SYN.0 | Flags::ACK.0);
pub const RST_ACK: Flags = Flags(Flags::RST.0 | Flags::ACK.0);

impl Peer {
    pub fn new(config: SettingsBuilder, port: u16) -> Peer {
        Peer {
            shard: client_shard(config),
            now_us: 1_000_000,
            local: client(50_000),
            remote: server(port),
            isn: SeqNumber(0xffff_fff0),
            their_isn: SeqNumber(0),
            window: 65_535,
            ts: None,
            their_ts: 0,
        }
    }

    /// Like [`new`](Self::new), but uses IPv6.
    pub fn over_ipv6(config: SettingsBuilder, port: u16) -> Peer {
        let local = Endpoint::new(CLIENT_V6, 50_000);
        Peer { local, remote: Endpoint::new(SERVER_V6, port), ..Peer::new(config, port) }
    }

    /// Creates a peer that has completed the handshake, with an MSS of 1000 and SACK enabled.
    pub fn established(config: SettingsBuilder, port: u16) -> Peer {
        let mut peer = Peer::new(config, port);
        peer.handshake(&sack_options());
        peer
    }

    pub fn handshake(&mut self, options: &Options) -> Reply {
        let replies = self.send_with(SYN, 0, 0, &[], options.clone());
        assert_eq!(replies.len(), 1, "{replies:?}");
        assert_eq!((replies[0].flags, replies[0].ack), (SYN_ACK, 1));
        let response = replies[0].clone();
        let replies = self.send(ACK, 1, 1, &[]);
        assert!(replies.iter().all(|reply| !reply.payload.is_empty()), "{replies:?}");
        response
    }

    /// Builds the packet that [`send_with`](Self::send_with) would send.
    pub fn packet(
        &self,
        flags: Flags,
        seq: i64,
        ack: i64,
        data: &[u8],
        options: Options,
    ) -> Vec<u8> {
        let mut options = options;
        if let Some(value) = self.ts {
            options.timestamps = Some(Timestamps { value, echo: self.their_ts });
        }
        let header = SegmentHeader {
            flow: Flow { local: self.local, remote: self.remote },
            seq: self.isn + seq as u32,
            ack: if flags.ack() { self.their_isn + ack as u32 } else { SeqNumber(0) },
            flags,
            window: self.window,
            options,
        };
        build_packet(&header, data)
    }

    pub fn send_with(
        &mut self,
        flags: Flags,
        seq: i64,
        ack: i64,
        data: &[u8],
        options: Options,
    ) -> Vec<Reply> {
        let packet = self.packet(flags, seq, ack, data, options);
        self.deliver(&[packet])
    }

    pub fn send(&mut self, flags: Flags, seq: i64, ack: i64, data: &[u8]) -> Vec<Reply> {
        self.send_with(flags, seq, ack, data, Options::default())
    }

    /// Delivers `count` consecutive segments of 1000 bytes in a single step.
    pub fn burst(&mut self, seq: i64, count: i64) -> Vec<Reply> {
        let packet = |i| self.packet(ACK, seq + i * 1000, 1, &[0; 1000], Options::default());
        self.deliver(&(0..count).map(packet).collect::<Vec<_>>())
    }

    /// Sends `count` segments of 1000 bytes, each from the highest ACK number so far. Returns the final ACK number.
    pub fn fill(&mut self, count: usize) -> i64 {
        (0..count).fold(1, |seq, _| {
            self.send(ACK, seq, 1, &[1; 1000]).iter().map(|reply| reply.ack).fold(seq, i64::max)
        })
    }

    /// Sends an ACK with the given SACK blocks.
    pub fn sack(&mut self, seq: i64, ack: i64, blocks: &[(i64, i64)]) -> Vec<Reply> {
        let absolute = |relative: i64| self.their_isn + relative as u32;
        let sack = blocks.iter().map(|(a, b)| (absolute(*a), absolute(*b))).collect();
        self.send_with(ACK, seq, ack, &[], Options { sack, ..Options::default() })
    }

    /// Delivers all `packets` to the shard in a single step.
    pub fn deliver(&mut self, packets: &[Vec<u8>]) -> Vec<Reply> {
        let mut out = Recorder::default();
        self.shard.step(Instant::from_micros(self.now_us), &parse_all(packets), &mut out);
        self.replies(out)
    }

    fn replies(&mut self, out: Recorder) -> Vec<Reply> {
        let mut replies = Vec::new();
        for packet in out.packets {
            let segment = parse(&packet);
            if segment.flags.syn() {
                self.their_isn = segment.seq;
            }
            if let Some(timestamps) = segment.options.timestamps {
                self.their_ts = timestamps.value;
            }
            replies.push(Reply {
                seq: segment.seq.distance(self.their_isn).into(),
                ack: segment.ack.distance(self.isn).into(),
                flags: segment.flags,
                window: segment.window,
                options: segment.options.clone(),
                payload: segment.payload.to_vec(),
            });
        }
        replies
    }

    /// Advances the time by `us` microseconds, stepping the shard at each of its deadlines.
    pub fn wait(&mut self, us: u64) -> Vec<Reply> {
        let end = self.now_us + us;
        let mut replies = Vec::new();
        while let Some(at) = self.shard.next_deadline().map(Instant::as_micros) {
            if at > end {
                break;
            }
            self.now_us = self.now_us.max(at);
            replies.extend(self.deliver(&[]));
        }
        self.now_us = end;
        replies
    }

    /// Makes the shard open a connection to this peer on behalf of service `index`.
    pub fn connect_from_shard(&mut self, index: u16) -> Vec<Reply> {
        let mut out = Recorder::default();
        let now = Instant::from_micros(self.now_us);
        self.shard
            .connect(now, self.remote, self.local, index, &mut out)
            .expect("the shard should have a free connection slot");
        self.replies(out)
    }

    /// Runs a takeover kick to completion and returns the segments that it sent.
    pub fn kick(&mut self) -> Vec<Reply> {
        let mut out = Recorder::default();
        super::kick(&mut self.shard, Instant::from_micros(self.now_us), &mut out);
        self.replies(out)
    }

    pub fn info(&self) -> Option<ConnectionInfo> {
        self.shard.connections().list(0).find(|info| info.flow.remote == self.local)
    }

    pub fn state(&self) -> Option<State> {
        self.info().map(|info| info.state)
    }
}

/// Returns the concatenated payload of `replies`.
pub fn payload(replies: &[Reply]) -> Vec<u8> {
    replies.iter().flat_map(|reply| &reply.payload).copied().collect()
}

pub fn sack_options() -> Options {
    Options { mss: Some(1000), sack_permitted: true, ..Options::default() }
}

pub fn basic_options() -> Options {
    Options { mss: Some(1000), ..Options::default() }
}
