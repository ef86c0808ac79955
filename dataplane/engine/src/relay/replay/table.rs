//! The replay state of a shard's clients, by slot.

use super::journal::Journal;
use super::standby::Standbys;
use super::work::Work;
use super::{Coverage, ReplayCause, head};
use crate::buffer::{BufferUsage, Pool};
use crate::connections::Slots;
use crate::digest::Digest;
use crate::settings::{Replay, Settings};
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::tcp::tcb::TcbFlags;
use crate::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Replays {
    entries: Vec<Option<Entry>>,
    scratch: Vec<u8>,
    pub standbys: Standbys,
    pub(super) work: Work,
    was_used: bool,
}

#[derive(Debug)]
struct Entry {
    status: Status,
    /// `None` once the relay has become an ordinary relay.
    journal: Option<Journal>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Status {
    pub coverage: Coverage,
    /// Number of backends lost since new data was last forwarded to the client.
    pub losses: u8,
    /// Number of probes that the backend has not acknowledged.
    pub probes: u8,
    /// Whether a backend was lost and the failover has not been counted as a replay yet.
    pub failing_over: bool,
    /// Whether the current backend's response differs from what the client received, or cannot be parsed.
    pub differs: bool,
    /// The reason why the client lost coverage or diverged. During a failover, the reason why a backend's response was
    /// rejected.
    pub cause: Option<ReplayCause>,
    /// The time when the current backend began to resend data that the client already has.
    pub skipping_since: Option<Instant>,
    /// Whether the client has no backend, and needs none until its next request or until its send queue drains.
    pub parked: bool,
    /// How long the client waited for its first backend. Set when that backend is lost.
    pub waited_ms: Option<u32>,
}

/// Mutable access to the replay state of a client that has a journal.
pub(super) struct Covered<'a> {
    pub status: &'a mut Status,
    pub journal: &'a mut Journal,
    pub scratch: &'a mut [u8],
    pub work: &'a mut Work,
}

impl Replays {
    /// Reserves memory if replay or a standby is in use.
    pub fn reserve(&mut self, config: &Settings) {
        if !self.entries.is_empty() || config.pools.iter().any(|pool| pool.replay().is_some()) {
            self.entries.reserve_exact(config.max_connections as usize - self.entries.len());
            self.scratch.resize(head::MAX_BYTES, 0);
        }
        if !self.standbys.is_empty() || config.pools.iter().any(|pool| pool.standby().is_some()) {
            self.set_used();
            self.standbys.reserve(config.max_connections as usize);
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<Option<Entry>>()
            + self.scratch.len()
            + self.standbys.memory_bytes()
    }

    /// Returns false only if no connection has replay or standby state. Use only as an optimization, since replicas may
    /// disagree on it.
    #[inline(always)]
    pub fn was_used(&self) -> bool {
        self.was_used
    }

    pub(super) fn set_used(&mut self) {
        self.was_used = true;
    }

    #[inline]
    pub fn covers(&self, client: u32) -> bool {
        self.journal(client).is_some()
    }

    /// Returns whether the client has lost a backend that has not been replaced yet.
    #[inline]
    pub fn is_failing_over(&self, client: u32) -> bool {
        self.entry(client).is_some_and(|entry| entry.status.failing_over)
    }

    pub fn coverage(&self, client: u32) -> Option<Coverage> {
        Some(self.entry(client)?.status.coverage)
    }

    pub fn cause(&self, client: u32) -> Option<ReplayCause> {
        let status = self.entry(client)?.status;
        status.cause.filter(|_| matches!(status.coverage, Coverage::Uncovered | Coverage::Diverged))
    }

    /// Returns how long a client waited for its first backend, if that backend has been lost.
    pub fn waited_ms(&self, client: u32) -> Option<u32> {
        self.entry(client)?.status.waited_ms
    }

    #[inline]
    fn entry(&self, client: u32) -> Option<&Entry> {
        self.entries.get(client as usize)?.as_ref()
    }

    fn live(&self) -> impl Iterator<Item = (u32, &Entry)> {
        (0..).zip(&self.entries).filter_map(|(id, entry)| Some((id, entry.as_ref()?)))
    }

    #[inline]
    pub(super) fn journal(&self, client: u32) -> Option<&Journal> {
        self.entry(client)?.journal.as_ref()
    }

    pub(super) fn covered(&mut self, client: u32) -> Option<Covered<'_>> {
        let Entry { status, journal } = self.entries.get_mut(client as usize)?.as_mut()?;
        Some(Covered {
            status,
            journal: journal.as_mut()?,
            scratch: &mut self.scratch,
            work: &mut self.work,
        })
    }

