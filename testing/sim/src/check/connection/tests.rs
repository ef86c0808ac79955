//! Violates each rule once, to show that the checker detects the violation.

use super::*;

const CLIENT_ISN: u32 = 5_000;
const SERVICE_ISN: u32 = 9_000;
const FIRST: Sender = Sender { epoch: 1, incarnation: 1 };
const SECOND: Sender = Sender { epoch: 2, incarnation: 2 };

/// An established connection on which both sides have sent data.
struct Fixture {
    connection: Connection,
    coverage: Coverage,
    now_ns: u64,
}

fn syn() -> Segment {
    Segment {
        seq: CLIENT_ISN,
        flags: flags::SYN,
        window: 10_000,
        mss: Some(1_000),
        scale: Some(0),
        sack_permitted: true,
        timestamps: Some((100, 0)),
        ..Segment::default()
    }
}

fn syn_ack(seq: u32) -> Segment {
    Segment {
        seq,
        flags: flags::SYN | flags::ACK,
        mss: Some(1_460),
        scale: Some(0),
        sack_permitted: true,
        ..outgoing(0, &[], 1)
    }
}

/// Builds a client segment that starts at offset `seq`. The SYN is at offset 0.
fn incoming(seq: u32, len: usize, ack: u32) -> Segment {
    Segment {
        seq: CLIENT_ISN + seq,
        ack: SERVICE_ISN + ack,
        flags: flags::ACK,
        window: 10_000,
        timestamps: Some((100 + seq, 700)),
        payload: vec![7; len],
        ..Segment::default()
    }
}

/// Builds a service segment that starts at offset `seq`.
fn outgoing(seq: u32, payload: &[u8], ack: u32) -> Segment {
    Segment {
        seq: SERVICE_ISN + seq,
        ack: CLIENT_ISN + ack,
        flags: flags::ACK,
        window: 5_000,
        timestamps: Some((700 + seq, 100)),
        payload: payload.to_vec(),
        ..Segment::default()
    }
}

impl Fixture {
    fn new() -> Fixture {
        let connection = Connection::new(&syn(), FIRST);
        let mut fixture = Fixture { connection, coverage: Coverage::default(), now_ns: 0 };
        assert_eq!(fixture.sends(&syn_ack(SERVICE_ISN)), Ok(true));
        fixture.receives(&incoming(1, 100, 1));
        assert_eq!(fixture.connection.state, State::Established);
        assert_eq!(fixture.sends(&outgoing(1, b"hello", 101)), Ok(true));
        fixture
    }

    fn receives(&mut self, segment: &Segment) {
        self.now_ns += MS;
        self.connection.on_received(segment);
    }

    fn sends(&mut self, segment: &Segment) -> Result<bool, String> {
        self.sends_as(FIRST, segment)
    }

    fn sends_as(&mut self, sender: Sender, segment: &Segment) -> Result<bool, String> {
        self.now_ns += MS;
        let Fixture { connection, coverage, now_ns } = self;
        let advance = connection.check_sent(*now_ns, segment, sender, coverage)?;
        Ok(advance.acknowledged || advance.sent)
    }

