//! Fills a worker's histograms from the clock readings that a poll makes anyway: one at its
//! beginning, one before packets leave, one after.

use std::collections::VecDeque;

use replication::{GateQueue, Lsn};

use super::Latency;
use super::runs::{Run, Runs};

/// Runs that wait in the gate or for the card: a few for each poll of a link round trip.
const MAX_RUNS: usize = 1024;
/// Polls whose batch is not confirmed; those of more are not timed.
const MAX_BATCHES: usize = 1024;

/// A worker's histograms, and what is under way.
#[derive(Debug)]
pub(crate) struct Recorder {
    latency: Latency,
    /// When the recording began, in microseconds.
    since_us: u64,
    /// When this poll began, and when its packets were ready to leave.
    began_ns: u64,
    ready_ns: u64,
    /// The segments that the shards had been given before this poll.
    segments: u64,
    to_nic: Runs,
    logs: Box<[LogState]>,
}

/// What waits for the log of one group.
#[derive(Debug)]
struct LogState {
    in_gate: [Runs; GateQueue::ALL.len()],
    /// The polls that handed something to the link, and when they did.
    batches: VecDeque<(Lsn, u64)>,
    last: Lsn,
}

impl Recorder {
    pub fn new(groups: u8) -> Recorder {
        let log = |_| LogState {
            in_gate: GateQueue::ALL.map(|_| Runs::new(MAX_RUNS)),
            batches: VecDeque::with_capacity(MAX_BATCHES),
            last: Lsn::START,
        };
        Recorder {
            latency: Latency::default(),
            since_us: 0,
            began_ns: 0,
            ready_ns: 0,
            segments: 0,
            to_nic: Runs::new(MAX_RUNS),
            logs: (0..groups).map(log).collect(),
        }
    }

    pub fn latency(&self) -> &Latency {
        &self.latency
    }

    pub fn since_us(&self) -> u64 {
        self.since_us
    }

    /// Starts the histograms anew; what is under way will count.
    pub fn reset(&mut self, now_us: u64) {
        self.latency.reset();
        self.since_us = now_us;
    }

    /// A poll begins; nothing was received in it yet.
    pub fn begin(&mut self, now_ns: u64) {
        self.began_ns = now_ns;
        self.ready_ns = now_ns;
    }

    /// When this poll began.
    pub fn began_ns(&self) -> u64 {
        self.began_ns
    }

    /// All that count hold what was logged up to the poll with this LSN.
    pub fn confirmed(&mut self, group: u8, lsn: Lsn) {
        let log = &mut self.logs[usize::from(group)];
        while let Some((last, sent_ns)) = log.batches.front() {
            if *last > lsn {
                break;
            }
            let rtt_ns = self.began_ns.saturating_sub(*sent_ns);
            self.latency.link_rtt_ns.saturating_record(rtt_ns);
            log.batches.pop_front();
        }
    }

    /// A step put packets into the lanes of the gate and into the LAN port's queue. `rx_ns`: since
    /// when its input had waited.
    pub fn stepped(
        &mut self,
        group: u8,
        rx_ns: Option<u64>,
        into_gate: [usize; GateQueue::ALL.len()],
        into_queue: usize,
    ) {
        let log = &mut self.logs[usize::from(group)];
        let run = |packets: usize| Run { rx_ns, step_ns: self.began_ns, packets: packets as u64 };
        for (in_queue, packets) in log.in_gate.iter_mut().zip(into_gate) {
            in_queue.push(run(packets));
        }
        self.to_nic.push(run(into_queue));
    }

    /// What was logged up to the poll with LSN `last` was handed to the link. `segments`: all that
    /// the shards were ever given.
    pub fn ready(&mut self, group: u8, now_ns: u64, segments: u64, last: Lsn) {
        let log = &mut self.logs[usize::from(group)];
        self.ready_ns = now_ns;
        let batch = segments - self.segments;
        self.segments = segments;
        if batch > 0 {
            self.latency.batch_segments.saturating_record(batch);
        }
        if last > log.last {
            log.last = last;
            if log.batches.len() < MAX_BATCHES {
                log.batches.push_back((last, now_ns));
            }
        }
    }

    /// The gate let so many packets of a lane go, to the LAN port's queue.
    pub fn released(&mut self, group: u8, queue: GateQueue, packets: usize) {
        let log = &mut self.logs[usize::from(group)];
        let Recorder { latency, ready_ns, to_nic, .. } = self;
        log.in_gate[queue.index()].take(packets as u64, |run| {
            let waited_ns = ready_ns.saturating_sub(run.step_ns);
            latency.gate_ns.saturating_record_n(waited_ns, run.packets);
            to_nic.push(run);
        });
    }

    /// A busy poll ends. The card took `frames` of the LAN port's queue, in which nothing is left if `drained`.
    pub fn end(&mut self, now_ns: u64, frames: usize, drained: bool) {
        let Recorder { latency, to_nic, began_ns, .. } = self;
        to_nic.take(frames as u64, |run| {
            if let Some(rx_ns) = run.rx_ns {
                let took_ns = now_ns.saturating_sub(rx_ns);
                latency.rx_to_tx_ns.saturating_record_n(took_ns, run.packets);
            }
        });
        if drained {
            // What is left was dropped or waits for its neighbour's address.
            to_nic.clear();
        }
        latency.poll_ns.saturating_record(now_ns.saturating_sub(*began_ns));
    }

