//! Fuzzes the TLS record parser of an established session, with every version and cipher. The client sends authentic
//! records with arbitrary content, damaged records and raw bytes, in segments of any size and order.
//!
//! The service must receive only data that the client has encrypted, in order. If all records were valid, it must
//! receive all of that data.
//!
//! The first byte selects the cipher suite. Each action consists of a kind, an argument, a length and a payload.

use std::sync::{Arc, LazyLock};

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::service::ByteStream;
use engine::settings::{ServiceKind, ServiceSettings, Settings, TlsSettings};
use engine::shard::{self, Arrival, ConnectionId, Input, NO_SLOT, Shard};
use engine::tls::{Details, Outcome};
use engine::wire::tcp::{Flags, Options};

use crate::VALID;
use crate::forwarding::{CLIENT, VIP, assert_restorable, small_settings};
use crate::input::{decode, encode};
use crate::packets::Segment;
use crate::sealer::{APPLICATION_DATA, HANDSHAKE, Sealer};
use crate::tls::{HELLO, Wire};

/// Encrypts the payload as application data. The argument is the length of the padding.
const DATA: u8 = 0;
/// Encrypts the payload, with the argument as the content type.
const TYPED: u8 = 1;
/// Encrypts a record whose length is near the maximum.
const LONG: u8 = 2;
/// Encrypts a series of KeyUpdates and short records, which can exceed the work budget.
const UPDATES: u8 = 3;
const RAW: u8 = 4;
/// Combines the payload with the unsent bytes by XOR, starting at the argument.
const DAMAGE: u8 = 5;
/// Sends as many of the unsent bytes as the argument specifies.
const SEND: u8 = 6;
/// Sends all unsent bytes. As many as the argument specifies arrive after the rest.
const REORDER: u8 = 7;
const WAIT: u8 = 8;
/// Sends a FIN or a RST, and loses the unsent bytes.
const END: u8 = 9;

/// No action starts after this many bytes, so that the stream fits into the initial window.
const MAX_STREAM_BYTES: usize = 36_000;
const MAX_ACTIONS: usize = 64;
const MAX_PLAINTEXT_LEN: usize = 1 << 14;
const PORT: u16 = 443;

static CONFIG: LazyLock<Arc<Settings>> = LazyLock::new(|| {
    small_settings(|it| {
        it.max_connections = 2;
        it.services = vec![ServiceSettings::new("records", PORT, ServiceKind::External)];
        it.services[0].tls = Some(TlsSettings::default());
    })
});

struct Session {
    shard: shard::Client,
    sealer: Sealer,
    stream: Vec<u8>,
    /// The number of bytes of `stream` that have been sent.
    sent: usize,
    written: Vec<u8>,
    delivered: Vec<u8>,
    /// Whether the client has done nothing that could end the session.
    is_valid: bool,
}

pub fn run(input: &[u8]) {
    let Some((&suite, encoded)) = input.split_first() else { return };
    let mut session = Session::establish(Sealer::new(suite));
    for (kind, argument, payload) in decode(encoded, END).take(MAX_ACTIONS) {
        if session.stream.len() < MAX_STREAM_BYTES {
            session.act(kind, argument, payload);
        }
    }
    session.act(REORDER, 0, &[]);
    assert_restorable(&session.shard, &CONFIG);
    while session.shard.next_deadline().is_some_and(|at| at <= session.shard.now()) {
        session.act(WAIT, 0, &[]);
    }
    session.read();
    assert_eq!(session.shard.check(), Ok(()));
    assert!(session.written.starts_with(&session.delivered), "the service received forged data");
    assert!(!session.is_valid || session.delivered == session.written, "valid data was lost");
}

