//! Starts, stops and drains nodes as systemd and an operator do, and checks that restarts wait for each other.

use controlplane::{History, MemberStatus, NodeState, Patience, RoleCommand, RoleCommandError};

use super::record::Impact;
use super::{CheckResult, World};
use crate::node::Reply;
use crate::plan::Machine;
use crate::time::{MS, S, US};

/// The interval at which `holdfast drain --wait` repeats its command.
const DRAIN_INTERVAL_NS: u64 = 20 * MS;
/// How long that command waits for a peer to serve.
const NOTICE_NS: u64 = 3 * S;

/// The state of a node's service.
#[derive(Default)]
pub(super) struct Unit {
    stop: Option<Stop>,
    boot: Option<Boot>,
    /// The reply to an operator's last drain, until the operator ends that drain.
    drain: Option<Reply<bool>>,
}

/// The `ExecStop` of a restart.
struct Stop {
    due_ns: u64,
    began_ns: u64,
    patience: Patience,
    reply: Reply<(Result<(), RoleCommandError>, Vec<MemberStatus>)>,
    is_asking: bool,
    drained_ns: Option<u64>,
    /// The command has succeeded, so SIGTERM follows.
    is_done: bool,
}

struct Boot {
    due_ns: u64,
    /// What a node that restarts itself has passed on.
    resumed: Option<(Machine, History)>,
}

impl Unit {
    pub fn is_busy(&self) -> bool {
        self.stop.is_some() || self.boot.is_some()
    }

    pub fn next_ns(&self) -> Option<u64> {
        self.stop
            .iter()
            .map(|stop| stop.due_ns)
            .chain(self.boot.as_ref().map(|boot| boot.due_ns))
            .min()
    }

    fn is_resuming(&self) -> bool {
        self.boot.as_ref().is_some_and(|boot| boot.resumed.is_some())
    }
}

impl World {
    /// Runs `systemctl restart`, regardless of what the other nodes are doing.
    pub(super) fn restart_unit(&mut self, index: usize) {
        let (node, now_ns) = (&mut self.nodes[index], self.now_ns);
        if node.process.is_some() || node.unit.is_resuming() {
            let (patience, reply) = Default::default();
            let stop = Stop {
                due_ns: now_ns,
                began_ns: now_ns,
                patience,
                reply,
                is_asking: false,
                drained_ns: None,
                is_done: false,
            };
            node.unit.stop.get_or_insert(stop);
        }
    }

    /// Starts a dead node with its file after a delay.
    pub(super) fn boot_after(&mut self, index: usize, delay_ns: u64) {
        self.nodes[index].unit.boot = Some(Boot { due_ns: self.now_ns + delay_ns, resumed: None });
    }

    /// Runs `holdfast drain` or `holdfast undrain`.
    pub(super) fn set_drained(&mut self, index: usize, is_drained: bool) {
        let node = &mut self.nodes[index];
        // The operator does not undo the drain of a restart.
        let Some(process) =
            node.process.as_ref().filter(|_| is_drained || node.unit.stop.is_none())
        else {
            return;
        };
        let command = if is_drained { RoleCommand::Drain } else { RoleCommand::Undrain };
        let reply = process.request(move |node, now_us| node.command(now_us, command).is_ok());
        node.unit.drain = is_drained.then_some(reply);
    }

    pub(super) fn restart_itself(
        &mut self,
        index: usize,
        next: Machine,
        history: History,
    ) -> CheckResult {
        let node = &self.nodes[index];
        let is_stopping = node.unit.stop.as_ref().is_some_and(|stop| stop.drained_ns.is_some());
        if is_stopping || node.unit.drain.as_ref().is_some_and(|reply| reply.get() == Some(true)) {
            return Err(format!("node {index} restarted itself, which undid an operator's drain"));
        }
        if let Some(process) = &node.process {
            if self.plan.groups().any(|group| process.holds_state(group)) {
                return Err(format!("node {index} restarted itself while it held the state"));
            }
            self.record
                .add(Impact::Drain { incarnation: process.incarnation }, self.now_ns..self.now_ns);
        }
        let mut others =
            self.nodes.iter().enumerate().filter(|(_, other)| other.unit.is_resuming());
        if let Some((other, _)) =
            others.find(|_| self.nodes.len() > 2 && self.record.is_undisturbed(self.now_ns))
        {
            return Err(format!("nodes {other} and {index} restarted themselves at the same time"));
        }
        self.coverage.count("changes", "a node restarted itself");
        let stop = self.nodes[index].unit.stop.take();
        self.kill_node(index);
        let boot = Boot {
            due_ns: self.now_ns + self.random.magnitude(1, 300) * MS,
            resumed: Some((next, history)),
        };
        self.nodes[index].unit = Unit {
            stop: stop.map(|stop| Stop { is_asking: false, ..stop }),
            boot: Some(boot),
            drain: None,
        };
        Ok(())
    }

