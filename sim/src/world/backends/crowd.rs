//! Checks that a command resets both endpoints of every connection that it terminates.

use super::{CheckResult, World};
use crate::plan::Crowd;

impl World {
    /// Must run while the clients are still silent, because any segment would reveal the end too.
    pub(in crate::world) fn check_crowd_was_reset(&mut self) -> CheckResult {
        if self.plan.crowd != Some(Crowd::Reset) || !self.backends.is_reweighted {
            return Ok(());
        }

        let jobs = self.hosts.iter().flat_map(|host| host.jobs());
        let clients = jobs
            .filter(|job| job.result.is_none())
            .filter(|job| self.served_for(job).any(|(backend, _)| backend == 0))
            .count();
        let sockets = self.backends.machines[0].open_connections();
        if clients + sockets > 0 {
            return Err(format!("{clients} clients and {sockets} backend sockets were not reset"));
        }

        self.coverage.count("limits", "a reset of all connections of a backend");
        Ok(())
    }
}
