//! Validates a connection's incoming segments using only their header fields (RFC 9293 3.10.7.4, first to fifth checks;
//! RFC 5961; RFC 7323 5.3). Validation has no side effects, so during a flood the guard can run the same checks before
//! a segment is logged.

use crate::settings::Settings;
use crate::tcp::scoreboard::SentSlab;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Shared, State, inherited};
use crate::time::Instant;
use crate::wire::segment::Segment;
use crate::wire::tcp::Flags;

/// TS.Recent expires after this idle time (RFC 7323 5.5).
const TS_RECENT_LIFE_US: u64 = 24 * 24 * 3600 * 1_000_000;
/// A SYN that is repeated within this interval is a duplicate, because no peer's RTO is that short.
const MIN_SYN_RETRANSMIT_US: u64 = 200_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validation {
    Acceptable,
    /// The peer retransmitted its SYN, so our SYN-ACK was lost.
    RetransmittedSyn,
    /// The segment is a duplicate and must be acknowledged.
    Duplicate(RejectReason),
    /// The segment is a valid RST.
    Reset,
    /// The segment may be an attack. Send a rate-limited challenge ACK.
    Challenge(RejectReason),
    /// The segment does not belong to this half-open connection. Send a RST and keep the connection.
    Unmatched,
    /// Drop the segment silently.
    Ignore(RejectReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// The segment is outside the receive window.
    Window,
    /// The timestamp is older than TS.Recent.
    Timestamp,
    /// The ACK number is outside the acceptable range.
    Ack,
    /// The flags are invalid in this state.
    Flags,
}

/// Validates a segment for a connection in SYN-RECEIVED or any later state.
pub(crate) fn validate(
    tcb: &Tcb,
    shared: &Shared,
    config: &Settings,
    now: Instant,
    segment: &Segment<'_>,
) -> Validation {
    let flags = segment.flags;
    if flags.rst() {
        return validate_reset(tcb, segment);
    }
    // RFC 5961 4.2: challenge any SYN. A peer that has restarted replies with a valid RST.
    if flags.syn() && !completes_simultaneous_open(tcb, segment) {
        return validate_syn(tcb, &shared.sent, now, segment);
    }
    // RFC 9293 3.10.7.4, fifth check: drop a segment without the ACK flag.
    if !flags.ack() {
        return Validation::Ignore(RejectReason::Flags);
    }

    // PAWS (RFC 7323 5) rejects old duplicates. Section 3.2 also recommends dropping segments
    // without timestamps. We accept them, as other stacks do, because middleboxes strip the option.
    if tcb.has(TcbFlags::TIMESTAMPS)
        && let Some(timestamps) = segment.options.timestamps
    {
        let is_older = (timestamps.value.wrapping_sub(tcb.ts_recent) as i32) < 0;
        if is_older && now.since_us(tcb.active_at) < TS_RECENT_LIFE_US {
            return unacceptable(tcb, segment, RejectReason::Timestamp);
        }
    }

    // Reject a segment that ends before our last ACK or starts beyond the window. Any other segment
    // is later trimmed to its new data.
    let outside = (segment.seq + segment.len_seq()).lt(tcb.last_ack) || segment.seq.gt(tcb.rcv_adv);
    if outside && !is_probe(tcb, segment) {
        return unacceptable(tcb, segment, RejectReason::Window);
    }

    let result = validate_ack(tcb, segment);
    let is_ack_rejected =
        matches!(result, Validation::Challenge(RejectReason::Ack) | Validation::Unmatched);
    let is_ahead = is_ack_rejected && segment.ack.gt(tcb.snd_nxt);
    // The previous primary may already have established the connection and sent that data.
    if is_ahead && inherited::is_plausible_ack(tcb, shared, config, now, segment.ack) {
        return Validation::Acceptable;
    }
    result
}

/// Accepts a RST only at RCV.NXT, and challenges any other RST within the window (RFC 5961 3.2).
fn validate_reset(tcb: &Tcb, segment: &Segment<'_>) -> Validation {
    let in_time_wait = tcb.state == State::TimeWait;
    // In TIME-WAIT, a RST is the reply to our ACK from a client that is reconnecting from the same port (RFC 9293 3.5,
    // Figure 8). Keep the connection if the application still has unread data.
    let has_unread_data = in_time_wait && !tcb.recv.is_empty();
    if segment.seq == tcb.rcv_nxt && !has_unread_data {
        Validation::Reset
    } else if !in_time_wait && segment.seq.gt(tcb.rcv_nxt) && segment.seq.lt(tcb.rcv_adv) {
        Validation::Challenge(RejectReason::Flags)
    } else {
        Validation::Ignore(RejectReason::Window)
    }
}

fn validate_syn(tcb: &Tcb, sent: &SentSlab, now: Instant, syn: &Segment<'_>) -> Validation {
    let is_original_syn =
        tcb.state == State::SynReceived && !syn.flags.ack() && syn.seq + 1 == tcb.rcv_nxt;
    if !is_original_syn {
        return Validation::Challenge(RejectReason::Flags);
    }
    let syn_ack_sent_at = tcb.sent.first(sent).map_or(now, |response| response.at);
    if now.since_us(syn_ack_sent_at) < MIN_SYN_RETRANSMIT_US {
        return Validation::Ignore(RejectReason::Flags);
    }
    Validation::RetransmittedSyn
}

/// Returns whether `segment` is the peer's SYN-ACK in a simultaneous open (RFC 9293 3.5, Figure 7).
fn completes_simultaneous_open(tcb: &Tcb, segment: &Segment<'_>) -> bool {
    tcb.state == State::SynReceived
        && tcb.has(TcbFlags::ACTIVE)
        && segment.seq + 1 == tcb.rcv_nxt
        && segment.ack == tcb.snd_nxt
}

/// Returns whether `segment` is a keepalive or window probe, which is empty or carries one old byte. Probes are always
/// acknowledged, since that cannot start an ACK loop.
pub(crate) fn is_probe(tcb: &Tcb, segment: &Segment<'_>) -> bool {
    segment.seq + 1 == tcb.rcv_nxt && segment.len_seq() <= 1
}

/// Decides how to acknowledge an unacceptable segment (RFC 9293 3.10.7.4). A segment that is at most a window below
/// RCV.NXT may be a retransmission, so it always gets an ACK. ACKs for other segments are rate-limited to prevent blind
/// attacks and ACK loops (RFC 5961 5.3, 7).
fn unacceptable(tcb: &Tcb, segment: &Segment<'_>, reason: RejectReason) -> Validation {
    // Allow twice the window, because the peer may have used the window from an old ACK.
    let max_below = i64::from(tcb.rcv_limit) * 2;
    let below = i64::from(tcb.rcv_nxt.distance(segment.seq));
    if segment.len_seq() > 0 && below <= max_below && segment.seq.le(tcb.rcv_adv) {
        Validation::Duplicate(reason)
    } else {
        Validation::Challenge(reason)
    }
}

/// Validates the ACK field (RFC 9293 3.10.7.4, fifth check).
fn validate_ack(tcb: &Tcb, segment: &Segment<'_>) -> Validation {
    if tcb.state == State::SynReceived {
        let acks_our_syn = segment.ack.gt(tcb.snd_una) && segment.ack.le(tcb.snd_nxt);
        return if acks_our_syn { Validation::Acceptable } else { Validation::Unmatched };
    }
    // RFC 5961 5.2: an ACK for unsent or very old data cannot come from the genuine peer.
    let oldest = tcb.snd_una - tcb.max_window.max(1);
    if segment.ack.gt(tcb.snd_nxt) || segment.ack.lt(oldest) {
        Validation::Challenge(RejectReason::Ack)
    } else {
        Validation::Acceptable
    }
}

/// Returns whether `segment` is a SYN that is provably newer than the connection in TIME-WAIT and may reuse its flow
/// (RFC 6191 2, and RFC 9293 3.6.1 for a SYN without timestamps). Any other SYN gets an ACK. A client that really is
/// opening a connection replies with a RST, which frees the flow (RFC 9293 3.5, Figure 8).
pub(crate) fn reopens(tcb: &Tcb, segment: &Segment<'_>, timestamps_allowed: bool) -> bool {
    if !is_initial_syn(segment) {
        return false;
    }
    let above = segment.seq.gt(tcb.rcv_nxt);
    let Some(timestamps) = segment.options.timestamps.filter(|_| timestamps_allowed) else {
        return above;
    };
    // If the old connection did not use timestamps, their presence distinguishes the new connection's segments.
    let ahead = timestamps.value.wrapping_sub(tcb.ts_recent) as i32;
    !tcb.has(TcbFlags::TIMESTAMPS) || ahead > 0 || ahead == 0 && above
}

/// Returns whether `segment` is a SYN without ACK or RST. The FIN flag is ignored (RFC 9293 3.10.7.2).
pub(crate) fn is_initial_syn(segment: &Segment<'_>) -> bool {
    segment.flags.0 & (Flags::SYN.0 | Flags::ACK.0 | Flags::RST.0) == Flags::SYN.0
}
