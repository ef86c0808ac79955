//! Counts and checks the events that nodes report. No event excuses anything.

use controlplane::Event as Decision;
use controlplane::events::{Removal, Suspicion};
use replication::{GateMode, Role};
use worker::Event;

use super::{Verdict, World};
use crate::node::Run;

impl World {
    pub(super) fn note_decision(&mut self, index: usize, decision: &Decision) {
        self.trace.note(self.now_ns, format_args!("node {index}: {decision}"));
        self.coverage.count("decisions", &name_of(decision));
    }

    pub(super) fn note_crash(&mut self, group: usize, run: &Run) {
        let role = match run.role(group) {
            Role::Spare => "crash of a spare",
            Role::Joining => "crash of a joining node",
            Role::Backup => "crash of the backup",
            Role::Primary(GateMode::Confirmed) => "crash of a primary with backup",
            Role::Primary(GateMode::Open) => "crash of a primary alone",
        };
        self.coverage.count("faults", role);
    }

    pub(super) fn note_event(&mut self, index: usize, event: Event) -> Verdict {
        self.trace.note(self.now_ns, format_args!("node {index}: {event:?}"));
        match event {
            Event::DigestMismatch(mismatch) if self.plan.diverges.is_some() => {
                self.coverage.count("faults", "divergence noticed");
                self.divergence_seen = true;
                self.trace.note(self.now_ns, mismatch);
                Ok(())
            }
            Event::DigestMismatch(mismatch) => Err(format!("node {index}: {mismatch}")),
            Event::LogApplied { .. } => {
                let Some(run) = &self.nodes[index].run else { return Ok(()) };
                let sound = run.check().and_then(|()| run.check_snapshots());
                sound.map_err(|what| format!("node {index} takes over: {what}"))
            }
            Event::RecordRefused { shard, reason } => {
                Err(format!("node {index} refuses a record of shard {shard}: {reason}"))
            }
            Event::BackendDown { .. } => {
                self.coverage.count("servers", "found down");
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
            let why = match suspicion {
                Suspicion::AllPathsSilent => "all paths silent",
                Suspicion::RunEnded => "the primary's run ended",
                Suspicion::GaveUp => "the primary gave up",
            };
            format!("{name}: {why}")
        }
        Decision::BackupRemoved { removal, .. } => {
            let why = match removal {
                Removal::AllPathsSilent => "all paths silent",
                Removal::RunEnded => "its run ended",
                Removal::Left => "it left",
                Removal::MakesWay => "it makes way for another one",
                Removal::LinkSilent => "link silent",
                Removal::LogUnconfirmed { .. } => "log unconfirmed",
            };
            format!("{name}: {why}")
        }
        Decision::BecameSpare { reason, .. } => format!("{name}: {}", reason.in_words()),
        _ => name,
    }
}
