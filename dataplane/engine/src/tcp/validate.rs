//! Judges a segment of a connection by its numbers and flags alone (RFC 9293 3.10.7.4, first to
//! fifth; RFC 5961; RFC 7323 5.3). Changes nothing: in a flood the guard asks the same before a
//! segment is logged.

use crate::config::Config;
use crate::tcp::scoreboard::SentSlab;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::{Shared, State, inherited};
use crate::time::Instant;
use crate::wire::segment::Segment;
use crate::wire::tcp::Flags;

/// TS.Recent expires after this idle time (RFC 7323 5.5).
const TS_RECENT_LIFE_US: u64 = 24 * 24 * 3600 * 1_000_000;
/// A SYN repeated this soon is a duplicate: no peer's retransmission timer is that short.
const MIN_SYN_RETRANSMIT_US: u64 = 200_000;

/// What is to be done with a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validation {
    /// It passes all checks.
    Acceptable,
    /// The peer's SYN again: our answer to it was lost.
    RetransmittedSyn,
    /// A duplicate, which needs an ACK.
    Duplicate(RejectReason),
    /// A valid RST.
    Reset,
    /// Possibly an attack: send a rate-limited challenge ACK.
    Challenge(RejectReason),
    /// It does not belong to this half-open connection: send a RST, and keep the connection.
    Unmatched,
    /// Nothing at all.
    Ignore(RejectReason),
}

/// What is wrong with a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// It is outside of the window.
    Window,
    /// Its timestamp is old.
    Timestamp,
    /// Its ACK number is too new or too old.
    Ack,
    /// Its flags are invalid in this state.
    Flags,
}

/// Judges a segment for a connection from SYN-RECEIVED on.
pub(crate) fn validate(
    tcb: &Tcb,
    shared: &Shared,
    config: &Config,
    now: Instant,
    segment: &Segment<'_>,
) -> Validation {
    let flags = segment.flags;
    if flags.rst() {
        return validate_reset(tcb, segment);
    }
    // RFC 5961 4.2: challenge any SYN. A restarted peer answers with a valid RST.
    if flags.syn() && !completes_simultaneous_open(tcb, segment) {
        return validate_syn(tcb, &shared.sent, now, segment);
    }
    // RFC 9293 3.10.7.4, fifth.
    if !flags.ack() {
        return Validation::Ignore(RejectReason::Flags);
    }
    // RFC 7323 3.2 would have segments without timestamps dropped. Middleboxes remove them, and
    // other stacks take such segments.
    if tcb.has(TcbFlags::TIMESTAMPS)
        && let Some(timestamps) = segment.options.timestamps
    {
        let is_older = (timestamps.value.wrapping_sub(tcb.ts_recent) as i32) < 0;
        if is_older && now.since_us(tcb.active_at) < TS_RECENT_LIFE_US {
            return unacceptable(tcb, segment, RejectReason::Timestamp);
        }
    }
    // Old enough not to concern anything since our last ACK, or beyond the window. A segment
    // within is cut to what is new later on.
    let outside = (segment.seq + segment.len_seq()).lt(tcb.last_ack) || segment.seq.gt(tcb.rcv_adv);
    if outside && !is_probe(tcb, segment) {
        return unacceptable(tcb, segment, RejectReason::Window);
    }
    let result = validate_ack(tcb, segment);
    // The connection may already have been established on the former primary.
    if matches!(result, Validation::Challenge(RejectReason::Ack) | Validation::Unmatched)
        && segment.ack.gt(tcb.snd_nxt)
        && inherited::is_plausible_ack(tcb, shared, config, now, segment.ack)
    {
        return Validation::Acceptable;
    }
    result
}

/// RFC 5961 3.2: accept a RST only at RCV.NXT, and challenge any other in the window.
fn validate_reset(tcb: &Tcb, segment: &Segment<'_>) -> Validation {
    let in_time_wait = tcb.state == State::TimeWait;
    // In TIME-WAIT it is the answer to our ACK of a client that opens another connection from the
    // same port (RFC 9293 3.5, Figure 8). What a program has not read yet keeps the connection.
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

/// Whether this is the peer's SYN-ACK in a simultaneous open (RFC 9293 3.5, Figure 7).
fn completes_simultaneous_open(tcb: &Tcb, segment: &Segment<'_>) -> bool {
    tcb.state == State::SynReceived
        && tcb.has(TcbFlags::ACTIVE)
        && segment.seq + 1 == tcb.rcv_nxt
        && segment.ack == tcb.snd_nxt
}

/// Whether this is a keepalive or window probe: empty, or one old byte. It always gets an ACK,
/// which cannot start an ACK loop.
pub(crate) fn is_probe(tcb: &Tcb, segment: &Segment<'_>) -> bool {
    segment.seq + 1 == tcb.rcv_nxt && segment.len_seq() <= 1
}

/// RFC 9293 3.10.7.4: an unacceptable segment gets an ACK. One within a window below RCV.NXT may be
/// a retransmission, and always does. Others are rate-limited, against blind attacks and ACK loops
/// (RFC 5961 5.3, 7).
fn unacceptable(tcb: &Tcb, segment: &Segment<'_>, reason: RejectReason) -> Validation {
    // Twice, because the peer may have used the window of an old ACK.
    let max_below = i64::from(tcb.rcv_limit) * 2;
    let below = i64::from(tcb.rcv_nxt.distance(segment.seq));
    if segment.len_seq() > 0 && below <= max_below && segment.seq.le(tcb.rcv_adv) {
        Validation::Duplicate(reason)
    } else {
        Validation::Challenge(reason)
    }
}

/// RFC 9293 3.10.7.4, fifth.
fn validate_ack(tcb: &Tcb, segment: &Segment<'_>) -> Validation {
    if tcb.state == State::SynReceived {
        let acks_our_syn = segment.ack.gt(tcb.snd_una) && segment.ack.le(tcb.snd_nxt);
        return if acks_our_syn { Validation::Acceptable } else { Validation::Unmatched };
    }
    // RFC 5961 5.2: an ACK of unsent or very old data is not from our peer.
    let oldest = tcb.snd_una - tcb.max_window.max(1);
    if segment.ack.gt(tcb.snd_nxt) || segment.ack.lt(oldest) {
        Validation::Challenge(RejectReason::Ack)
    } else {
        Validation::Acceptable
    }
}

/// Whether a segment is a SYN that is newer beyond doubt than the connection in TIME-WAIT, and
/// takes over its flow (RFC 6191 2, and RFC 9293 3.6.1 for a SYN without timestamps). Any other SYN
/// gets an ACK, and if a client really opens a connection, its RST makes room (RFC 9293 3.5, Figure
/// 8).
pub(crate) fn reopens(tcb: &Tcb, segment: &Segment<'_>, timestamps_allowed: bool) -> bool {
    if !is_initial_syn(segment) {
        return false;
    }
    let above = segment.seq.gt(tcb.rcv_nxt);
    let Some(timestamps) = segment.options.timestamps.filter(|_| timestamps_allowed) else {
        return above;
    };
    // Without timestamps in the old connection, those of the new one tell their segments apart.
    let ahead = timestamps.value.wrapping_sub(tcb.ts_recent) as i32;
    !tcb.has(TcbFlags::TIMESTAMPS) || ahead > 0 || ahead == 0 && above
}

/// Whether a segment is a SYN without ACK or RST. A FIN on it is ignored (RFC 9293 3.10.7.2).
pub(crate) fn is_initial_syn(segment: &Segment<'_>) -> bool {
    segment.flags.0 & (Flags::SYN.0 | Flags::ACK.0 | Flags::RST.0) == Flags::SYN.0
}
