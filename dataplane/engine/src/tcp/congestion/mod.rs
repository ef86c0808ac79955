//! Congestion control. It uses only integer arithmetic, so that every build on every CPU computes the same window.
//! Windows are in bytes, and times are in microseconds of shard time.
//!
//! [`recovery`](super::recovery) decides which segments are lost and when a recovery ends. The algorithms in this
//! module only compute the window.

mod cubic;
mod hystart;
mod newreno;

use crate::seq::SeqNumber;
use crate::settings::CongestionControl;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};
use crate::time::Instant;

pub use cubic::Cubic;
use hystart::HyStart;

/// The maximum window in bytes: well above any bandwidth-delay product, and well below the sequence space.
const MAX_CWND: u32 = 1 << 29;

/// A connection's congestion window, slow start threshold and algorithm state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Congestion {
    /// Congestion window in bytes.
    pub cwnd: u32,
    /// Slow start threshold in bytes, or `u32::MAX` until the initial slow start ends.
    pub ssthresh: u32,
    algorithm: Algorithm,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Algorithm {
    /// The initial slow start, which is common to all algorithms.
    InitialSlowStart { next: CongestionControl, hystart: HyStart },
    NewReno {
        /// Bytes acknowledged since the window last grew by one segment (RFC 3465).
        acked: u32,
        /// The window before the last reduction, in bytes.
        prior: u32,
        /// Whether the last reduction ended the initial slow start.
        from_slow_start: bool,
    },
    Cubic {
        cubic: Cubic,
        /// Whether the last reduction ended the initial slow start.
        from_slow_start: bool,
    },
}

/// The information from an ACK that congestion control needs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Acked {
    pub now: Instant,
    /// Newly delivered bytes.
    pub bytes: u32,
    /// The payload size of a full segment, in bytes.
    pub mss: u16,
    pub srtt_us: u32,
    /// The RTT sample from this ACK in microseconds, or 0 if there is none.
    pub sample_us: u32,
    /// SND.UNA after this ACK.
    pub una: SeqNumber,
    /// SND.NXT.
    pub nxt: SeqNumber,
}

impl Congestion {
    /// Creates the state with an initial window of `initial_segments` segments of the current MSS (RFC 6928).
    #[must_use]
    pub fn new(kind: CongestionControl, initial_segments: u16, mss: u16) -> Congestion {
        Congestion {
            cwnd: u32::from(initial_segments.max(1)) * u32::from(mss),
            ssthresh: u32::MAX,
            algorithm: Algorithm::InitialSlowStart { next: kind, hystart: HyStart::default() },
        }
    }

    /// Returns whether the connection is in slow start, where the window doubles every RTT (RFC 5681 3.1).
    #[inline]
    #[must_use]
    pub fn in_slow_start(&self) -> bool {
        self.cwnd < self.ssthresh
    }

    /// Grows the window for an ACK. Call this only outside recovery, and only if the window was being used.
    #[inline]
    pub fn acknowledged(&mut self, acked: &Acked) {
        let mut bytes = acked.bytes;
        if self.in_slow_start() {
            let mut increase = bytes.min(self.ssthresh - self.cwnd);
            bytes -= increase;
            if let Algorithm::InitialSlowStart { hystart, .. } = &mut self.algorithm {
                increase = hystart.growth(acked);
            }
            self.cwnd = self.cwnd.saturating_add(increase).min(MAX_CWND);
            self.check_hystart_exit();
            if bytes == 0 {
                return;
            }
        }
        let increase = match &mut self.algorithm {
            Algorithm::InitialSlowStart { .. } => 0,
            Algorithm::NewReno { acked: sum, .. } => {
                newreno::growth(sum, self.cwnd, bytes, acked.mss)
            }
            Algorithm::Cubic { cubic, .. } => {
                cubic.growth(acked.now, self.cwnd, bytes, acked.mss, acked.srtt_us)
            }
        };
        self.cwnd = self.cwnd.saturating_add(increase).min(MAX_CWND);
    }

    /// Enters congestion avoidance once HyStart++ has confirmed that the queue is growing (RFC 9406 4.2).
    #[inline]
    fn check_hystart_exit(&mut self) {
        if let Algorithm::InitialSlowStart { hystart, .. } = &self.algorithm
            && hystart.is_done()
        {
            self.ssthresh = self.cwnd;
            self.exit_initial_slow_start();
        }
    }

    /// Switches from the initial slow start to the configured algorithm.
    fn exit_initial_slow_start(&mut self) {
        if let Algorithm::InitialSlowStart { next, .. } = self.algorithm {
            self.algorithm = match next {
                CongestionControl::NewReno => {
                    Algorithm::NewReno { acked: 0, prior: 0, from_slow_start: false }
                }
                CongestionControl::Cubic => {
                    Algorithm::Cubic { cubic: Cubic::default(), from_slow_start: false }
                }
            };
        }
    }

    /// Lowers the threshold on fast recovery or ECE. `flight` is FlightSize. The window converges to the threshold
    /// during recovery.
    pub fn lost(&mut self, flight: u32, mss: u16) {
        let floor = 2 * u32::from(mss);
        let initial = self.ssthresh == u32::MAX;
        self.exit_initial_slow_start();
        let target = match &mut self.algorithm {
            Algorithm::NewReno { acked, prior, from_slow_start } => {
                (*acked, *prior, *from_slow_start) = (0, self.cwnd, initial);
                newreno::ssthresh_after_loss(flight)
            }
            Algorithm::Cubic { cubic, from_slow_start } => {
                *from_slow_start = initial;
                cubic.reduce(self.cwnd)
            }
            Algorithm::InitialSlowStart { .. } => flight / 2,
        };
        self.ssthresh = target.max(floor);
    }

