//! A simulated link in virtual time that drops, delays, reorders and duplicates packets based on a random seed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use engine::wire::checksum::checksum;

use super::Random;

/// Mask of the ECN bits in the second byte of an IPv4 header. Both bits set means Congestion Experienced.
const ECN: u8 = 0b11;

#[derive(Clone, Copy)]
pub struct Quality {
    pub delay_us: u64,
    pub loss_permille: u64,
    pub reorder_permille: u64,
    pub duplicate_permille: u64,
}

impl Quality {
    pub fn perfect(delay_us: u64) -> Quality {
        Quality { delay_us, loss_permille: 0, reorder_permille: 0, duplicate_permille: 0 }
    }

    pub fn lossy(delay_us: u64, loss_permille: u64) -> Quality {
        Quality { loss_permille, ..Quality::perfect(delay_us) }
    }

    /// Returns a lossy link that also reorders and duplicates packets.
    pub fn erratic(delay_us: u64, loss_permille: u64) -> Quality {
        Quality { delay_us, loss_permille, reorder_permille: 50, duplicate_permille: 20 }
    }
}

/// The bottleneck in each direction of a link, and the queue in front of it.
#[derive(Clone, Copy)]
pub struct Shape {
    pub rate_bps: u64,
    pub queue_bytes: u64,
    /// Queue length in bytes above which ECN-capable packets are marked, so that congestion is signaled before the
    /// queue overflows (RFC 3168 5).
    pub mark_bytes: Option<u64>,
}

/// A packet in flight: its arrival time, its send order, whether it is going to the server, and its bytes.
type Flight = (u64, u64, bool, Vec<u8>);

pub struct Link {
    pub quality: Quality,
    pub shape: Option<Shape>,
    /// Maximum packet size in both directions. Larger packets are dropped.
    pub mtu: usize,
    rng: Random,
    in_flight: BinaryHeap<Reverse<Flight>>,
    sent: u64,
    pub lost: u64,
    /// The packets dropped for exceeding the MTU, so that tests can generate ICMP errors for them.
    pub too_large: Vec<(bool, Vec<u8>)>,
    pub marked: u64,
    /// The time at which the bottleneck in each direction becomes idle, in nanoseconds.
    free_ns: [u64; 2],
}

impl Link {
    pub fn new(quality: Quality, seed: u64) -> Link {
        Link {
            quality,
            shape: None,
            mtu: usize::MAX,
            rng: Random(seed),
            in_flight: BinaryHeap::new(),
            sent: 0,
            lost: 0,
            too_large: Vec::new(),
            marked: 0,
            free_ns: [0; 2],
        }
    }

    pub fn send(&mut self, now_us: u64, to_server: bool, mut packet: Vec<u8>) {
        let quality = self.quality;
        if packet.len() > self.mtu {
            self.lost += 1;
            self.too_large.push((to_server, packet));
            return;
        }
        let Some(now_us) = self.queue(now_us, to_server, &mut packet) else {
            self.lost += 1;
            return;
        };
        if self.rng.chance(quality.loss_permille, 1000) {
            self.lost += 1;
            return;
        }
        let copies = 1 + u64::from(self.rng.chance(quality.duplicate_permille, 1000));
        for _ in 0..copies {
            let late = self.rng.chance(quality.reorder_permille, 1000);
            let extra_us = if late { 1 + self.rng.below(quality.delay_us + 1) } else { 0 };
            self.sent += 1;
            let at = now_us + quality.delay_us + extra_us;
            self.in_flight.push(Reverse((at, self.sent, to_server, packet.clone())));
        }
    }

    /// Returns the time at which the packet leaves the bottleneck, or `None` if the queue is full.
    fn queue(&mut self, now_us: u64, to_server: bool, packet: &mut [u8]) -> Option<u64> {
        let Some(shape) = self.shape else { return Some(now_us) };
        let (now_ns, len) = (now_us * 1000, packet.len() as u64);
        let free_ns = &mut self.free_ns[usize::from(to_server)];
        let waiting = free_ns.saturating_sub(now_ns) * shape.rate_bps / 8_000_000_000;
        if waiting + len > shape.queue_bytes {
            return None;
        }
        let ipv6 = packet[0] >> 4 == 6;
        let ecn = if ipv6 { ECN << 4 } else { ECN };
        if shape.mark_bytes.is_some_and(|mark| waiting > mark) && packet[1] & ecn != 0 {
            packet[1] |= ecn;
            if !ipv6 {
                packet[10..12].fill(0);
                let sum = checksum(&packet[..20]);
                packet[10..12].copy_from_slice(&sum.to_be_bytes());
            }
            self.marked += 1;
        }
        *free_ns = now_ns.max(*free_ns) + len * 8_000_000_000 / shape.rate_bps;
        Some(free_ns.div_ceil(1000))
    }

    pub fn next_arrival_us(&self) -> Option<u64> {
        self.in_flight.peek().map(|Reverse((at, ..))| *at)
    }

    /// Returns the packets that have arrived by `now_us` at the client, and those at the server.
    pub fn arrivals(&mut self, now_us: u64) -> [Vec<Vec<u8>>; 2] {
        let mut arrived = [Vec::new(), Vec::new()];
        while self.next_arrival_us().is_some_and(|at| at <= now_us) {
            if let Some(Reverse((_, _, to_server, packet))) = self.in_flight.pop() {
                arrived[usize::from(to_server)].push(packet);
            }
        }
        arrived
    }

    /// Drops all packets in flight in one direction.
    pub fn drop_in_flight(&mut self, to_server: bool) {
        self.in_flight.retain(|Reverse((_, _, direction, _))| *direction != to_server);
    }
}
