//! Ensures that a backend receives the node's PROXY header and never a forged one.
//!
//! The header occupies the sequence numbers just before the client's first byte. Until the backend
//! acknowledges it, the client's segments cause it to be sent again, and [wait](crate::io::held) behind it.

use engine::shard::ForwardedRef;
use engine::wire::{hello, proxy};

use super::tracker::{BACKEND, Observed, between};

/// Below this many uploaded bytes, the sequence numbers cannot have wrapped around to those of the header.
const UNWRAPPED_BYTES: u64 = 1 << 31;

/// How a segment relates to the PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Header {
    Absent,
    /// The header must be sent before this client segment.
    Precedes,
    /// The backend's ACK number lies within the header.
    Unacknowledged,
    /// The backend acknowledges the header.
    Acknowledged,
    /// The client sent data with sequence numbers that belong to the header.
    Forged,
    /// The same on a late-bound connection, whose client may be retransmitting a header of its own.
    Consumed,
}

/// Classifies a segment relative to the PROXY header, and translates its ACK number to the client's sequence space.
pub(super) fn classify(
    segment: &mut Observed,
    connection: &ForwardedRef<'_>,
    uploaded: u64,
) -> Header {
    let (first, flags) = (connection.first_byte(), segment.flags);
    let is_pending = connection.introduced_at().is_some();
    if segment.from == BACKEND {
        if !is_pending || !flags.ack() {
            return Header::Absent;
        }
        if between(segment.ack, first - connection.header().len() as u32, first - 1) {
            segment.ack = first;
            return Header::Unacknowledged;
        }
        return if segment.ack.ge(first) && !flags.rst() {
            Header::Acknowledged
        } else {
            Header::Absent
        };
    }
    if flags.rst() || flags.syn() && !flags.ack() {
        return Header::Absent;
    }

    let is_late_bound = connection.is_late_bound();
    let max_len = if is_late_bound { hello::MAX_LEN } else { proxy::MAX_LEN };
    // After the backend has closed, such a segment could reuse its SYN cookie. Exempt keepalives that resend one byte.
    let is_early = match is_pending {
        true => segment.seq.lt(first),
        false => {
            uploaded < UNWRAPPED_BYTES && between(segment.seq, first - max_len as u32, first - 2)
        }
    };
    if is_early && segment.end != segment.seq {
        if is_late_bound { Header::Consumed } else { Header::Forged }
    } else if is_pending && flags.ack() && segment.seq.le(first) {
        Header::Precedes
    } else {
        Header::Absent
    }
}
