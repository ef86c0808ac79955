//! The faults that a cluster must survive, and how each is repaired.

use crate::{Backend, Lab, Node, Signal, items, wait_for};

#[derive(Clone, Copy)]
pub enum Fault<'a> {
    Kill(Node),
    Pause(Node),
    /// Disconnects a node from all networks.
    Isolate(Node),
    KillBackend(&'a Backend),
    /// Disconnects the backends on a node's machine, so that not even a FIN or RST arrives.
    Unplug(Node),
}

impl Fault<'_> {
    pub fn inject(self, lab: &Lab) {
        match self {
            Fault::Kill(node) => lab.signal(node, Signal::KILL),
            Fault::Pause(node) => lab.signal(node, Signal::STOP),
            // With access to the register, the node could still remove its backup, and then serve nobody.
            Fault::Isolate(node) => {
                _ = ["management", "link", "lan"].map(|it| lab.run(&["cut", node, it]))
            }
            Fault::KillBackend(backend) => backend.signal(Signal::KILL),
            Fault::Unplug(node) => _ = lab.sh(&format!("ip link set web-{node} nomaster")),
        }
    }

    /// Returns whether the remaining nodes serve without the affected one.
    pub fn is_handled(self, lab: &Lab) -> bool {
        let (Fault::Kill(lost) | Fault::Pause(lost) | Fault::Isolate(lost)) = self else {
            return true;
        };
        lab.nodes().filter(|node| *node != lost).map(|node| lab.node(node)).any(|it| {
            it.serves_all_groups()
                && !items(&it.details["member"]["in_sync"]).contains(&lost.into())
        })
    }

    #[track_caller]
    pub fn await_handled(self, lab: &Lab) {
        wait_for("the other nodes to continue", 20, || self.is_handled(lab));
    }

    pub fn repair(self, lab: &Lab) {
        match self {
            // The first command waits until the process is gone.
            Fault::Kill(node) => _ = ["kill", "start"].map(|command| lab.run(&[command, node])),
            Fault::Pause(node) => lab.signal(node, Signal::CONT),
            Fault::Isolate(_) => _ = lab.run(&["mend"]),
            Fault::KillBackend(backend) => backend.restart(lab),
            Fault::Unplug(node) => _ = lab.sh(&format!("ip link set web-{node} master lan")),
        }
    }
}
