//! Tests what a packet capture contains, and that it does not slow down the node.

use std::cell::RefCell;
use std::sync::Arc;

use engine::seq::SeqNumber;
use engine::wire::tcp::Flags;
use worker::capture::condition::{Condition, Side};
use worker::capture::{self, CaptureConfig, Captured, Direction, Reader, Selection};
use worker::{Counter, Query};

use crate::client::Workload;
use crate::packets::{segment_with_flags, syn};
use crate::world::{World, relay_config};

const RING_BYTES: usize = 1 << 20;

/// Starts a capture on all workers of node 0.
pub fn start_capture(
    world: &mut World,
    condition: Option<Condition>,
    capacity: usize,
) -> Vec<Reader> {
    let selection = condition.map(|condition| Arc::new(Selection::new(condition, 100)));
    let wanted = CaptureConfig { selection, snap_len: 2000, capacity };
    let workers = world.nodes[0].workers.len();
    let (taps, readers) =
        (0..workers).map(|_| capture::channel(&wanted)).unzip::<_, _, Vec<_>, _>();
    let taps = RefCell::new(taps);
    let before = world.query(0, |to| {
        let tap = taps.borrow_mut().pop().map(Box::new);
        Query::Capture(tap, to)
    });
    assert!(before.iter().all(Option::is_none), "no capture should have been running");
    readers
}

/// Returns the number of received and of sent frames, and the direction and reason of each dropped frame.
fn summarize(frames: Vec<Captured>) -> ([usize; 2], Vec<(Direction, Counter)>) {
    let passed = |direction| {
        let passes = |frame: &&Captured| frame.direction == direction && frame.dropped.is_none();
        frames.iter().filter(passes).count()
    };
    let dropped = frames.iter().filter_map(|frame| Some((frame.direction, frame.dropped?)));
    ([passed(Direction::Received), passed(Direction::Sent)], dropped.collect())
}

#[test]
fn capture_shows_direction_and_drop_reason() {
    let mut world = World::new(50, 1);
    let port = Condition::Endpoint(Side::Local, None, 7..=7);
    let mut readers = start_capture(&mut world, Some(port), RING_BYTES);
    let before = world.counters(0);
    world.start(0, Workload::Echo(100_000));
    world.start(0, Workload::Upload(100_000));
    world.run_clients();
    world.run_for(100_000);
    let (passed, dropped) = summarize(readers[0].by_ref().collect());
    assert!(
        passed.iter().all(|frames| *frames > 70),
        "expected frames in both directions, got {passed:?}"
    );
    assert_eq!(dropped, []);
    let all = world.counters(0).lan_rx_frames - before.lan_rx_frames;
    assert!(all > 70 + passed[0] as u64, "the filter should exclude the upload");

    let mut damaged = syn(7);
    damaged[8] ^= 1;
    world.inject_packet(0, &damaged);
    // Send a RST that matches no connection. The guard drops it after it has been captured as received.
    world.inject_packet(0, &segment_with_flags(Flags::RST, 1, SeqNumber(0)));
    world.run_for(10_000);
    let frames: Vec<_> = readers[0].by_ref().collect();
    assert!(frames.iter().all(|frame| frame.bytes.len() as u32 == frame.wire_len));
    let expected = [
        (Direction::Received, Counter::drop_checksum),
        (Direction::DroppedLater, Counter::strangers),
    ];
    assert_eq!(summarize(frames), ([1, 0], expected.into()));
}

#[test]
fn packet_to_unresponsive_neighbor_is_shown_as_dropped() {
    let mut world = World::with(51, 1, [1, 1], &relay_config("back", &[99], 9));
    let backend = Condition::Endpoint(Side::Backend, None, 9..=9);
    let mut readers = start_capture(&mut world, Some(backend), RING_BYTES);
    world.start(0, Workload::Refused);
    world.run_for(1_500_000);
    let (passed, dropped) = summarize(readers[0].by_ref().collect());
    assert_eq!(passed, [0, 0]);
    assert_eq!(dropped.first(), Some(&(Direction::Sent, Counter::drop_neighbour_silent)));
}

#[test]
fn full_ring_loses_frames_without_blocking() {
    let mut world = World::with_workers(52, 2, [2, 1]);
    let mut readers = start_capture(&mut world, None, 4000);
    for client in 0..2 {
        world.start(client, Workload::Echo(100_000));
    }
    world.run_clients();
    let lost: u64 = readers.iter().map(Reader::lost).sum();
    let kept = readers.iter_mut().flatten().count();
    assert!(lost > 100 && kept > 0, "{lost} frames lost, {kept} captured");
    let taps = world.query(0, |to| Query::Capture(None, to));
    assert!(taps.iter().all(Option::is_some), "each worker should return its tap");
    readers.iter_mut().flatten().for_each(drop);
    world.run_for(100_000);
    assert_eq!(
        readers.iter_mut().flatten().count(),
        0,
        "no frames should be captured after the capture has stopped"
    );
}
