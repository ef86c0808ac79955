//! Tests of lent buffers. The other tests also lend most of their large records.

use super::*;

#[test]
fn lent_part_is_read_from_its_buffer_which_is_kept_until_it_is_confirmed() {
    let mut pair = Pair::new(config(), LinkFaults { lost: 100, ..LinkFaults::default() }, 1);
    let Node { session, loans, .. } = &mut pair.nodes[0];
    let parts: [&[u8]; 3] = [b"head", &[0; 3_000], b"tail"];
    session.append_lent(0, RecordKind::Input, &parts, loans.next(1)).unwrap();
    // The contents differ from the appended part, which reveals a copy.
    let lent: Vec<u8> = (0..3_000).map(|offset| (offset % 251) as u8).collect();
    loans.push(lent.clone());
    session.close_batch();
    pair.run(500, [0, 1]);
    assert!(!pair.nodes[0].loans.is_empty());

    pair.wire.faults.lost = 0;
    pair.run(5_000, [0, 1]);
    assert_eq!(pair.nodes[1].applied, [(1, 0, [&b"head"[..], &lent, b"tail"].concat())]);
    assert!(pair.nodes[0].loans.is_empty());
}
