//! Orders connections for the kick after a takeover, most recently active first. The order comes from a counting sort
//! by idle time, which does not allocate and runs in batches small enough for the poll loop.

use crate::connections::{NONE, Slots};
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::tcp::State;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::time::Instant;

/// Number of slots processed per batch. A batch takes tens of microseconds.
const SLOTS_PER_CALL: usize = 4096;
/// Number of connections that are prefetched together.
const LOOKAHEAD: usize = 16;
/// Each octave of idle times is divided into `1 << FINE_BITS` classes.
const FINE_BITS: u32 = 5;
const OCTAVES: usize = 32;
const CLASSES: usize = OCTAVES << FINE_BITS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Idle,
    Count,
    Sort,
    Send,
}

#[derive(Debug)]
pub(super) struct Kick {
    phase: Phase,
    /// The start time of the kick, relative to which idle times are measured.
    started_at: Instant,
    /// The number of slots when the kick started.
    slots: usize,
    /// The next slot to examine or, while sending, the next position in `order`.
    next: usize,
    /// The size of each class while counting, and afterwards the next position of each class in `order`.
    classes: Box<[u32]>,
    order: Vec<u32>,
}

/// The progress of a single round of sending.
pub(super) struct Round {
    end: usize,
    prefetched: usize,
    octave: Option<u16>,
}

impl Kick {
    pub fn with_capacity(connections: usize) -> Kick {
        Kick {
            phase: Phase::Idle,
            started_at: Instant::ZERO,
            slots: 0,
            next: 0,
            classes: vec![0; CLASSES].into_boxed_slice(),
            order: Vec::with_capacity(connections),
        }
    }

    /// Converts the class sizes to start positions with a prefix sum.
    fn compute_positions(&mut self) {
        let mut sum = 0;
        for class in &mut self.classes {
            sum += std::mem::replace(class, sum);
        }
        self.order.resize(sum as usize, NONE);
    }

    /// Starts a kick or sorts the next batch. Once sorting is complete, returns a new round of sending.
    pub fn advance(&mut self, now: Instant, slots: &mut Slots) -> Option<Round> {
        if self.phase == Phase::Send {
            let end = self.order.len().min(self.next + SLOTS_PER_CALL);
            return Some(Round { end, prefetched: self.next, octave: None });
        }
        if self.phase == Phase::Idle {
            (self.started_at, self.slots) = (now, slots.all().len());
            self.classes.fill(0);
            self.enter(Phase::Count);
        }
        let mut budget = SLOTS_PER_CALL;
        if self.phase == Phase::Count {
            self.count(slots, &mut budget);
        }
        if self.phase == Phase::Sort {
            self.sort(slots, &mut budget);
        }
        None
    }

    fn count(&mut self, slots: &mut Slots, budget: &mut usize) {
        for id in self.next_batch(budget) {
            let Some(tcb) = slots.tcb_mut(id as u32) else { continue };
            if !matches!(tcb.state, State::Closed | State::TimeWait) {
                tcb.set(TcbFlags::KICK);
                self.classes[self.class(tcb)] += u32::from(is_pending(tcb));
            }
        }
        if self.next == self.slots {
            self.compute_positions();
            self.enter(Phase::Sort);
        }
    }

    fn sort(&mut self, slots: &Slots, budget: &mut usize) {
        for id in self.next_batch(budget) {
            let Some(tcb) = slots.tcb(id as u32).filter(|tcb| is_pending(tcb)) else { continue };
            let index = &mut self.classes[self.class(tcb)];
            // Class sizes restored from a snapshot may not match the connections.
            if let Some(entry) = self.order.get_mut(*index as usize) {
                *entry = id as u32;
                *index += 1;
            }
        }
        if self.next == self.slots {
            self.enter(Phase::Send);
        }
    }

    /// Returns the next connection to kick. A round covers only one octave of idle times.
    #[inline]
    pub fn pop(&mut self, round: &mut Round, slots: &Slots) -> Option<u32> {
        while self.next < round.end {
            if self.next == round.prefetched {
                round.prefetched = round.end.min(self.next + LOOKAHEAD);
                let ids = self.order[self.next..round.prefetched].iter();
                let tcbs = ids.filter_map(|&id| slots.tcb(id));
                std::hint::black_box(tcbs.fold(0, |touched, tcb| touched ^ tcb.touch()));
            }
            let id = self.order[self.next];
            if let Some(tcb) = slots.tcb(id).filter(|tcb| is_pending(tcb)) {
                let octave = octave_of(self.class(tcb));
                let fits = *round.octave.get_or_insert(octave) == octave;
                self.next += usize::from(fits);
                return fits.then_some(id);
            }
            self.next += 1;
        }
        None
    }