    /// Asserts that the checker rejects `segment` with an error that contains `expected`.
    fn assert_rejects(&mut self, segment: &Segment, expected: &str) {
        let error = self.sends(segment).expect_err("the segment should be rejected");
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn late_duplicate_syn_opens_new_connection_after_close() {
    let mut fixture = Fixture::new();
    fixture.receives(&syn());
    assert!(fixture.sends(&syn_ack(77)).is_err(), "the first connection is still open");
    let mut fixture = Fixture::new();
    fixture.receives(&Segment { flags: flags::ACK | flags::FIN, ..incoming(101, 0, 6) });
    let fin = Segment { flags: flags::ACK | flags::FIN, ..outgoing(6, &[], 102) };
    assert_eq!(fixture.sends(&fin), Ok(true));
    fixture.receives(&incoming(102, 0, 7));
    assert_eq!(fixture.connection.state, State::Closed);
    let mut without = fixture.connection.clone();
    let result = without.check_sent(9 * MS, &syn_ack(77), FIRST, &Coverage::default());
    assert!(result.is_err(), "no new SYN was received");
    fixture.receives(&syn());
    assert!(fixture.sends(&syn_ack(77)).is_ok());
    assert_eq!(fixture.connection.state, State::SynReceived);
}

#[test]
fn repeated_syn_opens_new_connection_after_gated_reset() {
    let second_offer = |syns: usize, is_reset: bool| {
        let connection = Connection::new(&syn(), FIRST);
        let mut fixture = Fixture { connection, coverage: Coverage::default(), now_ns: 0 };
        (1..syns).for_each(|_| fixture.receives(&syn()));
        assert!(fixture.sends(&syn_ack(SERVICE_ISN)).is_ok());
        if is_reset {
            assert!(fixture.sends(&Segment { flags: flags::RST, ..outgoing(1, &[], 1) }).is_ok());
        }
        fixture.sends(&syn_ack(77))
    };

    assert_eq!(second_offer(2, true), Ok(true));
    assert!(second_offer(1, true).is_err(), "no new SYN was received");
    assert!(second_offer(2, false).is_err(), "the first connection is still open");
}

#[test]
fn detects_ack_of_unreceived_data() {
    Fixture::new().assert_rejects(&outgoing(6, &[], 102), "have only received up to 101");
}

#[test]
fn detects_ack_moving_backward_across_takeover() {
    Fixture::new().assert_rejects(&outgoing(6, &[], 100), "ACK moved backward from 101 to 100");
    let error = Fixture::new()
        .sends_as(SECOND, &outgoing(1, b"hello", 51))
        .expect_err("the ACK moved backward");
    assert!(error.contains("ACK moved backward"), "{error}");
}

#[test]
fn old_primary_may_lag_but_must_send_correct_data() {
    let mut fixture = Fixture::new();
    fixture.receives(&incoming(101, 100, 6));
    assert_eq!(fixture.sends_as(SECOND, &outgoing(6, &[], 201)), Ok(true));
    assert_eq!(fixture.sends_as(FIRST, &outgoing(6, &[], 101)), Ok(false));
    let error =
        fixture.sends_as(FIRST, &outgoing(1, b"jello", 101)).expect_err("the first byte differs");
    assert!(error.contains("byte 0 was sent with two different values"), "{error}");
}

#[test]
fn detects_shrinking_window() {
    Fixture::new().assert_rejects(
        &Segment { window: 4_999, ..outgoing(6, &[], 101) },
        "window edge moved backward from 5101 to 5100",
    );
}

#[test]
fn retransmitted_syn_ack_may_omit_window_rounding() {
    let scaled = |segment: Segment| Segment { scale: Some(7), ..segment };
    let response = scaled(Segment {
        flags: flags::SYN | flags::ACK,
        window: 65_535,
        mss: Some(1_460),
        sack_permitted: true,
        ..outgoing(0, &[], 1)
    });
    let window = |window| Segment { window, seq: SERVICE_ISN + 1, ..outgoing(0, &[], 1) };
    let connection = Connection::new(&scaled(syn()), FIRST);
    let mut fixture = Fixture { connection, coverage: Coverage::default(), now_ns: 0 };
    for segment in [&response, &window(512), &response, &window(513)] {
        assert!(fixture.sends(segment).is_ok());
    }
    fixture.assert_rejects(&response, "window edge moved backward");
}

#[test]
fn detects_data_beyond_client_window() {
    let mut fixture = Fixture::new();
    fixture.receives(&Segment { window: 20, ..incoming(101, 0, 10_000 - 20) });
    // The edge stays at 10001, where the largest window ended.
    assert_eq!(fixture.sends(&outgoing(9_981, &[1; 20], 101)), Ok(true));
    fixture.assert_rejects(
        &outgoing(10_001, &[1], 101),
        "data up to 10002 exceeds the window, which ends at 10001",
    );
}

#[test]
fn detects_segment_larger_than_client_mss() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.sends(&outgoing(6, &[1; 1_000], 101)), Ok(true));
    fixture.assert_rejects(&outgoing(1_006, &[1; 1_001], 101), "exceeds the client's MSS of 1000");
}