    /// What waited in the gate was dropped.
    pub fn gate_discarded(&mut self, group: u8) {
        let log = &mut self.logs[usize::from(group)];
        log.in_gate.iter_mut().for_each(Runs::clear);
    }

    /// A log is over: what it was given may never be confirmed.
    pub fn log_ended(&mut self, group: u8) {
        let log = &mut self.logs[usize::from(group)];
        log.batches.clear();
    }
}

#[cfg(test)]
mod tests {
    use hdrhistogram::Histogram;

    use super::*;

    #[track_caller]
    fn assert_about(histogram: &Histogram<u64>, count: u64, min_ns: u64, max_ns: u64) {
        let seen = (histogram.len(), histogram.min(), histogram.max());
        assert_eq!(seen.0, count, "{seen:?}");
        assert!(seen.1.abs_diff(min_ns) <= min_ns / 50, "{seen:?}");
        assert!(seen.2.abs_diff(max_ns) <= max_ns / 50, "{seen:?}");
    }

    /// One poll with two packets into the gate, a later one that sets them free.
    #[test]
    fn confirmed_packets_are_timed_from_their_input_to_the_nic() {
        let mut recorder = Recorder::new(1);
        recorder.begin(1_000);
        recorder.stepped(0, Some(400), [2, 0], 0);
        recorder.ready(0, 3_000, 5, Lsn(1));
        recorder.released(0, GateQueue::All, 0);
        recorder.end(4_000, 0, true);

        recorder.begin(50_000);
        recorder.confirmed(0, Lsn(1));
        recorder.ready(0, 51_000, 5, Lsn(1));
        recorder.released(0, GateQueue::All, 2);
        recorder.end(54_000, 2, true);

        let latency = recorder.latency();
        assert_about(&latency.link_rtt_ns, 1, 47_000, 47_000);
        assert_about(&latency.gate_ns, 2, 50_000, 50_000);
        assert_about(&latency.rx_to_tx_ns, 2, 53_600, 53_600);
        assert_about(&latency.poll_ns, 2, 3_000, 4_000);
        assert_about(&latency.batch_segments, 1, 5, 5);
    }

    #[test]
    fn packets_released_out_of_order_keep_their_timestamps() {
        let mut recorder = Recorder::new(1);
        recorder.begin(1_000);
        recorder.stepped(0, None, [1, 0], 0);
        recorder.begin(41_000);
        recorder.stepped(0, None, [0, 1], 0);
        recorder.begin(50_000);
        recorder.ready(0, 51_000, 0, Lsn(1));
        recorder.released(0, GateQueue::Majority, 1);
        assert_about(&recorder.latency().gate_ns, 1, 10_000, 10_000);
        recorder.released(0, GateQueue::All, 1);
        assert_about(&recorder.latency().gate_ns, 2, 10_000, 50_000);
    }

    #[test]
    fn queued_packets_are_timed_when_the_nic_accepts_them() {
        let mut recorder = Recorder::new(1);
        recorder.begin(1_000);
        recorder.stepped(0, Some(1_000), [0, 0], 3);
        recorder.end(2_000, 1, false);
        recorder.begin(9_000);
        recorder.end(11_000, 2, true);
        assert_about(&recorder.latency().rx_to_tx_ns, 3, 1_000, 10_000);
    }

    #[test]
    fn timer_packets_and_dropped_packets_are_not_timed() {
        let mut recorder = Recorder::new(1);
        recorder.begin(1_000);
        recorder.stepped(0, None, [0, 0], 1);
        recorder.stepped(0, Some(1_000), [0, 0], 2);
        recorder.end(2_000, 2, true);
        assert_about(&recorder.latency().rx_to_tx_ns, 1, 1_000, 1_000);
        recorder.begin(9_000);
        recorder.end(9_100, 1, true);
        assert_eq!(recorder.latency().rx_to_tx_ns.len(), 1);
    }

    #[test]
    fn ended_log_and_discarded_packets_are_not_timed() {
        let mut recorder = Recorder::new(1);
        recorder.begin(1_000);
        recorder.stepped(0, Some(1_000), [1, 0], 0);
        recorder.ready(0, 2_000, 1, Lsn(6));
        recorder.gate_discarded(0);
        recorder.log_ended(0);
        recorder.begin(3_000);
        recorder.ready(0, 3_500, 1, Lsn(7));
        recorder.begin(5_000);
        recorder.confirmed(0, Lsn(7));
        recorder.released(0, GateQueue::All, 1);
        assert_about(&recorder.latency().link_rtt_ns, 1, 1_500, 1_500);
        assert!(recorder.latency().gate_ns.is_empty());
    }

    #[test]
    fn each_batch_is_timed_exactly_once() {
        let mut recorder = Recorder::new(1);
        for (began_ns, last) in [(1_000, 1), (2_000, 3), (3_000, 3)] {
            recorder.begin(began_ns);
            recorder.ready(0, began_ns, 0, Lsn(last));
        }
        recorder.begin(10_000);
        recorder.confirmed(0, Lsn(2));
        assert_about(&recorder.latency().link_rtt_ns, 1, 9_000, 9_000);
        recorder.confirmed(0, Lsn(3));
        assert_about(&recorder.latency().link_rtt_ns, 2, 8_000, 9_000);
    }
}
