//! Makes a backend command part of a group's record of decisions, before it is acknowledged.

use std::{
    thread,
    time::{Duration, Instant},
};

use admin::{RequestError, Unavailable};
use controlplane::decisions::Progress;
use engine::{pool::BackendCounts, shard::Staleness};
use worker::Query;

use super::{Sources, send_query};

/// Longer than the nodes wait for a peer's disk, and shorter than the client's timeout.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Sources {
    /// Declares that a backend has the current data, if its pool is held. Returns false if this node is not the primary.
    pub(super) fn end_hold(
        &self,
        group: usize,
        pool: &str,
        indices: (u16, u16),
    ) -> Result<bool, RequestError> {
        if !send_query(&self.workers_of(group)[0], |reply| Query::Choose(indices, reply))? {
            return Ok(false);
        }

        let is_free = |progress: &Progress| progress.held_pools.iter().all(|held| held != pool);
        match is_free(&self.await_record(group, is_free)?) {
            true => Ok(true),
            false => Err(RequestError::Conflict(format!(
                "pool {pool} is still held; check that the backend has an address, and repeat the command"
            ))),
        }
    }

    /// Records a backend's `weight`, and waits until that and at least `staleness` are on the disks of all nodes in sync.
    pub(super) fn record_command(
        &self,
        group: usize,
        (pool, backend): (u16, u16),
        weight: u16,
        staleness: Staleness,
    ) -> Result<(), RequestError> {
        let summaries = self.summaries_of(group)?;
        let shard = summaries.iter().flat_map(|summary| &summary.shards).next();
        let counts =
            shard.and_then(|shard| shard.pools.get(usize::from(pool))?.1.get(usize::from(backend)));
        let loaded = self.active_config(&summaries);
        let settings = loaded.config.cluster.pools.get(usize::from(pool));
        let Some((settings, counts)) = settings.zip(counts) else {
            return Err(RequestError::Conflict(
                "a reload has changed the pool; repeat the command".into(),
            ));
        };

        if let Some(command) =
            worker::command_for(settings, backend, &BackendCounts { weight, ..*counts })
        {
            self.control(move |control, _| control.node.give(group, command))?;
        }

        let address = settings.backends[usize::from(backend)].endpoint.into();
        let is_stored = |progress: &Progress| {
            let mark = progress.record.writers.marks.get(&address).copied().unwrap_or_default();
            progress.is_written && progress.is_shared && Staleness::from_bits(mark) >= staleness
        };
        let progress = self.await_record(group, is_stored)?;
        if is_stored(&progress) {
            return Ok(());
        }

        let cause = match progress.is_written {
            true => "a backup has not stored it; see `holdfast status`",
            false => "the primary cannot store it; see its log, repair its disk",
        };
        Err(RequestError::Conflict(format!(
            "the command is in effect, but a restart may undo it, because {cause}, and repeat the command"
        )))
    }

    /// Returns the progress of a group's record once it `is_done`, or at the timeout.
    fn await_record(
        &self,
        group: usize,
        is_done: impl Fn(&Progress) -> bool,
    ) -> Result<Progress, Unavailable> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let progress =
                self.control(move |control, now_us| control.node.decisions(now_us, group))?;
            if is_done(&progress) || Instant::now() > deadline {
                return Ok(progress);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
