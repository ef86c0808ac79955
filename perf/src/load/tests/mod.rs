//! Tests of complete runs with simulated connections and time.

mod mock;

use std::sync::atomic::AtomicBool;
use std::time::Instant;

use super::driver::{self, Control, Outcome, Plan, StopReason};
use super::meter::Meter;
use super::transport::Failure;
use super::workload::bulk::{Bulk, Direction};
use super::workload::crr::{self, Crr};
use super::workload::rpc::{Config, Pace, Rpc};
use super::workload::{Exchange, Workload};
use crate::load::progress::Progress;
use crate::load::recorder::{self, Recorded};
use mock::{Behavior, Loss, Mock, Server};

const MS: u64 = 1_000_000;
const SECOND: u64 = 1000 * MS;

fn plan(duration_ns: Option<u64>) -> Plan {
    Plan { ramp_ns: 0, handshakes: 8, duration_ns, timeout_ns: 5 * SECOND, closes: true }
}

fn rpc(connections: u32, pace: Pace) -> Config {
    Config { connections, pipeline: 1, pace, count: None, verifies: false }
}

fn echo(connections: u32, pace: Pace) -> impl Workload {
    Rpc::new(rpc(connections, pace), Exchange::echo(64))
}

fn run(behavior: Behavior, load: impl Workload, plan: Plan) -> (Outcome, Recorded) {
    run_marked(behavior, load, plan, &mut MarkOnce(None))
}

/// Like [`run`], but asserts that the run completes without errors.
#[track_caller]
fn run_clean(behavior: Behavior, load: impl Workload, plan: Plan) -> (Outcome, Recorded) {
    let (outcome, recorded) = run(behavior, load, plan);
    assert!(outcome.stop_reason.is_none() && outcome.tally.is_empty(), "{outcome:?}");
    (outcome, recorded)
}

fn run_marked(
    behavior: Behavior,
    load: impl Workload,
    plan: Plan,
    control: &mut dyn Control,
) -> (Outcome, Recorded) {
    let (meter, samples) = Meter::new();
    let recorder = recorder::start(samples, Progress::hidden(), false);
    let interrupted = AtomicBool::new(false);
    let mock = Mock::new(behavior);
    let (outcome, _) = driver::run(mock, load, plan, meter, &interrupted, control);
    (outcome, recorder.join().unwrap())
}

fn error_counts(outcome: &Outcome) -> Vec<(String, u64)> {
    outcome.tally.failures().into_iter().map(|failure| (failure.text, failure.count)).collect()
}

/// Returns whether `value` equals `expected` within the precision of the histogram.
fn is_about(value: u64, expected: u64) -> bool {
    value.abs_diff(expected) <= expected / 500
}

#[test]
fn closed_loop_keeps_one_request_in_flight_per_connection() {
    let (outcome, recorded) =
        run_clean(Behavior::default(), echo(4, Pace::Closed), plan(Some(SECOND)));
    assert_eq!((outcome.counts.opened, outcome.counts.open), (4, 4));
    assert!((3990..=4000).contains(&recorded.requests), "{}", recorded.requests);
    assert!(is_about(recorded.latency.min(), MS) && is_about(recorded.latency.max(), MS));
    assert_eq!(recorded.bytes_down, recorded.requests * 64);
}

#[test]
fn partial_reads_and_writes_are_reassembled() {
    let behavior = Behavior { max_write: 7, max_read: 5, ..Behavior::default() };
    let config = Config { pipeline: 3, count: Some(100), ..rpc(2, Pace::Closed) };
    let load = Rpc::new(config, Exchange::echo(50));
    let (_, recorded) = run_clean(behavior, load, plan(None));
    assert_eq!((recorded.requests, recorded.bytes_up, recorded.bytes_down), (100, 5000, 5000));
}

