//! The queue of slow readers.

use super::finish;
use super::net::{Exchange, Net, relay_config};

const READERS: usize = 8;
const SECOND_US: u64 = 1_000_000;

/// Starts downloads whose clients all begin to read after a pause.
fn paused_downloads(pause_us: u64) -> Net {
    let mut net = Net::perfect(relay_config(1));
    net.check_every = 1;
    net.set_application_buffers(16 << 10, 16 << 10);

    let client_reads_at = net.now_us + pause_us;
    net.begin_many(READERS, Exchange { client_reads_at, ..Exchange::new(0, 100_000) });
    net
}

fn await_queue(net: &mut Net) -> bool {
    net.run_until(5 * SECOND_US, |net| net.relay.has_slow_readers())
}

#[test]
fn queue_survives_a_takeover_and_a_snapshot() {
    let mut net = paused_downloads(SECOND_US);
    assert!(await_queue(&mut net));

    net.kill(0);
    assert!(net.relay.has_slow_readers());
    finish(&mut net, SECOND_US);
    net.assert_empty();
}

#[test]
fn short_pause_does_not_make_a_reader_slow() {
    let mut net = paused_downloads(SECOND_US / 20);
    assert!(!await_queue(&mut net));
    assert!(net.all_complete());
}

#[test]
fn terminated_readers_leave_the_queue() {
    let mut net = paused_downloads(SECOND_US);
    assert!(await_queue(&mut net));

    net.set_weight(0, 0, true);
    assert!(!net.relay.has_slow_readers());
    net.assert_empty();
}
