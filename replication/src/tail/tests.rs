use proptest::prelude::*;

use super::*;

const SHARDS: u16 = 3;

/// Encodes a record.
fn bytes(shard: u16, kind: RecordKind, body: &[u8]) -> Vec<u8> {
    [&header(shard, kind, body.len() as u32)[..], body].concat()
}

/// Returns a unique body for the step at a log position.
fn body(position: u64) -> Vec<u8> {
    [&position.to_le_bytes()[..], &vec![7; (position % 5) as usize]].concat()
}

fn step(position: u64) -> Vec<u8> {
    bytes(position as u16 % SHARDS, RecordKind::Input, &body(position))
}

fn watermark(position: u64, lsn: u64, held: u64) -> Vec<u8> {
    let (lsn, held) = (Lsn(lsn), Lsn(held));
    bytes(0, RecordKind::Watermark, &Watermark { position, lsn, held }.to_bytes())
}

fn begun(bytes: usize, iterations: usize, position: Option<u64>) -> Tail {
    let mut tail = Tail::new(bytes, iterations);
    tail.begin(position);
    tail
}

fn observe(tail: &mut Tail, record: &[u8]) {
    tail.observe(&Record::parse(record).expect("the record is well formed").0);
}

/// Transfers `from` to `to` in rounds of `per_round` records. Returns the applied steps and whether it completed.
fn transfer(from: &Tail, to: &mut Tail, per_round: usize) -> (Vec<Vec<u8>>, bool) {
    let (mut sender, mut receiver) = (TailSender::default(), TailReceiver::default());
    let mut steps = Vec::new();
    for _ in 0..1000 {
        let mut records = Vec::new();
        sender.send(from, |shard, kind, parts| {
            let accepted = records.len() < per_round;
            if accepted {
                records.push(bytes(shard, kind, &parts.concat()));
            }
            accepted
        });
        for record in &records {
            let (record, _) = Record::parse(record).expect("the record is well formed");
            if receiver.receive(to, &record) {
                steps.push(record.body.to_vec());
            }
        }
    }
    (steps, receiver.is_complete())
}

/// Builds a log. Each pair is an iteration's step count and the number of further iterations that all nodes have.
fn log(iterations: &[(u64, u64)]) -> Vec<Vec<u8>> {
    let (mut position, mut held, mut records) = (0, 0, Vec::new());
    for (lsn, (steps, newly_held)) in (1..).zip(iterations) {
        for _ in 0..*steps {
            records.push(step(position));
            position += 1;
        }
        held = (held + newly_held).min(lsn - 1);
        records.push(watermark(position, lsn, held));
    }
    records
}

/// Returns the log position after `records`.
fn end_position(records: &[Vec<u8>]) -> u64 {
    let steps = records.iter().filter(|record| record[2] == RecordKind::Input as u8);
    steps.count() as u64
}

proptest! {
    /// Two nodes have the log up to different records, and both have everything that the watermark reports as held.
    #[test]
    fn lagging_node_gets_each_missing_step_exactly_once(
        iterations in prop::collection::vec((0..5_u64, 0..3_u64), 1..30),
        more in any::<prop::sample::Index>(), per_round in 1..9_usize,
    ) {
        let records = log(&iterations);
        let ahead = &records[..=more.index(records.len())];
        let mut source = begun(4096, 64, Some(0));
        ahead.iter().for_each(|record| observe(&mut source, record));
        prop_assert_eq!(source.position(), Some(end_position(ahead)));
        // The lagging node has at least the iterations that the source's last watermark reports as held by all.
        let held = ahead.iter().rev().find_map(|record| {
            Record::parse(record).expect("the record is well formed").0.watermark()
        });
        let held = held.map_or(0, |watermark| watermark.held.0) as usize;
        let min_position = end_position(&log(&iterations[..held]));
        for lagging_position in min_position..=end_position(ahead) {
            let mut target = begun(4096, 64, Some(0));
            (0..lagging_position).for_each(|position| observe(&mut target, &step(position)));
            let (steps, complete) = transfer(&source, &mut target, per_round);
            prop_assert!(complete);
            let expected: Vec<_> = (lagging_position..end_position(ahead)).map(body).collect();
            prop_assert_eq!(steps, expected);
            prop_assert_eq!(target.position(), source.position());
            // A transfer in the opposite direction yields no steps.
            let (steps, complete) = transfer(&target, &mut source, per_round);
            prop_assert!(steps.is_empty() && complete);
        }
    }
}

#[test]
fn steps_held_by_all_nodes_are_dropped() {
    let mut tail = begun(4096, 8, Some(0));
    for lsn in 1..1000 {
        observe(&mut tail, &step(lsn - 1));
        observe(&mut tail, &watermark(lsn, lsn, lsn.saturating_sub(2)));
        assert!(
            tail.len() <= 2 * step(4).len(),
            "{} bytes stored after iteration {lsn}",
            tail.len()
        );
    }
}

#[test]
fn gap_from_an_undersized_ring_is_detected() {
    let mut source = begun(100, 4, Some(0));
    for lsn in 1..20 {
        observe(&mut source, &step(lsn - 1));
        observe(&mut source, &watermark(lsn, lsn, 0));
    }
    let mut target = begun(100, 4, Some(0));
    observe(&mut target, &step(0));
    let (steps, complete) = transfer(&source, &mut target, 3);
    assert!(steps.is_empty() && !complete, "steps after a gap must not be applied");
    assert_eq!(target.position(), Some(1));
    // A step that is larger than the ring empties it.
    observe(&mut source, &bytes(0, RecordKind::Input, &[1; 200]));
    assert_eq!((source.position(), source.len()), (Some(20), 0));
}

/// A node that has joined learns its log position from the first watermark it receives.
#[test]
fn joined_node_learns_position_from_first_watermark() {
    let mut joined = begun(4096, 8, None);
    observe(&mut joined, &step(17));
    assert_eq!((joined.position(), joined.len()), (None, 0));
    let unpositioned = begun(4096, 8, None);
    assert!(
        !transfer(&unpositioned, &mut joined, 5).1,
        "a tail without a position must not complete a transfer"
    );
    observe(&mut joined, &watermark(40, 7, 7));
    observe(&mut joined, &step(40));
    assert_eq!(joined.position(), Some(41));
    let mut other = begun(4096, 8, Some(0));
    (0..40).for_each(|position| observe(&mut other, &step(position)));
    assert_eq!(transfer(&joined, &mut other, 5), (vec![body(40)], true));
    // A watermark that skips ahead, as after missed steps, resets the tail.
    observe(&mut joined, &watermark(50, 9, 7));
    assert_eq!((joined.position(), joined.len()), (Some(50), 0));
}

#[test]
fn disabled_tail_has_no_position() {
    let mut tail = Tail::disabled();
    observe(&mut tail, &step(0));
    observe(&mut tail, &watermark(1, 1, 0));
    assert_eq!(tail.position(), None);
}