/// Returns the names and actions of the seeds.
#[must_use]
pub fn seeds() -> [(&'static str, Vec<u8>); 2] {
    let valid =
        [(DATA, 3, "one"), (SEND, 4, ""), (UPDATES, 70, ""), (REORDER, 9, ""), (DATA, 0, "two")];
    let closing =
        [(LONG, 128, ""), (TYPED, 21, "\x01\0"), (RAW, 0, "late"), (REORDER, 0, ""), (END, 0, "")];
    [("valid", encode(&valid)), ("closing", encode(&closing))]
}

impl Session {
    fn establish(sealer: Sealer) -> Session {
        let outcome = Outcome::established(sealer.keys(), sealer.keys(), Details::default());
        let mut session = Session {
            shard: Shard::new(0, Arc::clone(&CONFIG), Arc::default()).into(),
            sealer,
            stream: HELLO.into(),
            sent: 0,
            written: Vec::new(),
            delivered: Vec::new(),
            is_valid: true,
        };
        session.send(Flags::SYN, 0, 0);
        session.send(Flags::ACK, 0, HELLO.len());
        let shard = &mut session.shard;
        let request = shard.tls().next_handshake().expect("the ClientHello is complete");
        let (now, result) = (shard.now(), request.result(HELLO.len(), Vec::new(), outcome));
        shard.apply(now, Input::Handshake(&result), &mut Wire).expect(VALID);
        session
    }

    fn act(&mut self, kind: u8, argument: u8, payload: &[u8]) {
        let (number, sent, len) = (usize::from(argument), self.sent, self.stream.len());
        let split = len.min(sent + number);
        self.is_valid &= !matches!(kind, TYPED | RAW | DAMAGE | END);
        match kind {
            DATA => self.write(APPLICATION_DATA, payload, number),
            TYPED => self.write(argument, payload, 0),
            LONG => self.write(
                APPLICATION_DATA,
                &vec![1; MAX_PLAINTEXT_LEN - 128 + number],
                payload.len(),
            ),
            UPDATES => (0..argument % 100).for_each(|count| {
                if self.sealer.is_tls13() {
                    self.write(HANDSHAKE, &[24, 0, 0, 1, count % 2], 0);
                }
                self.write(APPLICATION_DATA, &[count], 0);
            }),
            RAW => self.stream.extend(payload),
            DAMAGE => {
                self.stream[split..].iter_mut().zip(payload).for_each(|(byte, mask)| *byte ^= mask)
            }
            SEND => self.send(Flags::ACK, sent, split),
            REORDER => {
                self.send(Flags::ACK, split, len);
                self.send(Flags::ACK, sent, split);
            }
            WAIT => {
                let now = self.shard.now().plus_us(number as u64 * 10_000);
                self.shard.apply(now, Input::Segments(&[]), &mut Wire).expect(VALID)
            }
            _ => self.send([Flags::FIN | Flags::ACK, Flags::RST][number % 2], sent, sent),
        }
        self.read();
    }

    fn read(&mut self) {
        if let Some(mut stream) = self.shard.stream(ConnectionId(0)) {
            while stream.readable() > 0 {
                self.delivered.extend(stream.read_slice());
                stream.consume(stream.read_slice().len());
            }
        }
        self.shard.flush(&mut Wire);
    }

    fn write(&mut self, content_type: u8, content: &[u8], padding: usize) {
        // In TLS 1.3, a content type of zero is padding, and the real type precedes it.
        if let (0, true, [content @ .., last]) = (content_type, self.sealer.is_tls13(), content) {
            return self.write(*last, content, padding + 1);
        }
        self.is_valid &= !content.is_empty() && content.len() + padding <= MAX_PLAINTEXT_LEN;
        if content_type == APPLICATION_DATA {
            self.written.extend(content);
        }
        self.stream.extend(self.sealer.seal(content_type, content, padding));
    }

    fn send(&mut self, flags: Flags, start: usize, end: usize) {
        let (from, to) = (Endpoint::new(CLIENT, 40_000), Endpoint::new(VIP, PORT));
        let standing = self.shard.connections().state_of(&Flow { local: to, remote: from });
        let ack = standing.map_or(SeqNumber(0), |it| it.snd_nxt);
        let seq = SeqNumber(start as u32 + u32::from(!flags.syn()));
        let (options, payload) = (Options::default(), self.stream[start..end].to_vec());
        let packet =
            Segment { from, to, seq, ack, flags, window: 4000, options, payload }.to_bytes();
        let arrivals = [Arrival { packet: &packet, slot: NO_SLOT }];
        let now = self.shard.now();
        self.shard
            .apply(now, Input::Segments(&arrivals), &mut Wire)
            .expect("the segment is well-formed");
        self.sent = self.sent.max(end);
    }
}
