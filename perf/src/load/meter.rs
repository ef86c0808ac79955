//! Counters for a running workload. The workload thread only updates the current sample. The recorder thread aggregates
//! the completed samples.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use hdrhistogram::Histogram;

/// Upper bound of the latency histogram (10 minutes).
const MAX_LATENCY_NS: u64 = 600_000_000_000;
/// Number of sample buffers. The meter fills one while the others are in transit.
const SAMPLES: usize = 4;

/// Creates a histogram for latencies in nanoseconds, with three significant digits.
pub fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3).expect("histogram bounds are valid")
}

/// The phase of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Opening the long-lived connections. Nothing is measured yet.
    Opening,
    /// All traffic is measured.
    Measuring,
    /// Waiting for outstanding responses. They count toward the latencies but not the rates.
    Draining,
    /// Checking that every connection is still alive. Nothing is measured.
    Verifying,
}

/// The measurements of one timeline step.
#[derive(Debug)]
pub struct Sample {
    pub phase: Phase,
    /// Start of the step, relative to the start of the measurement.
    pub at_ns: u64,
    /// Length of the step.
    pub span_ns: u64,
    /// Number of completed requests.
    pub requests: u64,
    /// Payload bytes sent.
    pub bytes_up: u64,
    /// Payload bytes received.
    pub bytes_down: u64,
    /// Longest time without progress on any connection with pending work.
    pub longest_stall_ns: u64,
    /// Number of connections open at the end of the step. During the liveness check, the number that have responded.
    pub open: u64,
    /// Request latencies in nanoseconds.
    pub latency: Histogram<u64>,
}

impl Sample {
    fn new() -> Sample {
        Sample {
            phase: Phase::Opening,
            at_ns: 0,
            span_ns: 0,
            requests: 0,
            bytes_up: 0,
            bytes_down: 0,
            longest_stall_ns: 0,
            open: 0,
            latency: latency_histogram(),
        }
    }

    /// Clears the sample for reuse.
    pub fn clear(&mut self) {
        (self.requests, self.bytes_up, self.bytes_down, self.longest_stall_ns) = (0, 0, 0, 0);
        self.latency.reset();
    }
}

/// The producer side, which records measurements into the current sample.
#[derive(Debug)]
pub struct Meter {
    sample: Box<Sample>,
    full: SyncSender<Box<Sample>>,
    empty: Receiver<Box<Sample>>,
}

/// The consumer side, which receives completed samples.
#[derive(Debug)]
pub struct Samples {
    /// Completed samples. The channel closes when the meter is dropped.
    pub full: Receiver<Box<Sample>>,
    /// Returns cleared samples to the meter.
    pub empty: SyncSender<Box<Sample>>,
}

impl Meter {
    /// Creates a meter and the receiver for its samples.
    pub fn new() -> (Meter, Samples) {
        let (full_in, full_out) = sync_channel(SAMPLES);
        let (empty_in, empty_out) = sync_channel(SAMPLES);
        for _ in 1..SAMPLES {
            empty_in
                .try_send(Box::new(Sample::new()))
                .expect("channel has capacity for all samples");
        }
        let sample = Box::new(Sample::new());
        let meter = Meter { sample, full: full_in, empty: empty_out };
        (meter, Samples { full: full_out, empty: empty_in })
    }

    /// Records the latency of a completed request.
    #[inline]
    pub fn completed(&mut self, latency_ns: u64) {
        match self.sample.phase {
            Phase::Measuring => {
                self.sample.requests += 1;
                self.sample.latency.saturating_record(latency_ns.max(1));
            }
            Phase::Draining => self.abandoned(latency_ns),
            Phase::Opening | Phase::Verifying => {}
        }
    }

    /// Records an abandoned request. The time waited is a lower bound on its latency.
    pub fn abandoned(&mut self, waited_ns: u64) {
        self.sample.latency.saturating_record(waited_ns.max(1));
    }

    /// Counts payload bytes sent.
    #[inline]
    pub fn sent(&mut self, bytes: u64) {
        self.sample.bytes_up += bytes;
    }

    /// Counts payload bytes received.
    #[inline]
    pub fn received(&mut self, bytes: u64) {
        self.sample.bytes_down += bytes;
    }

    /// Records that a connection with pending work made no progress for `gap_ns`.
    #[inline]
    pub fn stalled(&mut self, gap_ns: u64) {
        self.sample.longest_stall_ns = self.sample.longest_stall_ns.max(gap_ns);
    }

    #[inline]
    pub fn phase(&self) -> Phase {
        self.sample.phase
    }

    /// Ends the current step at `at_ns` after the start of the measurement, with `open` connections. If the recorder
    /// has fallen behind, the step is extended instead.
    pub fn step(&mut self, at_ns: u64, open: u64) {
        if let Ok(next) = self.empty.try_recv() {
            self.submit(at_ns, open, next);
        }
    }

    /// Ends the current step, waiting for the recorder if necessary. Then starts a new phase at
    /// `from_ns`.
    pub fn enter(&mut self, phase: Phase, at_ns: u64, from_ns: u64, open: u64) {
        if let Ok(next) = self.empty.recv() {
            self.submit(at_ns, open, next);
        }
        self.sample.phase = phase;
        self.sample.at_ns = from_ns;
    }

    fn submit(&mut self, at_ns: u64, open: u64, mut next: Box<Sample>) {
        self.sample.span_ns = at_ns.saturating_sub(self.sample.at_ns);
        self.sample.open = open;
        next.phase = self.sample.phase;
        next.at_ns = at_ns;
        let full = std::mem::replace(&mut self.sample, next);
        // The recorder may already have exited.
        let _ = self.full.try_send(full);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_requests_in_the_measuring_phase() {
        let (mut meter, samples) = Meter::new();
        meter.completed(5);
        meter.enter(Phase::Measuring, 0, 0, 1);
        meter.completed(1000);
        meter.sent(64);
        meter.step(100, 1);
        meter.enter(Phase::Draining, 150, 150, 1);
        meter.completed(3000);
        meter.step(200, 0);
        let steps: Vec<_> = samples
            .full
            .try_iter()
            .map(|s| (s.phase, s.at_ns, s.span_ns, s.requests, s.bytes_up, s.latency.len()))
            .collect();
        // No samples were returned to the meter, so the last step is extended.
        let measured = [(Phase::Measuring, 0, 100, 1, 64, 1), (Phase::Measuring, 100, 50, 0, 0, 0)];
        assert_eq!(steps[1..], measured);
        assert_eq!((steps[0].0, steps[0].5), (Phase::Opening, 0));
    }
}
