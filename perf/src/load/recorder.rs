//! Aggregates the samples of a run and displays progress. This runs on a separate thread to keep the work off the
//! workload thread.

use std::thread::JoinHandle;

use hdrhistogram::Histogram;

use crate::load::driver::STEP_NS;
use crate::load::meter::{Phase, Sample, Samples, latency_histogram};
use crate::load::progress::Progress;
use crate::result::Interval;

/// Time span covered by one line of the histogram log.
const LINE_NS: u64 = 1_000_000_000;

/// The aggregated samples of a run.
#[derive(Debug)]
pub struct Recorded {
    /// The measurement, divided into steps.
    pub timeline: Vec<Interval>,
    /// Latencies in nanoseconds, including responses received while draining.
    pub latency: Histogram<u64>,
    /// Number of requests completed during the measurement.
    pub requests: u64,
    /// Payload bytes sent during the measurement.
    pub bytes_up: u64,
    /// Payload bytes received during the measurement.
    pub bytes_down: u64,
    /// Per-second latencies, if a histogram log was requested.
    pub lines: Vec<Line>,
}

/// One line of the histogram log, covering about one second.
#[derive(Debug)]
pub struct Line {
    /// Start of the interval, relative to the start of the measurement.
    pub at_ns: u64,
    /// Length of the interval.
    pub span_ns: u64,
    /// The latencies in nanoseconds.
    pub latency: Histogram<u64>,
}

/// Starts the recorder thread, which returns the totals once the meter is dropped.
pub fn start(samples: Samples, progress: Progress, with_lines: bool) -> JoinHandle<Recorded> {
    std::thread::spawn(move || record(&samples, &progress, with_lines))
}

fn record(samples: &Samples, progress: &Progress, with_lines: bool) -> Recorded {
    let mut recorded = Recorded {
        timeline: Vec::new(),
        latency: latency_histogram(),
        requests: 0,
        bytes_up: 0,
        bytes_down: 0,
        lines: Vec::new(),
    };
    while let Ok(mut sample) = samples.full.recv() {
        recorded.add(&sample);
        if with_lines && !sample.latency.is_empty() {
            recorded.log(&sample);
        }
        progress.show(&sample, recorded.requests);
        sample.clear();
        // The meter may already have been dropped.
        let _ = samples.empty.send(sample);
    }
    progress.finish();
    recorded
}

impl Recorded {
    /// Adds the samples of another thread, which started at the same time.
    pub fn merge(&mut self, other: Recorded) {
        self.latency.add(other.latency).expect("histograms have the same bounds");
        self.requests += other.requests;
        self.bytes_up += other.bytes_up;
        self.bytes_down += other.bytes_down;

        for (index, line) in other.lines.into_iter().enumerate() {
            match self.lines.get_mut(index) {
                Some(own) => {
                    own.latency.add(line.latency).expect("histogram resizes automatically")
                }
                None => self.lines.push(line),
            }
        }

        let mut steps = [std::mem::take(&mut self.timeline), other.timeline].concat();
        steps.sort_by_key(|step| step.at_us);
        for step in steps {
            match self.timeline.last_mut() {
                Some(last) if overlaps(last, &step) => absorb(last, &step),
                _ => self.timeline.push(step),
            }
        }
    }

    fn log(&mut self, sample: &Sample) {
        let end_ns = sample.at_ns + sample.span_ns;
        if self.lines.last().is_none_or(|line| sample.at_ns >= line.at_ns + LINE_NS) {
            // There may be many lines, so each histogram grows only as needed.
            let latency = Histogram::new(3).expect("3 significant digits is a valid precision");
            self.lines.push(Line { at_ns: sample.at_ns, span_ns: 0, latency });
        }
        if let Some(line) = self.lines.last_mut() {
            line.span_ns = end_ns - line.at_ns;
            line.latency.add(&sample.latency).expect("histogram resizes automatically");
        }
    }

    fn add(&mut self, sample: &Sample) {
        if matches!(sample.phase, Phase::Measuring | Phase::Draining) {
            self.latency.add(&sample.latency).expect("histograms have the same bounds");
        }
        if sample.phase != Phase::Measuring {
            return;
        }
        self.requests += sample.requests;
        self.bytes_up += sample.bytes_up;
        self.bytes_down += sample.bytes_down;
        if sample.span_ns == 0 {
            return;
        }
        let latency = &sample.latency;
        let quantile = |q| (!latency.is_empty()).then(|| latency.value_at_quantile(q));
        self.timeline.push(Interval {
            at_us: sample.at_ns / 1000,
            span_us: sample.span_ns / 1000,
            requests: sample.requests,
            bytes: sample.bytes_up + sample.bytes_down,
            p50_ns: quantile(0.5),
            p99_ns: quantile(0.99),
            max_ns: quantile(1.0),
            longest_stall_us: Some(sample.longest_stall_ns / 1000),
        });
    }
}

