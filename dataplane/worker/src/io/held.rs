//! Holds a client's first segments until its backend has acknowledged the PROXY header, or until
//! the backups have confirmed its late binding.
//!
//! That normally takes one round trip. An overloaded backend takes longer, so the segments are
//! dropped, and the client retransmits them as it would without a proxy.

use std::collections::VecDeque;

use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::shard::{Forwarded, ForwardedRef};

use crate::nic::Frame;

const MAX_FRAMES: usize = 512;
/// An older segment has been retransmitted (RFC 6298 2.1).
const MAX_AGE_US: u64 = 1_000_000;
/// A GSO frame counts as this many, because its pool is small.
const GSO_WEIGHT: usize = 8;

/// Returns how much a held frame counts toward a limit.
pub(crate) fn weight_of(frame: &impl Frame) -> usize {
    if frame.rx_mss().is_some() { GSO_WEIGHT } else { 1 }
}

pub(crate) struct HeldSegment<F> {
    pub frame: F,
    pub ip_len: usize,
    client: Flow,
    first_byte: SeqNumber,
    since_us: u64,
}

/// The held segments of all of a worker's connections, oldest first.
pub(crate) struct HeldSegments<F> {
    segments: VecDeque<HeldSegment<F>>,
    weight: usize,
    /// The segments that must be handled again, with the ID of their connection.
    woken: VecDeque<(u32, F)>,
}

impl<F: Frame> HeldSegments<F> {
    pub fn new() -> HeldSegments<F> {
        HeldSegments {
            segments: VecDeque::with_capacity(MAX_FRAMES),
            weight: 0,
            woken: VecDeque::with_capacity(MAX_FRAMES),
        }
    }

    /// Adds a segment, and drops the oldest ones if there is no room for it.
    pub(crate) fn hold(&mut self, now_us: u64, frame: F, ip_len: usize, connection: &Forwarded) {
        self.weight += weight_of(&frame);
        while self.weight > MAX_FRAMES {
            self.remove(0);
        }

        self.segments.push_back(HeldSegment {
            frame,
            ip_len,
            client: connection.client,
            first_byte: connection.first_byte(),
            since_us: now_us,
        });
    }

    /// Removes and returns a connection's oldest segment.
    pub(crate) fn take(&mut self, connection: &Forwarded) -> Option<HeldSegment<F>> {
        let index = self.segments.iter().position(|held| {
            held.first_byte == connection.first_byte() && held.client == connection.client
        })?;
        self.remove(index)
    }

    /// Sets a connection's segments aside for [`take_woken`](Self::take_woken), since they may be held again.
    pub(crate) fn wake(&mut self, connection: &ForwardedRef<'_>) {
        while let Some(held) = self.take(connection) {
            self.woken.push_back((connection.id(), held.frame));
        }
    }

    pub(crate) fn take_woken(&mut self) -> Option<(u32, F)> {
        self.woken.pop_front()
    }

    #[inline]
    pub fn expire(&mut self, now_us: u64) {
        while self.segments.front().is_some_and(|held| now_us > held.since_us + MAX_AGE_US) {
            self.remove(0);
        }
    }

    fn remove(&mut self, index: usize) -> Option<HeldSegment<F>> {
        let held = self.segments.remove(index)?;
        self.weight -= weight_of(&held.frame);
        Some(held)
    }
}
