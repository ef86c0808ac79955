//! One direction of a network line, with its impairments.

use arrayvec::ArrayVec;

use super::{Frame, Router};
use crate::coverage::Coverage;
use crate::time::{MS, S, US};
use crate::wire::{self, CE, LINK_HEADER};
use random::Random;

/// Length of the first part of an IPv6 header, which contains the fields that no checksum covers.
const IPV6_UNCOVERED: usize = 8;
/// The drop reason for which a router may send an ICMP error.
const TOO_LONG: &str = "exceeded the path MTU";
/// Maximum extra delay of a reordered frame.
const MAX_REORDER_DELAY_NS: u64 = 3 * MS;

/// The properties and impairments of a line. Probabilities are in permille.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conditions {
    /// Propagation delay.
    pub delay_ns: u64,
    /// Maximum random delay added to `delay_ns`.
    pub jitter_ns: u64,
    /// Bandwidth, or 0 for unlimited.
    pub bits_per_s: u64,
    /// Queue capacity in bytes. Frames that arrive at a full queue are dropped.
    pub queue_bytes: u64,
    /// Probability that a frame is lost, independently of other frames.
    pub loss: u32,
    /// Parameters for burst loss.
    pub burst: Option<Burst>,
    /// Probability that a frame is reordered.
    pub reorder: u32,
    /// Probability that a frame is duplicated.
    pub duplicate: u32,
    /// Probability that one byte of a frame is corrupted.
    pub corrupt: u32,
    /// Probability that an ECN-capable frame is marked (RFC 3168).
    pub mark: u32,
    /// Queue length in bytes above which all ECN-capable frames are marked.
    pub mark_above_bytes: u64,
    /// Maximum size of an IP packet in bytes.
    pub mtu: u16,
    /// How packets that exceed the MTU are handled.
    pub router: Router,
    /// Whether the line drops all frames.
    pub cut: bool,
    /// Whether a cut affects only the nodes' own messages, like a firewall rule.
    pub cuts_only_udp: bool,
}

/// Correlated loss (Gilbert-Elliott model). All frames are lost during a burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Burst {
    /// Probability per frame that a burst starts.
    pub begin: u32,
    /// Probability per frame that the current burst ends.
    pub end: u32,
}

impl Conditions {
    /// An unimpaired 10 Gbit/s data center line.
    pub const IDEAL: Conditions = Conditions {
        delay_ns: 20 * US,
        jitter_ns: 0,
        bits_per_s: 10_000_000_000,
        queue_bytes: 1 << 20,
        loss: 0,
        burst: None,
        reorder: 0,
        duplicate: 0,
        corrupt: 0,
        mark: 0,
        mark_above_bytes: u64::MAX,
        mtu: 9216,
        router: Router::Silent,
        cut: false,
        cuts_only_udp: false,
    };
}

/// The result of sending a frame on a line.
#[derive(Debug, Default)]
pub struct Delivery {
    /// The copies of the frame that arrive (zero, one or two), with their arrival times.
    pub arrives: ArrayVec<(u64, Frame), 2>,
    /// A router's ICMP error to the sender, with the time at which it is sent.
    pub response: Option<(u64, Frame)>,
}

/// The state of one direction of a line.
#[derive(Debug)]
pub struct Line {
    base: Conditions,
    conditions: Conditions,
    random: Random,
    /// The time at which the queue will be empty.
    free_ns: u64,
    /// The arrival time of the last frame that was not reordered.
    last_ns: u64,
    in_burst: bool,
    /// The time at which the queue last overflowed.
    pub full_ns: u64,
}

impl Line {
    /// Creates a line whose normal conditions are `base`.
    #[must_use]
    pub fn new(base: Conditions, random: Random) -> Line {
        let (free_ns, last_ns, in_burst) = (0, 0, false);
        Line { base, conditions: base, random, free_ns, last_ns, in_burst, full_ns: 0 }
    }

