//! Starts and kills nodes.

use replication::{GateMode, Incarnation, Role};

use super::record::Harm;
use super::{Node, Verdict, World};
use crate::net::Place;
use crate::node::Run;
use crate::plan::mistakes::Mistake;
use crate::time::{DriftingClock, MS, S};

/// A cluster forms within this time.
const FORMING_NS: u64 = 3 * S;

impl Node {
    /// Whether any incarnation on this machine has died.
    pub fn was_killed(&self) -> bool {
        self.run.is_none() || self.runs > 1
    }
}

impl World {
    /// Starts the nodes, and lets them become a cluster.
    pub(super) fn form(&mut self) -> Verdict {
        let mut starts: Vec<(u64, usize)> =
            self.plan.machines.iter().map(|machine| (machine.start_ns, machine.index)).collect();
        starts.sort_unstable();
        for (at_ns, index) in starts {
            self.run_until(at_ns)?;
            self.start_node(index, None);
        }
        let copies = self.plan.machines[0].member.copies.map_or(self.nodes.len(), usize::from);
        let is_formed = |world: &World, group| {
            let roles = || world.nodes.iter().filter_map(|node| node.run.as_ref());
            let count = |wanted| roles().filter(|run| run.role(group) == wanted).count();
            let serves = count(Role::Primary(GateMode::Confirmed)) == 1;
            serves && count(Role::Backup) == copies - 1
        };
        while !self.plan.groups().all(|group| is_formed(self, group)) {
            if self.now_ns > FORMING_NS {
                return Err("the nodes do not become a cluster".to_owned());
            }
            self.step(FORMING_NS + 1)?;
        }
        self.run_until(self.now_ns + 20 * MS)?;
        self.formed_ns = Some(self.now_ns);
        self.trace.note(self.now_ns, "the pair has formed");
        Ok(())
    }

    pub(super) fn start_node(&mut self, index: usize, mistake: Option<Mistake>) {
        let machine = &self.plan.machines[index];
        let node = &mut self.nodes[index];
        node.runs += 1;
        // Each boot gives the clock a new origin.
        let clock_ns = machine.clock_ns + node.runs * 7 * S;
        let clock = DriftingClock::new(self.now_ns, clock_ns, machine.drift_ppm);
        let run = 1 + index as u64 + self.plan.machines.len() as u64 * node.runs;
        let registers = self.registers.start(self.now_ns, index);
        node.run = Some(Run::start(self.now_ns, machine, registers, clock, run, mistake));
        node.mistake = mistake;
        node.repairs.clear();
        node.seen = Default::default();
        self.record.restart(self.now_ns, index);
        if mistake == Some(Mistake::Key) {
            self.record.add(Harm::WrongKey { node: index }, self.now_ns..u64::MAX);
        }
        self.trace.note(self.now_ns, format_args!("node {index} starts, run {run}"));
        if let Some(mistake) = mistake {
            self.trace.note(self.now_ns, format_args!("node {index} is told wrong: {mistake:?}"));
        }
    }

    pub(super) fn bury(&mut self, index: usize) {
        let Some(run) = self.nodes[index].run.take() else { return };
        self.plan.groups().for_each(|group| self.note_crash(group, &run));
        self.record.add(Harm::Dead { node: index, run: run.incarnation }, self.now_ns..u64::MAX);
        self.registers.stop(index);
        self.groups.iter_mut().for_each(|custody| custody.forget(index));
        if self.nodes[index].card_dies {
            for place in [Place::Link(index), Place::SecondLink(index), Place::Lan(index)] {
                let leaving = self.network.leaving(place) as u64;
                let lost = self.random.below(leaving + 1) as usize;
                self.network.lose_leaving(place, lost);
            }
        }
    }

    /// The machine of an incarnation.
    pub(super) fn node_of(&self, incarnation: Incarnation) -> usize {
        (incarnation.0 - 1) as usize % self.nodes.len()
    }
}
