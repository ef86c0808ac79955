//! Tests of the record layer. `tests/tcp/tls` tests it within a shard, and the simulator tests it against rustls.

use std::panic::{RefUnwindSafe, UnwindSafe};

use proptest::prelude::*;

use super::inbound::{Inbound, Received};
use super::keys::RecordKeys;
use super::outbound::{Outbound, Plaintext, Record, SCRATCH_BYTES};
use super::record::{self, ALERT, APPLICATION_DATA, HANDSHAKE, Input};
use super::table::{Phase, Session, Sessions};
use super::*;
use crate::buffer::{Buffers, Chain, Pool, SendQueue, Slab};
use crate::digest::Digest;
use crate::snapshot::{Reader, Writer};
use crate::time::Instant;
use crate::work::Work;

const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 1];
const CIPHERS: [Cipher; 3] = [Cipher::Aes128Gcm, Cipher::Aes256Gcm, Cipher::ChaCha20Poly1305];

fn hex(text: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte).collect()
}

fn keys(version: Version, cipher: Cipher) -> TrafficKeys {
    let keys = match (version, cipher) {
        (Version::Tls13, Cipher::Aes256Gcm) => TrafficKeys::tls13(cipher, &[7; 48], 0),
        (Version::Tls13, _) => TrafficKeys::tls13(cipher, &[7; 32], 0),
        (_, Cipher::Aes128Gcm) => TrafficKeys::tls12(cipher, &[7; 16], &[8; 12], 1),
        _ => TrafficKeys::tls12(cipher, &[7; 32], &[8; 12], 1),
    };
    keys.unwrap()
}

/// Expands the key for every record, so that the result cannot depend on a stale key.
fn seal(keys: &mut TrafficKeys, content_type: u8, content: &[u8]) -> Vec<u8> {
    let mut record = vec![0; keys.overhead() + content.len()];
    let mut fresh = RecordKeys::new(keys.clone());
    record::seal(&mut fresh, keys.seq, content_type, Input::Slice(content), &mut record);
    keys.seq += 1;
    record
}

struct Receiver {
    inbound: Inbound,
    pool: Pool,
    now: Instant,
    data: Vec<u8>,
}

impl Receiver {
    fn new(keys: TrafficKeys) -> Receiver {
        let inbound = Inbound::new(keys, Instant::ZERO);
        Receiver { inbound, pool: Pool::new(64), now: Instant::ZERO, data: Vec::new() }
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<Received, TlsFailure> {
        let (mut chain, mut scratch) = (Chain::new(), vec![0; record::MAX_RECORD_LEN]);
        let result = self.inbound.receive(
            self.now,
            bytes,
            &mut chain,
            (&mut self.pool, &mut scratch, &mut Work::new(0)),
        );
        self.data.extend(chain.slices(&self.pool, 0).flatten());
        chain.clear(&mut self.pool);
        result
    }
}

struct Sender {
    outbound: Outbound,
    queue: SendQueue,
    buffers: Buffers,
    slab: Slab<Record>,
    scratch: Vec<u8>,
}

impl Sender {
    fn new(keys: TrafficKeys, handshake: &[u8]) -> Sender {
        let mut sender = Sender {
            outbound: Outbound::new(keys, handshake.len() as u32),
            queue: SendQueue::new(),
            buffers: Buffers::new(2048, 8),
            slab: Slab::new(1024),
            scratch: vec![0; SCRATCH_BYTES],
        };
        sender.write(handshake);
        sender
    }

    fn write(&mut self, bytes: &[u8]) {
        assert_eq!(self.queue.push_bytes(&mut self.buffers, bytes), bytes.len());
    }

    fn wire_len(&self, is_closing: bool) -> usize {
        self.outbound.wire_len(self.queue.len(), is_closing) as usize
    }

    fn send(&mut self, offset: usize, len: usize) -> Vec<u8> {
        let Sender { outbound, queue, buffers, slab, scratch } = self;
        let bookmark = outbound.bookmark(slab);
        outbound.frame((offset + len) as u64, queue.len(), slab, &mut Digest::default());
        let plaintext = Plaintext { queue, buffers, file: |_, _, _| None };
        outbound.seal((offset as u64, len), (slab, bookmark), plaintext, scratch).to_vec()
    }

    fn acknowledge(&mut self, len: usize) {
        let freed = self.outbound.acknowledge(len as u64, &mut self.slab);
        self.queue.advance(&mut self.buffers, freed);
    }