    pub fn set(&mut self, change: impl FnOnce(&mut Conditions)) {
        change(&mut self.conditions);
    }

    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.conditions.cut && !self.conditions.cuts_only_udp
    }

    /// Returns the share of frames that are lost at random, in permille.
    #[must_use]
    pub fn loss(&self) -> u32 {
        self.conditions.loss
    }

    /// Restores the normal conditions.
    pub fn reset(&mut self) {
        self.conditions = self.base;
        self.in_burst = false;
    }

    #[must_use]
    pub fn conditions(&self) -> &Conditions {
        &self.conditions
    }

    /// Sends a frame at `now_ns`, and applies the line's impairments to it.
    pub fn pass(&mut self, now_ns: u64, mut frame: Frame, coverage: &Coverage) -> Delivery {
        let mut delivery = Delivery::default();
        let waited_ns = self.free_ns.saturating_sub(now_ns);
        let Some(sent_ns) = self.queue(now_ns, frame.bytes.len(), coverage) else {
            return delivery;
        };
        let conditions = self.conditions;
        let is_udp = || matches!(wire::Packet::parse(&frame.bytes), Ok(Some(packet)) if packet.protocol == wire::UDP);
        let lost = if self.is_cut() || conditions.cut && is_udp() {
            Some("cut")
        } else if frame.bytes.len() > usize::from(conditions.mtu) + LINK_HEADER {
            Some(TOO_LONG)
        } else if self.bursts() {
            Some("lost in a burst")
        } else {
            self.random.permille(conditions.loss).then_some("lost")
        };
        if let Some(reason) = lost {
            coverage.count("frames", reason);
            let is_too_long = reason == TOO_LONG;
            let response =
                is_too_long.then(|| conditions.router.icmp_error(&frame, conditions.mtu)).flatten();
            delivery.response = response.map(|response| (sent_ns + conditions.delay_ns, response));
            return delivery;
        }
        self.mark(waited_ns, &mut frame, coverage);
        let random = &mut self.random;
        if random.permille(conditions.corrupt) {
            coverage.count("frames", "corrupted");
            damage(&mut frame, random);
        }
        let jitter_ns = random.below(conditions.jitter_ns + 1);
        let at_ns = sent_ns + conditions.delay_ns + jitter_ns;
        if random.permille(conditions.duplicate) {
            coverage.count("frames", "duplicated");
            delivery.arrives.push((at_ns + random.below(MS), frame.clone()));
        }
        if random.permille(conditions.reorder) {
            coverage.count("frames", "reordered");
            delivery.arrives.push((at_ns + random.below(MAX_REORDER_DELAY_NS), frame));
        } else {
            self.last_ns = self.last_ns.max(at_ns);
            delivery.arrives.push((self.last_ns, frame));
        }
        delivery
    }

    /// Marks an ECN-capable frame if the queue is above the threshold, or at random.
    fn mark(&mut self, waited_ns: u64, frame: &mut Frame, coverage: &Coverage) {
        let Conditions { mark, mark_above_bytes, bits_per_s, .. } = self.conditions;
        let above = bytes_within(waited_ns, bits_per_s) > mark_above_bytes.into();
        let is_ect = wire::ecn(&frame.bytes).is_some_and(|codepoint| codepoint != 0);
        if is_ect && (above || self.random.permille(mark)) {
            wire::set_ecn(&mut frame.bytes, CE);
            coverage.count("frames", if above { "marked in a queue" } else { "marked" });
        }
    }

    /// Enqueues a frame. Returns the time at which its last bit is sent, or `None` if the queue is full.
    fn queue(&mut self, now_ns: u64, bytes: usize, coverage: &Coverage) -> Option<u64> {
        let Conditions { bits_per_s, queue_bytes, .. } = self.conditions;
        if bits_per_s == 0 {
            return Some(now_ns);
        }
        let ahead_ns = self.free_ns.saturating_sub(now_ns);
        if bytes_within(ahead_ns, bits_per_s) > u128::from(queue_bytes) {
            self.full_ns = now_ns;
            coverage.count("frames", "queue overflow");
            return None;
        }
        let send_ns = bytes as u64 * 8 * S / bits_per_s;
        self.free_ns = now_ns + ahead_ns + send_ns;
        Some(self.free_ns)
    }

    fn bursts(&mut self) -> bool {
        if let Some(burst) = self.conditions.burst {
            let chance = if self.in_burst { burst.end } else { burst.begin };
            self.in_burst ^= self.random.permille(chance);
        }
        self.in_burst && self.conditions.burst.is_some()
    }
}

