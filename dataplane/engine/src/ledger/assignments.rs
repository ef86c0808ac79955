//! A lock-free map from sticky clients to their backends, through which a node's shards agree.
//!
//! A client has one *cell* for as long as any shard refers to it. The low bits of its key select a
//! set of cells. A cell's header holds the key's high bits and the number of references.
//!
//! Two workers may insert the same key at once. Each therefore reserves a cell, cancels the other
//! reservations for that key, and only then completes its own. At most one of them succeeds.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};

/// The number of cells in a set. At the table's capacity, less than one set in a million is too small.
const WAYS: usize = 32;
const KEYS_PER_SET: usize = 12;
/// How often an insertion is repeated while other workers keep changing the set.
const ATTEMPTS: usize = 64;

const FREE: u64 = 0;
/// The number of references, or the index of the shard that has reserved the cell.
const COUNT_MASK: u64 = (1 << 13) - 1;
const RESERVED: u64 = 1 << 13;
/// The last reference is gone, but the assignment has not been erased yet.
const ERASING: u64 = 1 << 14;
/// Distinguishes every tag from the headers above.
const HAS_TAG: u64 = 1 << 15;
const TAG_MASK: u64 = !(HAS_TAG - 1);

/// The backend of a sticky client. Of two assignments, the greater one applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Assignment {
    pub version: u32,
    /// The backend's [identity](crate::settings::BackendConfig::identity), or 0 for none.
    pub backend: u32,
}

impl Assignment {
    pub fn bits(self) -> u64 {
        u64::from(self.version) << 32 | u64::from(self.backend)
    }

    pub fn from_bits(bits: u64) -> Assignment {
        Assignment { version: (bits >> 32) as u32, backend: bits as u32 }
    }
}

/// A counted reference to a client's cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell(u32);

impl Cell {
    fn index(self) -> usize {
        self.0 as usize
    }
}

pub(crate) struct Assignments {
    headers: Box<[AtomicU64]>,
    values: Box<[AtomicU64]>,
    /// The identity of each cell's backend in the high half, and the number of shards with a connection to it.
    users: Box<[AtomicU64]>,
    /// The highest version in each set. It outlasts the cells, because a backup may learn of a
    /// client's new assignment before it learns that the old one has expired.
    versions: Box<[AtomicU32]>,
    /// The highest version that earlier primaries have used.
    inherited: AtomicU32,
}

impl Assignments {
    pub fn with_capacity(clients: usize) -> Assignments {
        let sets = clients.div_ceil(KEYS_PER_SET);
        // Writing the zeros would touch every page, which stalls the worker for longer than a peer waits.
        let words = || bytemuck::zeroed_slice_box(sets * WAYS);
        Assignments {
            headers: words(),
            values: words(),
            users: words(),
            versions: bytemuck::zeroed_slice_box(sets),
            inherited: AtomicU32::new(0),
        }
    }

    /// Returns the cell of a key, which is inserted if necessary, or `None` if its set is full.
    pub fn acquire(&self, key: u64, shard: u16) -> Option<Cell> {
        let set = (u64::from(key as u32) * self.versions.len() as u64) >> 32;
        let cells = set as usize * WAYS..(set as usize + 1) * WAYS;
        let tag = (key | HAS_TAG) & TAG_MASK;

        for _ in 0..ATTEMPTS {
            let headers = || cells.clone().map(|index| (index, self.headers[index].load(SeqCst)));
            if let Some((index, header)) = headers().find(|(_, header)| header & !COUNT_MASK == tag)
            {
                if self.swap(index, header, header + 1) {
                    return Some(Cell(index as u32));
                }
                continue;
            }

            let (index, _) = headers().find(|(_, header)| *header == FREE)?;
            if self.insert(index, cells.clone(), tag, shard) {
                return Some(Cell(index as u32));
            }
        }
        None
    }

    fn insert(&self, index: usize, set: Range<usize>, tag: u64, shard: u16) -> bool {
        let reservation = tag | RESERVED | u64::from(shard);
        if !self.swap(index, FREE, reservation) {
            return false;
        }

        let is_unique = set.filter(|&other| other != index).all(|other| {
            let header = self.headers[other].load(SeqCst);
            header & TAG_MASK != tag || header & RESERVED != 0 && self.swap(other, header, FREE)
        });
        self.swap(index, reservation, if is_unique { tag | 1 } else { FREE }) && is_unique
    }

    fn swap(&self, index: usize, old: u64, new: u64) -> bool {
        self.headers[index].compare_exchange(old, new, SeqCst, SeqCst).is_ok()
    }

    pub fn release(&self, cell: Cell) {
        let header = &self.headers[cell.index()];
        let is_last = |header: u64| header & COUNT_MASK == 1;
        let decrement = |old| Some(if is_last(old) { ERASING } else { old - 1 });

        if header.fetch_update(SeqCst, SeqCst, decrement).is_ok_and(is_last) {
            self.values[cell.index()].store(0, SeqCst);
            self.users[cell.index()].store(0, SeqCst);
            header.store(FREE, SeqCst);
        }
    }

