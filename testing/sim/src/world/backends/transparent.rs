//! Checks that the backends of transparent pools see their clients' addresses, and others a VIP.

use super::{CheckResult, World};
use crate::plan::is_vip;

/// The edition of the configuration that turns transparency off.
const OPAQUE_EDITION: usize = 2;

impl World {
    /// Checks all connections at the end. No fault excuses a violation.
    pub(in crate::world) fn validate_sources(&self) -> CheckResult {
        let mut reached = Vec::new();
        for job in self.hosts.iter().flat_map(|host| host.jobs()) {
            let own = self.hosts[job.host].local_endpoint(0).0;
            let named = self.client_of(job);
            let client = if named.is_ipv4() == own.is_ipv4() { named } else { own };

            for (backend, served) in self.served_for(job) {
                let plan = &self.plan.backends[backend];
                let Some(source) = served.source.filter(|_| !plan.direct) else { continue };
                let is_transparent = plan.gateway.is_some();
                let may_see_vip =
                    !is_transparent || self.record.edition_at(served.accepted_ns) >= OPAQUE_EDITION;

                if is_transparent && source == client {
                    reached.push("a backend saw its client's address");
                } else if !(may_see_vip && is_vip(source)) {
                    return Err(format!(
                        "wrong source: backend {backend} saw {client} as {source}"
                    ));
                }
            }
        }

        for name in reached {
            self.coverage.count("clients", name);
        }
        Ok(())
    }
}
