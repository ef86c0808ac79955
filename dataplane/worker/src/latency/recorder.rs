//! Fills a worker's histograms from the three clock readings that each poll already takes: at its start, before
//! transmitting, and after transmitting.

use std::collections::VecDeque;

use replication::{GateQueue, Lsn};

use super::Latency;
use super::runs::{Run, Runs};
use crate::clock::NS_PER_US;

/// Maximum number of runs waiting in the gate or for the NIC. This allows a few per poll during a link round trip.
const MAX_RUNS: usize = 1024;
/// Maximum number of unconfirmed batches that are tracked. Further batches are not timed.
const MAX_BATCHES: usize = 1024;
/// Shorter gaps between two polls are ordinary work or timer slack.
const MIN_STALL_US: u64 = 1_000;

/// A worker's histograms, and the timestamps of packets and batches in flight.
#[derive(Debug)]
pub(crate) struct Recorder {
    latency: Latency,
    /// When the current poll began, and when its packets were ready for transmission.
    began_ns: u64,
    ready_ns: u64,
    /// Total number of segments passed to the shards before the current poll.
    segments: u64,
    /// The total number of forwarded packets that have been recorded.
    forwarded: u64,
    to_nic: Runs,
    logs: Box<[LogState]>,
}

/// The packets and batches that are waiting for the confirmation of one group's log.
#[derive(Debug)]
struct LogState {
    in_gate: [Runs; GateQueue::ALL.len()],
    /// The LSN and send time of each unconfirmed batch.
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
            began_ns: 0,
            ready_ns: 0,
            segments: 0,
            forwarded: 0,
            to_nic: Runs::new(MAX_RUNS),
            logs: (0..groups).map(log).collect(),
        }
    }

    pub fn latency(&self) -> &Latency {
        &self.latency
    }

    /// Marks the start of a poll, before anything is received.
    pub fn begin(&mut self, now_ns: u64) {
        self.began_ns = now_ns;
        self.ready_ns = now_ns;
    }

    /// Records the time since the previous poll began, of which the worker meant to wait for `planned_us`.
    #[inline]
    pub fn resumed(&mut self, gap_us: u64, planned_us: u64) {
        if gap_us >= planned_us + MIN_STALL_US {
            self.latency.stall_ns.saturating_record((gap_us - planned_us) * NS_PER_US);
        }
    }

    pub fn began_ns(&self) -> u64 {
        self.began_ns
    }

    /// Records that all required nodes have confirmed the log up to `lsn`.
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

    /// Records the packets that a step added to the gate queues and to the LAN port's transmit queue. `rx_ns` is the
    /// arrival time of the step's input.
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

    /// Records that the log up to LSN `last` was queued on the link. `segments` is the cumulative number of segments
    /// passed to the shards.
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
                // The batch left before `now_ns`, and may even have been confirmed by then.
                log.batches.push_back((last, self.began_ns));
            }
        }
    }

    /// Records that a gate queue released `packets` packets to the LAN port's transmit queue.
    pub fn released(&mut self, group: u8, queue: GateQueue, packets: usize) {
        let log = &mut self.logs[usize::from(group)];
        let Recorder { latency, ready_ns, to_nic, .. } = self;
        log.in_gate[queue.index()].take(packets as u64, |run| {
            let waited_ns = ready_ns.saturating_sub(run.step_ns);
            latency.gate_ns.saturating_record_n(waited_ns, run.packets);
            to_nic.push(run);
        });
    }

    /// Records the packets that this poll has forwarded, before its [`end`](Self::end). `total` is
    /// cumulative.
    #[inline]
    pub fn forwarded(&mut self, now_ns: u64, total: u64, drained: bool) {
        let packets = total - std::mem::replace(&mut self.forwarded, total);
        if packets == 0 {
            return;
        }

        if drained {
            let took_ns = now_ns.saturating_sub(self.began_ns);
            self.latency.rx_to_tx_ns.saturating_record_n(took_ns, packets);
        } else {
            self.to_nic.push(Run { rx_ns: Some(self.began_ns), step_ns: self.began_ns, packets });
        }
    }

    /// Ends a busy poll in which the NIC accepted `frames` LAN frames. `drained` is set if the queue is now empty.
    pub fn end(&mut self, now_ns: u64, frames: usize, drained: bool) {
        let Recorder { latency, to_nic, began_ns, .. } = self;
        to_nic.take(frames as u64, |run| {
            if let Some(rx_ns) = run.rx_ns {
                let took_ns = now_ns.saturating_sub(rx_ns);
                latency.rx_to_tx_ns.saturating_record_n(took_ns, run.packets);
            }
        });
        if drained {
            // Any remaining packets were dropped or are waiting for address resolution.
            to_nic.clear();
        }
        latency.poll_ns.saturating_record(now_ns.saturating_sub(*began_ns));
    }

    /// Stops tracking the packets in the gate, because they were discarded.
    pub fn gate_discarded(&mut self, group: u8) {
        let log = &mut self.logs[usize::from(group)];
        log.in_gate.iter_mut().for_each(Runs::clear);
    }

    /// Stops tracking the batches of a log that has ended, because they may never be confirmed.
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

    /// One poll adds two packets to the gate, and a later poll releases them.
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
        assert_about(&latency.link_rtt_ns, 1, 49_000, 49_000);
        assert_about(&latency.gate_ns, 2, 50_000, 50_000);
        assert_about(&latency.rx_to_tx_ns, 2, 53_600, 53_600);
        assert_about(&latency.poll_ns, 2, 3_000, 4_000);
        assert_about(&latency.batch_segments, 1, 5, 5);
    }

    #[test]
    fn stalls_exclude_planned_waits_and_short_gaps() {
        let mut recorder = Recorder::new(1);
        recorder.resumed(999, 0);
        recorder.resumed(20_500, 20_000);
        recorder.resumed(100, 20_000);
        recorder.resumed(1_020_000, 20_000);
        assert_about(&recorder.latency().stall_ns, 1, 1_000_000_000, 1_000_000_000);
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
        assert_about(&recorder.latency().link_rtt_ns, 1, 2_000, 2_000);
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
