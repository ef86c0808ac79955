use proptest::prelude::*;

use super::*;
use crate::addr::{Addr, Endpoint, Flow};
use crate::wire::checksum::checksum;
use crate::wire::fixtures::{packet, verified};
use crate::wire::ipv4;
use crate::wire::segment::SegmentHeader;
use crate::wire::tcp::{Options, Timestamps};

const OFFSETS: Offsets = Offsets {
    seq: [100, u32::MAX - 999],
    clock: [7, 70],
    last_clock: [5_000, 9_000],
    handshake_ms: 50,
    sender_scale: [7, 9],
    receiver_scale: [7, 7],
};

fn header(seq: u32, ack: u32, window: u16, clocks: [u32; 2], sack: &[[u32; 2]]) -> SegmentHeader {
    let endpoint = |host| Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, host]), 80);
    let options = Options {
        timestamps: Some(Timestamps { value: clocks[0], echo: clocks[1] }),
        sack: sack.iter().map(|&[start, end]| (SeqNumber(start), SeqNumber(end))).collect(),
        ..Options::default()
    };
    SegmentHeader {
        flow: Flow { local: endpoint(1), remote: endpoint(2) },
        seq: SeqNumber(seq),
        ack: SeqNumber(ack),
        flags: Flags::ACK,
        window,
        options,
    }
}

#[track_caller]
fn assert_translation(
    offsets: &Offsets,
    from: usize,
    sent: &SegmentHeader,
    expected: &SegmentHeader,
) {
    let mut bytes = packet(sent, b"odd");
    offsets.translate(from, &mut bytes[ipv4::HEADER_LEN..]);

    let read = verified(&bytes);
    assert_eq!((read.seq, read.ack, read.window), (expected.seq, expected.ack, expected.window));
    assert_eq!((&read.options, read.payload), (&expected.options, &b"odd"[..]));
}

#[test]
fn numbers_are_shifted_in_both_directions() {
    let sent = header(u32::MAX - 9, 20, 300, [6_000, 9_571], &[[30, 40], [50, 60]]);
    let expected = header(90, 1_020, 300, [6_007, 9_501], &[[1_030, 1_040], [1_050, 1_060]]);
    assert_translation(&OFFSETS, 0, &sent, &expected);

    let sent = header(1_020, 90, 300, [9_501, 6_007], &[]);
    let expected = header(20, u32::MAX - 9, 1_200, [9_571, 6_000], &[]);
    assert_translation(&OFFSETS, 1, &sent, &expected);
}

#[test]
fn window_is_never_overstated() {
    for (scales, window, expected) in [([0, 7], 255, 1), ([14, 0], 4, u16::MAX), ([14, 7], 4, 512)]
    {
        let offsets = Offsets {
            sender_scale: [scales[0]; 2],
            receiver_scale: [scales[1]; 2],
            ..Offsets::default()
        };
        assert_translation(
            &offsets,
            1,
            &header(1, 1, window, [1, 1], &[]),
            &header(1, 1, expected, [1, 1], &[]),
        );
    }
}

#[test]
fn echo_of_the_node_becomes_the_last_timestamp() {
    let offsets = Offsets { seq: [0; 2], ..OFFSETS };
    for (echo, expected) in [(9_071, 9_001), (9_069, 9_000), (9_020, 9_000), (9_019, 8_949)] {
        assert_translation(
            &offsets,
            0,
            &header(1, 1, 1, [0, echo], &[]),
            &header(1, 1, 1, [7, expected], &[]),
        );
    }
}

#[test]
fn segment_without_ack_keeps_its_ack_fields() {
    let reset =
        |seq, value| SegmentHeader { flags: Flags::RST, ..header(seq, 0, 0, [value, 0], &[]) };
    assert_translation(&OFFSETS, 0, &reset(1, 1), &reset(101, 8));
}

proptest! {
    /// Options may start at any offset, and may be malformed.
    #[test]
    fn checksum_stays_as_valid_as_it_was(
        words: [u64; 4], from in 0..2_usize, mut bytes in prop::collection::vec(any::<u8>(), 0..70),
        nops in 0..6_usize, option in prop::sample::select(&[[8, 10], [5, 10], [5, 18], [5, 0]][..]),
    ) {
        let start = [&[1; 5][..nops], &option].concat();
        bytes.iter_mut().skip(tcp::HEADER_LEN).zip(start).for_each(|(byte, own)| *byte = own);
        // Both forms of zero are equal in one's complement.
        let before = checksum(&bytes) % u16::MAX;

        let offsets = Offsets::from_words(words);
        offsets.translate(from, &mut bytes);
        prop_assert_eq!(checksum(&bytes) % u16::MAX, before);
        prop_assert_eq!(Offsets::from_words(offsets.to_words()), offsets);
    }
}
