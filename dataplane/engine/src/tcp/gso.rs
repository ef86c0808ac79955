//! Sends several segments of new data as one GSO segment, which the egress splits in software or passes to the NIC for
//! TSO.
//!
//! The segments on the wire are the same as if each had been sent separately. Windows, quota and scoreboard count wire
//! segments, so SACK and retransmission never deal with a GSO segment. Nothing in this module depends on a node's NIC.

use crate::egress::{Egress, MAX_GSO_BYTES};
use crate::tcp::scoreboard::Controls;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, output, transmit};
use crate::wire::tcp::Flags;

/// The transmit time that one GSO segment may cover. It is limited as in Linux, since queues drop the whole segment.
const MAX_BURST_US: u64 = 1000;
/// A step with this many connections to process is busy. The RTT then mostly measures this node's own queues, and
/// small frames would make them longer.
const BUSY_SENDERS: usize = 6;
/// The segments that one GSO segment may always hold, in a quiet step and in a busy one.
const MIN_SEGMENTS: u64 = 2;
const MIN_BUSY_SEGMENTS: u64 = 16;

/// Sends a GSO segment and deducts its wire segments from `quota`. Returns `false` if fewer than two can be sent.
#[inline(never)]
pub(super) fn send<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    // Recovery sends individual segments, and some NICs would copy CWR into every segment.
    if !tcb.recovery.is_open() || tcb.recovery.dup_acks > 0 || tcb.has(TcbFlags::ECN_REDUCED) {
        return false;
    }
    let len = sendable(tcb, cx, *quota);
    if len <= tcb.mss {
        return false;
    }
    let flags = if u64::from(len) == tcb.unsent() { Flags::ACK | Flags::PSH } else { Flags::ACK };
    let len = transmit::gso_segment(tcb, cx, egress, flags, len);
    for offset in (0..len).step_by(tcb.mss.into()) {
        let (seq, segment_len) = (tcb.snd_nxt + u32::from(offset), tcb.mss.min(len - offset));
        tcb.sent.push(&mut cx.shared.sent, cx.now, seq, segment_len, Controls::default());
        *quota -= 1;
    }
    cx.shared.counters.bytes_out += u64::from(len);
    output::advance(tcb, cx, len);
    true
}

/// Returns the number of bytes that can be sent in one GSO segment.
fn sendable(tcb: &Tcb, cx: &Context<'_>, quota: u32) -> u16 {
    let (mss, cwnd) = (u64::from(tcb.mss), tcb.congestion.cwnd);
    let segments = quota.min(cx.shared.sent.available(false));
    let windows = output::usable_window(tcb).min(cwnd.saturating_sub(tcb.pipe()));
    // A peer that is not reading delays its ACKs, which inflates the smoothed RTT although the path is unchanged.
    let is_window_limited = tcb.snd_wnd <= MAX_GSO_BYTES.into();
    let rtt_us = if is_window_limited { tcb.rtt.min_us() } else { tcb.rtt.srtt_us() };
    let burst_bytes = u64::from(cwnd) * MAX_BURST_US / u64::from(rtt_us.max(1));

    let is_busy = cx.shared.senders >= BUSY_SENDERS;
    let min_segments = if is_busy { MIN_BUSY_SEGMENTS } else { MIN_SEGMENTS };
    let max_len = (u64::from(segments) * mss)
        .min(windows.into())
        .min(burst_bytes.max(min_segments * mss))
        .min(MAX_GSO_BYTES.into());

    // Send the last segment in the queue separately if it carries a FIN or SACK blocks, or if Nagle may delay it.
    let split_last = tcb.fin_due() || !tcb.assembler.is_empty() || cx.service(tcb).nagle;
    let unsent = tcb.unsent();
    let len =
        if unsent <= max_len && !split_last { unsent } else { max_len.min(unsent - 1) / mss * mss };
    len as u16
}
