//! Urgent data (RFC 9293 3.8.5). We deliver it inline (RFC 6093 3.4) and never send any (SHLD-13).

use crate::seq::SeqNumber;
use crate::service::ServiceState;
use crate::tcp::Context;
use crate::tcp::stream::{Event, dispatch};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::wire::segment::Segment;

/// Notifies the service when the urgent pointer advances, even if it is ahead of the data or the window is closed (RFC
/// 9293 3.10.7.4, sixth check).
#[cold]
pub(crate) fn process_urg(
    tcb: &mut Tcb,
    service: &mut ServiceState,
    cx: &mut Context<'_>,
    segment: &Segment<'_>,
) {
    let at = segment.seq + u32::from(segment.urgent);
    let already_seen = tcb.has(TcbFlags::URGENT) && at.le(tcb.urgent_at);
    let read = tcb.rcv_nxt - tcb.recv.len() as u32;
    if already_seen || at.le(read) || !tcb.state.can_receive() {
        return;
    }
    tcb.set(TcbFlags::URGENT);
    tcb.urgent_at = at;
    dispatch(Event::Urgent, tcb, service, cx, &[]);
}

/// Returns the number of bytes from `next`, the first unread byte, to the end of the urgent data.
pub(crate) fn remaining(tcb: &Tcb, next: SeqNumber) -> u32 {
    if tcb.has(TcbFlags::URGENT) { tcb.urgent_at.distance(next).max(0).unsigned_abs() } else { 0 }
}
