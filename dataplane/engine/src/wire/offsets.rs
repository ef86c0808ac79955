//! Translates the TCP header of a late-bound connection, whose endpoints have each made a handshake
//! with the node instead of with each other. `forward.bpf.c` does the same in the kernel.

use super::readdress::{checksum_delta, update_checksum};
use super::tcp::{self, ALIGNED_TIMESTAMPS, Flags, KIND_SACK, KIND_TIMESTAMPS};
use crate::seq::SeqNumber;

const SEQ_AT: usize = 4;
const ACK_AT: usize = 8;
/// The word with the header's length, its flags and the window.
const CONTROL_AT: usize = 12;

/// The differences between the two handshakes. Each array has the client's value first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offsets {
    /// What is added to each endpoint's sequence numbers.
    pub seq: [u32; 2],
    /// What is added to each endpoint's timestamps.
    pub clock: [u32; 2],
    /// Each endpoint's last timestamp before the binding.
    pub last_clock: [u32; 2],
    /// For how long the node has sent timestamps of its own.
    pub handshake_ms: u32,
    /// The shift count with which each endpoint scales its windows (RFC 7323 2.2).
    pub sender_scale: [u8; 2],
    /// The shift count that the other endpoint applies to those windows.
    pub receiver_scale: [u8; 2],
}

impl Offsets {
    /// Returns a sequence number of the side `from`, as the other side sees it.
    #[inline(always)]
    #[must_use]
    pub fn seq(&self, from: usize, seq: SeqNumber) -> SeqNumber {
        seq + self.seq[from]
    }

    /// Returns an ACK number of the side `from`, as the other side sees it.
    #[inline(always)]
    #[must_use]
    pub fn ack(&self, from: usize, ack: SeqNumber) -> SeqNumber {
        ack - self.seq[1 - from]
    }

    /// Rounds down, because data beyond the real window would be dropped.
    #[inline(always)]
    fn window(&self, from: usize, window: u16) -> u16 {
        let bytes = u32::from(window) << self.sender_scale[from];
        u16::try_from(bytes >> self.receiver_scale[from]).unwrap_or(u16::MAX)
    }

    /// An echo of the node's own timestamp becomes the receiver's last one, because a backend
    /// that uses a SYN cookie reads the connection's options from it.
    #[inline(always)]
    fn echo(&self, from: usize, echo: u32) -> u32 {
        let echo = echo.wrapping_sub(self.clock[1 - from]);
        let last = self.last_clock[1 - from];
        if last.wrapping_sub(echo) <= self.handshake_ms { last } else { echo }
    }

    /// Translates a TCP header that the side `from` has sent, and updates its checksum. The header
    /// may be followed by payload. Options that are unknown or malformed are left unchanged.
    #[inline]
    pub fn translate(&self, from: usize, segment: &mut [u8]) {
        let Some(fixed) = segment.first_chunk::<{ tcp::HEADER_LEN }>() else { return };
        let len = usize::from(fixed[CONTROL_AT] >> 4) * 4;
        let has_ack = Flags(fixed[CONTROL_AT + 1]).ack();
        let Some(header) = segment.get_mut(..len.max(tcp::HEADER_LEN)) else { return };

        let mut delta = replace(header, SEQ_AT, |seq| self.seq(from, SeqNumber(seq)).0);
        if has_ack {
            delta += replace(header, ACK_AT, |ack| self.ack(from, SeqNumber(ack)).0);
        }
        delta += replace(header, CONTROL_AT, |word| {
            word & 0xffff_0000 | u32::from(self.window(from, word as u16))
        });

        // Nearly every segment has no option, or only this one (RFC 7323 appendix A).
        delta += match &header[tcp::HEADER_LEN..] {
            [] => 0,
            options if options.len() == 12 && options.starts_with(&ALIGNED_TIMESTAMPS) => {
                self.translate_timestamps(from, header, tcp::HEADER_LEN + 4, has_ack)
            }
            _ => self.translate_options(from, header, has_ack),
        };
        update_checksum(header, tcp::CHECKSUM_AT, delta);
    }

    #[inline(always)]
    fn translate_timestamps(
        &self,
        from: usize,
        header: &mut [u8],
        at: usize,
        has_ack: bool,
    ) -> u64 {
        let delta = replace(header, at, |value| value.wrapping_add(self.clock[from]));
        if has_ack { delta + replace(header, at + 4, |echo| self.echo(from, echo)) } else { delta }
    }

    #[inline(never)]
    fn translate_options(&self, from: usize, header: &mut [u8], has_ack: bool) -> u64 {
        let mut delta = 0;
        let mut next = tcp::HEADER_LEN;
        while let Some((kind, data)) = tcp::next_option(header, next) {
            next = data.end;
            if kind == KIND_TIMESTAMPS && data.len() == 8 {
                delta += self.translate_timestamps(from, header, data.start, has_ack);
            } else if kind == KIND_SACK && data.len().is_multiple_of(8) {
                for at in data.step_by(4) {
                    delta += replace(header, at, |edge| self.ack(from, SeqNumber(edge)).0);
                }
            }
        }
        delta
    }

    /// Returns the form that snapshots and the kernel's table store.
    #[must_use]
    pub fn to_words(&self) -> [u64; 4] {
        let scales = [self.sender_scale, self.receiver_scale];
        let scales = u32::from_le_bytes([scales[0][0], scales[0][1], scales[1][0], scales[1][1]]);
        [self.seq, self.clock, self.last_clock, [self.handshake_ms, scales]]
            .map(|[low, high]| u64::from(high) << 32 | u64::from(low))
    }

    #[must_use]
    pub fn from_words(words: [u64; 4]) -> Offsets {
        let [seq, clock, last_clock, [handshake_ms, scales]] =
            words.map(|word| [word as u32, (word >> 32) as u32]);
        let scales = scales.to_le_bytes().map(|scale| scale & 0x0f);
        Offsets {
            seq,
            clock,
            last_clock,
            handshake_ms,
            sender_scale: [scales[0], scales[1]],
            receiver_scale: [scales[2], scales[3]],
        }
    }
}

/// Replaces the big-endian number at `at`, and returns the value to add to the checksum.
#[inline(always)]
fn replace(header: &mut [u8], at: usize, change: impl FnOnce(u32) -> u32) -> u64 {
    let Some(field) = header.get_mut(at..).and_then(|rest| rest.first_chunk_mut::<4>()) else {
        return 0;
    };
    let old = u32::from_le_bytes(*field);
    *field = change(old.swap_bytes()).to_be_bytes();

    // An odd offset swaps high and low bytes.
    let rotation = 8 * (at as u32 % 2);
    checksum_delta(old.rotate_left(rotation), u32::from_le_bytes(*field).rotate_left(rotation))
}

#[cfg(test)]
mod tests;