    /// Handles a retransmission timeout by shrinking the window to one segment (RFC 5681 3.1). Only the `first` of
    /// consecutive timeouts also lowers the threshold, as for a loss.
    pub fn timed_out(&mut self, flight: u32, mss: u16, first: bool) {
        if first {
            self.lost(flight, mss);
        }
        self.restart();
        self.cwnd = u32::from(mss);
    }

    /// Sets the window to the threshold at the end of fast recovery.
    pub fn recovered(&mut self, mss: u16) {
        self.cwnd = self.ssthresh.max(2 * u32::from(mss));
        self.restart();
    }

    /// Restores the window after a spurious reduction (RFC 9438 4.9).
    pub fn undo(&mut self) {
        let (prior, from_slow_start) = match &mut self.algorithm {
            Algorithm::InitialSlowStart { .. } => return,
            Algorithm::NewReno { prior, from_slow_start, .. } => (*prior, *from_slow_start),
            Algorithm::Cubic { cubic, from_slow_start } => (cubic.undo(), *from_slow_start),
        };
        self.cwnd = self.cwnd.max(prior);
        // The previous threshold is not stored. After the initial slow start, it was below the window.
        self.ssthresh = if from_slow_start { u32::MAX } else { self.ssthresh.max(prior) };
    }

    /// Caps the window at the initial window after an idle period (RFC 5681 4.1). The idle time does not count toward
    /// CUBIC's growth (RFC 9438 5.8).
    pub fn idle(&mut self, initial_segments: u16, mss: u16) {
        self.cwnd = self.cwnd.min(u32::from(initial_segments.max(1)) * u32::from(mss));
        self.restart();
    }

    fn restart(&mut self) {
        if let Algorithm::Cubic { cubic, .. } = &mut self.algorithm {
            cubic.restart();
        }
    }
}

impl Snapshot for Congestion {
    fn save(&self, out: &mut Writer<'_>) {
        out.u32(self.cwnd);
        out.u32(self.ssthresh);
        match &self.algorithm {
            Algorithm::NewReno { acked, prior, from_slow_start } => {
                out.u8(0);
                out.u32(*acked);
                out.u32(*prior);
                out.bool(*from_slow_start);
            }
            Algorithm::Cubic { cubic, from_slow_start } => {
                out.u8(1);
                cubic.save(out);
                out.bool(*from_slow_start);
            }
            Algorithm::InitialSlowStart { next, hystart } => {
                out.u8(2);
                out.bool(*next == CongestionControl::Cubic);
                hystart.save(out);
            }
        }
    }

    fn restore(input: &mut Reader<'_>) -> Result<Congestion, SnapshotError> {
        let cwnd = input.u32("congestion window")?;
        let ssthresh = input.u32("slow start threshold")?;
        let algorithm = match input.u8("congestion control algorithm")? {
            0 => Algorithm::NewReno {
                acked: input.u32("acknowledged bytes")?,
                prior: input.u32("prior congestion window")?,
                from_slow_start: input.bool("slow start reduction flag")?,
            },
            1 => Algorithm::Cubic {
                cubic: Cubic::restore(input)?,
                from_slow_start: input.bool("slow start reduction flag")?,
            },
            2 => {
                let cubic = input.bool("congestion control after slow start")?;
                let next =
                    if cubic { CongestionControl::Cubic } else { CongestionControl::NewReno };
                Algorithm::InitialSlowStart { next, hystart: HyStart::restore(input)? }
            }
            other => return Err(input.invalid("congestion control algorithm", other.into())),
        };
        Ok(Congestion { cwnd, ssthresh, algorithm })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MSS: u16 = 1000;

    fn acked(bytes: u32) -> Acked {
        Acked { bytes, mss: MSS, srtt_us: 10_000, ..Acked::default() }
    }

    #[test]
    fn slow_start_doubles_the_window_per_rtt() {
        let mut reno = Congestion::new(CongestionControl::NewReno, 10, MSS);
        for _ in 0..10 {
            reno.acknowledged(&acked(1000));
        }
        assert_eq!(reno.cwnd, 20_000);
    }

    #[test]
    fn newreno_avoidance_adds_one_segment_per_rtt() {
        let mut reno = Congestion::new(CongestionControl::NewReno, 10, MSS);
        reno.ssthresh = 10_000;
        reno.exit_initial_slow_start();
        for _ in 0..10 {
            reno.acknowledged(&acked(1000));
        }
        assert_eq!(reno.cwnd, 11_000);
    }

    #[test]
    fn timeouts_reset_cwnd_and_halve_ssthresh_once() {
        let mut reno = Congestion::new(CongestionControl::NewReno, 10, MSS);
        reno.timed_out(10_000, MSS, true);
        reno.timed_out(1_000, MSS, false);
        assert_eq!((reno.cwnd, reno.ssthresh), (1000, 5000));
    }

    #[test]
    fn spurious_reduction_is_undone_for_all_algorithms() {
        for kind in [CongestionControl::NewReno, CongestionControl::Cubic] {
            let mut congestion = Congestion::new(kind, 10, MSS);
            congestion.timed_out(10_000, MSS, true);
            congestion.undo();
            assert_eq!((congestion.cwnd, congestion.ssthresh), (10_000, u32::MAX), "{kind:?}");
            congestion.lost(10_000, MSS);
            congestion.recovered(MSS);
            let reduced = congestion.cwnd;
            congestion.lost(reduced, MSS);
            congestion.recovered(MSS);
            congestion.undo();
            assert_eq!((congestion.cwnd, congestion.ssthresh), (reduced, reduced), "{kind:?}");
        }
    }
}
