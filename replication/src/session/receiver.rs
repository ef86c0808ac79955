//! The receive side of a session. It reorders frames, delivers complete batches and generates confirmations.

use arrayvec::ArrayVec;

use crate::frame::{Confirm, Data, Gap, MAX_GAPS};
use crate::received::{PREFIX_BYTES, ReceivedLog, StageError};
use contract::BatchNumber;

use super::config::SessionConfig;
use super::counters::{Rejected, SessionCounters};

/// The minimum interval between confirmations that only report gaps or duplicates.
const URGENT_INTERVAL_US: u64 = 100;

/// A frame that arrived out of order.
#[derive(Debug, Clone, Copy, Default)]
struct Slot {
    /// The payload length in bytes, or 0 if the slot is empty.
    length: u32,
    batch_end: bool,
}

/// The receiver state. Frames below `delivery.expected` have been delivered to the log. Frames between there and
/// `highest` are buffered in the ring if they have arrived.
#[derive(Debug)]
pub(super) struct Receiver {
    slots: Box<[Slot]>,
    payloads: Box<[u8]>,
    payload_bytes: usize,
    highest: u64,
    /// The first frame that is waiting for the tap, or `u64::MAX`. Gaps from there on are not reported yet.
    first_unresolved: u64,
    delivery: Delivery,
    /// The credit limit in the last confirmation. Frames below this sequence number are guaranteed space.
    advertised_limit: u64,
    unconfirmed_bytes: usize,
    unconfirmed_since_us: Option<u64>,
    urgent: bool,
    confirmed_at_us: Option<u64>,
}

impl Receiver {
    pub(super) fn new(config: &SessionConfig) -> Receiver {
        let payload_bytes = config.payload_bytes();
        Receiver {
            slots: vec![Slot::default(); config.window_frames].into_boxed_slice(),
            payloads: vec![0; config.window_frames * payload_bytes].into_boxed_slice(),
            payload_bytes,
            highest: 0,
            first_unresolved: u64::MAX,
            delivery: Delivery::new(config.max_batch_bytes),
            advertised_limit: config.window_frames as u64,
            unconfirmed_bytes: 0,
            unconfirmed_since_us: None,
            urgent: false,
            confirmed_at_us: None,
        }
    }

    /// Resets the receiver to its initial state, keeping its buffers allocated.
    pub(super) fn reset(&mut self) {
        self.slots.fill(Slot::default());
        self.highest = 0;
        self.first_unresolved = u64::MAX;
        self.delivery = Delivery::new(self.delivery.max_batch_bytes);
        self.advertised_limit = self.slots.len() as u64;
        self.unconfirmed_bytes = 0;
        self.unconfirmed_since_us = None;
        self.urgent = false;
        self.confirmed_at_us = None;
    }

    pub(super) fn is_out_of_sync(&self) -> bool {
        self.delivery.out_of_sync
    }

    fn index(&self, sequence: u64) -> usize {
        // The window size is a power of two, as asserted at construction.
        sequence as usize & (self.slots.len() - 1)
    }

    /// Returns the sequence number below which every frame is guaranteed a slot and space in the log. The limit never
    /// decreases, because a frame cannot use more log space than is budgeted for it here.
    fn limit(&self, log: &ReceivedLog) -> u64 {
        let in_log = log.free() / (self.payload_bytes + PREFIX_BYTES);
        self.delivery.expected + in_log.min(self.slots.len()) as u64
    }

