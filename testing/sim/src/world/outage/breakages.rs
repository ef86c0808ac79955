//! Injects the faults that last until the end of an outage.

use contract::{Link, Role};
use controlplane::RoleCommand;

use crate::net::{Direction, Station};
use crate::node::trigger::Halt;
use crate::plan::Fault;
use crate::plan::outages::{Breakage, Scope};
use crate::world::World;
use crate::world::excuse::Excuse;
use crate::world::record::Impact;
use crate::world::register::{Loss, Registers};
use crate::world::unit::Unit;

/// A lasting fault that has begun.
#[derive(Clone, Copy, Debug)]
pub(super) struct Broken {
    pub machine: usize,
    pub breakage: Breakage,
    /// Whether the machine was, or was about to become, the primary of any group.
    pub was_primary: bool,
}

impl World {
    pub(in crate::world) fn break_machine(&mut self, machine: usize, breakage: Breakage) {
        let until_ns = self.formed_ns.unwrap_or(0) + self.plan.faults_end_ns;
        let was_primary = machine < self.nodes.len() && self.is_primary(machine);
        self.outage.broken.push(Broken { machine, breakage, was_primary });
        self.record.add(Impact::Broken { machine }, self.now_ns..until_ns);

        if machine < self.nodes.len() {
            self.break_node(machine, breakage, until_ns - self.now_ns);
            self.report_breakages(machine);
        }
        self.break_voter(machine, breakage, until_ns);
    }

    fn is_primary(&self, node: usize) -> bool {
        let Some(process) = &self.nodes[node].process else { return false };
        self.plan.groups().any(|group| {
            let named = self.groups[group].view.primary.map(|primary| primary.incarnation);
            matches!(process.role(group), Role::Primary(_)) || named == Some(process.incarnation)
        })
    }

    fn break_node(&mut self, node: usize, breakage: Breakage, for_ns: u64) {
        match breakage {
            Breakage::Dead => {
                self.kill_node(node);
                self.nodes[node].unit = Unit::default();
            }
            Breakage::Paused => {
                let halt = Halt::Freeze(for_ns);
                let calls = self.random.below(40);
                self.nodes[node].process.iter().for_each(|it| it.trigger.arm(None, calls, halt, 0));
            }
            Breakage::Deaf(scope) => self.impair_node(node, scope, Direction::In, 1000, for_ns),
            Breakage::Mute(scope) => self.impair_node(node, scope, Direction::Out, 1000, for_ns),
            Breakage::Lossy(scope, permille) => {
                self.impair_node(node, scope, Direction::In, permille, for_ns);
                self.impair_node(node, scope, Direction::Out, permille, for_ns);
            }
            Breakage::Unplugged(scope) => {
                self.impair_node(node, scope, Direction::In, 1000, for_ns);
                self.impair_node(node, scope, Direction::Out, 1000, for_ns);
            }
            Breakage::Firewalled(scope) => {
                for peer in self.plan.machines[node].others().filter(|_| scope == Scope::All) {
                    self.inject(&Fault::BlockPeer { node, peer, for_ns });
                }
            }
            Breakage::HungDisk => {}
        }
    }

    /// Makes a node lose a share of its frames in one direction.
    fn impair_node(
        &mut self,
        node: usize,
        scope: Scope,
        direction: Direction,
        permille: u32,
        for_ns: u64,
    ) {
        let impair = |line| match permille {
            1000 => Fault::Cut { line, for_ns },
            _ => Fault::Loss { line, permille, for_ns },
        };
        let lan = (Station::Lan(node), direction);
        self.inject(&impair(lan));
        self.impair_line(lan, for_ns, |conditions| conditions.cuts_only_udp = false);

        match (scope, direction) {
            (Scope::Lan, _) => {}
            (Scope::All, Direction::Out) => {
                for link in Link::ALL.into_iter().take(self.plan.machines[node].links()) {
                    self.inject(&impair((Station::of_link(link, node), direction)));
                }
            }
            (Scope::All, Direction::In) => {
                let time_ns = self.now_ns..self.now_ns + for_ns;
                for peer in self.plan.machines[node].others() {
                    self.network.block(node, peer, permille, time_ns.end);
                    self.record.add(Impact::Blocked { node, peer }, time_ns.clone());
                }
            }
        }
    }

    fn break_voter(&mut self, machine: usize, breakage: Breakage, until_ns: u64) {
        let (received, sent) = match breakage {
            Breakage::Deaf(Scope::All) => (1000, 0),
            Breakage::Mute(Scope::All) => (0, 1000),
            Breakage::Unplugged(Scope::All) => (1000, 1000),
            Breakage::Lossy(Scope::All, permille) => (permille, permille),
            _ => (0, 0),
        };

        let is_witness = Some(machine) == self.plan.witness();
        let Registers::Raft(raft) = &mut self.registers else {
            // The connection to etcd needs both directions, and retransmits what is lost.
            if received.max(sent) == 1000 {
                self.registers.cut_off(machine, until_ns);
            }
            return;
        };
        if !is_witness && raft.is_learner(machine) {
            return;
        }

        let voter = machine.min(self.plan.voting_nodes());
        match breakage {
            Breakage::Dead if is_witness => raft.stop_witness(until_ns),
            Breakage::Paused if is_witness => raft.freeze(voter, until_ns),
            Breakage::HungDisk => raft.hang_disk(voter, until_ns),
            _ => raft.set_loss(voter, Loss { received, sent }),
        }
    }

    /// Returns whether a lasting fault keeps a node from starting.
    pub(in crate::world) fn stays_down(&self, node: usize) -> bool {
        self.outage.breakages_of(node).any(|it| matches!(it, Breakage::Dead | Breakage::Paused))
    }

    pub(in crate::world) fn is_firewalled(&self, node: usize) -> bool {
        self.outage.breakages_of(node).any(|it| matches!(it, Breakage::Firewalled(_)))
    }

    /// Reports to a node what its host's probes or its appliance's NIC would find.
    pub(in crate::world) fn report_breakages(&mut self, node: usize) {
        if self.plan.outage.is_none() {
            return;
        }
        if self.plan.machines[node].member.shared_path {
            return self.set_blocked(node, self.is_firewalled(node));
        }

        let has_carrier =
            !self.outage.breakages_of(node).any(|it| matches!(it, Breakage::Unplugged(_)));
        if let Some(process) = &self.nodes[node].process {
            process.request(move |node, now_us| node.note_carrier(now_us, has_carrier));
        }
    }

    /// Runs `holdfast promote --force`, which gives up the relayed connections.
    pub(in crate::world) fn promote(&mut self, node: usize) {
        if let Some(process) = &self.nodes[node].process {
            process.request(|node, now_us| node.command(now_us, RoleCommand::Promote));
        }
        for group in Vec::from_iter(self.checked_groups()) {
            self.mark_lost(group, Excuse::Promoted);
        }
    }

    /// Ends the lasting faults that [`Self::end_faults`] does not, and starts all dead nodes.
    pub(super) fn repair_machines(&mut self) {
        self.outage.broken.clear();
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.is_none() && !self.nodes[node].unit.is_busy() {
                self.start_node(node, None);
            }
            self.report_breakages(node);
        }
    }
}