    pub fn end_if_done(&mut self) {
        if self.phase == Phase::Send && self.next == self.order.len() {
            self.enter(Phase::Idle);
            self.order.clear();
        }
    }

    #[inline]
    pub fn next_rank(&self, slots: &Slots) -> Option<u16> {
        match self.phase {
            Phase::Idle => None,
            Phase::Count | Phase::Sort => Some(0),
            Phase::Send => {
                let tcb = self.order.get(self.next).and_then(|&id| slots.tcb(id));
                Some(tcb.map_or(1, |tcb| 1 + octave_of(self.class(tcb))))
            }
        }
    }

    fn class(&self, tcb: &Tcb) -> usize {
        class_of(self.started_at.since_us(tcb.active_at))
    }

    /// Returns the next batch of slots and deducts its size from `budget`.
    fn next_batch(&mut self, budget: &mut usize) -> std::ops::Range<usize> {
        let end = self.slots.min(self.next + *budget);
        let batch = self.next..end;
        *budget -= batch.len();
        self.next = end;
        batch
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.next) = (phase, 0);
    }

    /// Checks that all positions are in bounds for a shard with `slots` slots.
    pub fn check(&self, slots: usize) -> Result<(), &'static str> {
        let indices = self.classes.iter().map(|&class| class as usize);
        let is_valid = match self.phase {
            Phase::Idle => self.order.is_empty(),
            Phase::Count => self.next <= self.slots && indices.sum::<usize>() <= self.slots,
            Phase::Sort => self.next <= self.slots && indices.max() <= Some(self.order.len()),
            Phase::Send => self.next <= self.order.len(),
        };
        if is_valid && self.slots <= slots && self.order.len() <= slots {
            Ok(())
        } else {
            Err("kick state")
        }
    }

    pub fn save(&self, out: &mut Writer<'_>) {
        out.u8(self.phase as u8);
        if self.phase == Phase::Idle {
            return;
        }
        out.u64(self.started_at.as_micros());
        out.u32(self.slots as u32);
        out.u32(self.next as u32);
        self.classes.iter().for_each(|class| out.u32(*class));
        out.ids(&self.order);
    }

    pub fn restore(&mut self, slots: usize, input: &mut Reader<'_>) -> Result<(), SnapshotError> {
        self.phase = match input.u8("kick phase")? {
            0 => return Ok(()),
            1 => Phase::Count,
            2 => Phase::Sort,
            3 => Phase::Send,
            other => return Err(input.invalid("kick phase", other.into())),
        };
        self.started_at = Instant::from_micros(input.u64("kick start time")?);
        let mut number = |what, max: usize| match input.u32(what)? {
            number if number as usize <= max => Ok(number),
            number => Err(input.invalid(what, number.into())),
        };
        self.slots = number("kick slot count", slots)? as usize;
        self.next = number("kick position", slots)? as usize;
        for class in &mut self.classes {
            *class = number("kick class counter", slots)?;
        }
        for _ in 0..number("kick order length", slots)? {
            let id = number("kick order entry", NONE as usize)?;
            if id != NONE && id as usize >= slots {
                return Err(input.invalid("kick order entry", id.into()));
            }
            self.order.push(id);
        }
        Ok(())
    }
}

/// Returns the class of an idle time. Classes are exact up to 32 µs and have a resolution of 3% above that.
fn class_of(idle_us: u64) -> usize {
    let octave = (idle_us >> FINE_BITS).checked_ilog2().map_or(0, |octave| octave + 1);
    let fine = (idle_us >> octave.saturating_sub(1)) & ((1 << FINE_BITS) - 1);
    ((octave as usize) << FINE_BITS | fine as usize).min(CLASSES - 1)
}

fn octave_of(class: usize) -> u16 {
    (class >> FINE_BITS) as u16
}

/// Returns whether the connection still needs to be kicked and is not already in the run queue.
fn is_pending(tcb: &Tcb) -> bool {
    tcb.has(TcbFlags::KICK) && !tcb.has(TcbFlags::QUEUED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_monotonic_with_3_percent_resolution() {
        let mut last = 0;
        for idle_us in (0..100_000).chain((100_000..10_000_000_000).step_by(777_777)) {
            let class = class_of(idle_us);
            assert!(class >= last, "{idle_us}");
            let longer = class_of(idle_us + idle_us / 30 + 1);
            assert!(longer > class || class == CLASSES - 1, "{idle_us}");
            last = class;
        }
        assert_eq!(class_of(u64::MAX), CLASSES - 1);
    }
}
