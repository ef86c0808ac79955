//! A hierarchical timing wheel with one deadline per ID. All operations are O(1).
//!
//! Ten levels of 64 slots cover all of shard time in 1 ms ticks. An entry's level is determined by the highest bit in
//! which its tick differs from the current tick, and the entry cascades to lower levels as its deadline approaches.
//! Entries with the same tick fire in the order in which they were scheduled.

use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::time::Instant;

/// The length of a tick in microseconds. Deadlines are rounded up to whole ticks.
pub const TICK_US: u64 = 1_000;

const SLOT_BITS: u32 = 6;
const SLOTS: usize = 1 << SLOT_BITS;
/// Enough levels to cover every tick in a 64-bit microsecond range.
const LEVELS: usize = 10;
const LAST_TICK: u64 = u64::MAX.div_ceil(TICK_US);
const NONE: u32 = u32::MAX;

/// A set of deadlines indexed by ID. IDs should be small, because memory use grows with the largest ID.
#[derive(Clone, Debug)]
pub struct TimerWheel {
    /// The current tick. No entry is scheduled before it.
    now: u64,
    len: u32,
    /// For each level, a bitmap of the non-empty slots.
    occupied: [u64; LEVELS],
    slots: [[Slot; SLOTS]; LEVELS],
    entries: Vec<Entry>,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    first: u32,
    last: u32,
}

const EMPTY: Slot = Slot { first: NONE, last: NONE };

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The tick at which the entry fires, or `NEVER` if it is not scheduled.
    tick: u64,
    previous: u32,
    next: u32,
}

/// Sentinel tick for an unscheduled entry, greater than any valid tick.
const NEVER: u64 = u64::MAX;
const IDLE: Entry = Entry { tick: NEVER, previous: NONE, next: NONE };

impl TimerWheel {
    /// Creates an empty wheel at time zero, with memory preallocated for the IDs `0..ids`.
    pub fn with_capacity(ids: usize) -> TimerWheel {
        TimerWheel {
            now: 0,
            len: 0,
            occupied: [0; LEVELS],
            slots: [[EMPTY; SLOTS]; LEVELS],
            entries: Vec::with_capacity(ids),
        }
    }

    /// Returns whether the wheel's current time is no later than `now`.
    pub fn has_reached_at_most(&self, now: Instant) -> bool {
        self.now <= now.as_micros() / TICK_US
    }

    pub fn len(&self) -> usize {
        self.len as usize
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<TimerWheel>() + self.entries.capacity() * size_of::<Entry>()
    }

    /// Sets the deadline of `id`, replacing any previous one. The timer fires at the first tick at or after `at`, or
    /// immediately if that tick has passed. `id` must not be `u32::MAX`.
    #[inline]
    pub fn schedule(&mut self, id: u32, at: Instant) {
        assert!(id != NONE, "timer ID u32::MAX is reserved as the end-of-list marker");
        self.cancel(id);
        self.add(id, at.as_micros().div_ceil(TICK_US).max(self.now));
    }

    /// Cancels the timer for `id`. Returns `false` if it was not scheduled.
    #[inline]
    pub fn cancel(&mut self, id: u32) -> bool {
        let scheduled = self.entries.get(id as usize).is_some_and(|entry| entry.tick != NEVER);
        if scheduled {
            self.remove(id);
            self.len -= 1;
        }
        scheduled
    }

    /// Returns the deadline of `id`, rounded up to a whole tick, or `None` if it is not scheduled.
    #[inline]
    pub fn deadline(&self, id: u32) -> Option<Instant> {
        let tick = self.entries.get(id as usize)?.tick;
        (tick != NEVER).then(|| instant(tick))
    }

