//! Fuzzes the functions that edit the TCP options of forwarded segments. The parser is their oracle: it must read the
//! expected options afterward, and the checksum must be as valid as it was.
//!
//! An input consists of the words of an [`Offsets`], the sender's side, an MSS and a TCP segment.

use engine::seq::SeqNumber;
use engine::wire::checksum::checksum;
use engine::wire::offsets::Offsets;
use engine::wire::readdress::limit_segments;
use engine::wire::tcp::{Flags, HEADER_LEN, Options};

/// A segment without its checksum, and without the options that the parser skips.
#[derive(Clone, Debug, PartialEq)]
struct Fields {
    seq: u32,
    ack: u32,
    window: u16,
    /// The ports, the length, the flags, the urgent pointer and the payload.
    rest: Vec<u8>,
    has_ack: bool,
    options: Options,
}

impl Fields {
    fn read(segment: &[u8]) -> Option<Fields> {
        let len = usize::from(segment.get(12)? >> 4) * 4;
        let options = Options::parse(segment.get(HEADER_LEN..len)?).ok()?;
        let number = |at: usize| u32::from_be_bytes(std::array::from_fn(|byte| segment[at + byte]));
        Some(Fields {
            seq: number(4),
            ack: number(8),
            window: number(12) as u16,
            rest: [&segment[..4], &segment[12..14], &segment[18..20], &segment[len..]].concat(),
            has_ack: Flags(segment[13]).ack(),
            options,
        })
    }

    fn translate(&mut self, offsets: &Offsets, from: usize) {
        let to = 1 - from;
        self.seq = self.seq.wrapping_add(offsets.seq[from]);
        if self.has_ack {
            self.ack = self.ack.wrapping_sub(offsets.seq[to]);
        }

        let bytes = u64::from(self.window) * 2_u64.pow(offsets.sender_scale[from].into());
        self.window = (bytes / 2_u64.pow(offsets.receiver_scale[from].into())).min(65_535) as u16;

        for edge in self.options.sack.iter_mut().flat_map(|(start, end)| [start, end]) {
            *edge = SeqNumber(edge.0.wrapping_sub(offsets.seq[to]));
        }

        let Some(timestamps) = &mut self.options.timestamps else { return };
        timestamps.value = timestamps.value.wrapping_add(offsets.clock[from]);
        if self.has_ack {
            let echo = timestamps.echo.wrapping_sub(offsets.clock[to]);
            let is_of_node = offsets.last_clock[to].wrapping_sub(echo) <= offsets.handshake_ms;
            timestamps.echo = if is_of_node { offsets.last_clock[to] } else { echo };
        }
    }
}

pub fn run(input: &[u8]) {
    let Some((words, input)) = input.split_first_chunk::<32>() else { return };
    let [side, high, low, segment @ ..] = input else { return };
    let words = std::array::from_fn(|at| u64::from_le_bytes(words.as_chunks().0[at]));
    let offsets = Offsets::from_words(words);
    let from = usize::from(side & 1);
    let max_mss = u16::from_be_bytes([*high, *low]);

    check(
        segment,
        |bytes| offsets.translate(from, bytes),
        |fields| fields.translate(&offsets, from),
    );
    check(
        segment,
        |bytes| limit_segments(bytes, max_mss),
        |fields| fields.options.mss = fields.options.mss.map(|mss| mss.min(max_mss)),
    );
}

/// Asserts that `edit` does to a segment's bytes what `model` does to its fields.
fn check(segment: &[u8], edit: impl FnOnce(&mut [u8]), model: impl FnOnce(&mut Fields)) {
    let mut edited = segment.to_vec();
    edit(&mut edited);
    // Both forms of zero are equal in one's complement.
    assert_eq!(checksum(&edited) % u16::MAX, checksum(segment) % u16::MAX);

    let mut expected = Fields::read(segment);
    if let Some(fields) = &mut expected {
        model(fields);
    }
    assert_eq!(Fields::read(&edited), expected);
}