#[test]
fn server_pause_delays_every_request_scheduled_during_it() {
    let pause_ns = Some((SECOND, SECOND + 500 * MS));
    let behavior = || Behavior { pause_ns, ..Behavior::default() };
    let (_, recorded) = run_clean(behavior(), echo(10, Pace::Open(1000.0)), plan(Some(2 * SECOND)));
    assert_eq!(recorded.latency.len(), 2000);
    // The 500 requests scheduled during the pause waited 0 to 500 ms, and some later requests queued behind them.
    let late = recorded.latency.count_between(100 * MS, 600 * MS);
    assert!((400..=460).contains(&late), "{late} requests took more than 100 ms");

    // In a closed loop, the same pause delays only one request per connection.
    let (_, recorded) = run(behavior(), echo(10, Pace::Closed), plan(Some(2 * SECOND)));
    assert_eq!(recorded.latency.count_between(100 * MS, 600 * MS), 10);
}

#[test]
fn unsustainable_rate_is_reported_and_affects_latency() {
    let behavior = Behavior { round_trip_ns: 10 * MS, ..Behavior::default() };
    let (outcome, recorded) = run(behavior, echo(1, Pace::Open(200.0)), plan(Some(2 * SECOND)));
    assert!(outcome.tally.is_empty());
    assert!(outcome.warnings[0].contains("never sent"), "{:?}", outcome.warnings);
    assert!((198..=201).contains(&recorded.requests));
    assert!((399..=401).contains(&recorded.latency.len()), "{}", recorded.latency.len());
    assert!(recorded.latency.max() > 990 * MS);
}

#[test]
fn request_count_ends_open_and_closed_loop_runs() {
    for pace in [Pace::Closed, Pace::Open(5000.0)] {
        let load = Rpc::new(Config { count: Some(777), ..rpc(5, pace) }, Exchange::echo(10));
        let (_, recorded) = run_clean(Behavior::default(), load, plan(None));
        assert_eq!(recorded.requests, 777);
    }
}

#[test]
fn corrupted_byte_fails_only_its_own_connection() {
    let behavior = Behavior { corrupt: Some((1, 130)), ..Behavior::default() };
    let (outcome, recorded) = run(behavior, echo(3, Pace::Closed), plan(Some(SECOND)));
    let expected = ("wrong byte (first: connection 1, position 130)".to_owned(), 1);
    assert_eq!(error_counts(&outcome), [expected]);
    assert_eq!((outcome.counts.opened, outcome.counts.open), (3, 2));
    assert!(recorded.requests > 1990);
}

#[test]
fn lost_connections_are_counted_and_the_last_ends_the_run() {
    for (loss, text) in [
        (Loss::Reset, "reset by the peer"),
        (
            Loss::Closed,
            "closed by the peer before all data arrived (first: connection 0, position ",
        ),
    ] {
        let lost = Some((0, 300 * MS, loss));
        let behavior = || Behavior { lost, ..Behavior::default() };
        let (outcome, _) = run(behavior(), echo(2, Pace::Open(100.0)), plan(Some(SECOND)));
        assert!(outcome.stop_reason.is_none(), "{outcome:?}");
        let reported = error_counts(&outcome);
        assert!(
            reported.len() == 1 && reported[0].0.starts_with(text) && reported[0].1 == 1,
            "{reported:?}"
        );

        let (outcome, recorded) = run(behavior(), echo(1, Pace::Closed), plan(Some(SECOND)));
        assert!(matches!(outcome.stop_reason, Some(StopReason::NoConnection)), "{outcome:?}");
        assert!((290..310).contains(&recorded.requests));
        // Opening the connection took one millisecond.
        assert!(is_about(outcome.measured_ns, 299 * MS), "{}", outcome.measured_ns);
    }
}

#[test]
fn unresponsive_target_ends_the_run_with_partial_results() {
    let pause_ns = Some((SECOND, 1_000_000 * SECOND));
    let behavior = || Behavior { pause_ns, ..Behavior::default() };
    let (outcome, recorded) = run(behavior(), echo(2, Pace::Closed), plan(Some(3600 * SECOND)));
    assert!(matches!(outcome.stop_reason, Some(StopReason::Timeout)), "{outcome:?}");
    assert!((1990..2000).contains(&recorded.requests));
    assert!((5..7).contains(&(outcome.measured_ns / SECOND)));
    let texts: Vec<_> = error_counts(&outcome).into_iter().map(|(text, _)| text).collect();
    assert_eq!(texts.len(), 2, "{texts:?}");

    // This time, the target does not even respond to the SYN.
    let behavior = Behavior { pause_ns: Some((0, u64::MAX)), ..Behavior::default() };
    let (outcome, _) = run(behavior, echo(20, Pace::Closed), plan(Some(SECOND)));
    assert!(matches!(outcome.stop_reason, Some(StopReason::NoConnection)), "{outcome:?}");
    assert_eq!(error_counts(&outcome), [("handshake timed out".to_owned(), 20)]);
}

