//! Fuzzes the parsers for record batches and link frames. Re-encoding parsed input must reproduce it exactly.

use arrayvec::ArrayVec;
use replication::frame::{self, Confirm, Data, Frame};
use replication::record::{HEADER_BYTES, Record, Records, header};

pub fn run(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    match mode % 3 {
        0 => records(bytes),
        1 => parse(bytes),
        _ => parse(&with_valid_header(bytes)),
    }
}

fn records(bytes: &[u8]) {
    let mut at = 0;
    for record in Records::new(bytes) {
        let Ok(Record { shard, kind, body }) = record else {
            assert!(at < bytes.len(), "a parse error was reported after the end of the input");
            assert!(Record::parse(&bytes[at..]).is_err());
            return;
        };
        let written = [&header(shard, kind, body.len() as u32)[..], body].concat();
        assert_eq!(written, bytes[at..at + HEADER_BYTES + body.len()]);
        at += written.len();
    }
    assert_eq!(at, bytes.len(), "trailing bytes were ignored without an error");
}

/// Returns `bytes` with a valid magic number and version.
fn with_valid_header(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if let Some(start) = bytes.first_chunk_mut::<5>() {
        start[..4].copy_from_slice(b"HFL1");
        start[4] = frame::VERSION;
    }
    bytes
}

fn parse(bytes: &[u8]) {
    let Ok(frame) = frame::parse(bytes) else { return };
    let payloads: Vec<_> = frame.data_frames().map(|data| data.payload).collect();
    assert_eq!(payloads.concat(), frame.data.map_or(&[][..], |data| data.payload));
    let Frame { address, confirm, data, bundled_bytes: None, references: None } = frame else {
        return;
    };
    let gaps: ArrayVec<_, { frame::MAX_GAPS }> =
        confirm.iter().flat_map(|confirm| confirm.gaps.clone()).collect();
    assert!(gaps.iter().all(|gap| gap.missing > 0));
    assert!(gaps.iter().rev().skip(1).all(|gap| gap.held > 0));
    let confirm: Option<Confirm> = confirm;
    let mut written = frame::encode(&address, confirm.as_ref(), data.as_ref()).to_vec();
    written.extend_from_slice(data.map_or(&[], |data: Data<'_>| data.payload));
    assert_eq!(written, bytes, "re-encoding the frame should reproduce the input");
    if let Some(data) = data {
        records(data.payload);
    }
}
