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
const SYN_AGAIN_US: u64 = 200_000;

/// What is to be done with a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Judgement {
    /// It passes all checks.
    Acceptable,
    /// The peer's SYN again: our answer to it was lost.
    SynAgain,
    /// A duplicate, which needs an ACK.
    Repeated(Flaw),
    /// A valid RST.
    Reset,
    /// Possibly an attack: send a rate-limited challenge ACK.
    Challenge(Flaw),
    /// It does not belong to this half-open connection: send a RST, and keep the connection.
    Stray,
    /// Nothing at all.
    Ignore(Flaw),
}

/// What is wrong with a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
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
pub(crate) fn judge(
    tcb: &Tcb,
    shared: &Shared,
    config: &Config,
    now: Instant,
    segment: &Segment<'_>,
) -> Judgement {
    let flags = segment.flags;
    if flags.rst() {
        return judge_reset(tcb, segment);
    }
    // RFC 5961 4.2: challenge any SYN. A restarted peer answers with a valid RST.
    if flags.syn() && !completes_simultaneous_open(tcb, segment) {
        return judge_syn(tcb, &shared.sent, now, segment);
    }
    // RFC 9293 3.10.7.4, fifth.
    if !flags.ack() {
        return Judgement::Ignore(Flaw::Flags);
    }
    // RFC 7323 3.2 would have segments without timestamps dropped. Middleboxes remove them, and
    // other stacks take such segments.
    if tcb.has(TcbFlags::TIMESTAMPS)
        && let Some(timestamps) = segment.options.timestamps
    {
        let back = (timestamps.value.wrapping_sub(tcb.ts_recent) as i32) < 0;
        if back && now.since_us(tcb.active_at) < TS_RECENT_LIFE_US {
            return unacceptable(tcb, segment, Flaw::Timestamp);
        }
    }
    // Old enough not to concern anything since our last ACK, or beyond the window. A segment
    // within is cut to what is new later on.
    let outside = (segment.seq + segment.len_seq()).lt(tcb.last_ack) || segment.seq.gt(tcb.rcv_adv);
    if outside && !is_probe(tcb, segment) {
        return unacceptable(tcb, segment, Flaw::Window);
    }
    let judgement = judge_ack(tcb, segment);
    // The connection may already have been established on the former primary.
    if matches!(judgement, Judgement::Challenge(Flaw::Ack) | Judgement::Stray)
        && segment.ack.gt(tcb.snd_nxt)
        && inherited::may_know(tcb, shared, config, now, segment.ack)
    {
        return Judgement::Acceptable;
    }
    judgement
}

/// RFC 5961 3.2: accept a RST only at RCV.NXT, and challenge any other in the window.
fn judge_reset(tcb: &Tcb, segment: &Segment<'_>) -> Judgement {
    let over = tcb.state == State::TimeWait;
    // In TIME-WAIT it is the answer to our ACK of a client that opens another connection from the
    // same port (RFC 9293 3.5, Figure 8). What a program has not read yet keeps the connection.
    let lives_on = over && !tcb.recv.is_empty();
    if segment.seq == tcb.rcv_nxt && !lives_on {
        Judgement::Reset
    } else if !over && segment.seq.gt(tcb.rcv_nxt) && segment.seq.lt(tcb.rcv_adv) {
        Judgement::Challenge(Flaw::Flags)
    } else {
        Judgement::Ignore(Flaw::Window)
    }
}

fn judge_syn(tcb: &Tcb, sent: &SentSlab, now: Instant, syn: &Segment<'_>) -> Judgement {
    let first = tcb.state == State::SynReceived && !syn.flags.ack() && syn.seq + 1 == tcb.rcv_nxt;
    if !first {
        return Judgement::Challenge(Flaw::Flags);
    }
    let answered_at = tcb.sent.first(sent).map_or(now, |answer| answer.at);
    if now.since_us(answered_at) < SYN_AGAIN_US {
        return Judgement::Ignore(Flaw::Flags);
    }
    Judgement::SynAgain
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
fn unacceptable(tcb: &Tcb, segment: &Segment<'_>, flaw: Flaw) -> Judgement {
    // Twice, because the peer may have used the window of an old ACK.
    let reach = i64::from(tcb.rcv_limit) * 2;
    let below = i64::from(tcb.rcv_nxt.distance(segment.seq));
    if segment.len_seq() > 0 && below <= reach && segment.seq.le(tcb.rcv_adv) {
        Judgement::Repeated(flaw)
    } else {
        Judgement::Challenge(flaw)
    }
}

/// RFC 9293 3.10.7.4, fifth.
fn judge_ack(tcb: &Tcb, segment: &Segment<'_>) -> Judgement {
    if tcb.state == State::SynReceived {
        let ours = segment.ack.gt(tcb.snd_una) && segment.ack.le(tcb.snd_nxt);
        return if ours { Judgement::Acceptable } else { Judgement::Stray };
    }
    // RFC 5961 5.2: an ACK of unsent or very old data is not from our peer.
    let oldest = tcb.snd_una - tcb.max_window.max(1);
    if segment.ack.gt(tcb.snd_nxt) || segment.ack.lt(oldest) {
        Judgement::Challenge(Flaw::Ack)
    } else {
        Judgement::Acceptable
    }
}

/// Whether a segment is a SYN that is newer beyond doubt than the connection in TIME-WAIT, and
/// takes over its flow (RFC 6191 2, and RFC 9293 3.6.1 for a SYN without timestamps). Any other SYN
/// gets an ACK, and if a client really opens a connection, its RST makes room (RFC 9293 3.5, Figure
/// 8).
pub(crate) fn reopens(tcb: &Tcb, segment: &Segment<'_>, timestamps_allowed: bool) -> bool {
    if !is_opening(segment) {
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
pub(crate) fn is_opening(segment: &Segment<'_>) -> bool {
    segment.flags.0 & (Flags::SYN.0 | Flags::ACK.0 | Flags::RST.0) == Flags::SYN.0
}
