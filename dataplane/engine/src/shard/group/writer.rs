//! Pools with a single writer, in which all clients use the same backend.
//!
//! Each shard's writer is replicated state. A change takes three steps:
//!
//! 1. Shard 0 chooses the writer, and *proposes* it in the ledger.
//! 2. Every shard logs the proposed writer, which resets its connections to all other backends.
//! 3. Once those RSTs have left the gate, so that no takeover can revive the connections, the shard *votes*.
//!
//! A backend gets clients only while it has the votes of all shards. Until then, clients are queued.

use super::member::Member;
use super::selection::PoolUpdate;
use crate::addr::{Addr, Endpoint};
use crate::ledger::{Ledger, Share, key};
use crate::pool::Choice;
use crate::settings::Balance;
use crate::shard::Shard;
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
    /// The ledger's version when the writer was last reviewed, or `None` if the pool has changed since.
    reviewed_at: Option<u64>,
}

fn proposal_key(shard: &Shard, pool: usize, writer: Option<Endpoint>) -> u64 {
    key(&shard.config, ("proposal", &shard.config.pools[pool].name, writer))
}

impl Election {
    /// Returns the election of the shard's current writer. A pool that a reload has removed keeps its last writer,
    /// because the other shards may no longer have the pool.
    pub fn new(shard: &Shard, pool: usize) -> Option<Election> {
        shard
            .files
            .configured_pools(&shard.config)
            .get(pool)
            .filter(|it| it.has_single_writer())?;
        let proposal = proposal_key(shard, pool, shard.pools[pool].writer);
        Some(Election {
            pool,
            proposal: Share::new(proposal),
            vote: Share::new(key(&shard.config, ("vote", proposal))),
            used: Share::new(key(&shard.config, ("used", proposal))),
            cleared_at: None,
            reviewed_at: None,
        })
    }

    pub fn shares(&mut self) -> [&mut Share; 3] {
        [&mut self.proposal, &mut self.vote, &mut self.used]
    }

    /// Returns the backend that should be the writer, or `None` if the current one stays.
    fn review(&mut self, shard: &Shard, ledger: &Ledger) -> Option<Endpoint> {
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
        let stays = pool.usable_writer(config).is_some()
            && config.balance != (Balance::SingleWriter { failback: true })
            && ledger.counts.get(self.used.key) > 0;
        pool.first_eligible(config).filter(|_| !stays)
    }

    /// Returns whether the shard has a writer and no connection to another backend, but has not voted.
    fn is_cleared(&self, shard: &Shard) -> bool {
        let update = PoolUpdate::new(self.pool as u16, shard.pools[self.pool].writer);
        self.vote.count == 0
            && update.writer.is_some()
            && !shard.slots.live().any(|(id, _)| shard.is_leg_displaced(id, &update))
    }
}

impl PoolUpdate {
    /// Returns whether this update ends the connections to `backend` in `pool`.
    fn displaces(&self, pool: usize, backend: Endpoint) -> bool {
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

    pub fn publish_election(&mut self, shard: &Shard, pool: usize) {
        if let Ok(index) = self.elections.binary_search_by_key(&pool, |election| election.pool) {
            let election = &mut self.elections[index];
            election.used.set(&self.ledger.counts, shard.pools[pool].has_used_writer.into());
            election.reviewed_at = None;
        }
    }

    /// Returns the only possible choice in a pool with a single writer, and `None` in any other pool.
    pub fn writer_choice(&mut self, shard: &Shard, index: usize) -> Option<Choice> {
        if !shard.config.pools[index].has_single_writer() {
            return None;
        }
        let (pool, config) = (&shard.pools[index], &shard.config.pools[index]);
        let vote = self.election(index).map(|election| election.vote.key);
        let is_unanimous =
            vote.is_none_or(|key| self.ledger.counts.get(key) == shard.config.shards.into());
        Some(match pool.usable_writer(config) {
            Some(writer) if is_unanimous => Choice::Backend(writer),
            _ if pool.first_eligible(config).is_some() => Choice::Full,
            _ => Choice::Unavailable,
        })
    }

    pub fn next_writer(&mut self, shard: &Shard) -> Option<PoolUpdate> {
        let version = Some(self.ledger.version());
        self.elections.iter_mut().filter(|it| it.reviewed_at != version).find_map(|election| {
            election.reviewed_at = version;
            let writer = Some(election.review(shard, &self.ledger)?);
            (writer != shard.pools[election.pool].writer)
                .then(|| PoolUpdate::new(election.pool as u16, writer))
        })
    }
}

impl Shard {
    /// Returns the index of a pool's single writer, if it has one that may receive clients.
    #[must_use]
    pub fn writer_of(&self, pool: u16) -> Option<u16> {
        self.pools.get(usize::from(pool))?.usable_writer(&self.config.pools[usize::from(pool)])
    }

