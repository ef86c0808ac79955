//! Pools with a single writer, in which all clients use the same backend.
//!
//! Each shard's writer is replicated state. A change takes three steps:
//!
//! 1. Shard 0 chooses the writer, and *proposes* it in the ledger.
//! 2. Every shard logs the proposed writer, which resets its connections to all other backends.
//! 3. Once those RSTs have left the gate, so that no takeover can revive the connections, the shard *votes*.
//!
//! A backend gets clients only while it has the votes of all shards, and is in the record of decisions. Until then,
//! clients are queued.

use super::member::Member;
use super::selection::PoolUpdate;
use crate::addr::{Addr, Endpoint};
use crate::connections::Slots;
use crate::group::{Group, View};
use crate::ledger::{Ledger, Share, key};
use crate::pool::{Choice, Pool};
use crate::settings::Balance;
use crate::snapshot::{Reader, SnapshotError, Writer};
use crate::tcp::State;
use crate::tcp::tcb::TcbFlags;

#[derive(Debug)]
pub(super) struct Election {
    pool: usize,
    proposal: Share,
    vote: Share,
    /// One if the shard has sent a client to the writer.
    used: Share,
    /// The log position by which the shard had reset its connections to other backends.
    cleared_at: Option<u64>,
    /// The ledger's version when the writer was last reviewed, or `None` if another review is due.
    reviewed_at: Option<u64>,
}

fn proposal_key(shard: &View<'_>, pool: usize, writer: Option<Endpoint>) -> u64 {
    key(shard.config, ("proposal", &shard.config.pools[pool].name, writer))
}

impl Election {
    /// Returns the election of the shard's current writer. A pool that a reload has removed keeps its last writer,
    /// because the other shards may no longer have the pool.
    pub fn new(shard: &View<'_>, pool: usize) -> Option<Election> {
        shard.files.configured_pools(shard.config).get(pool).filter(|it| it.has_single_writer())?;
        let proposal = proposal_key(shard, pool, shard.pools[pool].writer);
        Some(Election {
            pool,
            proposal: Share::new(proposal),
            vote: Share::new(key(shard.config, ("vote", proposal))),
            // The shards apply a reload one after another, so this key must survive a rename of the pool.
            used: Share::new(key(shard.config, ("used", shard.pools[pool].writer))),
            cleared_at: None,
            reviewed_at: None,
        })
    }

    pub fn shares(&mut self) -> [&mut Share; 3] {
        [&mut self.proposal, &mut self.vote, &mut self.used]
    }

    /// Returns the backend that should be the writer, or `None` if the current one stays.
    fn review(
        &mut self,
        shard: &View<'_>,
        ledger: &Ledger,
        is_healthy: impl Fn(u16, u16) -> bool,
    ) -> Option<Endpoint> {
        let (pool, config) = (&shard.pools[self.pool], &shard.config.pools[self.pool]);
        if shard.index > 0 {
            let mut all =
                (0..config.backends.len()).filter_map(|index| pool.endpoint(config, index));
            return all.find(|it| ledger.counts.get(proposal_key(shard, self.pool, Some(*it))) > 0);
        }
        if self.proposal.set(&ledger.counts, 1) {
            ledger.notify();
        }
        // An unused writer gives way, or else the timing of health checks and DNS responses would decide.
        let in_use = pool.usable_writer(config).filter(|_| ledger.counts.get(self.used.key) > 0);
        if let Some(writer) = in_use {
            let fails_back = config.balance == Balance::SingleWriter { failback: true };
            let first = pool.first_in_rotation().filter(|first| fails_back && *first != writer)?;
            // A new backend counts as up before its first check, which is no reason to reset the writer's clients.
            if !is_healthy(self.pool as u16, first) {
                self.reviewed_at = None;
                return None;
            }
        }
        pool.first_eligible(config)
    }

    /// Returns whether the shard has a writer and no connection to another backend, but has not voted.
    fn is_cleared(&self, shard: &View<'_>) -> bool {
        let update = PoolUpdate::new(self.pool as u16, shard.pools[self.pool].writer);
        self.vote.count == 0
            && update.writer.is_some()
            && !shard.slots.live().any(|(id, _)| update.displaces_leg(shard.slots, id))
    }
}

impl PoolUpdate {
    /// Also applies to a leg whose client is gone, because it may still be delivering data.
    pub(crate) fn displaces_leg(&self, slots: &Slots, id: u32) -> bool {
        let open =
            slots.tcb(id).filter(|tcb| tcb.has(TcbFlags::ACTIVE) && tcb.state != State::TimeWait);
        let pool = slots.relay(id).and_then(|relay| relay.pool());
        open.zip(pool).is_some_and(|(tcb, pool)| self.displaces(pool, tcb.flow.remote))
    }