#[test]
fn detects_changed_byte_from_another_node() {
    let mut fixture = Fixture::new();
    let error = fixture
        .sends_as(SECOND, &outgoing(3, b"lpo", 101))
        .expect_err("byte 3 was first sent as 'l'");
    assert!(error.contains("byte 3 was sent with two different values"), "{error}");
}

#[test]
fn detects_changed_end_of_stream() {
    let mut fixture = Fixture::new();
    let last = Segment { flags: flags::ACK | flags::FIN, ..outgoing(6, b"bye", 101) };
    assert_eq!(fixture.sends(&last), Ok(true));
    assert_eq!(fixture.connection.state, State::FinWait1);
    assert_eq!(fixture.sends(&last), Ok(false));
    fixture.assert_rejects(&outgoing(9, b"!", 101), "end of stream moved from 9");
    let earlier = Segment {
        flags: flags::ACK | flags::FIN,
        timestamps: Some((709, 100)),
        ..outgoing(6, b"by", 101)
    };
    fixture.assert_rejects(&earlier, "end of stream moved from 9 to 8");
}

#[test]
fn detects_changed_isn() {
    let second = Segment {
        seq: SERVICE_ISN + 1,
        flags: flags::SYN | flags::ACK,
        scale: Some(0),
        sack_permitted: true,
        ..outgoing(0, &[], 1)
    };
    Fixture::new().assert_rejects(&second, "service ISN changed from 9000 to 9001");
}

#[test]
fn detects_decreasing_or_missing_timestamps() {
    let late = |value, echo| Segment { timestamps: Some((value, echo)), ..outgoing(6, &[], 101) };
    Fixture::new().assert_rejects(&late(700, 100), "TSval moved backward from 701 to 700");
    let error = Fixture::new()
        .sends_as(SECOND, &late(3, 100))
        .expect_err("the new primary uses a different clock");
    assert!(error.contains("TSval moved backward"), "{error}");
    // The client's newest TSval is 101.
    assert_eq!(Fixture::new().sends(&late(702, 101)), Ok(false));
    Fixture::new().assert_rejects(&late(702, 102), "TSecr 102 was never sent");
    let bare = Segment { timestamps: None, ..outgoing(6, &[], 101) };
    Fixture::new().assert_rejects(&bare, "missing timestamp option");
}

#[test]
fn detects_sack_of_unreceived_data() {
    let mut fixture = Fixture::new();
    fixture.receives(&incoming(201, 100, 6));
    let block = |start, end| Segment {
        sack: vec![(CLIENT_ISN + start, CLIENT_ISN + end)],
        ..outgoing(6, &[], 101)
    };
    assert_eq!(fixture.sends(&block(201, 301)), Ok(false));
    fixture.assert_rejects(&block(201, 302), "SACK block 201..302 covers unreceived data");
    fixture.assert_rejects(&block(200, 301), "covers unreceived data");
}

#[test]
fn detects_missing_backoff() {
    let mut fixture = Fixture::new();
    fixture.now_ns = 0;
    let send_after = |fixture: &mut Fixture, ms: u64| {
        fixture.now_ns += (ms - 1) * MS;
        fixture.sends(&outgoing(1, b"hello", 101))
    };
    for ms in [10, 200, 400, 800] {
        assert_eq!(send_after(&mut fixture, ms), Ok(false), "{ms}");
    }
    let error = send_after(&mut fixture, 900).expect_err("the timeout should double after 800 ms");
    assert!(error.contains("no backoff"), "{error}");
}