    /// Lets new writers have clients once the old connections are gone. `logged` is a log position that covers all
    /// inputs so far, and the packets of all inputs up to position `sent` have been confirmed and sent. Returns whether
    /// this made progress.
    pub fn confirm_writers(&mut self, logged: u64, sent: u64) -> bool {
        let Some(mut member) = self.group.member.take() else { return false };
        let mut has_progressed = false;
        for election in &mut member.elections {
            if election.cleared_at.take_if(|position| *position <= sent).is_some() {
                has_progressed |= election.vote.set(&member.ledger.counts, 1);
                member.ledger.notify();
            } else if election.cleared_at.is_none() && election.is_cleared(self) {
                (election.cleared_at, has_progressed) = (Some(logged), true);
            }
        }
        self.group.member = Some(member);
        has_progressed
    }

    /// Votes without delay on a new primary, whose state no other node can undo.
    pub(super) fn vote_for_replicated_writers(&mut self) {
        if self.confirm_writers(0, 0) {
            self.confirm_writers(0, 0);
        }
    }

    pub(super) fn change_writer(&mut self, update: &PoolUpdate) {
        let pool = usize::from(update.pool);
        (self.pools[pool].writer, self.pools[pool].has_used_writer) = (update.writer, false);
        if let Some((new, member)) = Election::new(self, pool).zip(self.group.member.as_mut())
            && let Some(mut old) = member.election(pool).map(|old| std::mem::replace(old, new))
        {
            old.shares().into_iter().for_each(|share| _ = share.set(&member.ledger.counts, 0));
        }
        self.end_legs(|shard, id| shard.is_leg_displaced(id, update));
        self.end_forwarded(|shard, id| shard.is_forwarded_displaced(id, update));
    }

    /// Also applies to a leg whose client is gone, because it may still be delivering data.
    fn is_leg_displaced(&self, id: u32, update: &PoolUpdate) -> bool {
        let open = self
            .slots
            .tcb(id)
            .filter(|tcb| tcb.has(TcbFlags::ACTIVE) && tcb.state != State::TimeWait);
        let pool = self.slots.relay(id).and_then(|relay| relay.pool());
        open.zip(pool).is_some_and(|(tcb, pool)| update.displaces(pool, tcb.flow.remote))
    }

    /// Returns whether `update` terminates this forwarded connection.
    #[must_use]
    pub fn is_forwarded_displaced(&self, id: u32, update: &PoolUpdate) -> bool {
        let open = self.forwarded(id).filter(|entry| entry.may_be_open());
        open.is_some_and(|entry| update.displaces(entry.pool.into(), entry.server.remote))
    }

    pub(in crate::shard) fn save_writers(&self, out: &mut Writer<'_>) {
        for (pool, writer) in
            (0..).zip(&self.pools).filter_map(|(index, pool)| Some((index, pool.writer?)))
        {
            out.u16(pool);
            out.raw(&writer.addr.octets());
            out.u16(writer.port);
            out.bool(self.pools[usize::from(pool)].has_used_writer);
        }
    }

    pub(in crate::shard) fn restore_writers(
        &mut self,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        while input.remaining() > 0 {
            let index = input.u16("pool of a writer")?;
            let pool = self.pools.get_mut(usize::from(index));
            let pool = pool.ok_or_else(|| input.invalid("pool of a writer", index.into()))?;
            let addr = Addr::from_octets(input.array("writer address")?);
            pool.writer = Some(Endpoint { addr, port: input.u16("writer port")? });
            pool.has_used_writer = input.bool("use of a writer")?;
        }
        Ok(())
    }
}
