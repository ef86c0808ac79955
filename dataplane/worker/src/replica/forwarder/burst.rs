//! Forwards the common-case segments of a burst, without verifying their checksums.
//!
//! One packet's lookup is a chain of dependent loads: its headers, a bucket, and then the connection and its track. Each
//! stage therefore handles the whole burst and prefetches for the next stage, so that the packets' cache misses overlap.

use engine::shard::Origin;
use engine::wire::ethernet;
use engine::wire::plain::Plain;
use engine::wire::{ipv4, ipv6};

use super::forward_packet;
use super::tracker::Extent;
use crate::io::Io;
use crate::io::classify::{Local, is_for_us};
use crate::nic::{BURST, Frame, Nic};
use crate::replica::Stepper;

/// The connection to which a frame most likely belongs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    /// The index of the shard's slot.
    slot: u16,
    origin: Origin,
}

impl<N: Nic> Stepper<N> {
    /// Returns the candidate of each frame. The candidates are valid until the next step.
    #[inline(always)]
    pub fn find_forwarded(&self, frames: &[N::Frame], local: &Local) -> [Option<Candidate>; BURST] {
        let mut keys = [None; BURST];
        for (key, frame) in keys.iter_mut().zip(frames) {
            let bytes = frame.bytes();
            if is_for_us(bytes, &self.ownership.vmac, local) {
                // The body is inlined once per IP version, so that all offsets are constants.
                *key = match &bytes[ethernet::HEADER_LEN..] {
                    packet @ [0x45, ..] => self.seek(packet),
                    packet => self.seek(packet),
                };
            }
        }

        let mut candidates = [None; BURST];
        for (candidate, key) in candidates.iter_mut().zip(&keys[..frames.len()]) {
            let Some((index, key)) = *key else { continue };
            let slot = &self.shards.slots[usize::from(index)];
            if let Some(origin) = slot.shard.forwarded().likely(key, N::Frame::prefetch) {
                slot.tracker.prefetch(origin.id, N::Frame::prefetch);
                *candidate = Some(Candidate { slot: index, origin });
            }
        }
        candidates
    }

    /// Prefetches a packet's bucket. Returns the index of its shard's slot, and its key.
    #[inline(always)]
    fn seek(&self, packet: &[u8]) -> Option<(u16, u32)> {
        let segment = Plain::read(packet)?;
        let index = self.shards.index_of(self.shards.of_hash(segment.hash()))?;
        let shard = &self.shards.slots.get(index)?.shard;
        if shard.forwarded().is_empty() {
            return None;
        }
        Some((index as u16, shard.forwarded().seek(&segment, N::Frame::prefetch)))
    }

    /// Forwards a frame if it does belong to its candidate. Returns the frame if it was not forwarded.
    #[inline(always)]
    pub fn forward_candidate(
        &mut self,
        now_us: u64,
        frame: N::Frame,
        candidate: Candidate,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        match frame.bytes().get(ethernet::HEADER_LEN) {
            Some(0x45) => self.forward_plain(ipv4::HEADER_LEN, now_us, frame, candidate, io),
            _ => self.forward_plain(ipv6::HEADER_LEN, now_us, frame, candidate, io),
        }
    }

    #[inline(always)]
    fn forward_plain(
        &mut self,
        ip_len: usize,
        now_us: u64,
        frame: N::Frame,
        Candidate { slot, origin }: Candidate,
        io: &mut Io<N>,
    ) -> Option<N::Frame> {
        let packet = &frame.bytes()[ethernet::HEADER_LEN..];
        let Some(segment) = Plain::read(packet) else { return Some(frame) };
        let slot = &mut self.shards.slots[usize::from(slot)];
        let Some(connection) = slot.shard.forwarded().get(origin.id) else { return Some(frame) };
        if !segment.is_of(if origin.from_backend {
            &connection.backend
        } else {
            &connection.client
        }) {
            return Some(frame);
        }

        let from = self.ownership.source;
        let extent = Extent::of(&segment);
        if connection.is_late_bound() {
            return slot.forward_late_bound(now_us, from, origin, extent, (frame, ip_len), io);
        }
        if !slot.tracker.advance(now_us, origin, connection, None, extent) {
            return slot.forward_unverified(now_us, from, origin, frame, io);
        }
        forward_packet(now_us, from, frame, ip_len, origin, connection, io);
        None
    }
}
