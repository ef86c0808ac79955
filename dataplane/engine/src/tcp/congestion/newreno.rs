//! Congestion avoidance (RFC 5681) with appropriate byte counting (RFC 3465).

/// Returns the window increase for `bytes` acknowledged: one segment per full window (RFC 5681 3.1 (3)).
#[inline]
pub(super) fn growth(acked: &mut u32, cwnd: u32, bytes: u32, mss: u16) -> u32 {
    *acked = acked.saturating_add(bytes);
    if *acked < cwnd {
        return 0;
    }
    *acked -= cwnd;
    u32::from(mss)
}

/// Returns the slow start threshold after a loss (RFC 5681 3.1 (4)).
pub(super) fn ssthresh_after_loss(flight: u32) -> u32 {
    flight / 2
}