#[test]
fn port_exhaustion_is_reported_with_connection_counts() {
    let behavior = Behavior { ports: 30, ..Behavior::default() };
    let (outcome, _) = run(behavior, echo(40, Pace::Closed), plan(Some(SECOND)));
    assert!(
        matches!(outcome.stop_reason, Some(StopReason::Exhausted(Failure::NoPorts))),
        "{outcome:?}"
    );
    assert_eq!((outcome.requested, outcome.counts.attempted), (40, 30));
}

#[test]
fn ramp_up_completes_before_the_measurement() {
    let plan = Plan { ramp_ns: 2 * SECOND, ..plan(Some(SECOND)) };
    let (outcome, recorded) = run(Behavior::default(), echo(100, Pace::Closed), plan);
    assert_eq!(outcome.counts.open, 100);
    assert!(is_about(outcome.measured_ns, SECOND), "{}", outcome.measured_ns);
    assert!((99_000..=100_000).contains(&recorded.requests));
}

#[test]
fn idle_connections_are_checked_for_liveness() {
    let config = Config { verifies: true, ..rpc(3000, Pace::Open(100.0)) };
    let behavior = Behavior { blackholed: Some((2000, SECOND)), ..Behavior::default() };
    let (outcome, recorded) =
        run(behavior, Rpc::new(config, Exchange::echo(64)), plan(Some(3 * SECOND)));
    assert_eq!((outcome.counts.open, outcome.verified), (3000, Some(2999)));
    assert_eq!(error_counts(&outcome), [("request received no response".to_owned(), 1)]);
    // The liveness check is excluded from the measurement.
    assert_eq!((recorded.requests, recorded.latency.len()), (300, 300));
    let silent = Config { verifies: true, ..rpc(5, Pace::Silent) };
    let load = Rpc::new(silent, Exchange::echo(64));
    let (outcome, _) = run_clean(Behavior::default(), load, plan(Some(60 * SECOND)));
    assert_eq!(outcome.verified, Some(5));
}

struct MarkOnce(Option<String>);

impl Control for MarkOnce {
    fn may_pass(&mut self, _: driver::Gate) -> bool {
        true
    }

    fn next_mark(&mut self) -> Option<(Instant, String)> {
        self.0.take().map(|label| (Instant::now(), label))
    }
}

#[test]
fn stalls_are_measured_per_connection_after_the_mark() {
    let pause_ns = Some((SECOND, SECOND + 300 * MS));
    let behavior = Behavior { pause_ns, ..Behavior::default() };
    let mut control = MarkOnce(Some("kill".into()));
    let (outcome, recorded) =
        run_marked(behavior, echo(50, Pace::Closed), plan(Some(2 * SECOND)), &mut control);
    assert_eq!(outcome.stalls.len(), 50);
    for stall_us in [outcome.stalls.min(), outcome.stalls.max()] {
        assert!((300_000..=302_000).contains(&stall_us), "{stall_us}");
    }
    assert_eq!(outcome.marks.len(), 1);
    assert!(recorded.timeline.iter().any(|step| step.longest_stall_us >= Some(250_000)));
}

#[test]
fn pause_that_ends_within_the_timeline_step_of_the_mark_is_measured() {
    let behavior = Behavior { pause_ns: Some((10 * MS, 50 * MS)), ..Behavior::default() };
    let mut control = MarkOnce(Some("kill".into()));
    let (outcome, _) =
        run_marked(behavior, echo(4, Pace::Closed), plan(Some(SECOND)), &mut control);
    assert!((40_000..=42_000).contains(&outcome.stalls.max()), "{}", outcome.stalls.max());
}

