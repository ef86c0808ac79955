//! Checks that work on many connections is paced, and never dropped.

use super::{CheckResult, World};
use crate::net::Frame;
use crate::plan::{Crowd, is_vip};
use crate::time::MS;
use crate::wire::Header;

const BURST_NS: u64 = 5 * MS;
/// A group audits 500 connections per second, and may catch up on 50 ms of them at once.
const MAX_BURST: usize = 40;

impl World {
    /// Checks a frame that a client receives. At production size, the replies to unpaced probes
    /// would displace those of the health checks.
    pub(in crate::world) fn check_crowd_is_paced(&mut self, frame: &Frame) -> CheckResult {
        if self.plan.crowd != Some(Crowd::Failover) {
            return Ok(());
        }
        let from_vip = Header::read(&frame.bytes).filter(|segment| is_vip(segment.source.0));
        let Some(segment) = from_vip else { return Ok(()) };

        let contacted = &mut self.backends.contacted;
        contacted.retain(|_, at_ns| self.now_ns - *at_ns < BURST_NS);
        contacted.insert(segment.destination, self.now_ns);
        if contacted.len() > MAX_BURST * self.plan.groups().len() {
            return Err(format!("{} idle clients were probed at once", contacted.len()));
        }
        Ok(())
    }

    /// Must run while the clients are still silent, because any segment would reveal the end too.
    pub(in crate::world) fn check_crowd_was_reset(&self) -> CheckResult {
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
