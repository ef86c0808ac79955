//! Explicit Congestion Notification (RFC 3168). Routers mark packets instead of dropping them, and the receiver echoes
//! the mark until the sender signals that it has reacted. We accept ECN from clients that request it. A mark is treated
//! like a loss, at most once per round trip.
//!
//! The extensions that RFC 8311 permits (marks on control packets, other congestion responses) are not used.

use crate::settings::Ecn;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Context, recovery};
use crate::wire::segment::Segment;
use crate::wire::tcp::Flags;

const ECE_CWR: u8 = Flags::ECE.0 | Flags::CWR.0;

/// Negotiates ECN from the peer's SYN or SYN-ACK (RFC 3168 6.1.1). On entry, the `ECN` flag indicates whether our SYN
/// requested ECN.
pub(crate) fn negotiate(tcb: &mut Tcb, syn: &Segment<'_>, config: Ecn) {
    let bits = syn.flags.0 & ECE_CWR;
    let agreed = if syn.flags.ack() {
        tcb.has(TcbFlags::ECN) && bits == Flags::ECE.0
    } else {
        config != Ecn::Off && bits == ECE_CWR
    };
    tcb.set_to(TcbFlags::ECN, agreed);
}

/// Disables ECN if the peer retransmits its SYN without requesting it (RFC 3168 6.1.1.1).
pub(crate) fn on_retransmitted_syn(tcb: &mut Tcb, syn: &Segment<'_>) {
    if syn.flags.0 & ECE_CWR != ECE_CWR {
        tcb.clear(TcbFlags::ECN);
    }
}

/// The flags of an ECN-setup SYN (RFC 3168 6.1.1).
pub(crate) const SETUP_FLAGS: Flags = Flags(ECE_CWR);

pub(crate) fn is_requested(syn: &Segment<'_>) -> bool {
    syn.flags.0 & ECE_CWR == ECE_CWR
}

/// Adds the flags that request or accept ECN to those of a SYN or SYN-ACK.
pub(crate) fn handshake_flags(tcb: &Tcb, flags: Flags) -> Flags {
    if !tcb.has(TcbFlags::ECN) {
        return flags;
    }
    if flags.ack() { flags | Flags::ECE } else { flags | Flags(ECE_CWR) }
}

/// Processes ECN signals as the receiver (RFC 3168 6.1.3). CWR stops echoing and CE starts it, in that order.
pub(crate) fn on_segment(tcb: &mut Tcb, cx: &mut Context<'_>, segment: &Segment<'_>) {
    if !tcb.has(TcbFlags::ECN) || segment.payload.is_empty() {
        return;
    }
    if segment.flags.contains(Flags::CWR) {
        tcb.clear(TcbFlags::ECN_ECHO);
        tcb.ack_now();
    }
    if segment.congestion_experienced {
        cx.shared.counters.ecn_marks += 1;
        tcb.set(TcbFlags::ECN_ECHO);
        tcb.ack_now();
    }
}

/// Reduces the window in response to ECE, at most once per window of data (RFC 3168 6.1.2).
pub(crate) fn on_ece(tcb: &mut Tcb, cx: &mut Context<'_>) {
    let reducing = tcb.recovery.phase != recovery::Phase::Open || tcb.has(TcbFlags::ECN_REDUCED);
    if reducing || tcb.flight() == 0 {
        return;
    }
    cx.shared.counters.ecn_reductions += 1;
    recovery::reduce(tcb, recovery::Phase::Reduced);
}

/// Adds the ECN flags to an outgoing segment, and returns whether to set ECT on it. Only new data (`fresh`) carries ECT
/// (RFC 3168 6.1.4, 6.1.5) or CWR (6.1.2).
pub(crate) fn outgoing(tcb: &mut Tcb, flags: Flags, fresh: bool) -> (Flags, bool) {
    let mut flags = flags;
    if flags.syn() || flags.rst() {
        return (flags, false);
    }
    if tcb.has(TcbFlags::ECN_ECHO) {
        flags |= Flags::ECE;
    }
    if fresh && tcb.has(TcbFlags::ECN_REDUCED) {
        tcb.clear(TcbFlags::ECN_REDUCED);
        flags |= Flags::CWR;
    }
    (flags, fresh)
}
