//! Decides which services a reload retires. A service is retired if anything that its connections may still use has
//! changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Files, KeptPools, Retired};
use crate::content::Content;
use crate::renumbering::{Indices, first_indices, match_services};
use crate::settings::{
    Balance, Clients, PoolSettings, ServiceKind, ServiceLimits, ServiceSettings, Settings,
};

/// What the open connections of a service may still use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Needs {
    /// The number of connections that terminate in the shard.
    pub connections: u32,
    pub has_forwarded: bool,
    /// Whether a relay's client has yet to be assigned a pool.
    pub rules: bool,
    /// The pools of the clients that may still open a backend connection.
    pub pools: BTreeSet<u16>,
}

/// A shard's services after a reload.
pub(crate) struct Plan {
    /// Shared with the other shards, unless something is retired.
    pub config: Arc<Settings>,
    pub files: Files,
    /// The new number of each old service that has connections.
    pub numbers: Vec<Option<u16>>,
}

struct Planner<'a> {
    old_files: &'a Files,
    old: &'a Settings,
    plan: Plan,
    /// The index of each pool of the plan, by name.
    pool_indices: Indices<&'a str>,
}

impl Files {
    /// Plans a reload. `needs` has an entry for each old service. The `used_pools` are retired if
    /// `config` lacks them.
    pub fn plan(
        &self,
        old: &Settings,
        needs: &[Needs],
        used_pools: impl Iterator<Item = u16>,
        config: &Arc<Settings>,
        content: &Arc<Content>,
    ) -> Plan {
        let files = Files::new(Arc::clone(content), config);
        let plan = Plan { config: Arc::clone(config), files, numbers: Vec::new() };
        let pool_indices = first_indices(&config.pools, |pool| pool.name.as_str());
        let mut planner = Planner { old_files: self, old, plan, pool_indices };
        let successors = match_services(old, config);
        for (service, needs) in (0..).zip(needs) {
            let successor = successors[usize::from(self.current_version(service))];
            let is_used = needs.connections > 0 || needs.has_forwarded;
            let number = is_used.then(|| planner.place(service, needs, successor));
            planner.plan.numbers.push(number.flatten());
        }

        for pool in used_pools {
            // The last index stands for an unknown pool.
            if planner.plan.config.pools.len() < usize::from(u16::MAX) {
                planner.keep_pool(pool);
            }
        }
        planner.plan
    }
}

impl Planner<'_> {
    /// Returns the service for the connections of the old service `number`, which is retired if necessary.
    fn place(&mut self, number: u16, needs: &Needs, successor: Option<u16>) -> Option<u16> {
        let old_files = self.old_files;
        let mut service = connection_settings(&self.old.services[usize::from(number)], needs);
        let mut pools = KeptPools::new();
        let mut uses_removed_pool = false;
        for &pool in &needs.pools {
            uses_removed_pool |=
                self.keep_settings(number, pool, &mut pools) >= self.plan.files.first_pool;
        }
        if let (true, ServiceKind::Relay { pool }) = (needs.rules, &mut service.kind) {
            for pool in service.clients.routes.iter_mut().map(|route| &mut route.pool).chain([pool])
            {
                *pool = self.keep_settings(number, *pool, &mut pools);
            }
        }
        let (digest, content) = match old_files.retired(number) {
            Some(retired) => (retired.digest, retired.content.clone()),
            None => (old_files.current.digest(), Some(Arc::clone(&old_files.current))),
        };
        let same_files = !matches!(service.kind, ServiceKind::Http { .. })
            || digest == self.plan.files.current.digest();
        let new = successor.map(|index| &self.plan.config.services[usize::from(index)]);
        let same_settings = new.is_some_and(|new| connection_settings(new, needs) == service);
        if same_settings && same_files && pools.is_empty() && !uses_removed_pool {
            return successor;
        }
        let old = &self.old.services[usize::from(number)];
        if let (false, &ServiceKind::Relay { pool }) = (needs.rules, &old.kind) {
            service.kind = ServiceKind::Relay { pool: self.keep_pool(pool) };
        }
        (service.limits, service.backlog) = (old.limits.clone(), old.backlog);
        Arc::make_mut(&mut self.plan.config).values.services.push(service);
        let pools = (old_files.rules_of(number) == Some(number)).then_some(pools);
        let connections = needs.connections;
        self.plan.files.retired.push(Retired { connections, digest, content, successor, pools });
        u16::try_from(self.plan.config.services.len() - 1).ok()
    }

    /// Like [`keep_pool`](Self::keep_pool), but also adds the settings that the pool had for `service` to `kept` if
    /// they have changed.
    fn keep_settings(&mut self, service: u16, pool: u16, kept: &mut KeptPools) -> u16 {
        let index = self.keep_pool(pool);
        let earlier = self.old_files.kept_pool(service, pool.into());
        let old = earlier.map_or(&self.old.pools[usize::from(pool)], |earlier| earlier);
        if without_selection(old) != without_selection(&self.plan.config.pools[usize::from(index)])
        {
            kept.insert(index, Arc::new(old.clone()));
        }
        index
    }

    /// Returns the new index of an old pool, which is appended if the reload has removed it.
    fn keep_pool(&mut self, old_index: u16) -> u16 {
        let (pool, plan) = (&self.old.pools[usize::from(old_index)], &mut self.plan);
        let index = *self.pool_indices.entry(&pool.name).or_insert_with(|| {
            // A removed pool gets no new clients, so it forgets the old ones.
            let retired = PoolSettings { sticky_us: 0, ..pool.clone() };
            Arc::make_mut(&mut plan.config).values.pools.push(retired);
            plan.config.pools.len() - 1
        });
        u16::try_from(index).unwrap_or(u16::MAX)
    }
}

/// Returns a service without the settings that no longer affect its open connections.
fn connection_settings(service: &ServiceSettings, needs: &Needs) -> ServiceSettings {
    let mut service = ServiceSettings {
        port: 0,
        ports: Vec::new(),
        vips: Vec::new(),
        limits: ServiceLimits::default(),
        backlog: 0,
        cookies_above: 0,
        tls: None,
        ..service.clone()
    };
    if let ServiceKind::Relay { pool } = &mut service.kind
        && !needs.rules
    {
        // Each leg stores its own pool.
        let Clients { log, log_skips_empty, .. } = service.clients;
        (*pool, service.clients) = (0, Clients { log, log_skips_empty, ..Clients::default() });
    }
    service
}

/// Returns a pool without the settings that select a backend and a source address, which all its clients share.
fn without_selection(pool: &PoolSettings) -> PoolSettings {
    PoolSettings {
        backends: Vec::new(),
        balance: if pool.has_single_writer() { pool.balance } else { Balance::default() },
        slow_start_us: 0,
        sticky_us: 0,
        is_transparent: false,
        ..pool.clone()
    }
}
