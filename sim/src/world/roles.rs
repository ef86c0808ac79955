//! Checks the nodes' decisions and roles.

use controlplane::Event as Decision;
use controlplane::events::{Removal, Suspicion};
use replication::{GateMode, Role};
use worker::Event;

use super::{DARK_NS, OVERLAP_NS, Verdict, World};
use crate::net::{Place, Way};
use crate::node::Run;
use crate::time::MS;

impl World {
    pub(super) fn note_decision(&mut self, index: usize, decision: &Decision) {
        self.trace.note(self.now_ns, format_args!("node {index}: {decision}"));
        self.coverage.count("decisions", &name_of(decision));
        if matches!(decision, Decision::Stranded { .. }) {
            self.lose("a node does not know whether it is the last one");
        }
        // In a pair, an isolated node may start afresh. If its peer lives, both serve until the cut heals.
        let alone =
            matches!(decision, Decision::LoneStart { .. }) && !self.registers[0].is_binding();
        if alone && self.is_unheard(1 - index, index) {
            self.lose("a node that hears nobody began afresh");
        }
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
        // If the other one hears of that takeover, it gives up its state. If not, both have served.
        let is_former = |other: &Run| {
            matches!(other.role(group), Role::Primary(_))
                && other.directive(group).epoch < run.directive(group).epoch
        };
        let mut others = self.nodes.iter().filter_map(|node| node.run.as_ref());
        if !self.registers[0].is_binding() && run.serves(group) && others.any(is_former) {
            self.lose("a node took over and died before the other one knew");
        }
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

    /// From here on nothing is promised.
    pub(super) fn lose(&mut self, why: &'static str) {
        if self.void.is_none() && self.formed_ns.is_some() {
            self.void = Some(why);
            self.checker.give_up();
            self.trace.note(self.now_ns, format_args!("nothing is promised any more: {why}"));
        }
    }

    /// Tracks which nodes hold the state, and detects two primaries.
    pub(super) fn watch_roles(&mut self, group: usize) -> Verdict {
        if self.formed_ns.is_none() || self.void.is_some() {
            return Ok(());
        }
        let runs = || self.nodes.iter().filter_map(|node| node.run.as_ref());
        if !runs().any(|run| run.holds_state(group)) {
            self.lose("nobody holds the state");
            return Ok(());
        }
        if self.majority_is_gone(group) {
            self.lose("most of those that held the state are gone");
            return Ok(());
        }
        let serving = |run: &&Run| run.frozen_until_ns <= self.now_ns && run.serves(group);
        let both = runs().filter(serving).count() > 1;
        if !self.registers[0].is_binding() && runs().count() == self.nodes.len() && self.is_dark() {
            self.lose("the nodes were cut off from each other");
            return Ok(());
        }
        let since_ns = both.then_some(self.overlap_since_ns[group].unwrap_or(self.now_ns));
        self.overlap_since_ns[group] = since_ns;
        if both {
            self.coverage.count("moments", "two primaries");
        }
        match since_ns {
            Some(since_ns) if self.now_ns - since_ns > OVERLAP_NS => {
                Err(format!("two primaries for {} ms", OVERLAP_NS / MS))
            }
            _ => Ok(()),
        }
    }

    /// The nodes were cut off long enough to treat each other as dead. In a pair, both may then serve.
    pub(super) fn is_dark(&mut self) -> bool {
        self.is_unheard(0, 1) && self.is_unheard(1, 0)
    }

    /// Whether `from` was silent long enough for `to` to treat it as dead.
    fn is_unheard(&mut self, from: usize, to: usize) -> bool {
        let mut passed_ns = |place: Place, way: Way| {
            self.network.line((place, way)).map_or(0, |line| line.passed_ns)
        };
        let links = [Place::Link(from), Place::SecondLink(from)];
        let link = links.into_iter().map(|place| passed_ns(place, Way::Out)).max().unwrap_or(0);
        let lan = passed_ns(Place::Lan(from), Way::Out).min(passed_ns(Place::Lan(to), Way::In));
        self.now_ns.saturating_sub(link.max(lan)) > DARK_NS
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
