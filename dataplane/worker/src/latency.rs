//! Per-worker latency histograms. They are allocated at startup, filled by the poll loop and copied on request.
//!
//! Recording needs no allocation, lock or system call, and adds no per-packet cost: the packets of one step share their
//! timestamps, so they are recorded as a single run (see `recorder`).

pub(crate) mod recorder;
pub(crate) mod runs;

use hdrhistogram::Histogram;

pub(crate) use recorder::Recorder;

/// Durations are clamped to this value, which is 10 s.
const MAX_NS: u64 = 10_000_000_000;
/// Batch sizes are clamped to this value.
const MAX_BATCH_SEGMENTS: u64 = 1 << 16;
/// Histogram precision in significant digits. Values within 1% of each other may share a bucket.
const DIGITS: u8 = 2;

/// The histograms of one worker, or the sum over several. Durations are in nanoseconds of the monotonic clock.
#[derive(Clone, Debug)]
pub struct Latency {
    /// Time from the start of the poll that received a segment to the end of the poll that passed a resulting packet to
    /// the NIC, recorded per packet, whether it is relayed or forwarded. Packets triggered by timers and packets that
    /// wait for address resolution are excluded.
    pub rx_to_tx_ns: Histogram<u64>,
    /// Time from the start of the poll that produced a packet to its release from the gate, recorded for each packet
    /// that waited for a peer.
    pub gate_ns: Histogram<u64>,
    /// Time from the start of the poll that sent a batch to the start of the poll that received its confirmation,
    /// recorded once per batch and including any retransmissions.
    pub link_rtt_ns: Histogram<u64>,
    /// Duration of each busy poll, up to the transmission of its last packet.
    pub poll_ns: Histogram<u64>,
    /// Time between the starts of two polls beyond the planned wait, if that is at least 1 ms. Frames wait in the NIC
    /// meanwhile, where the other histograms cannot time them.
    pub stall_ns: Histogram<u64>,
    /// Number of segments, received or from the log, that each poll passed to its shards. Zeros are excluded.
    pub batch_segments: Histogram<u64>,
}

impl Latency {
    /// Returns each histogram with its name. The name ends with the unit.
    #[must_use]
    pub fn named(&self) -> [(&'static str, &Histogram<u64>); 6] {
        [
            ("rx_to_tx_ns", &self.rx_to_tx_ns),
            ("gate_ns", &self.gate_ns),
            ("link_rtt_ns", &self.link_rtt_ns),
            ("poll_ns", &self.poll_ns),
            ("stall_ns", &self.stall_ns),
            ("batch_segments", &self.batch_segments),
        ]
    }

    pub fn add(&mut self, other: &Latency) {
        for (sum, (_, more)) in self.all_mut().into_iter().zip(other.named()) {
            sum.add(more).expect("all workers' histograms have the same bounds");
        }
    }

    /// Removes the samples of an earlier copy of these histograms.
    pub fn subtract(&mut self, earlier: &Latency) {
        for (rest, (_, part)) in self.all_mut().into_iter().zip(earlier.named()) {
            rest.subtract(part).expect("the counts of a histogram never fall");
        }
    }

    /// Returns the histograms in the same order as [`named`](Self::named).
    fn all_mut(&mut self) -> [&mut Histogram<u64>; 6] {
        let Latency { rx_to_tx_ns, gate_ns, link_rtt_ns, poll_ns, stall_ns, batch_segments } = self;
        [rx_to_tx_ns, gate_ns, link_rtt_ns, poll_ns, stall_ns, batch_segments]
    }
}

impl Default for Latency {
    fn default() -> Self {
        Latency {
            rx_to_tx_ns: up_to(MAX_NS),
            gate_ns: up_to(MAX_NS),
            link_rtt_ns: up_to(MAX_NS),
            poll_ns: up_to(MAX_NS),
            stall_ns: up_to(MAX_NS),
            batch_segments: up_to(MAX_BATCH_SEGMENTS),
        }
    }
}

/// Creates a histogram with [`DIGITS`] significant digits for values up to `max`.
fn up_to(max: u64) -> Histogram<u64> {
    Histogram::new_with_bounds(1, max, DIGITS).expect("the histogram bounds are valid constants")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histograms_can_be_added_and_subtracted() {
        let mut first = Latency::default();
        let mut second = Latency::default();
        first.gate_ns.saturating_record_n(50_000, 3);
        second.gate_ns.saturating_record(u64::MAX);
        second.batch_segments.saturating_record(32);
        first.add(&second);
        assert_eq!((first.gate_ns.len(), first.batch_segments.len()), (4, 1));
        assert!(first.gate_ns.value_at_quantile(0.5).abs_diff(50_000) <= 500);
        // Values above the maximum are clamped.
        assert!(first.gate_ns.max().abs_diff(MAX_NS) <= MAX_NS / 50);
        first.subtract(&second);
        assert_eq!((first.gate_ns.len(), first.batch_segments.len()), (3, 0));
        assert!(first.gate_ns.max().abs_diff(50_000) <= 500);
    }

    #[test]
    fn names_and_histograms_have_the_same_order() {
        let mut latency = Latency::default();
        for (index, histogram) in latency.all_mut().into_iter().enumerate() {
            histogram.saturating_record_n(1, index as u64 + 1);
        }
        let counts = latency.named().map(|(_, histogram)| histogram.len());
        assert_eq!(counts, [1, 2, 3, 4, 5, 6]);
        assert_eq!((latency.rx_to_tx_ns.len(), latency.poll_ns.len()), (1, 4));
    }
}
