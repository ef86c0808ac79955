//! The unreplicated state of a shard that has joined a ledger: its contributions to the ledger's counters.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::writer::Election;
use crate::group::View;
use crate::ledger::{Ledger, Share, key};
use crate::pool::Pool;
use crate::settings::ServiceSettings;

#[derive(Debug)]
pub(super) struct Member {
    pub ledger: Arc<Ledger>,
    /// The difference between the ledger's clock and shard time, in wrapping arithmetic.
    pub clock_offset_us: u64,
    /// The connections of each configured service that has a limit, including those of its retired versions.
    pub services: Vec<Option<Share>>,
    pub pools: Vec<Option<SharedPool>>,
    /// The pools whose contributions may be outdated.
    pub touched: Vec<usize>,
    /// The pools that have a single writer.
    pub elections: Vec<Election>,
    /// The number of pools in which this shard has queued clients.
    pub queues: u32,
    /// The ledger's version at the start of the last search for updates, and its next pool or `usize::MAX`.
    pub search: (Option<u64>, usize),
}

#[derive(Debug)]
pub(super) struct SharedPool {
    pub backends: Vec<Share>,
    /// One if this shard has queued clients.
    pub waiting: Share,
    /// The rank of the first of those clients.
    pub head: Share,
    /// The pool with the connections of the whole group, as of the last decision.
    pub view: Pool,
    pub is_touched: bool,
}

impl Member {
    /// Creates a member that has not contributed anything yet.
    pub fn new(shard: &View<'_>, is_shared: &[bool], ledger: Arc<Ledger>) -> Member {
        let config = shard.config;
        let service = |service: &ServiceSettings| {
            service
                .limits
                .max_connections
                .map(|_| Share::new(key(config, ("service", &service.name))))
        };
        let pool = |index: usize| {
            let pool = &config.pools[index];
            let own = key(config, ("pool", &pool.name));
            SharedPool {
                backends: pool
                    .backends
                    .iter()
                    .map(|it| Share::new(key(config, (own, it.key()))))
                    .collect(),
                waiting: Share::new(own),
                head: Share::new(key(config, (own, shard.index))),
                view: shard.pools[index].clone(),
                is_touched: true,
            }
        };
        let pools = 0..config.pools.len();
        Member {
            ledger,
            clock_offset_us: 0,
            services: config.services[..shard.files.configured().len()]
                .iter()
                .map(service)
                .collect(),
            pools: pools.clone().map(|index| is_shared.get(index)?.then(|| pool(index))).collect(),
            touched: pools.clone().collect(),
            elections: pools.filter_map(|index| Election::new(shard, index)).collect(),
            queues: 0,
            search: (None, usize::MAX),
        }
    }

    pub fn touch(&mut self, index: usize) {
        if let Some(pool) = &mut self.pools[index]
            && !std::mem::replace(&mut pool.is_touched, true)
        {
            self.touched.push(index);
        }
    }

    /// Takes over the contributions that still apply after a reload, so that other workers never see them missing.
    pub fn inherit(&mut self, mut old: Member) {
        self.clock_offset_us = old.clock_offset_us;
        let used = old.shares().filter(|share| share.count > 0);
        let mut by_key: BTreeMap<u64, &mut Share> = used.map(|share| (share.key, share)).collect();
        for share in self.shares() {
            share.count = by_key.remove(&share.key).map_or(0, |old| std::mem::take(&mut old.count));
        }
        self.queues = self.pools.iter().flatten().map(|pool| pool.waiting.count).sum();
    }

    fn shares(&mut self) -> impl Iterator<Item = &mut Share> {
        let pools = self.pools.iter_mut().flatten();
        let pools =
            pools.flat_map(|it| it.backends.iter_mut().chain([&mut it.waiting, &mut it.head]));
        let elections = self.elections.iter_mut().flat_map(Election::shares);
        self.services.iter_mut().flatten().chain(pools).chain(elections)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let ledger = Arc::clone(&self.ledger);
        self.shares().for_each(|share| _ = share.set(&ledger.counts, 0));
        ledger.notify();
    }
}
