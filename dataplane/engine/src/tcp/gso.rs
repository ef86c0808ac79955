//! Sends new data of several segments as one long segment, which the egress cuts or leaves to its
//! card.
//!
//! The wire gets the same segments as if each had been sent by itself. Windows, quota and
//! scoreboard count those, so SACK and retransmission never meet a long segment. Nothing here
//! depends on a node's card.

use crate::egress::{Egress, MAX_LONG_BYTES};
use crate::tcp::scoreboard::Controls;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, output, transmit};
use crate::wire::tcp::Flags;

/// A long segment holds this much sending time, as in Linux, since queues drop it whole.
const MAX_BURST_US: u64 = 1000;

/// Sends one, and counts its segments off `quota`. False: fewer than two may leave together.
#[inline(never)]
pub(super) fn send<E: Egress>(
    tcb: &mut Tcb,
    cx: &mut Context<'_>,
    egress: &mut E,
    quota: &mut u32,
) -> bool {
    // Recovery sends single segments, and some cards would copy CWR to every segment.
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

/// Bytes that may leave together.
fn sendable(tcb: &Tcb, cx: &Context<'_>, quota: u32) -> u16 {
    let (mss, cwnd) = (u64::from(tcb.mss), tcb.congestion.cwnd);
    let segments = quota.min(cx.shared.sent.available(false));
    let windows = output::usable_window(tcb).min(cwnd.saturating_sub(tcb.pipe()));
    let burst_bytes = u64::from(cwnd) * MAX_BURST_US / u64::from(tcb.rtt.srtt_us().max(1));
    let max_len = (u64::from(segments) * mss)
        .min(windows.into())
        .min(burst_bytes.max(2 * mss))
        .min(MAX_LONG_BYTES.into());
    // The queue's last segment leaves by itself if it has a FIN or SACK blocks, or may have to
    // wait.
    let split_last = tcb.fin_due() || !tcb.assembler.is_empty() || cx.service(tcb).nagle;
    let unsent = tcb.unsent();
    let len =
        if unsent <= max_len && !split_last { unsent } else { max_len.min(unsent - 1) / mss * mss };
    len as u16
}
