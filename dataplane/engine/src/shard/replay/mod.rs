//! Replay: a relay that changes its server in mid-connection.
//!
//! A *covered* client has a `journal` of its unanswered requests, and knows the `version` of the
//! current response. When its backend is lost, another one gets the journal. It sends only the rest
//! if it can. Otherwise its response is dropped up to the same point, and the client gets the rest
//! only if the hashes are equal (`delivery`).
//!
//! Whatever is not understood or does not fit makes the relay an ordinary one for good. That must
//! never happen while a new server is behind the client: then the connection ends instead.
//!
//! `transfer` moves the bytes, and `changing` decides when a server is lost and what follows.

mod body;
mod cause;
mod delivery;
mod failover;
mod hash;
mod head;
mod journal;
mod table;
mod transfer;
mod version;

use std::sync::Arc;

pub use cause::ReplayCause;
pub(super) use table::Replays;

use super::{ConnectionId, Shard};
use crate::config::{PoolConfig, PoolOptions};
use crate::service::relay::{Relay, Side};

/// What replay does, or did, for a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Coverage {
    /// It would survive the loss of its server.
    #[default]
    Covered,
    /// It has survived that, and is still covered.
    Replayed,
    /// It is an ordinary relay now, or no other server went on.
    Uncovered,
    /// Another server's answer differed, so it was ended.
    Diverged,
}

impl Coverage {
    /// All values, in the order of their numbers.
    pub const ALL: [Coverage; 4] =
        [Coverage::Covered, Coverage::Replayed, Coverage::Uncovered, Coverage::Diverged];

    /// Its name in listings and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Coverage::Covered => "covered",
            Coverage::Replayed => "replayed",
            Coverage::Uncovered => "uncovered",
            Coverage::Diverged => "diverged",
        }
    }
}

impl Shard {
    /// What replay does for a relay's client. `None` if it began without replay, or has not been
    /// given a server yet.
    #[must_use]
    pub fn coverage(&self, client: ConnectionId) -> Option<Coverage> {
        self.replays.coverage(client.0)
    }

    /// Why a relay's client is uncovered or diverged.
    #[must_use]
    pub fn replay_cause(&self, client: ConnectionId) -> Option<ReplayCause> {
        self.replays.cause(client.0)
    }

    /// How many of a pool's clients each cause has affected, for those that have occurred.
    pub fn replay_causes(&self, pool: u16) -> impl Iterator<Item = (ReplayCause, u64)> {
        let counts =
            self.pools.get(usize::from(pool)).into_iter().flat_map(|pool| pool.replay_causes);
        ReplayCause::ALL.iter().copied().zip(counts).filter(|(_, count)| *count > 0)
    }

    /// Sets the options of the pools, in the order of the configuration. A pool without an entry has the defaults.
    ///
    /// All replicas must have the same: call it for a new or restored shard, and before each [`reload`](Self::reload).
    pub fn set_pool_options(&mut self, options: Arc<[PoolOptions]>) {
        self.replays.options = options;
    }

    /// The options that were last set.
    #[must_use]
    pub fn pool_options(&self) -> &Arc<[PoolOptions]> {
        &self.replays.options
    }

    fn options_of(&self, client: u32) -> PoolOptions {
        let pool = self.slots.relay(client).and_then(Relay::pool);
        pool.and_then(|pool| self.replays.options.get(pool).copied()).unwrap_or_default()
    }

    /// Begins a client's journal, or queues it on a new backend leg. Returns the queued bytes, or `None` if memory is short.
    pub(super) fn queue_journal(
        &mut self,
        client: u32,
        backend: u32,
        pool: &PoolConfig,
    ) -> Option<u64> {
        if let (Some(covered), Some(tcb)) =
            (self.replays.covered(client), self.slots.tcb_mut(backend))
        {
            self.shared.buffers.blocks.bill(tcb.service);
            let before = tcb.send.len();
            let fits =
                covered.journal.replay(&mut tcb.send, &mut self.shared.buffers, covered.scratch);
            return fits.then(|| tcb.send.len() - before);
        }
        if !pool.replay.is_off() && self.replays.coverage(client).is_none() {
            self.replays.begin(client, pool.replay);
            self.set_coverage(client, Coverage::Covered);
        }
        Some(0)
    }

    /// After a reload, wakes the clients whose pool no longer wants their journal.
    pub(super) fn review_journals(&mut self) {
        self.replays.reserve(&self.config);
        for id in 0..self.slots.all().len() as u32 {
            if self.replays.covers(id) && self.journal_limit(id).is_none() {
                self.enqueue(id);
            }
        }
    }

    /// Client and server of the relay that has this leg, if it is covered.
    fn covered_legs(&self, id: u32) -> Option<(u32, u32)> {
        let relay = self.slots.relay(id)?;
        let other = relay.other()?;
        let (client, backend) = if relay.side == Side::Backend { (other, id) } else { (id, other) };
        self.replays.covers(client).then_some((client, backend))
    }

    /// Bytes that a journal may hold. `None` if a reload has changed the pool's `replay`.
    fn journal_limit(&self, client: u32) -> Option<usize> {
        let pool = self.config.pools.get(self.slots.relay(client)?.pool()?)?;
        let wanted = pool.replay == self.replays.journal(client)?.protocol();
        wanted.then_some(pool.replay_kib as usize * 1024)
    }

    /// Makes the relay an ordinary one, or records its failure.
    fn end_coverage(&mut self, client: u32, coverage: Coverage, cause: ReplayCause) {
        let Some(covered) = self.replays.covered(client) else { return };
        covered.status.cause = Some(cause);
        let pool = self.slots.relay(client).and_then(Relay::pool);
        if let Some(pool) = pool.and_then(|pool| self.pools.get_mut(pool)) {
            pool.replay_causes[cause as usize] += 1;
        }
        self.set_coverage(client, coverage);
        self.drop_journal(client);
    }

    /// Records and counts what has happened to a covered client.
    fn set_coverage(&mut self, client: u32, coverage: Coverage) {
        let Some(covered) = self.replays.covered(client) else { return };
        (covered.status.coverage, covered.status.failing_over) = (coverage, false);
        let pool = self.slots.relay(client).and_then(Relay::pool);
        if let Some(pool) = pool.and_then(|pool| self.pools.get_mut(pool)) {
            let counts = &mut pool.counts.replay;
            *match coverage {
                Coverage::Covered => &mut counts.covered,
                Coverage::Replayed => &mut counts.replayed,
                Coverage::Uncovered => &mut counts.uncovered,
                Coverage::Diverged => &mut counts.diverged,
            } += 1;
        }
    }

    /// Makes the relay an ordinary one.
    fn drop_journal(&mut self, client: u32) {
        let Some(tcb) = self.slots.tcb(client) else { return };
        self.shared.buffers.blocks.bill(tcb.service);
        self.replays.release(client, &mut self.shared.buffers.blocks);
        self.replays.fold_into(client, &mut self.shared.digest);
    }
}
