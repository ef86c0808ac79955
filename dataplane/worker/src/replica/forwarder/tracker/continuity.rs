//! Tests whether a packet belongs to the tracked connection, rather than to another one with the same ports. A
//! [silent](super::super::silent) node needs this, because a successor that it cannot see may reuse them. Conversely,
//! a new connection may get a port on which the backend still has a connection that only an earlier primary knew.

use engine::seq::SeqNumber;
use engine::shard::{ForwardedRef, Origin};

use super::Tracker;
use super::state::State;
use super::track::{
    BACKEND, CLIENT, Confidence, MAX_WINDOW, Observed, Track, UNKNOWN, between, is_near,
};

/// How far the ACK number of a reordered segment may lag.
const MAX_ACK_LAG: u32 = 1 << 14;

impl Tracker {
    pub(in crate::replica::forwarder) fn is_continued_by(
        &mut self,
        now_us: u64,
        id: u32,
        segment: &Observed,
    ) -> bool {
        !segment.flags.syn()
            && self.synchronized(now_us, id).is_some_and(|track| track.is_continued_by(segment))
    }

    /// Returns whether the endpoint `to` has been sent `seq`, and may not have received it.
    pub fn is_in_flight(&mut self, now_us: u64, to: Origin, seq: SeqNumber) -> bool {
        let side = usize::from(to.from_backend);
        self.synchronized(now_us, to.id).is_some_and(|track| {
            !track.sees_backend()
                || between(seq, track.endpoints[side].acked, track.endpoints[1 - side].sent)
        })
    }

    /// Returns a connection's current state, if its client may consider it established.
    fn synchronized(&mut self, now_us: u64, id: u32) -> Option<&Track> {
        let track = self.tracks.get_mut(id as usize)?;
        if let Some(offload) = &mut self.offload {
            offload.pull(now_us, id, track);
        }

        let state = track.state();
        (state.is_open() || matches!(state, State::SynReceived | State::Closed)).then_some(track)
    }
}

impl Track {
    /// Returns whether a backend's segment is data of an older connection. The state machine recognizes such data only
    /// while it awaits the SYN-ACK, which ends with a takeover or the client's RST.
    #[inline]
    pub fn is_older_data(&self, segment: &Observed, connection: &ForwardedRef<'_>) -> bool {
        matches!(self.state(), State::Uncertain | State::Closed | State::Vacant)
            && segment.from == BACKEND
            && segment.seq != segment.end
            && connection.reported().acked[CLIENT] == UNKNOWN
            && !is_near(segment.ack, connection.first_byte())
    }

    fn is_continued_by(&self, segment: &Observed) -> bool {
        // A direct connection is not translated, so its packets cannot reach another client.
        if !self.sees_backend() {
            return true;
        }

        let Observed { from, seq, ack, flags, .. } = *segment;
        let sender = self.endpoints[from];
        let receiver = self.endpoints[1 - from];
        let is_in_sequence = is_near(seq, sender.sent) && between(seq, receiver.acked, sender.sent);
        if !flags.ack() {
            return flags.rst() && is_in_sequence;
        }

        let acks_seen_data = between(ack, sender.acked - MAX_ACK_LAG, receiver.sent)
            && (seq - receiver.acked).unsigned_abs() < MAX_WINDOW;
        match self.confidence {
            Confidence::Complete => acks_seen_data,
            Confidence::Learned => acks_seen_data || is_in_sequence && is_near(ack, sender.acked),
            Confidence::Learning | Confidence::Adopted => {
                is_near(seq, sender.sent) && is_near(ack, sender.acked)
            }
        }
    }
}
