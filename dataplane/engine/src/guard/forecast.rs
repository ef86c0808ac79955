//! Predicts how a step would handle a segment, without changing the shard.

use crate::addr::{Addr, Flow};
use crate::connections::{Refusal, refusal};
use crate::forwarded::ForwardTable;
use crate::group::View;
use crate::tcp::spent::SpentCookies;
use crate::tcp::validate::{Validation, reopens, validate};
use crate::tcp::{Shared, State};
use crate::time::Instant;
use crate::wire::segment::Segment;

/// The parts of a shard that the guard reads.
pub(crate) struct Forecast<'a> {
    pub now: Instant,
    pub shard: View<'a>,
    pub shared: &'a Shared,
    pub spent_cookies: &'a SpentCookies,
    pub forwarding: &'a ForwardTable,
}

impl Forecast<'_> {
    /// Returns how a step at `now` would classify a looked-up segment if it were processed first.
    #[inline]
    pub fn validate(&self, now: Instant, segment: &Segment<'_>) -> Validation {
        let Some(tcb) = self.shard.slots.tcb(segment.slot_hint) else {
            return Validation::Acceptable;
        };
        match tcb.state {
            State::Closed | State::SynSent => Validation::Acceptable,
            State::TimeWait if reopens(tcb, segment, self.shard.config.tcp.timestamps) => {
                Validation::Acceptable
            }
            _ => validate(tcb, self.shared, self.shard.config, self.now.max(now), segment),
        }
    }

    /// Returns whether a looked-up segment would replace a connection in TIME-WAIT.
    #[inline]
    pub fn would_reopen(&self, segment: &Segment<'_>) -> bool {
        let old =
            self.shard.slots.tcb(segment.slot_hint).filter(|tcb| tcb.state == State::TimeWait);
        old.is_some_and(|tcb| reopens(tcb, segment, self.shard.config.tcp.timestamps))
    }

    /// Returns whether `ack` returns a SYN cookie whose connection has already ended.
    #[inline]
    pub fn has_spent(&self, ack: &Segment<'_>) -> bool {
        self.spent_cookies.contains(ack, self.now)
    }

    /// Returns whether a step at `now` may still send a challenge ACK (RFC 5961 7).
    #[inline]
    pub fn may_challenge(&self, now: Instant) -> bool {
        !self.shared.challenges.is_exhausted(self.now.max(now))
    }

    /// Returns whether the connection on `flow` was reset so recently that the peer may not have received the RST.
    #[inline]
    pub fn has_reset(&self, flow: &Flow) -> bool {
        self.shared.resets.contains(flow)
    }

    /// Returns the limit of the shard that a new connection would exceed, if any.
    #[inline]
    pub fn refusal(&self, service: u16, client: Addr, is_forwarded: bool) -> Option<Refusal> {
        let View { config, files, slots, usage, .. } = self.shard;
        if is_forwarded {
            self.forwarding.refusal(config, files, usage, service, client)
        } else {
            refusal(config, files, self.shared, slots, usage, service, client)
        }
    }
}
