//! Header prediction: a reduced set of checks that covers most segments on a healthy connection.

use crate::service::ServiceState;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, State, ack, receive};
use crate::wire::segment::Segment;
use crate::wire::tcp::Flags;

/// Handles in-order data or a pure ACK on an established connection. Returns `false` without changing any state if the
/// segment needs full processing.
#[inline]
pub(crate) fn try_header_prediction(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) -> bool {
    let ack_flag_only = segment.flags.0 & !Flags::PSH.0 == Flags::ACK.0;
    if !ack_flag_only
        || segment.payload.len() > cx.shared.receive_quota.min(cx.config.mtu.into())
        || segment.congestion_experienced
        || tcb.state != State::Established
        || segment.seq != tcb.rcv_nxt
        || !segment.options.sack.is_empty()
        || segment.ack.lt(tcb.snd_una)
        || segment.ack.gt(tcb.snd_nxt)
        || tcb.has(TcbFlags::FIN_AHEAD)
        || segment.payload.len() > tcb.rcv_adv.distance(tcb.rcv_nxt).max(0).unsigned_abs() as usize
    {
        return false;
    }
    if tcb.has(TcbFlags::TIMESTAMPS) {
        let Some(timestamps) = segment.options.timestamps else { return false };
        // RFC 7323 5.3 R1: a segment with an older timestamp needs the full PAWS check.
        if (timestamps.value.wrapping_sub(tcb.ts_recent) as i32) < 0 {
            return false;
        }
        // R3: this segment starts at RCV.NXT, so it covers Last.ACK.sent only if no ACK is pending.
        if segment.seq.le(tcb.last_ack) {
            tcb.ts_recent = timestamps.value;
        }
    }
    tcb.active_at = cx.now;
    tcb.unanswered = 0;
    ack::process(tcb, service, cx, segment);
    if !segment.payload.is_empty() && tcb.state != State::Closed {
        receive::in_order(tcb, service, cx, segment.payload);
    }
    true
}
