//! Fingerprints of the most recently logged packets. After a takeover, the node processes its flood buffer, and a
//! packet that arrived just before the log ended may or may not be in the log. Most duplicates are harmless, but a
//! duplicate SYN of a connection that has already ended would open a new connection.

use engine::hash::GOLDEN;
use engine::wire::Checksums;
use engine::wire::segment::Segment;

/// Fingerprints of the most recently applied segments.
///
/// One frame in the flood buffer can contain many data segments that the primary logged separately. Data segments
/// therefore have their own ring, so that they cannot evict the fingerprint of a handshake ACK that is still buffered.
#[derive(Debug, Default)]
pub(crate) struct LoggedPackets {
    data: Ring,
    empty: Ring,
}

impl LoggedPackets {
    /// Creates a set that retains `capacity` segments with payload and the same number without.
    pub fn new(capacity: usize) -> LoggedPackets {
        LoggedPackets { data: Ring::new(capacity), empty: Ring::new(capacity) }
    }

    /// Records an L3 packet, and evicts the oldest packet of the same kind if necessary.
    #[inline]
    pub fn insert(&mut self, packet: &[u8]) {
        if self.data.capacity > 0 {
            self.ring_for(packet).push(fingerprint(packet));
        }
    }

    /// Returns whether an L3 packet has been recorded. The packet must not include Ethernet padding.
    pub fn contains(&mut self, packet: &[u8]) -> bool {
        self.ring_for(packet).contains(fingerprint(packet))
    }

    fn ring_for(&mut self, packet: &[u8]) -> &mut Ring {
        match Segment::parse(packet, Checksums::Trusted) {
            Ok(segment) if segment.payload.is_empty() => &mut self.empty,
            _ => &mut self.data,
        }
    }
}

/// The latest `capacity` fingerprints, in no particular order.
#[derive(Debug, Default)]
struct Ring {
    fingerprints: Vec<u64>,
    capacity: usize,
    /// Index of the next entry to write, which is the oldest one once the ring is full.
    next: usize,
    sorted: bool,
}

/// Number of leading bytes that identify a packet. They cover both headers, whose checksum covers the payload.
const PREFIX_BYTES: usize = 80;

impl Ring {
    fn new(capacity: usize) -> Ring {
        Ring { fingerprints: Vec::with_capacity(capacity), capacity, ..Ring::default() }
    }

    fn push(&mut self, fingerprint: u64) {
        match self.fingerprints.get_mut(self.next) {
            Some(oldest) => *oldest = fingerprint,
            None => self.fingerprints.push(fingerprint),
        }
        self.next = (self.next + 1) % self.capacity;
        self.sorted = false;
    }

    fn contains(&mut self, fingerprint: u64) -> bool {
        if !self.sorted {
            self.fingerprints.sort_unstable();
            self.sorted = true;
        }
        self.fingerprints.binary_search(&fingerprint).is_ok()
    }
}

fn fingerprint(packet: &[u8]) -> u64 {
    let prefix = &packet[..packet.len().min(PREFIX_BYTES)];
    let mix = |mixed: u64, word: u64| (mixed.rotate_left(23) ^ word).wrapping_mul(GOLDEN);
    let (words, rest) = prefix.as_chunks::<8>();
    let mixed = words.iter().fold(0, |mixed, word| mix(mixed, u64::from_le_bytes(*word)));
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    mix(mixed, u64::from_le_bytes(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_fingerprints_are_evicted() {
        let packet = |number: u8| [[7; 40], [number; 40]].concat();
        let mut seen = LoggedPackets::new(3);
        (1..=5).for_each(|number| seen.insert(&packet(number)));
        let known: Vec<_> = (0..=6).filter(|number| seen.contains(&packet(*number))).collect();
        assert_eq!(known, [3, 4, 5]);
        seen.insert(&packet(6));
        assert!(seen.contains(&packet(6)));
        let mut disabled = LoggedPackets::default();
        disabled.insert(&packet(1));
        assert!(!disabled.contains(&packet(1)));
    }

    #[test]
    fn data_does_not_evict_an_ack() {
        let segment = |seq: u8, payload_len: u8| {
            let ip =
                [0x45, 0, 0, 40 + payload_len, 0, 0, 0, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2];
            let tcp = [200, 0, 0, 7, 0, 0, 0, seq, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0];
            [&ip[..], &tcp, &vec![0; payload_len.into()]].concat()
        };
        let mut seen = LoggedPackets::new(2);
        seen.insert(&segment(1, 0));
        (1..=3).for_each(|seq| seen.insert(&segment(seq, 1)));
        assert!(seen.contains(&segment(1, 0)));
        assert!(!seen.contains(&segment(1, 1)));
    }

    #[test]
    fn fingerprint_depends_on_every_header_byte() {
        let packet = [5; PREFIX_BYTES - 3];
        let mut seen = LoggedPackets::new(1);
        seen.insert(&packet);
        for at in 0..packet.len() {
            let mut other = packet;
            other[at] ^= 1;
            assert!(!seen.contains(&other), "byte {at}");
        }
    }
}