    pub fn get(&self, cell: Cell) -> Assignment {
        Assignment::from_bits(self.values[cell.index()].load(SeqCst))
    }

    /// Assigns `backend`. Returns `None` if another worker has replaced the assignment that was `seen`.
    pub fn assign(&self, cell: Cell, seen: Assignment, backend: u32) -> Option<Assignment> {
        // An earlier primary may remember a later assignment from an entry that has since expired.
        // An inherited one therefore gets a new version even if its backend stays.
        let inherited = self.inherited.load(SeqCst);
        if seen.backend == backend && seen.version > inherited {
            return Some(seen);
        }

        let highest = &self.versions[cell.index() / WAYS];
        let version = highest.load(SeqCst).max(inherited).saturating_add(1);
        highest.fetch_max(version, SeqCst);

        let new = Assignment { version, backend };
        let value = &self.values[cell.index()];
        value.compare_exchange(seen.bits(), new.bits(), SeqCst, SeqCst).ok().map(|_| new)
    }

    /// Adopts an assignment from a log or a snapshot, unless the cell has a later one.
    pub fn merge(&self, cell: Cell, assignment: Assignment) {
        if assignment > self.get(cell) {
            self.versions[cell.index() / WAYS].fetch_max(assignment.version, SeqCst);
            self.values[cell.index()].fetch_max(assignment.bits(), SeqCst);
        }
    }

    /// Adds or removes a shard in which the client is connected to `backend`. Only the assigned backend is counted.
    pub fn count_user(&self, cell: Cell, backend: u32, adds: bool) {
        let count = |word: u64| match (users_of(word, backend), adds) {
            (0, false) => None,
            (0, true) => {
                (self.get(cell).backend == backend).then_some(u64::from(backend) << 32 | 1)
            }
            (_, false) => Some(word - 1),
            (_, true) => Some(word + 1),
        };
        let _unchanged = self.users[cell.index()].fetch_update(SeqCst, SeqCst, count);
    }

    pub fn has_user(&self, cell: Cell, backend: u32) -> bool {
        users_of(self.users[cell.index()].load(SeqCst), backend) > 0
    }

    /// Makes all further assignments later than `version`.
    pub fn inherit(&self, version: u32) {
        self.inherited.fetch_max(version, SeqCst);
    }
}

fn users_of(word: u64, backend: u32) -> u32 {
    if word >> 32 == u64::from(backend) { word as u32 } else { 0 }
}

impl std::fmt::Debug for Assignments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Assignments").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> u64 {
        number << 40
    }

    #[test]
    fn new_table_touches_no_page() {
        let page_faults = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            stat.rsplit_once(") ").unwrap().1.split(' ').nth(7).unwrap().parse::<u64>().unwrap()
        };
        let before = page_faults();
        let _table = std::hint::black_box(Assignments::with_capacity(2 << 20));
        assert!(page_faults() - before < 1_000, "the table has 32,768 pages");
    }

    #[test]
    fn assignment_lasts_until_the_last_reference_is_released() {
        let table = Assignments::with_capacity(1);
        let [first, second] = [0, 1].map(|shard| table.acquire(key(1), shard).unwrap());
        let old = table.assign(first, Assignment::default(), 7).unwrap();
        assert_eq!(table.assign(second, Assignment::default(), 8), None);

        table.release(first);
        assert_eq!(table.get(second), old);

        table.release(second);
        let cell = table.acquire(key(1), 0).unwrap();
        assert!(table.assign(cell, Assignment::default(), 3).unwrap() > old);
    }

    #[test]
    fn new_primary_supersedes_the_versions_of_earlier_ones() {
        let table = Assignments::with_capacity(1);
        let cell = table.acquire(key(1), 0).unwrap();
        table.merge(cell, Assignment { version: 5, backend: 1 });
        table.merge(cell, Assignment { version: 4, backend: 2 });
        assert_eq!(table.get(cell).backend, 1);

        table.inherit(9);
        assert_eq!(table.assign(cell, table.get(cell), 1).unwrap().version, 10);
    }

    #[test]
    fn full_set_refuses_only_new_keys() {
        let table = Assignments::with_capacity(1);
        assert!((0..WAYS as u64).all(|number| table.acquire(key(number), 0).is_some()));
        assert_eq!(table.acquire(key(99), 0), None);
        assert!(table.acquire(key(3), 1).is_some());
    }

    #[test]
    fn concurrent_threads_always_share_a_cell() {
        let table = &Assignments::with_capacity(1);
        std::thread::scope(|scope| {
            for shard in 0..4 {
                scope.spawn(move || {
                    for key in (0..50_000).map(|round| key(round % 3)) {
                        let Some(cell) = table.acquire(key, shard) else { continue };
                        let headers = table.headers.iter().map(|header| header.load(SeqCst));
                        let copies = headers.filter(|header| header & !COUNT_MASK == key | HAS_TAG);
                        assert_eq!(copies.count(), 1);
                        table.release(cell);
                    }
                });
            }
        });
        assert!(table.headers.iter().all(|header| header.load(SeqCst) == FREE));
    }
}