    pub(super) fn begin(&mut self, client: u32, protocol: Replay) {
        // This allocates only in a restored shard whose last replay pool was changed by a reload.
        self.scratch.resize(head::MAX_BYTES, 0);
        self.put(
            client,
            Entry { status: Status::default(), journal: Some(Journal::new(protocol)) },
        );
    }

    fn put(&mut self, client: u32, entry: Entry) {
        self.set_used();
        self.entries.resize_with(self.entries.len().max(client as usize + 1), || None);
        self.entries[client as usize] = Some(entry);
    }

    /// Frees a client's journal. The caller must have selected the service's memory account in `pool`.
    pub(super) fn release(&mut self, client: u32, pool: &mut Pool) {
        if let Some(Some(entry)) = self.entries.get_mut(client as usize) {
            entry.journal.take().into_iter().for_each(|journal| journal.release(pool));
        }
    }

    /// Removes a connection's entry. The caller must have selected the service's memory account in `pool`.
    #[inline]
    pub fn remove(&mut self, id: u32, pool: &mut Pool) {
        if self.entry(id).is_some() {
            self.release(id, pool);
            self.entries[id as usize] = None;
        }
    }

    pub(super) fn fold_into(&self, client: u32, digest: &mut Digest) {
        let Some(Entry { status, journal }) = self.entry(client) else { return };
        digest.fold_bytes(&status.bytes());
        journal.iter().for_each(|journal| journal.fold_into(digest));
    }

    /// Adds the blocks of a connection's journal or mirror to `held`.
    pub fn count(&self, id: u32, pool: &Pool, held: &mut BufferUsage) {
        self.journal(id).into_iter().for_each(|journal| journal.requests().count(pool, held));
        self.standbys.count(id, pool, held);
    }

    pub fn check(&self, slots: &Slots) -> Result<(), &'static str> {
        self.standbys.check(slots)?;
        self.live().try_for_each(|(id, Entry { status, journal })| {
            let is_client = slots.relay(id).is_some() && !slots.has(id, TcbFlags::ACTIVE);
            ensure(is_client, "replay journal owner")?;
            let covered = matches!(status.coverage, Coverage::Covered | Coverage::Replayed);
            ensure(journal.iter().all(|journal| covered && journal.is_valid()), "replay journal")
        })
    }

    pub fn save_ids(&self, out: &mut Writer<'_>) {
        out.u32(self.live().count() as u32);
        self.live().for_each(|(id, _)| out.u32(id));
    }

    pub fn save_entry(&self, id: u32, pool: &Pool, out: &mut Writer<'_>) {
        let Some(Entry { status, journal }) = self.entry(id) else { return };
        out.raw(&status.bytes());
        out.bool(status.waited_ms.is_some());
        status.waited_ms.into_iter().for_each(|ms| out.u32(ms));
        out.bool(status.cause.is_some());
        status.cause.into_iter().for_each(|cause| out.u8(cause as u8));
        out.option_u64(status.skipping_since.map(Instant::as_micros));
        out.bool(journal.is_some());
        journal.iter().for_each(|journal| journal.save(pool, out));
    }

    /// Restores an entry, after the connections.
    pub fn restore_entry(
        &mut self,
        id: u32,
        slots: &Slots,
        pool: &mut Pool,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        let what = "client replay state";
        pool.charge_to(slots.tcb(id).ok_or_else(|| input.invalid(what, id.into()))?.service);
        let mut status = Status {
            coverage: input.one_of(&Coverage::ALL, what)?,
            losses: input.u8(what)?,
            probes: input.u8(what)?,
            failing_over: input.bool(what)?,
            differs: input.bool(what)?,
            parked: input.bool(what)?,
            waited_ms: input.bool(what)?.then(|| input.u32(what)).transpose()?,
            ..Status::default()
        };
        status.cause =
            input.bool(what)?.then(|| input.one_of(ReplayCause::ALL, what)).transpose()?;
        status.skipping_since = input.option_u64(what)?.map(Instant::from_micros);
        let journal = input.bool(what)?.then(|| Journal::restore(pool, input)).transpose()?;
        self.put(id, Entry { status, journal });
        Ok(())
    }
}

impl Status {
    fn bytes(&self) -> [u8; 6] {
        let Status { coverage, losses, probes, failing_over, differs, parked, .. } = *self;
        [coverage as u8, losses, probes, failing_over.into(), differs.into(), parked.into()]
    }
}
