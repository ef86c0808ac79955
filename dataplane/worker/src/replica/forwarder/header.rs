//! Makes sure that a backend reads the node's PROXY header, and no other.
//!
//! The header takes the sequence numbers before the client's first byte. It is sent before every client segment that
//! could carry that byte, until the backend acknowledges it.

use engine::shard::Forwarded;
use engine::wire::proxy;

use super::tracker::{BACKEND, Observed, between};

/// Below this many uploaded bytes, the sequence numbers cannot have wrapped around to those of the header.
const UNWRAPPED_BYTES: u64 = 1 << 31;

/// What a segment has to do with the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Header {
    Absent,
    /// The header has to be sent before this client segment.
    Precedes,
    /// The backend acknowledges a number within the header.
    Unacknowledged,
    /// The backend acknowledges the header.
    Acknowledged,
    /// The client writes into the header's sequence numbers.
    Forged,
}

/// Classifies a segment, and translates its ACK to the client's numbers.
pub(super) fn classify(segment: &mut Observed, connection: &Forwarded, uploaded: u64) -> Header {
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
    // After the backend has closed, such a segment could redeem its SYN cookie again. Some keepalives repeat one byte.
    let is_early = match is_pending {
        true => segment.seq.lt(first),
        false => {
            uploaded < UNWRAPPED_BYTES
                && between(segment.seq, first - proxy::MAX_LEN as u32, first - 2)
        }
    };
    if is_early && segment.end != segment.seq {
        Header::Forged
    } else if is_pending && flags.ack() && segment.seq.le(first) {
        Header::Precedes
    } else {
        Header::Absent
    }
}