    /// Delivers a frame to `log`, or stores it until the frames before it have arrived.
    pub(super) fn accept(
        &mut self,
        now_us: u64,
        data: &Data<'_>,
        log: &mut ReceivedLog,
        counters: &mut SessionCounters,
    ) -> Result<(), Rejected> {
        let sequence = data.sequence;
        if self.delivery.out_of_sync {
            return Err(Rejected::OutOfSync);
        }
        if data.payload.len() > self.payload_bytes {
            return Err(Rejected::FrameTooLong {
                length: data.payload.len(),
                limit: self.payload_bytes,
            });
        }

        // Each rejection below triggers an urgent confirmation to bring the sender up to date.
        if sequence < self.delivery.expected {
            self.urgent = true;
            return Err(Rejected::Duplicate(sequence));
        }
        let end = self.delivery.expected.saturating_add(self.slots.len() as u64);
        if sequence >= end {
            self.urgent = true;
            return Err(Rejected::BeyondWindow { sequence, end });
        }
        if sequence >= self.limit(log) {
            self.urgent = true;
            return Err(Rejected::NoRoom(sequence));
        }

        if sequence > self.delivery.expected {
            self.store(data)?;
            counters.frames_out_of_order += 1;
        } else {
            self.delivery.deliver(data.payload, data.batch_end, log, counters)?;
            self.highest = self.highest.max(self.delivery.expected);
            // This frame may have closed a gap.
            self.deliver_stored(log, counters)?;
        }

        counters.frames_received += 1;
        counters.bytes_received += data.payload.len() as u64;
        self.unconfirmed_bytes += data.payload.len();
        self.unconfirmed_since_us.get_or_insert(now_us);
        // A gap is reported at once, so that the sender can retransmit without a timeout.
        let has_gap = self.delivery.expected < self.reported_end();
        self.urgent |= has_gap;
        Ok(())
    }

    fn store(&mut self, data: &Data<'_>) -> Result<(), Rejected> {
        let index = self.index(data.sequence);
        if self.slots[index].length != 0 {
            self.urgent = true;
            return Err(Rejected::Duplicate(data.sequence));
        }
        let start = index * self.payload_bytes;
        self.payloads[start..start + data.payload.len()].copy_from_slice(data.payload);
        self.slots[index] = Slot { length: data.payload.len() as u32, batch_end: data.batch_end };
        self.highest = self.highest.max(data.sequence + 1);
        Ok(())
    }

    fn deliver_stored(
        &mut self,
        log: &mut ReceivedLog,
        counters: &mut SessionCounters,
    ) -> Result<(), Rejected> {
        while self.delivery.expected < self.highest {
            let index = self.index(self.delivery.expected);
            let slot = std::mem::take(&mut self.slots[index]);
            if slot.length == 0 {
                break;
            }
            let start = index * self.payload_bytes;
            let payload = &self.payloads[start..start + slot.length as usize];
            self.delivery.deliver(payload, slot.batch_end, log, counters)?;
        }
        Ok(())
    }
}

/// Scheduling and building confirmations.
impl Receiver {
    pub(super) fn confirm_due(
        &self,
        now_us: u64,
        idle: bool,
        config: &SessionConfig,
        log: &ReceivedLog,
    ) -> bool {
        if self.delivery.out_of_sync {
            return false;
        }
        self.unconfirmed_bytes >= config.confirm_every_bytes
            || (idle && self.unconfirmed_since_us.is_some())
            || self.confirm_deadline_us(config).is_some_and(|deadline_us| now_us >= deadline_us)
            || self.credit_update_due(idle, log)
    }

    pub(super) fn confirm_deadline_us(&self, config: &SessionConfig) -> Option<u64> {
        if self.delivery.out_of_sync {
            return None;
        }
        let delayed_us =
            self.unconfirmed_since_us.map(|since_us| since_us + config.confirm_delay_us);
        let urgent_us =
            self.urgent.then(|| self.confirmed_at_us.map_or(0, |at_us| at_us + URGENT_INTERVAL_US));
        [delayed_us, urgent_us].into_iter().flatten().min()
    }

    pub(super) fn add_unresolved(&mut self, sequence: u64) {
        self.first_unresolved = self.first_unresolved.min(sequence);
    }

    pub(super) fn set_first_unresolved(&mut self, sequence: u64) {
        let has_changed = std::mem::replace(&mut self.first_unresolved, sequence) != sequence;
        self.urgent |= has_changed && self.delivery.expected < self.reported_end();
    }

    /// Reports the absent frames below `end` as missing, even if no later frame arrives.
    pub(super) fn request_through(&mut self, end: u64) {
        self.highest = self.highest.max(end.min(self.delivery.expected + self.slots.len() as u64));
    }