    fn save(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.outbound.save(&self.slab, &mut Writer::new(&mut bytes));
        bytes
    }

    fn restore(&mut self, bytes: &[u8]) {
        self.slab = Slab::new(1024);
        self.outbound = Outbound::restore(&mut self.slab, &mut Reader::new(bytes)).unwrap();
    }

    /// Sets the number of bytes that the current keys have encrypted.
    fn set_key_usage(&mut self, key_bytes: u64) {
        let mut bytes = self.save();
        let at = bytes.len() - 18;
        bytes[at..at + 8].copy_from_slice(&key_bytes.to_le_bytes());
        self.restore(&bytes);
    }
}

/// The values are from the "Simple 1-RTT Handshake" in RFC 8448, section 3.
#[test]
fn records_match_rfc_8448() {
    let client = hex("9e40646ce79a7f9dc05af8889bce6552875afa0b06df0087f792ebb7c17504a5");
    let server = hex("a11af9f05531f856ad47116b45a950328204b4f44bfb6b3a4b4f1f3fcb631643");
    let from_client = hex(concat!(
        "1703030043a23f7054b62c94d0affafe8228ba55cbefacea42f914aa66bcab3f2b9819a8a5b46b395bd54a9a20441e2b62974e",
        "1f5a6292a2977014bd1e3deae63aeebb21694915e4",
        "1703030013c9872760655666b74d7ff1153efd6db6d0b0e3",
    ));
    let from_server = hex(concat!(
        "17030300432e937e11ef4ac740e538ad36005fc4a46932fc3225d05f82aa1b36e30efaf97d90e6dffc602dcb501a59a8fcc49c",
        "4bf2e5f0a21c0047c2abf332540dd032e167c2955d",
        "1703030013b58fd67166ebf599d24720cfbe7efa7a8864a9",
    ));
    let payload: Vec<u8> = (0..50).collect();
    // The server's first record was a session ticket.
    for (secret, seq, records) in [(client, 0, from_client), (server, 1, from_server)] {
        let keys = TrafficKeys::tls13(Cipher::Aes128Gcm, &secret, seq).unwrap();
        let mut sender = Sender::new(keys.clone(), &[]);
        sender.write(&payload);
        assert_eq!(sender.send(0, sender.wire_len(true)), records);
        let mut receiver = Receiver::new(keys);
        assert!(receiver.receive(&records).unwrap().close_notify);
        assert_eq!(receiver.data, payload);
    }
}

#[test]
fn any_changed_byte_is_rejected() {
    for (version, cipher) in
        Version::ALL.into_iter().flat_map(|it| CIPHERS.map(|cipher| (it, cipher)))
    {
        let record = seal(&mut keys(version, cipher), APPLICATION_DATA, b"hello");
        for at in 0..record.len() {
            let mut changed = record.clone();
            changed[at] ^= 1;
            changed.extend([0; 300]);
            // A split record is decrypted in place.
            for (first, second) in [changed.split_at(0), changed.split_at(1)] {
                let mut receiver = Receiver::new(keys(version, cipher));
                receiver.receive(first).unwrap();
                assert_eq!(receiver.receive(second).err(), Some(TlsFailure::BadRecord), "{at}");
                assert_eq!(receiver.data, []);
            }
        }
    }
}

#[test]
fn invalid_records_fail_with_their_reason() {
    use TlsFailure::{Alert, Protocol, Renegotiation};
    use Version::{Tls12, Tls13};
    let long = [1; record::MAX_PLAINTEXT_LEN + 1];
    type Records<'a> = &'a [(u8, &'a [u8])];
    let cases: [(_, Records<'_>, _); 13] = [
        (Tls13, &[(APPLICATION_DATA, &long)], Some(Protocol)),
        (Tls13, &[(ALERT, &[2, 40])], Some(Alert)),
        (Tls13, &[(ALERT, &[1, 40])], Some(Alert)),
        (Tls13, &[(ALERT, &[1, 90])], None),
        (Tls12, &[(ALERT, &[1, 100])], None),
        (Tls13, &[(ALERT, &[1])], Some(Protocol)),
        (Tls13, &[(20, &[1])], Some(Protocol)),
        (Tls13, &[(0, &[0, 0])], Some(Protocol)),
        (Tls12, &[(HANDSHAKE, &[1, 0, 0, 9])], Some(Renegotiation)),
        (Tls13, &[(HANDSHAKE, &[])], Some(Protocol)),
        (Tls13, &[(HANDSHAKE, &[24, 0, 0, 1, 2])], Some(Protocol)),
        (Tls13, &[(HANDSHAKE, &[24, 0, 0, 1, 0, 24])], Some(Protocol)),
        (Tls13, &[(HANDSHAKE, &[24, 0]), (APPLICATION_DATA, b"x")], Some(Protocol)),
    ];
    for (index, (version, records, failure)) in cases.into_iter().enumerate() {
        let mut keys = keys(version, Cipher::Aes128Gcm);
        let mut receiver = Receiver::new(keys.clone());
        let bytes: Vec<u8> =
            records.iter().flat_map(|(kind, content)| seal(&mut keys, *kind, content)).collect();
        assert_eq!(receiver.receive(&bytes).err(), failure, "case {index}");
    }
    let mut receiver = Receiver::new(keys(Tls13, Cipher::Aes128Gcm));
    assert_eq!(receiver.receive(&[23, 3, 3, 0x41, 1]).err(), Some(Protocol));
}

#[test]
fn padding_is_removed_and_data_after_close_notify_is_ignored() {
    let mut keys = keys(Version::Tls13, Cipher::Aes256Gcm);
    let mut receiver = Receiver::new(keys.clone());
    let padded = seal(&mut keys, 0, b"hi\x17\0\0");
    let bytes =
        [padded, seal(&mut keys, ALERT, &[1, 0]), seal(&mut keys, APPLICATION_DATA, b"late")];
    assert!(receiver.receive(&bytes.concat()).unwrap().close_notify);
    assert_eq!(receiver.data, b"hi");
}

#[test]
fn key_update_may_span_records() {
    let mut keys = keys(Version::Tls13, Cipher::ChaCha20Poly1305);
    let mut receiver = Receiver::new(keys.clone());
    let mut bytes: Vec<u8> =
        KEY_UPDATE.chunks(2).flat_map(|part| seal(&mut keys, HANDSHAKE, part)).collect();
    keys.update();
    bytes.extend(seal(&mut keys, APPLICATION_DATA, b"new"));
    let received = receiver.receive(&bytes).unwrap();
    assert_eq!(
        (received.key_updates, received.update_requested, &receiver.data[..]),
        (1, true, &b"new"[..])
    );
}

#[test]
fn key_update_replaces_the_expanded_key_for_sending() {
    for cipher in CIPHERS {
        let mut keys = keys(Version::Tls13, cipher);
        let mut sender = Sender::new(keys.clone(), &[]);
        // The first record is contiguous, and the others span several blocks.
        for data in [&[1; 100][..], &[2; 5_000], &[3; 5_000]] {
            let mut expected = seal(&mut keys, HANDSHAKE, &[24, 0, 0, 1, 0]);
            keys.update();
            expected.extend(seal(&mut keys, APPLICATION_DATA, data));
            sender.outbound.is_update_due = true;
            sender.write(data);
            assert!(sender.send(0, expected.len()) == expected, "first transmission");
            assert!(sender.send(0, expected.len()) == expected, "retransmission");
            sender.acknowledge(expected.len());
        }
    }
}

#[test]
fn reused_slot_has_the_keys_of_its_new_session() {
    let (mut sessions, mut pool) = (Sessions::new(), Pool::new(4));
    for secret in [[1; 32], [2; 32]] {
        let keys = TrafficKeys::tls13(Cipher::Aes128Gcm, &secret, 0).unwrap();
        let alert = seal(&mut keys.clone(), ALERT, &[1, 0]);
        let Sender { outbound, mut queue, buffers, mut slab, mut scratch } =
            Sender::new(keys.clone(), &[]);
        let phase = Phase::Established(Inbound::new(keys, Instant::ZERO), outbound);
        sessions.insert(0, Session { phase, details: None, failure: None });
        let open = sessions.open(0).unwrap();

        let state = (&mut pool, &mut scratch[..], &mut Work::new(0));
        let received = open.inbound.receive(Instant::ZERO, &alert, &mut Chain::new(), state);
        assert!(received.unwrap().close_notify);

        open.outbound.frame(alert.len() as u64, 0, &mut slab, &mut Digest::default());
        let records = (&slab, open.outbound.bookmark(&slab));
        let plaintext = Plaintext { queue: &mut queue, buffers: &buffers, file: |_, _, _| None };
        assert_eq!(open.outbound.seal((0, alert.len()), records, plaintext, &mut scratch), alert);

        open.outbound.clear(&mut slab);
        sessions.enter(0, 0, Phase::Ended, &mut pool);
        sessions.remove(0);
    }
}

/// `Shard` is public, and inherits these traits from its sessions.
#[test]
fn sessions_have_all_auto_traits() {
    fn check<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    check::<(Sessions, TrafficKeys)>();
}

#[test]
fn only_a_rapid_series_of_records_without_data_fails() {
    let mut keys = keys(Version::Tls13, Cipher::Aes128Gcm);
    let mut receiver = Receiver::new(keys.clone());
    let mut send = |receiver: &mut Receiver, count, content: &[u8]| {
        (0..count).try_for_each(|_| {
            receiver.receive(&seal(&mut keys, APPLICATION_DATA, content)).map(drop)
        })
    };
    assert_eq!(send(&mut receiver, 32, b""), Ok(()));
    assert_eq!(send(&mut receiver, 1, b"x"), Ok(()));
    assert_eq!(send(&mut receiver, 32, b""), Ok(()));
    receiver.now = receiver.now.plus_us(1_000_000);
    assert_eq!(send(&mut receiver, 32, b""), Ok(()));
    assert_eq!(send(&mut receiver, 1, b""), Err(TlsFailure::EmptyRecords));
}

#[test]
fn key_updates_are_spread_over_several_budgets() {
    let mut keys = keys(Version::Tls13, Cipher::Aes128Gcm);
    let (mut receiver, mut bytes) = (Receiver::new(keys.clone()), Vec::new());
    for _ in 0..500 {
        bytes.extend(seal(&mut keys, HANDSHAKE, &KEY_UPDATE));
        keys.update();
        bytes.extend(seal(&mut keys, APPLICATION_DATA, b"x"));
    }
    while receiver.data.len() < 500 {
        let received = receiver.receive(&std::mem::take(&mut bytes)).unwrap();
        assert!((1..=64).contains(&received.key_updates), "{received:?}");
        assert_eq!(received.is_deferred, receiver.data.len() < 500);
    }
}

#[test]
fn deferred_records_wait_for_a_free_block() {
    let mut keys = keys(Version::Tls13, Cipher::Aes128Gcm);
    let (mut receiver, mut others) = (Receiver::new(keys.clone()), Chain::new());
    let records = [b"a", b"b"].map(|data| seal(&mut keys, APPLICATION_DATA, data)).concat();
    receiver.inbound.defer(&records, &mut receiver.pool).unwrap();
    others.push(&mut receiver.pool, &vec![0; 1 << 20]);
    assert!(receiver.receive(&[]).unwrap().is_deferred);
    others.clear(&mut receiver.pool);
    assert!(!receiver.receive(&[]).unwrap().is_deferred && receiver.data == b"ab");
}

#[test]
fn keys_are_updated_at_their_usage_limit_if_the_version_allows_it() {
    for (version, cipher, updates, is_exhausted) in [
        (Version::Tls13, Cipher::Aes128Gcm, 1, false),
        (Version::Tls12, Cipher::Aes128Gcm, 0, true),
        (Version::Tls12, Cipher::ChaCha20Poly1305, 0, false),
    ] {
        let (mut sender, mut receiver) =
            (Sender::new(keys(version, cipher), &[]), Receiver::new(keys(version, cipher)));
        sender.set_key_usage((256 << 30) - 1);
        for expected in [(0, false), (updates, is_exhausted)] {
            sender.write(b"x");
            sender.outbound.schedule_update();
            let is_exhausted = sender.outbound.is_exhausted();
            let bytes = sender.send(0, sender.wire_len(false));
            sender.acknowledge(bytes.len());
            assert_eq!((receiver.receive(&bytes).unwrap().key_updates, is_exhausted), expected);
        }
        assert_eq!(receiver.data, b"xx");
    }
}

#[test]
fn record_of_a_missing_file_is_never_encrypted() {
    let mut sender = Sender::new(keys(Version::Tls13, Cipher::Aes128Gcm), &[]);
    assert!(sender.queue.push_content(&mut sender.buffers, 0, 0, 100));
    assert_eq!(sender.send(0, 122), [0; 122]);
}

#[test]
fn debug_output_has_no_secrets() {
    let keys = TrafficKeys::tls12(Cipher::Aes128Gcm, &[171; 16], &[171; 12], 0).unwrap();
    let outcomes = [
        Outcome::established(keys.clone(), keys, Details::default()),
        Outcome::Continue(Secret::new(vec![171; 4])),
    ];
    let text = format!("{outcomes:?}");
    assert!(text.contains("<secret>") && !text.contains("171"), "{text}");
}

#[test]
fn handshake_results_round_trip_and_respect_their_limits() {
    let keys = keys(Version::Tls13, Cipher::Aes256Gcm);
    let details =
        Details { client_name: Some("é".repeat(200)), alpn: "h2".into(), ..Details::default() };
    let (request, recorded) = (HandshakeRequest::detached("web"), |len| Secret::new(vec![1; len]));
    for outcome in [
        Outcome::established(keys.clone(), keys, details),
        Outcome::Continue(recorded(MAX_RECORDED_BYTES)),
        Outcome::Failed(TlsFailure::Memory),
    ] {
        let result = request.result(9, vec![2; MAX_FLIGHT_BYTES], outcome.clone());
        let bytes = result.encode();
        assert!(result.outcome == outcome && bytes.len() <= HandshakeResult::MAX_LEN);
        assert_eq!(HandshakeResult::decode(&bytes), Ok(result));
    }
    let result = request.result(9, Vec::new(), Outcome::Continue(recorded(MAX_RECORDED_BYTES + 1)));
    assert_eq!(result.outcome, Outcome::Failed(TlsFailure::TooLarge));
}

#[derive(Clone, Debug)]
enum Op {
    Write(usize),
    Send(usize),
    Retransmit(usize, usize),
    Acknowledge(usize),
    Update,
    Restore,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let len = || prop_oneof![1..30_usize, 1..2_000_usize, 1..65_000_usize];
    let op = prop_oneof![
        len().prop_map(Op::Write),
        len().prop_map(Op::Send),
        (any::<u16>(), len()).prop_map(|(at, len)| Op::Retransmit(at.into(), len)),
        len().prop_map(Op::Acknowledge),
        Just(Op::Update),
        Just(Op::Restore),
    ];
    prop::collection::vec(op, 0..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_transmission_of_a_byte_has_one_value(ops in ops(), suite in 0..6_usize, handshake_len in 0..600_usize) {
        let (version, cipher) = (Version::ALL[suite % 2], CIPHERS[suite / 2]);
        let mut sender = Sender::new(keys(version, cipher), &vec![9; handshake_len]);
        let (mut written, mut wire, mut acked) = (Vec::new(), Vec::new(), 0);
        for op in ops {
            let in_flight = wire.len() - acked;
            match op {
                Op::Write(len) => {
                    let start = written.len();
                    written.extend((start..start + len).map(|at| (at % 251) as u8));
                    sender.write(&written[start..]);
                }
                Op::Send(len) => {
                    let unsent = sender.wire_len(false) - in_flight;
                    wire.extend(sender.send(in_flight, len.min(unsent)));
                    prop_assert_eq!(len >= unsent, sender.wire_len(false) == wire.len() - acked);
                }
                Op::Retransmit(at, len) if in_flight > 0 => {
                    let (at, len) = (at % in_flight, len.min(in_flight - at % in_flight));
                    prop_assert!(sender.send(at, len) == wire[acked + at..][..len]);
                }
                Op::Retransmit(..) => {}
                Op::Acknowledge(len) => {
                    sender.acknowledge(len.min(in_flight));
                    acked += len.min(in_flight);
                }
                Op::Update => sender.outbound.is_update_due = version == Version::Tls13,
                Op::Restore => sender.restore(&sender.save()),
            }
        }
        while let unsent @ 1.. = sender.wire_len(true) - (wire.len() - acked) {
            wire.extend(sender.send(wire.len() - acked, unsent.min(60_000)));
        }
        sender.acknowledge(wire.len() - acked);
        prop_assert_eq!((sender.slab.used(), sender.buffers.blocks.used()), (0, 0));
        prop_assert!(wire[..handshake_len] == vec![9; handshake_len]);
        let mut receiver = Receiver::new(keys(version, cipher));
        let parts = wire[handshake_len..].chunks(1 + handshake_len * 7);
        let closes = parts.filter(|part| receiver.receive(part).unwrap().close_notify).count();
        prop_assert!(closes == 1 && receiver.data == written);
    }
}