#[test]
fn cycle_latency_is_measured_from_the_scheduled_start() {
    let config = crr::Config { concurrent: 8, rate: Some(1000.0), count: None, resets: false };
    let pause_ns = Some((SECOND, SECOND + 500 * MS));
    let behavior = Behavior { pause_ns, max_write: 20, ..Behavior::default() };
    let load = Crr::new(config, Exchange::echo(64));
    let (_, recorded) = run_clean(behavior, load, plan(Some(2 * SECOND)));
    // Eight concurrent cycles of three round trips each are enough to catch up with the schedule eventually.
    assert!((1900..=2000).contains(&recorded.requests), "{}", recorded.requests);
    assert!(recorded.latency.count_between(100 * MS, 600 * MS) > 350);
    assert!(is_about(recorded.latency.min(), 3 * MS + 3000), "{}", recorded.latency.min());
}

#[test]
fn cycles_can_end_with_rst_and_stop_on_port_exhaustion() {
    let config = crr::Config { concurrent: 4, rate: None, count: Some(100), resets: true };
    let load = Crr::new(config, Exchange::echo(64));
    let (outcome, recorded) = run_clean(Behavior::default(), load, plan(None));
    assert_eq!((recorded.requests, outcome.requested, outcome.counts.open), (100, 100, 0));
    assert!(is_about(recorded.latency.max(), 2 * MS));

    let behavior = Behavior { ports: 3, ..Behavior::default() };
    let load = Crr::new(config, Exchange::echo(64));
    let (outcome, _) = run(behavior, load, plan(None));
    assert!(
        matches!(outcome.stop_reason, Some(StopReason::Exhausted(Failure::NoPorts))),
        "{outcome:?}"
    );
}

#[test]
fn bulk_transfers_every_byte_in_each_direction() {
    for (direction, server, up, down) in [
        (Direction::Down, Server::Stream, 0, 1),
        (Direction::Both, Server::Echo, 1, 1),
        (Direction::Up, Server::Discard, 1, 0),
    ] {
        let behavior = Behavior { server, max_write: 5000, max_read: 777, ..Behavior::default() };
        let load = Bulk::new(direction, 2, Some(1_000_000));
        let (_, recorded) = run_clean(behavior, load, plan(None));
        // The stream service keeps sending until the connection is reset.
        let bytes = (recorded.bytes_up, recorded.bytes_down);
        let max = if server == Server::Stream { 2_020_014 } else { 2_000_000 };
        assert!(bytes.0 >= up * 2_000_000 && bytes.0 <= up * max, "{direction:?}: {bytes:?}");
        assert!(bytes.1 >= down * 2_000_000 && bytes.1 <= down * max, "{direction:?}: {bytes:?}");
    }
}

#[test]
fn bulk_limit_excludes_bytes_that_arrive_before_the_measurement() {
    let behavior = Behavior { server: Server::Stream, ..Behavior::default() };
    let load = Bulk::new(Direction::Down, 2, Some(1_000_000));

    // The first stream receives data while the second is still waiting to connect.
    let (_, recorded) = run_clean(behavior, load, Plan { ramp_ns: 100 * MS, ..plan(None) });
    assert!((2_000_000..2_100_000).contains(&recorded.bytes_down), "{}", recorded.bytes_down);
}

#[test]
fn bulk_detects_corruption_and_early_close() {
    let behavior =
        Behavior { server: Server::Stream, corrupt: Some((0, 50_000)), ..Behavior::default() };
    let (outcome, _) = run(behavior, Bulk::new(Direction::Down, 2, None), plan(Some(SECOND)));
    let expected = ("wrong byte (first: connection 0, position 50000)".to_owned(), 1);
    assert_eq!(error_counts(&outcome), [expected]);
    let lost = Some((1, 10 * MS, Loss::Closed));
    let behavior =
        Behavior { server: Server::Discard, max_write: 1000, lost, ..Behavior::default() };
    let (outcome, _) = run(behavior, Bulk::new(Direction::Up, 2, None), plan(Some(20 * MS)));
    assert_eq!(outcome.counts.open, 1);
    assert_eq!(error_counts(&outcome).len(), 1);
}

#[test]
fn download_from_a_silent_target_fails() {
    let behavior = Behavior { server: Server::Discard, ..Behavior::default() };
    let (outcome, _) = run(behavior, Bulk::new(Direction::Down, 2, None), plan(Some(100 * MS)));
    assert!(matches!(error_counts(&outcome)[..], [(_, 2)]), "{:?}", error_counts(&outcome));
}
