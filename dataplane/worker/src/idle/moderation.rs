//! Pauses the polling of the LAN port so that batches can form, like a NIC's interrupt moderation.
//!
//! A worker outranks a backend on its core, and would preempt it for every response. Each batch would then hold a single
//! packet, and the cost of a batch would leave the backend little time. So after a small burst, the worker ignores the
//! LAN for a time that grows with the load. It does so only if its core is shared and many flows are active, since a
//! lone client has nothing more to send. Links, timers and wake-ups are never delayed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use engine::hash::GOLDEN;
use engine::wire::{ethernet, ipv4, ipv6};

use crate::nic::Frame;

/// The period over which flows are counted.
const WINDOW_US: u64 = 2_000;
/// The number of flows from which frames are batched. A relayed connection has two.
const MIN_FLOWS: u64 = 12;
/// A burst of this size is already a good batch, and more frames may be waiting.
const LARGE_BURST_BYTES: usize = 60_000;
/// A pause is at most this many times as long as the iteration before it.
const MAX_PAUSE_FACTOR: u64 = 8;
const MAX_PAUSE_US: u64 = 1_000;

#[derive(Debug)]
pub(crate) struct Moderation {
    pub is_core_shared: Arc<AtomicBool>,
    /// The pause for each pair of active flows.
    coalesce_us: u64,
    burst_size: usize,
    window: u64,
    /// One bit for each flow hash in the current and in the previous window.
    flows: [u64; 2],
    /// When the current iteration received a small burst.
    received_us: Option<u64>,
    paused_until_us: u64,
}

impl Moderation {
    pub fn new(coalesce_us: u32, burst_size: usize) -> Moderation {
        Moderation {
            is_core_shared: Arc::new(true.into()),
            coalesce_us: coalesce_us.into(),
            burst_size,
            window: 0,
            flows: [0; 2],
            received_us: None,
            paused_until_us: 0,
        }
    }

    pub fn observe(&mut self, now_us: u64, frames: &[impl Frame]) {
        if self.coalesce_us == 0 || !self.is_core_shared.load(Relaxed) {
            return;
        }
        let window = now_us / WINDOW_US;
        match window.saturating_sub(std::mem::replace(&mut self.window, window)) {
            0 => {}
            1 => self.flows = [0, self.flows[0]],
            _ => self.flows = [0; 2],
        }
        for ports in frames.iter().filter_map(|frame| ports(frame.bytes())) {
            self.flows[0] |= 1 << (u64::from(ports).wrapping_mul(GOLDEN) >> 58);
        }
        let bytes: usize = frames.iter().map(|frame| frame.bytes().len()).sum();
        let is_small = frames.len() < self.burst_size && bytes < LARGE_BURST_BYTES;
        self.received_us = is_small.then_some(now_us);
    }

    pub fn end_iteration(&mut self, now_us: u64) {
        let flows = u64::from((self.flows[0] | self.flows[1]).count_ones());
        if let Some(received_us) = self.received_us.take().filter(|_| flows >= MIN_FLOWS) {
            let limit_us = MAX_PAUSE_US.min(MAX_PAUSE_FACTOR * now_us.saturating_sub(received_us));
            self.paused_until_us = now_us + limit_us.min(self.coalesce_us * flows / 2);
        }
    }

    /// Returns the remaining time for which the LAN port must not be polled.
    pub fn pause_us(&self, now_us: u64) -> u64 {
        self.paused_until_us.saturating_sub(now_us)
    }

    pub fn end_pause(&mut self) {
        self.paused_until_us = 0;
    }
}

/// Returns the TCP ports of a frame. It is not validated, because a wrong result only affects the estimate.
fn ports(frame: &[u8]) -> Option<u32> {
    let packet = frame.get(ethernet::HEADER_LEN..)?;
    let ip_len = if packet.first()? >> 4 == 6 { ipv6::HEADER_LEN } else { ipv4::HEADER_LEN };
    Some(u32::from_be_bytes(*packet.get(ip_len..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nic::{BURST, memory::MemoryFrame};

    /// Returns the pause after an iteration of 100 µs with one frame from each of `flows` flows.
    fn pause_us(moderation: &mut Moderation, now_us: u64, flows: u8, frame_bytes: usize) -> u64 {
        let frame = |port| {
            let mut bytes = vec![0x45; frame_bytes];
            bytes[ethernet::HEADER_LEN + ipv4::HEADER_LEN + 3] = port;
            MemoryFrame::new(bytes, 0, ())
        };
        moderation.observe(now_us, &(0..flows).map(frame).collect::<Vec<_>>());
        moderation.end_iteration(now_us + 100);
        moderation.pause_us(now_us + 100)
    }

    #[test]
    fn pauses_only_after_small_bursts_of_many_flows_on_a_shared_core() {
        let moderation = &mut Moderation::new(20, BURST);
        assert!((0..50).all(|nth| pause_us(moderation, nth * 100, 2, 64) == 0));
        assert_eq!(pause_us(moderation, 10_000, 20, 64), 200);
        assert_eq!(pause_us(moderation, 12_000, 1, 64), 200);
        assert_eq!(pause_us(moderation, 14_000, 1, 64), 0);
        assert_eq!(pause_us(moderation, 20_000, BURST as u8, 64), 0);
        assert_eq!(pause_us(moderation, 30_000, 20, 9_000), 0);
        moderation.is_core_shared.store(false, Relaxed);
        assert_eq!(pause_us(moderation, 40_000, 20, 64), 0);
        assert_eq!(pause_us(&mut Moderation::new(20, 16), 0, 16, 64), 0);
    }
}