    pub(super) fn poll_unit(&mut self, index: usize) -> CheckResult {
        let (unit, now_ns) = (&mut self.nodes[index].unit, self.now_ns);
        match unit.boot.take_if(|boot| boot.due_ns <= now_ns) {
            Some(Boot { resumed: Some((config, history)), .. }) => {
                self.resume_node(index, &config, history)
            }
            Some(_) => self.start_node(index, None),
            None => {}
        }
        let Some(mut stop) = self.nodes[index].unit.stop.take_if(|stop| stop.due_ns <= now_ns)
        else {
            return Ok(());
        };
        if stop.is_done {
            return self.terminate(index);
        }
        stop.due_ns = now_ns + DRAIN_INTERVAL_NS;
        if let Some((outcome, groups)) = stop.reply.take() {
            stop.is_asking = false;
            if !self.continue_stop(index, &mut stop, outcome, &groups)? {
                return Ok(());
            }
        }
        // The command waits for a node that is restarting itself.
        if let Some(process) =
            self.nodes[index].process.as_ref().filter(|_| !stop.is_asking && !stop.is_done)
        {
            self.record.add(
                Impact::Drain { incarnation: process.incarnation },
                now_ns..now_ns + DRAIN_INTERVAL_NS,
            );
            stop.is_asking = true;
            stop.reply = process.request(|node, now_us| {
                let outcome = node.command(now_us, RoleCommand::Drain).map(drop);
                (outcome, (0..node.groups()).map(|group| node.status(now_us, group)).collect())
            });
        }
        self.nodes[index].unit.stop = Some(stop);
        Ok(())
    }

    /// Handles the reply to a drain. Returns false if the command has failed.
    fn continue_stop(
        &mut self,
        index: usize,
        stop: &mut Stop,
        outcome: Result<(), RoleCommandError>,
        groups: &[MemberStatus],
    ) -> Result<bool, String> {
        let waited_us = (self.now_ns - stop.began_ns) / US;
        match outcome {
            Ok(()) if groups.iter().all(|group| group.state == NodeState::Spare) => {
                let is_served = |group: &MemberStatus| {
                    group.peers.iter().any(|peer| peer.state.as_deref() == Some("primary"))
                };
                let drained_ns = *stop.drained_ns.get_or_insert(self.now_ns);
                stop.is_done = self.now_ns
                    > drained_ns + if groups.iter().all(is_served) { 0 } else { NOTICE_NS };
            }
            Err(error) if !stop.patience.should_retry(waited_us, error.code().0, groups) => {
                if let Some(other) =
                    self.nodes.iter().position(|node| node.unit.boot.is_some() && node.was_stopped)
                {
                    return Err(format!(
                        "the restart of node {index} gave up while node {other} was on its way"
                    ));
                }
                self.note_failed_drain(index, &error)?;
                // systemd would end the connections here, and the rest of the world would check nothing. A reload
                // replaces the restart.
                self.coverage.count("changes", "a restart found no successor");
                self.set_drained(index, false);
                self.edit_file(index, self.plan.machines[index].clone(), false);
                return Ok(false);
            }
            _ => {}
        }
        Ok(true)
    }

    fn terminate(&mut self, index: usize) -> CheckResult {
        let process = self.nodes[index].process.as_ref();
        if process.is_some_and(|process| self.plan.groups().any(|group| process.holds_state(group)))
        {
            return Err(format!("node {index} holds the state although its drain has succeeded"));
        }
        self.coverage.count("changes", "systemd restarted a node");
        self.kill_node(index);
        self.nodes[index].was_stopped = true;
        let is_slow = self.random.one_in(8);
        let delay_ns = if is_slow {
            self.random.between(4, 14) * S
        } else {
            self.random.magnitude(1, 300) * MS
        };
        self.boot_after(index, delay_ns);
        Ok(())
    }
}