    /// Returns whether this update ends the connections to `backend` in `pool`.
    pub(crate) fn displaces(&self, pool: usize, backend: Endpoint) -> bool {
        let differs = |writer: Endpoint| {
            writer.addr != backend.addr || ![0, backend.port].contains(&writer.port)
        };
        pool == usize::from(self.pool) && self.writer.is_some_and(differs)
    }
}

impl Member {
    fn election(&mut self, pool: usize) -> Option<&mut Election> {
        let index = self.elections.binary_search_by_key(&pool, |election| election.pool).ok()?;
        Some(&mut self.elections[index])
    }

    pub fn publish_election(&mut self, shard: &View<'_>, pool: usize) {
        if let Ok(index) = self.elections.binary_search_by_key(&pool, |election| election.pool) {
            let election = &mut self.elections[index];
            election.used.set(&self.ledger.counts, shard.pools[pool].has_used_writer.into());
            election.reviewed_at = None;
        }
    }

    /// Returns the only possible choice in a pool with a single writer, and `None` in any other pool.
    pub fn writer_choice(&mut self, shard: &View<'_>, index: usize) -> Option<Choice> {
        if !shard.config.pools[index].has_single_writer() {
            return None;
        }
        let (pool, config) = (&shard.pools[index], &shard.config.pools[index]);
        let vote = self.election(index).map(|election| election.vote.key);
        let is_unanimous =
            vote.is_none_or(|key| self.ledger.counts.get(key) == shard.config.shards.into());
        Some(match pool.usable_writer(config) {
            Some(writer) if is_unanimous && !pool.is_unrecorded => Choice::Backend(writer),
            _ if pool.first_eligible(config).is_some() => Choice::Full,
            _ => Choice::Unavailable,
        })
    }

    pub fn next_writer(
        &mut self,
        shard: &View<'_>,
        is_healthy: impl Fn(u16, u16) -> bool,
    ) -> Option<PoolUpdate> {
        let version = Some(self.ledger.version());
        self.elections.iter_mut().filter(|it| it.reviewed_at != version).find_map(|election| {
            election.reviewed_at = version;
            let writer = Some(election.review(shard, &self.ledger, &is_healthy)?);
            (writer != shard.pools[election.pool].writer)
                .then(|| PoolUpdate::new(election.pool as u16, writer))
        })
    }
}

impl Group {
    pub fn confirm_writers(&mut self, shard: &View<'_>, logged: u64, sent: u64) -> bool {
        let Some(member) = &mut self.member else { return false };
        let mut has_progressed = false;
        for election in &mut member.elections {
            if election.cleared_at.take_if(|position| *position <= sent).is_some() {
                has_progressed |= election.vote.set(&member.ledger.counts, 1);
                member.ledger.notify();
            } else if election.cleared_at.is_none() && election.is_cleared(shard) {
                (election.cleared_at, has_progressed) = (Some(logged), true);
            }
        }
        has_progressed
    }

    /// Withdraws the shard's vote after the writer of `pool` has changed.
    pub fn restart_election(&mut self, shard: &View<'_>, pool: usize) {
        if let Some((new, member)) = Election::new(shard, pool).zip(self.member.as_mut())
            && let Some(mut old) = member.election(pool).map(|old| std::mem::replace(old, new))
        {
            old.shares().into_iter().for_each(|share| _ = share.set(&member.ledger.counts, 0));
        }
    }
}

pub(crate) fn save_writers(pools: &[Pool], out: &mut Writer<'_>) {
    for (pool, writer) in (0..).zip(pools).filter_map(|(index, pool)| Some((index, pool.writer?))) {
        out.u16(pool);
        out.raw(&writer.addr.octets());
        out.u16(writer.port);
        out.bool(pools[usize::from(pool)].has_used_writer);
    }
}

pub(crate) fn restore_writers(
    pools: &mut [Pool],
    input: &mut Reader<'_>,
) -> Result<(), SnapshotError> {
    while input.remaining() > 0 {
        let index = input.u16("pool of a writer")?;
        let pool = pools.get_mut(usize::from(index));
        let pool = pool.ok_or_else(|| input.invalid("pool of a writer", index.into()))?;
        let addr = Addr::from_octets(input.array("writer address")?);
        pool.writer = Some(Endpoint { addr, port: input.u16("writer port")? });
        pool.has_used_writer = input.bool("use of a writer")?;
    }
    Ok(())
}