    fn reported_end(&self) -> u64 {
        self.highest.min(self.first_unresolved)
    }

    /// Schedules an immediate confirmation, because the last one may have been lost.
    pub(super) fn resend_confirmation(&mut self) {
        self.urgent = true;
        self.confirmed_at_us = None;
    }

    /// Returns whether the sender may be low on credit and enough space has been freed to grant more.
    fn credit_update_due(&self, idle: bool, log: &ReceivedLog) -> bool {
        let window = self.slots.len() as u64;
        let remaining_credit = self.advertised_limit.saturating_sub(self.delivery.expected);
        if remaining_credit >= window / 2 {
            return false;
        }
        let gained = self.limit(log).saturating_sub(self.advertised_limit);
        gained >= window / 4 || (idle && gained > 0)
    }

    pub(super) fn confirm(&self, log: &ReceivedLog) -> Confirm {
        let limit = self.limit(log);
        let credit = u32::try_from(limit - self.delivery.expected).unwrap_or(u32::MAX);
        Confirm { next: self.delivery.expected, credit, gaps: self.gaps() }
    }

    fn gaps(&self) -> ArrayVec<Gap, MAX_GAPS> {
        let mut gaps = ArrayVec::new();
        let mut sequence = self.delivery.expected;
        while sequence < self.reported_end() && !gaps.is_full() {
            let missing = self.run_length(sequence, false);
            let held = self.run_length(sequence + u64::from(missing), true);
            sequence += u64::from(missing) + u64::from(held);
            gaps.push(Gap { missing, held });
        }
        gaps
    }

    /// Returns the length of the run of present or absent frames that starts at `sequence`.
    fn run_length(&self, sequence: u64, present: bool) -> u32 {
        let run = (sequence..self.reported_end())
            .take_while(|&sequence| (self.slots[self.index(sequence)].length != 0) == present)
            .count();
        run as u32
    }

    pub(super) fn confirm_sent(&mut self, now_us: u64, confirm: &Confirm) {
        self.advertised_limit = confirm.next + u64::from(confirm.credit);
        self.unconfirmed_bytes = 0;
        self.unconfirmed_since_us = None;
        self.urgent = false;
        self.confirmed_at_us = Some(now_us);
    }
}

/// Delivers in-order frames to the log, and commits complete batches for its consumer.
#[derive(Debug)]
struct Delivery {
    max_batch_bytes: usize,
    /// The sequence number of the next frame to deliver.
    expected: u64,
    mid_batch: bool,
    received: BatchNumber,
    out_of_sync: bool,
}

impl Delivery {
    fn new(max_batch_bytes: usize) -> Delivery {
        Delivery {
            max_batch_bytes,
            expected: 0,
            mid_batch: false,
            received: BatchNumber::START,
            out_of_sync: false,
        }
    }

    /// Delivers the frame with sequence number `expected`.
    fn deliver(
        &mut self,
        payload: &[u8],
        batch_end: bool,
        log: &mut ReceivedLog,
        counters: &mut SessionCounters,
    ) -> Result<(), Rejected> {
        if !self.mid_batch {
            log.stage_begin();
            self.mid_batch = true;
        }
        log.stage(payload).map_err(|error| self.reject(error))?;
        if batch_end {
            log.commit(self.received.next()).map_err(|error| self.reject(error))?;
            self.received = self.received.next();
            self.mid_batch = false;
            counters.batches_received += 1;
        }
        self.expected += 1;
        Ok(())
    }

    /// Converts a staging error to a rejection. A full log is temporary, and the sender will retry. Any other error in
    /// an intact frame from the right peer means that this node can no longer follow the log.
    fn reject(&mut self, error: StageError) -> Rejected {
        match error {
            StageError::NoSpace => Rejected::NoRoom(self.expected),
            StageError::TooLong => {
                self.out_of_sync = true;
                Rejected::BatchTooLong { limit: self.max_batch_bytes }
            }
            StageError::Torn(error) => {
                self.out_of_sync = true;
                Rejected::TornBatch(error)
            }
        }
    }
}
