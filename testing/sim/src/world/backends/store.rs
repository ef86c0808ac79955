//! Checks that a stateful standby pool loses no write: a read returns the client's last acknowledged write, and so
//! would any backend that is not marked as stale.

use super::{CheckResult, World};
use crate::host::session::{Request, RequestKind};
use crate::host::work::Job;
use crate::plan::OutageKind;
use crate::time::MS;

/// Time within which an undisturbed primary notices that a backend refuses connections.
const NOTICED_NS: u64 = 900 * MS;

impl World {
    /// Returns a host's requests to the store so far, in order.
    fn store_jobs(&self, host: usize) -> impl DoubleEndedIterator<Item = (&Job, Request)> {
        let jobs = self.hosts[host].jobs().into_iter();
        jobs.filter_map(|job| Some((job, job.plan().work.store_request()?)))
    }

    /// Returns a host's last request to the store if it has no response. Holdfast does not order concurrent requests,
    /// so the host must not send another.
    pub(in crate::world) fn unanswered_store_job(&self, host: usize) -> Option<&Job> {
        self.store_jobs(host).next_back().map(|(job, _)| job).filter(|job| job.progress().1 == 0)
    }

    /// Erases the data of the backends whose restart ends now. A restart that no node could notice is outside the
    /// guarantee, as is that of the only current backend, so the data survives if other faults make either possible.
    pub(super) fn erase_restarted(&mut self) {
        let time_ns = self.now_ns.saturating_sub(NOTICED_NS)..self.now_ns;
        let had_no_primary = self.groups.iter().any(|group| group.unserved_ns > time_ns.start);
        if had_no_primary || self.may_seem_down(0, 0) || self.record.is_disturbed(&time_ns) {
            return;
        }
        for outage in &self.backends.outages {
            if (outage.kind, outage.until_ns) == (OutageKind::Restart, self.now_ns) {
                self.backends.machines[outage.backend].store.clear();
                self.coverage.count("store", "a backend restarted empty");
                self.trace.note(self.now_ns, format_args!("backend {} is empty", outage.backend));
            }
        }
    }

    /// Checks all reads, and the data of the backends that the nodes consider `current`.
    pub(super) fn validate_store(&self, current: &[usize]) -> CheckResult {
        for host in 0..self.hosts.len() {
            let (mut written, mut reads) = (0, 0);
            for (job, request) in self.store_jobs(host).filter(|(job, _)| job.progress().1 > 0) {
                match (request.kind, job.last_byte) {
                    (RequestKind::Store, _) => written = request.value(),
                    (_, read) if read == written => reads += 1,
                    (_, read) => {
                        return Err(format!(
                            "lost write: client {host} wrote {written}, but then read {read}"
                        ));
                    }
                }
            }
            self.coverage.add("store", "a read returned the last write", reads);
            for backend in current {
                // Values increase, and a later write may have been applied without a response.
                let stored = self.backends.machines[*backend].store.get(&host).map_or(0, |it| *it);
                if stored < written {
                    return Err(format!(
                        "lost write: client {host} wrote {written}, but backend {backend} has {stored} and is not stale"
                    ));
                }
            }
        }
        Ok(())
    }
}
