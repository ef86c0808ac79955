//! Decodes a fuzzer's input into actions.

use arbitrary::{Arbitrary, Unstructured};

/// Decodes actions of a fixed size. An incomplete last action is padded with zeros.
pub fn decode_fixed<'a, A: Arbitrary<'a>>(bytes: &'a [u8]) -> impl Iterator<Item = A> {
    let mut input = Unstructured::new(bytes);
    std::iter::from_fn(move || if input.is_empty() { None } else { input.arbitrary().ok() })
}

/// The kind, peer and payload of an action.
pub type Action = (u8, u8, &'static str);

pub fn encode(actions: &[Action]) -> Vec<u8> {
    let bytes =
        |&(kind, peer, text): &Action| [&[kind, peer, text.len() as u8], text.as_bytes()].concat();
    actions.iter().flat_map(bytes).collect()
}

/// Decodes actions that consist of a kind, a peer, a length and a payload.
pub fn decode(mut encoded: &[u8], last_kind: u8) -> impl Iterator<Item = (u8, u8, &[u8])> {
    std::iter::from_fn(move || {
        let [kind, peer, len, rest @ ..] = encoded else { return None };
        let payload;
        (payload, encoded) = rest.split_at(rest.len().min(usize::from(*len)));
        Some((kind % (last_kind + 1), *peer, payload))
    })
}

/// Splits the input into records, each of which starts with its length in two bytes. The last one may be truncated.
pub fn records(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, rest) = input.split_first_chunk()?;
        let record;
        (record, input) = rest.split_at(rest.len().min(u16::from_be_bytes(*len).into()));
        Some(record)
    })
}
