//! Takes over the connections that the shard has [bound late](engine::shard::Binding).
//!
//! Such a connection carries no packet until the backups have the step that bound it. A new primary
//! would otherwise repeat that step with other offsets, or with another backend.

use engine::seq::SeqNumber;
use engine::shard::{ForwardedRef, NewlyBound, Shard};
use replication::{GateQueue, Lsn};

use super::Tracker;
use super::segments::Disposition;
use super::state::State;
use super::track::{BACKEND, Observed, Track};

#[derive(Clone, Copy, Debug)]
pub(super) struct Unconfirmed {
    lsn: Lsn,
    id: u32,
    /// Distinguishes the connection from a later one with the same ID.
    first_byte: SeqNumber,
}

impl Tracker {
    /// Starts tracking the connections that the step at `lsn` has bound.
    pub fn track_bound(&mut self, shard: &Shard, lsn: Lsn) {
        for &NewlyBound { id, sent } in shard.forwarded().newly_bound() {
            let Some(connection) = shard.forwarded().connection(id) else { continue };
            let is_new = connection.is_late_bound()
                && connection.is_half_open()
                && self.track_mut(id).state() == State::Vacant
                && !self.is_removed(id);
            if is_new {
                self.tracks[id as usize] = Track::bound(&connection, sent);
                self.await_confirmation(&connection, lsn);
            }
        }
    }

    pub(super) fn await_confirmation(&mut self, connection: &ForwardedRef<'_>, lsn: Lsn) {
        let queue =
            if connection.commits_by_majority() { GateQueue::Majority } else { GateQueue::All };
        let first_byte = connection.first_byte();
        let entry = Unconfirmed { lsn, id: connection.id(), first_byte };
        self.unconfirmed[queue.index()].push_back(entry);
    }

    #[inline]
    pub fn awaits_confirmation(&self) -> bool {
        self.unconfirmed.iter().any(|entries| !entries.is_empty())
    }

    /// Opens the connections whose step `is_confirmed`, and passes each to `opened`.
    pub fn open_confirmed(
        &mut self,
        now_us: u64,
        shard: &Shard,
        is_confirmed: impl Fn(GateQueue, Lsn) -> bool,
        mut opened: impl FnMut(&ForwardedRef<'_>),
    ) {
        while let Some(entry) = self.take_confirmed(&is_confirmed) {
            let connection = shard.forwarded().connection(entry.id).filter(|connection| {
                connection.first_byte() == entry.first_byte
                    && self.tracks[entry.id as usize].state() == State::Binding
            });
            let Some(connection) = connection else { continue };

            self.set_state(now_us, State::Established, &connection);
            // The end of the backend's handshake may have been lost with the previous primary.
            if self.tracks[entry.id as usize].inherited {
                self.start_verification(now_us, entry.id);
            }
            opened(&connection);
        }
    }

    fn take_confirmed(
        &mut self,
        is_confirmed: impl Fn(GateQueue, Lsn) -> bool,
    ) -> Option<Unconfirmed> {
        GateQueue::ALL.into_iter().find_map(|queue| {
            self.unconfirmed[queue.index()].pop_front_if(|entry| is_confirmed(queue, entry.lsn))
        })
    }

    /// Returns what to do with a segment of a late-bound connection, unless the general rules apply.
    #[inline]
    pub(super) fn screen_late_bound(
        &mut self,
        now_us: u64,
        id: u32,
        segment: &Observed,
    ) -> Option<Disposition> {
        let state = self.tracks[id as usize].state();
        if state == State::Binding {
            let waits = segment.from != BACKEND && !segment.flags.syn();
            return Some(if waits { Disposition::AwaitConfirmation } else { Disposition::Drop });
        }
        if segment.from != BACKEND || !segment.flags.syn() {
            return None;
        }

        // The backend lacks the end of its handshake, which the client's reply to a probe provides.
        if state.is_open() {
            self.start_verification(now_us, id);
        }
        Some(Disposition::Drop)
    }
}