/// Returns the number of bytes that a line can send in `ns` nanoseconds.
fn bytes_within(ns: u64, bits_per_s: u64) -> u128 {
    u128::from(ns) * u128::from(bits_per_s) / u128::from(8 * S)
}

/// Corrupts one byte of an IP packet. The Ethernet header, ARP and the first words of the IPv6 header are never
/// changed: only the FCS protects them, and a NIC drops frames with a bad FCS. The IP and transport checksums always
/// detect a change within a single byte.
fn damage(frame: &mut Frame, random: &mut Random) {
    let is_ip = frame.bytes.get(12..14).is_some_and(|kind| kind != [8, 6]);
    let is_ipv6 = frame.bytes.get(12..14) == Some(&[0x86, 0xdd]);
    let from = LINK_HEADER + if is_ipv6 { IPV6_UNCOVERED } else { 0 };
    if is_ip && frame.bytes.len() > from {
        let at = from + random.below((frame.bytes.len() - from) as u64) as usize;
        frame.bytes[at] ^= random.between(1, 255) as u8;
        frame.damaged = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrivals(conditions: Conditions, frames: usize) -> Vec<(u64, Frame)> {
        let mut line = Line::new(conditions, Random::new(3, 0));
        let coverage = Coverage::default();
        let frame = || Frame::new([&[0; 12][..], &[8, 0], &[1; 986]].concat());
        (0..frames).flat_map(|_| line.pass(0, frame(), &coverage).arrives).collect()
    }

    #[test]
    fn bandwidth_determines_serialization_delay() {
        let conditions = Conditions { bits_per_s: 1_000_000, delay_ns: MS, ..Conditions::IDEAL };
        let times: Vec<u64> = arrivals(conditions, 3).iter().map(|(at_ns, _)| *at_ns).collect();
        assert_eq!(times, [9 * MS, 17 * MS, 25 * MS]);
    }

    #[test]
    fn full_queue_cut_line_and_small_mtu_drop_frames() {
        let conditions =
            Conditions { bits_per_s: 1_000_000, queue_bytes: 4000, ..Conditions::IDEAL };
        assert_eq!(arrivals(conditions, 20).len(), 5);
        assert!(arrivals(Conditions { cut: true, ..conditions }, 20).is_empty());
        assert!(arrivals(Conditions { mtu: 985, ..conditions }, 20).is_empty());
    }

    #[test]
    fn bursts_drop_consecutive_frames() {
        let burst = Some(Burst { begin: 20, end: 200 });
        let through =
            arrivals(Conditions { burst, bits_per_s: 0, ..Conditions::IDEAL }, 4000).len();
        assert!((3400..3800).contains(&through), "{through}");
    }

    #[test]
    fn long_queue_marks_ecn_capable_frames_without_loss() {
        let marks = |codepoint: u8, kind: [u8; 2]| {
            let conditions =
                Conditions { bits_per_s: 1_000_000, mark_above_bytes: 1500, ..Conditions::IDEAL };
            let mut line = Line::new(conditions, Random::new(3, 0));
            let mut bytes = [&[0; 12][..], &kind, &[0; 986]].concat();
            bytes[14] = if kind == [8, 0] { 0x45 } else { 0x60 };
            wire::set_ecn(&mut bytes, codepoint);
            let passed = (0..4).flat_map(|_| {
                line.pass(0, Frame::new(bytes.clone()), &Coverage::default()).arrives
            });
            passed.map(|(_, frame)| wire::ecn(&frame.bytes).unwrap()).collect::<Vec<_>>()
        };
        for kind in [[8, 0], [0x86, 0xdd]] {
            let ect = wire::ECT_0;
            assert_eq!(marks(ect, kind), [ect, ect, CE, CE]);
            assert_eq!(marks(0, kind), [0; 4]);
        }
    }

    #[test]
    fn corruption_is_flagged_and_skips_ethernet_header() {
        let conditions = Conditions { corrupt: 1000, bits_per_s: 0, ..Conditions::IDEAL };
        for (_, frame) in arrivals(conditions, 200) {
            assert!(frame.damaged && frame.bytes[..14] == [&[0; 12][..], &[8, 0]].concat());
            assert_eq!(frame.bytes[14..].iter().filter(|byte| **byte != 1).count(), 1);
        }
    }
}
