//! Checks that a pool without redispatch sends all connections of a client to one backend.

use std::collections::BTreeMap;

use super::{CheckResult, World};

impl World {
    pub(super) fn pins_clients(&self, pool: usize) -> bool {
        self.plan.machines[0].shard.pools.get(pool).is_some_and(|pool| !pool.redispatch)
    }

    /// Only a health check or an operator may move a client. Refusals, limits and failovers must not.
    pub(in crate::world) fn validate_affinity(&self) -> CheckResult {
        if !self.pins_clients(0) || self.backends.is_reweighted || self.plan.has_health_checks() {
            return Ok(());
        }
        let mut backends = BTreeMap::new();
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let client = self.client_of(job);
            for (backend, _) in
                self.served_for(job).filter(|(backend, _)| self.plan.backends[*backend].pool == 0)
            {
                let first = *backends.entry(client).or_insert(backend);
                if first != backend {
                    return Err(format!(
                        "pinned client {client} reached the backends {first} and {backend}"
                    ));
                }
            }
        }
        Ok(())
    }
}
