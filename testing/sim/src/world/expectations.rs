//! Checks what the scenarios of [`Level::Splits`](crate::plan::Level::Splits) expect.

use super::{CheckResult, World};
use crate::plan::splits::Expectation;
use crate::time::S;

impl World {
    pub(super) fn check_expectation(&mut self, expectation: Expectation) -> CheckResult {
        let (name, is_met) = match expectation {
            Expectation::Writes(are_expected) => {
                let fed_ns = self.backends.writer.as_ref().map(|writer| writer.fed_ns);
                let has_written = fed_ns.is_some_and(|at_ns| self.now_ns < at_ns + S);
                ("a writer stopped in time", has_written == are_expected)
            }
            Expectation::Serves(node) => {
                let serving = self.processes().filter(|(_, process)| process.serves(0));
                ("the right node served", serving.map(|(node, _)| node).eq([node]))
            }
            Expectation::KeptDecisions => {
                self.check_decisions_are_kept()?;
                ("all decisions were kept", true)
            }
            Expectation::HasReloaded(node) => {
                let mut process = self.nodes[node].process.iter();
                ("the last machine reloaded", process.any(|it| it.directive(0).settings != 0))
            }
        };
        if !is_met {
            return Err(format!("unmet expectation: {expectation:?}"));
        }

        self.coverage.count("splits", name);
        // The scenarios that lose the state have no clients, or only check where they are sent.
        self.outage.is_accounted_for =
            self.plan.keeps_decisions || self.plan.hosts.iter().all(|host| host.jobs.is_empty());
        Ok(())
    }
}