/// The steps of two threads never begin at exactly the same time, and a late thread extends its step.
fn overlaps(earlier: &Interval, later: &Interval) -> bool {
    let tolerance_us = later.span_us.min(STEP_NS / 1000) / 2;
    later.at_us + tolerance_us < earlier.at_us + earlier.span_us
}

/// Percentiles cannot be added, so a step gets those of the slowest thread.
fn absorb(step: &mut Interval, other: &Interval) {
    step.span_us = step.span_us.max(other.at_us + other.span_us - step.at_us);
    step.requests += other.requests;
    step.bytes += other.bytes;
    step.p50_ns = step.p50_ns.max(other.p50_ns);
    step.p99_ns = step.p99_ns.max(other.p99_ns);
    step.max_ns = step.max_ns.max(other.max_ns);
    step.longest_stall_us = step.longest_stall_us.max(other.longest_stall_us);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::meter::Meter;

    /// Records one request in each step, which ends at the given time.
    fn record_steps(ends_ms: &[u64], latency_ns: u64) -> Recorded {
        let (mut meter, samples) = Meter::new();
        let thread = start(samples, Progress::hidden(), true);
        meter.enter(Phase::Measuring, 0, 0, 1);
        for end_ns in ends_ms.iter().map(|end_ms| end_ms * 1_000_000) {
            meter.completed(latency_ns);
            meter.enter(Phase::Measuring, end_ns, end_ns, 1);
        }
        drop(meter);
        thread.join().unwrap()
    }

    #[test]
    fn steps_of_several_threads_are_merged_even_if_one_was_late() {
        let mut recorded = record_steps(&[101, 200, 300, 400], 10);
        recorded.merge(record_steps(&[100, 302, 400], 20));

        let steps = recorded.timeline.iter();
        let steps: Vec<_> = steps.map(|step| (step.at_us / 1000, step.requests)).collect();
        assert_eq!(steps, [(0, 2), (100, 3), (300, 2)]);
        assert_eq!(recorded.timeline[0].max_ns, Some(20));
        assert_eq!((recorded.requests, recorded.lines[0].latency.len()), (7, 7));
    }

    #[test]
    fn aggregates_only_measured_samples() {
        let (mut meter, samples) = Meter::new();
        let thread = start(samples, Progress::hidden(), true);
        meter.completed(7);
        meter.received(1000);
        meter.enter(Phase::Measuring, 0, 0, 2);
        for step in 1..=20 {
            meter.completed(1000 * step);
            meter.sent(64);
            meter.received(64);
            // Unlike `step`, `enter` waits for the recorder.
            meter.enter(Phase::Measuring, step * 100_000_000, step * 100_000_000, 2);
        }
        meter.stalled(5_000_000);
        meter.enter(Phase::Draining, 2_050_000_000, 2_050_000_000, 2);
        meter.completed(1_000_000);
        meter.enter(Phase::Verifying, 2_100_000_000, 2_100_000_000, 2);
        meter.completed(9);
        meter.enter(Phase::Draining, 2_200_000_000, 2_200_000_000, 2);
        drop(meter);
        let recorded = thread.join().unwrap();
        assert_eq!((recorded.requests, recorded.bytes_up, recorded.bytes_down), (20, 1280, 1280));
        assert_eq!(recorded.latency.len(), 21);
        assert!(recorded.latency.max() >= 1_000_000);
        assert_eq!(recorded.timeline.iter().map(|step| step.requests).sum::<u64>(), 20);
        let covered_us: u64 = recorded.timeline.iter().map(|step| step.span_us).sum();
        assert_eq!(covered_us, 2_050_000);
        let lines: Vec<_> = recorded.lines.iter().map(|line| line.latency.len()).collect();
        assert_eq!(lines, [10, 10, 1]);
        let last = recorded.timeline.last().unwrap();
        assert_eq!((last.longest_stall_us, last.p50_ns), (Some(5000), None));
    }
}
