//! Runs the nodes' check commands. They reach the backends through the hosts' own network, which has no faults.

use std::collections::BTreeMap;

use random::Random;
use worker::checks::{CommandJob, Fault};

use super::World;
use crate::plan::OutageKind;
use crate::time::US;

/// The running commands and their results, by the time at which they end.
pub(super) type Running = BTreeMap<u64, Vec<(CommandJob, Result<(), Fault>)>>;

impl World {
    pub(super) fn run_check_commands(&mut self) {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        for job in processes.flat_map(|process| process.check_commands.try_iter()) {
            let backend = self
                .plan
                .backend_addresses()
                .position(|address| job.endpoint.addr == address.into());
            let backend = backend.expect("a command should check a configured backend");
            let has = |kind| self.backends.has_outage(self.now_ns, backend, kind);
            let timeout_us = job.check().timeout_us;
            let runtime_us =
                Random::new(self.now_ns, backend as u64).magnitude(100, timeout_us / 2);
            let (result, runtime_us) = if has(OutageKind::Crash) {
                (Err(Fault::NoResponse), timeout_us)
            } else if has(OutageKind::Refusal) || has(OutageKind::Restart) {
                (Err(Fault::Refused), runtime_us)
            } else {
                (Ok(()), runtime_us)
            };
            self.backends
                .commands
                .entry(self.now_ns + runtime_us * US)
                .or_default()
                .push((job, result));
        }
        while let Some(due) =
            self.backends.commands.first_entry().filter(|due| *due.key() <= self.now_ns)
        {
            for (job, result) in due.remove() {
                self.coverage
                    .count("check commands", if result.is_ok() { "passed" } else { "failed" });
                job.finish(result);
            }
        }
    }
}