    /// Returns the time at which [`TimerWheel::pop_expired`] should next be called. This is never later than the
    /// earliest deadline. If that deadline is far away, the result may be an earlier time at which entries cascade to a
    /// lower level, which happens at most once per level.
    #[inline]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.next_event().map(|(_, _, tick)| instant(tick))
    }

    /// Removes and returns the next ID whose deadline is at or before `now`. Call this until it returns `None`. Timers
    /// may be scheduled and canceled between calls.
    #[inline]
    pub fn pop_expired(&mut self, now: Instant) -> Option<u32> {
        let target = now.as_micros() / TICK_US;
        loop {
            let event = self.next_event().filter(|&(_, _, tick)| tick <= target);
            let Some((level, slot, tick)) = event else {
                self.now = self.now.max(target);
                return None;
            };
            self.now = tick;
            if level == 0 {
                let id = self.slots[0][slot].first;
                self.cancel(id);
                return Some(id);
            }
            self.cascade(level, slot);
        }
    }

    /// Calls `fire` for each ID whose deadline is at or before `now`.
    #[inline]
    pub fn expire(&mut self, now: Instant, mut fire: impl FnMut(u32)) {
        while let Some(id) = self.pop_expired(now) {
            fire(id);
        }
    }

    /// Returns the level, index and starting tick of the earliest non-empty slot.
    #[inline]
    fn next_event(&self) -> Option<(usize, usize, u64)> {
        // Entries on a lower level expire before all entries on higher levels, and no entry is in a slot before the
        // current one.
        let level = self.occupied.iter().position(|&slots| slots != 0)?;
        let slot = self.occupied[level].trailing_zeros() as usize;
        let shift = level as u32 * SLOT_BITS;
        let above = self.now >> shift >> SLOT_BITS << SLOT_BITS;
        Some((level, slot, (above | slot as u64) << shift))
    }

    /// Moves a slot's entries to the lower levels, which are empty at this point, and preserves their order.
    fn cascade(&mut self, level: usize, slot: usize) {
        let mut id = self.slots[level][slot].first;
        self.slots[level][slot] = EMPTY;
        self.occupied[level] &= !(1 << slot);
        while id != NONE {
            let Entry { tick, next, .. } = self.entries[id as usize];
            self.insert(id, tick);
            id = next;
        }
    }

    /// Schedules an ID that currently has no deadline.
    #[inline]
    fn add(&mut self, id: u32, tick: u64) {
        if id as usize >= self.entries.len() {
            self.entries.resize(id as usize + 1, IDLE);
        }
        self.insert(id, tick);
        self.len += 1;
    }

    /// Returns the level and slot for `tick`. The result stays valid until that slot is due, because no higher digit of
    /// the current tick changes before then.
    #[inline]
    fn locate(&self, tick: u64) -> (usize, usize) {
        let level = (63 - (tick ^ self.now | 1).leading_zeros()) / SLOT_BITS;
        (level as usize, (tick >> (level * SLOT_BITS)) as usize % SLOTS)
    }

    #[inline]
    fn insert(&mut self, id: u32, tick: u64) {
        let (level, slot) = self.locate(tick);
        let list = &mut self.slots[level][slot];
        let previous = list.last;
        list.last = id;
        if previous == NONE {
            list.first = id;
            self.occupied[level] |= 1 << slot;
        } else {
            self.entries[previous as usize].next = id;
        }
        self.entries[id as usize] = Entry { tick, previous, next: NONE };
    }

    #[inline]
    fn remove(&mut self, id: u32) {
        let Entry { tick, previous, next } =
            std::mem::replace(&mut self.entries[id as usize], IDLE);
        let (level, slot) = self.locate(tick);
        let list = &mut self.slots[level][slot];
        match previous {
            NONE => list.first = next,
            _ => self.entries[previous as usize].next = next,
        }
        match next {
            NONE => list.last = previous,
            _ => self.entries[next as usize].previous = previous,
        }
        if list.first == NONE {
            self.occupied[level] &= !(1 << slot);
        }
    }
}

fn instant(tick: u64) -> Instant {
    Instant::from_micros(tick.saturating_mul(TICK_US))
}

impl TimerWheel {
    /// Appends all deadlines to a snapshot.
    pub fn save(&self, out: &mut Writer<'_>) {
        out.u64(self.now);
        out.u32(self.len);
        // Save each slot's entries in list order, which is the order in which they fire.
        for slot in self.slots.iter().flatten() {
            let mut id = slot.first;
            while id != NONE {
                let entry = &self.entries[id as usize];
                out.u32(id);
                out.u64(entry.tick);
                id = entry.next;
            }
        }
    }

    /// Restores a wheel written by [`TimerWheel::save`], with memory for the IDs `0..ids`. Fails if the snapshot
    /// contains a larger ID.
    pub fn restore(ids: usize, input: &mut Reader<'_>) -> Result<TimerWheel, SnapshotError> {
        let mut wheel = TimerWheel::with_capacity(ids);
        wheel.now = input.u64("current tick")?;
        if wheel.now > LAST_TICK {
            return Err(input.invalid("current tick", wheel.now));
        }
        let count = input.u32("timer count")?;
        for _ in 0..count {
            let id = input.u32("timer ID")?;
            let tick = input.u64("timer tick")?;
            if id as usize >= ids || wheel.deadline(id).is_some() {
                return Err(input.invalid("timer ID", id.into()));
            }
            if tick < wheel.now || tick > LAST_TICK {
                return Err(input.invalid("timer tick", tick));
            }
            wheel.add(id, tick);
        }
        Ok(wheel)
    }
}

#[cfg(test)]
mod tests;
