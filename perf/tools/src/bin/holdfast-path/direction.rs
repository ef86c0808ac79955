//! One direction of an emulated path: random loss, then a bottleneck queue, then a delay. This module does no I/O. The
//! caller supplies the time and dequeues the frames that are due.

use std::collections::VecDeque;
use std::time::Duration;

/// Rate, delay and loss parameters of a path.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Shape {
    /// Bottleneck rate in bit/s, including Ethernet headers.
    pub rate_bps: f64,
    /// Propagation delay from the bottleneck to the receiver.
    pub delay: Duration,
    /// Size of the bottleneck queue. A frame that does not fit is dropped (drop-tail).
    pub queue_bytes: usize,
    /// Drop probability when the queue is nearly full, from 0 to 1. It rises from 0 at half occupancy, like random
    /// early detection without averaging. Without early drops, a full queue penalizes bursty senders.
    pub early_drop: f64,
    /// Fraction of frames lost before they reach the bottleneck, from 0 to 1.
    pub loss: f64,
}

/// Frame counts by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub passed: u64,
    pub lost: u64,
    /// Frames dropped at the bottleneck queue.
    pub dropped: u64,
}

/// The frames in flight in one direction.
#[derive(Debug)]
pub struct Direction<F> {
    shape: Shape,
    random: fastrand::Rng,
    /// Time at which the bottleneck queue will be empty.
    free_at_ns: u64,
    /// Frames with their arrival times. All frames have the same delay, so the queue is sorted.
    in_flight: VecDeque<(u64, F)>,
    counts: Counts,
}

impl<F> Direction<F> {
    /// Creates an empty direction. The same `seed` causes the same frames to be lost.
    pub fn new(shape: Shape, seed: u64) -> Direction<F> {
        Direction {
            shape,
            random: fastrand::Rng::with_seed(seed),
            free_at_ns: 0,
            in_flight: VecDeque::new(),
            counts: Counts::default(),
        }
    }

    /// Enqueues a frame of length `bytes`, unless it is lost or dropped.
    pub fn enqueue(&mut self, now_ns: u64, frame: F, bytes: usize) {
        if self.random.f64() < self.shape.loss {
            self.counts.lost += 1;
            return;
        }
        let begins_ns = self.free_at_ns.max(now_ns);
        let waits_ns = (begins_ns - now_ns) as f64;
        let waiting_bytes = waits_ns * self.shape.rate_bps / 8e9;
        let fill = (waiting_bytes + bytes as f64) / self.shape.queue_bytes as f64;
        if waits_ns > 0.0 && (fill > 1.0 || self.drops_early(fill)) {
            self.counts.dropped += 1;
            return;
        }
        self.free_at_ns = begins_ns + (bytes as f64 * 8e9 / self.shape.rate_bps) as u64;
        let arrives_ns = self.free_at_ns + self.shape.delay.as_nanos() as u64;
        self.in_flight.push_back((arrives_ns, frame));
    }

    fn drops_early(&mut self, fill: f64) -> bool {
        let probability = self.shape.early_drop * (2.0 * fill - 1.0);
        probability > 0.0 && self.random.f64() < probability
    }

    /// Returns the next frame whose arrival time has been reached.
    pub fn dequeue(&mut self, now_ns: u64) -> Option<F> {
        let (arrives_ns, _) = self.in_flight.front()?;
        if *arrives_ns > now_ns {
            return None;
        }
        self.counts.passed += 1;
        self.in_flight.pop_front().map(|(_, frame)| frame)
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path on which 1000 bytes take 1 ms to transmit.
    const SHAPE: Shape = Shape {
        rate_bps: 8e6,
        delay: Duration::from_millis(10),
        queue_bytes: 3000,
        early_drop: 0.0,
        loss: 0.0,
    };
    const MS: u64 = 1_000_000;

    #[test]
    fn frames_incur_queueing_and_propagation_delay() {
        let mut direction = Direction::new(SHAPE, 1);
        direction.enqueue(0, 'a', 1000);
        direction.enqueue(0, 'b', 500);
        assert_eq!(direction.dequeue(11 * MS - 1), None);
        assert_eq!(direction.dequeue(11 * MS), Some('a'));
        assert_eq!(direction.dequeue(11 * MS), None);
        assert_eq!(direction.dequeue(11 * MS + MS / 2), Some('b'));
    }

    #[test]
    fn full_queue_tail_drops_and_drains_over_time() {
        let mut direction = Direction::new(SHAPE, 1);
        for frame in 0..5 {
            direction.enqueue(0, frame, 1000);
        }
        assert_eq!(direction.counts().dropped, 2);
        direction.enqueue(2 * MS, 5, 1000);
        let delivered: Vec<_> = std::iter::from_fn(|| direction.dequeue(u64::MAX)).collect();
        assert_eq!(delivered, [0, 1, 2, 5]);
    }

    #[test]
    fn early_drop_starts_at_half_occupancy() {
        let shape = Shape { queue_bytes: 4000, early_drop: 0.2, ..SHAPE };
        // Holds the queue at a constant depth by enqueuing one frame for each frame that leaves.
        let dropped = |waiting: u64| {
            let mut direction = Direction::new(shape, 1);
            (0..waiting).for_each(|_| direction.enqueue(0, (), 1000));
            for frame in 1..=10_000_u64 {
                direction.free_at_ns = frame * MS + waiting * MS;
                direction.enqueue(frame * MS, (), 1000);
            }
            direction.counts().dropped
        };
        assert_eq!(dropped(1), 0);
        // At 3000 of 4000 bytes, the drop probability is halfway between 0 and 0.2.
        assert!((900..1100).contains(&dropped(2)), "{}", dropped(2));
    }

    #[test]
    fn frame_longer_than_the_queue_passes_an_idle_bottleneck() {
        let mut direction = Direction::new(Shape { queue_bytes: 100, ..SHAPE }, 1);
        direction.enqueue(0, (), 1000);
        assert_eq!(direction.counts().dropped, 0);
    }

    #[test]
    fn loss_matches_configured_rate_and_is_reproducible() {
        let lost = |seed| {
            let mut direction = Direction::new(Shape { loss: 0.05, ..SHAPE }, seed);
            let mut lost = Vec::new();
            for frame in 0..10_000_u64 {
                let before = direction.counts().lost;
                direction.enqueue(frame * MS, (), 1000);
                if direction.counts().lost > before {
                    lost.push(frame);
                }
            }
            lost
        };
        assert!((400..600).contains(&lost(7).len()));
        assert_eq!(lost(7), lost(7));
        assert_ne!(lost(7), lost(8));
    }
}
