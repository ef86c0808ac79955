//! Injects the faults that follow a node's event. Most steps of a role change take less than a millisecond, so faults
//! at fixed times rarely hit them.

use controlplane::Event;

use super::World;
use crate::plan::Fault;

#[derive(Debug, Default)]
pub(super) struct Followups {
    armed: Vec<Armed>,
    /// The faults whose event has occurred, each with its time.
    scheduled: Vec<(u64, Fault)>,
}

#[derive(Debug)]
struct Armed {
    node: usize,
    event: &'static str,
    faults: Vec<(u64, Fault)>,
}

impl Followups {
    pub fn arm(&mut self, node: usize, event: &'static str, faults: &[(u64, Fault)]) {
        self.armed.push(Armed { node, event, faults: faults.to_vec() });
    }

    pub fn note_event(&mut self, now_ns: u64, node: usize, event: &Event) {
        let is_awaited = |armed: &mut Armed| armed.node == node && armed.event == event.name();
        for armed in self.armed.extract_if(.., is_awaited) {
            let faults = armed.faults.into_iter();
            self.scheduled.extend(faults.map(|(delay_ns, fault)| (now_ns + delay_ns, fault)));
        }
    }

    pub fn next_ns(&self) -> Option<u64> {
        self.scheduled.iter().map(|(at_ns, _)| *at_ns).min()
    }
}

impl World {
    pub(super) fn inject_followups(&mut self) {
        let now_ns = self.now_ns;
        let due = self.followups.scheduled.extract_if(.., |(at_ns, _)| *at_ns <= now_ns);
        for (_, fault) in Vec::from_iter(due) {
            self.inject(&fault);
        }
    }
}
