//! Counts and checks the events that nodes report. A reported event never excuses a failure.

use contract::{GateMode, Role};
use controlplane::Event as Decision;
use controlplane::events::{Removal, Suspicion};
use worker::Event;

use super::{CheckResult, World};
use crate::node::Process;

/// The events that must have been reported if the world has their cause.
#[derive(Default)]
pub(super) struct Reported {
    has_divergence: bool,
    /// The time at which a node last became a primary.
    promoted_ns: u64,
}

impl Reported {
    pub fn has_divergence(&self) -> bool {
        self.has_divergence
    }

    pub fn has_promotion_after(&self, at_ns: u64) -> bool {
        self.promoted_ns > at_ns
    }
}

impl World {
    pub(super) fn record_decision(&mut self, index: usize, decision: &Decision) {
        self.trace.note(self.now_ns, format_args!("node {index}: {decision}"));
        self.coverage.count("decisions", &name_of(decision));
        // A node that starts to serve alone may kick the connections of its other groups, which restarts their timers.
        if self.plan.groups().len() > 1 && matches!(decision, Decision::GateOpened { .. }) {
            self.checker.restart_backoff();
        }
    }

    /// Checks that a node takes over only if a binding register has named it.
    pub(super) fn check_takeover(&self, index: usize, decision: &Decision) -> CheckResult {
        let (Decision::TookOver { epoch, .. }, Some(process)) =
            (decision, &self.nodes[index].process)
        else {
            return Ok(());
        };
        let may_have_won = |group| {
            let view = process.view(group);
            let primary = view.primary.map(|primary| primary.incarnation);
            view.epoch > *epoch || view.epoch == *epoch && primary == Some(process.incarnation)
        };
        match self.plan.register.is_binding() && !self.plan.groups().any(may_have_won) {
            true => Err(format!("node {index} took over in epoch {epoch}, which another node won")),
            false => Ok(()),
        }
    }

    pub(super) fn check_join(&self, index: usize, decision: &Decision) -> CheckResult {
        if self.plan.joins_must_succeed && matches!(decision, Decision::AdmissionAbandoned { .. }) {
            return Err(format!("node {index} aborted an undisturbed join: {decision}"));
        }
        Ok(())
    }

    pub(super) fn record_crash(&self, group: usize, process: &Process) {
        let role = match process.role(group) {
            Role::Spare => "crash of a spare",
            Role::Joining => "crash of a joining node",
            Role::Backup => "crash of a backup",
            Role::Primary(GateMode::Confirmed) => "crash of a primary with a backup",
            Role::Primary(GateMode::Open) => "crash of a primary without a backup",
        };
        self.coverage.count("faults", role);
    }

    pub(super) fn check_event(&mut self, index: usize, event: Event) -> CheckResult {
        self.trace.note(self.now_ns, format_args!("node {index}: {event:?}"));
        match event {
            Event::DigestMismatch(mismatch) if self.plan.diverges.is_some() => {
                self.coverage.count("faults", "divergence detected");
                self.reported.has_divergence = true;
                self.trace.note(self.now_ns, mismatch);
                Ok(())
            }
            Event::DigestMismatch(mismatch) => Err(format!("node {index}: {mismatch}")),
            Event::LogApplied { .. } => {
                self.reported.promoted_ns = self.now_ns;
                let Some(process) = &self.nodes[index].process else { return Ok(()) };
                let result = process.check().and_then(|()| process.check_snapshots());
                result.map_err(|message| format!("node {index} after takeover: {message}"))
            }
            Event::RecordRefused { shard, reason } => {
                Err(format!("node {index} rejected a record of shard {shard}: {reason}"))
            }
            Event::BackendDown { .. } => {
                self.coverage.count("backends", "found down");
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

fn name_of(decision: &Decision) -> String {
    let name = decision.name().replace('_', " ");
    match decision {
        Decision::TookOver { suspicion, .. } => {
            let reason = match suspicion {
                Suspicion::AllPathsSilent => "all paths silent",
                Suspicion::Restarted => "the primary's process exited",
                Suspicion::SteppedDown => "the primary stopped serving",
                Suspicion::Blocked => "the primary was blocked",
            };
            format!("{name}: {reason}")
        }
        Decision::BackupRemoved { removal, .. } => {
            let reason = match removal {
                Removal::AllPathsSilent => "all paths silent",
                Removal::Restarted => "process exited",
                Removal::Left => "left the in-sync set",
                Removal::Switchover => "replaced by another node",
                Removal::LinkSilent => "link silent",
                Removal::LogUnconfirmed { .. } => "log unconfirmed",
            };
            format!("{name}: {reason}")
        }
        Decision::BecameSpare { reason, .. } => format!("{name}: {}", reason.description()),
        _ => name,
    }
}
