//! How a client got its backend. No decision depends on it, but it is replicated for the next primary's log.

use super::ConnectionRecord;
use crate::snapshot::{Reader, Snapshot, SnapshotError, Writer};

/// The default describes a client whose first backend accepted it at once. Snapshots omit those.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Setup {
    /// The connection's age when its current wait began, in the queue or for a backend's response.
    waits_since_ms: u32,
    queue_ms: u32,
    connect_ms: u32,
    retries: u16,
    /// Whether the last backend has yet to accept.
    pub is_connecting: bool,
}

impl Setup {
    pub fn join_queue(&mut self, age_ms: u32) {
        self.waits_since_ms = age_ms;
    }

    pub fn leave_queue(&mut self, age_ms: u32) {
        let waited_ms = age_ms.saturating_sub(std::mem::take(&mut self.waits_since_ms));
        self.queue_ms = self.queue_ms.saturating_add(waited_ms);
    }

    #[inline]
    pub fn begin_attempt(&mut self, age_ms: u32, is_retry: bool) {
        self.waits_since_ms = age_ms;
        self.retries = self.retries.saturating_add(is_retry.into());
        (self.connect_ms, self.is_connecting) = (0, true);
    }

    /// Returns how long the current attempt has lasted when the connection's age is `age_us`.
    #[inline]
    pub fn attempt_us(&self, age_us: u64) -> u64 {
        age_us.saturating_sub(u64::from(self.waits_since_ms) * 1000)
    }

    pub fn set_connect_time(&mut self, time_us: u64) {
        self.connect_ms = milliseconds(time_us);
    }

    #[inline]
    pub fn complete(&mut self) {
        (self.waits_since_ms, self.is_connecting) = (0, false);
    }

    /// Adds the times and attempts to an entry that already has its duration and its backend's flow.
    pub fn describe(&self, record: &mut ConnectionRecord) {
        let has_tried = record.backend_flow.is_some() || record.backend.is_some();
        record.attempts = u32::from(self.retries) + u32::from(has_tried);
        record.queue_ms = self.queue_ms;
        record.connect_ms = (has_tried && !self.is_connecting).then_some(self.connect_ms);
        if record.connect_ms.is_none() && record.coverage.is_none() {
            record.waited_ms = milliseconds(record.lasted_us);
        }
    }

    /// Saves the entries that differ from the default, with their IDs.
    pub fn save_all(all: impl Iterator<Item = (u32, Setup)>, out: &mut Writer<'_>) {
        for (id, setup) in all.filter(|(_, setup)| *setup != Setup::default()) {
            out.u32(id);
            setup.save(out);
        }
    }

    /// Passes each entry of a section to `store`, which returns `None` if the ID is invalid.
    pub fn restore_all(
        section: &[u8],
        mut store: impl FnMut(u32, Setup) -> Option<()>,
    ) -> Result<(), SnapshotError> {
        let input = &mut Reader::new(section);
        while input.remaining() > 0 {
            let id = input.u32(WHAT)?;
            store(id, Setup::restore(input)?).ok_or_else(|| input.invalid(WHAT, id.into()))?;
        }
        Ok(())
    }
}

const WHAT: &str = "connection setup";

impl Snapshot for Setup {
    fn save(&self, out: &mut Writer<'_>) {
        for time_ms in [self.waits_since_ms, self.queue_ms, self.connect_ms] {
            out.u32(time_ms);
        }
        out.u16(self.retries);
        out.bool(self.is_connecting);
    }

    fn restore(input: &mut Reader<'_>) -> Result<Setup, SnapshotError> {
        Ok(Setup {
            waits_since_ms: input.u32(WHAT)?,
            queue_ms: input.u32(WHAT)?,
            connect_ms: input.u32(WHAT)?,
            retries: input.u16(WHAT)?,
            is_connecting: input.bool(WHAT)?,
        })
    }
}

#[inline]
pub(crate) fn milliseconds(time_us: u64) -> u32 {
    (time_us / 1000).try_into().unwrap_or(u32::MAX)
}
