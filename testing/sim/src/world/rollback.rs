//! Runs `holdfast reload --force` with a node's first file, and checks that the rollback lasts.

use contract::Role;
use controlplane::{FileStamp, History, Origin, Outcome};

use super::{CheckResult, World};
use crate::node::Reply;
use crate::time::{MS, S};

const POLL_INTERVAL_NS: u64 = 20 * MS;
/// The time that the nodes get to agree on a configuration after a cold start.
const AGREEMENT_NS: u64 = 10 * S;

/// The command that waits for a forced file to take effect.
pub(super) struct Rollback {
    node: usize,
    /// The node's count of starts, which identifies the process that got the command.
    starts: u64,
    due_ns: u64,
    /// The history, if the file is in effect.
    reply: Option<Reply<Option<History>>>,
    has_succeeded: bool,
    /// Whether the node was alone, held no state, and already ran the file when the command was given.
    precedes_cold_start: bool,
}

impl World {
    pub(super) fn roll_back(&mut self, index: usize) {
        self.restore_original_file(index);
        let file = FileStamp { changed_ms: self.wall_clock_ms(index), ..self.file_stamp(index) };
        let is_alone = self.processes().count() == 1;

        let node = &mut self.nodes[index];
        let Some(process) = &mut node.process else { return };
        let holds_state = self.plan.groups().any(|group| process.holds_state(group));
        let runs_file = process.running(0).edition == 0;
        process.offer(&self.plan.machines[index], None, Origin::Reload { file, force: true });
        self.rollback = Some(Rollback {
            node: index,
            starts: node.starts,
            due_ns: self.now_ns,
            reply: None,
            has_succeeded: false,
            precedes_cold_start: is_alone && !holds_state && runs_file,
        });
    }

    pub(super) fn poll_rollback(&mut self) {
        let Some(rollback) = self.rollback.as_mut().filter(|rollback| !rollback.has_succeeded)
        else {
            return;
        };
        let node = &mut self.nodes[rollback.node];
        let Some(process) = node.process.as_ref().filter(|_| node.starts == rollback.starts) else {
            return;
        };

        match rollback.reply.as_ref().map(|reply| reply.take()) {
            // The daemon stores the history before the command returns.
            Some(Some(Some(history))) => {
                node.changes.history = history;
                rollback.has_succeeded = true;
                self.coverage.count("changes", "a forced rollback took effect");
            }
            Some(Some(None)) => rollback.reply = None,
            None if self.now_ns >= rollback.due_ns => {
                rollback.due_ns = self.now_ns + POLL_INTERVAL_NS;
                rollback.reply = Some(process.request(|node, now_us| {
                    let outcome = node.reload_view(now_us).outcome;
                    (outcome == Outcome::InEffect).then(|| node.history().clone())
                }));
            }
            _ => {}
        }
    }

    /// Checks a world that has lost its connections, which excuses everything except the rollback.
    pub(super) fn check_rollback_after_loss(&mut self) -> CheckResult {
        if self.rollback.is_some() {
            self.run_until(self.now_ns + AGREEMENT_NS)?;
        }

        // Without a holder timeout, a stranded backup waits for an operator, and so does the cold start.
        let roles = Vec::from_iter(self.processes().map(|(_, process)| process.role(0)));
        let has_primary = roles.iter().any(|role| matches!(role, Role::Primary(_)));
        if roles.contains(&Role::Backup) && !has_primary {
            return Ok(());
        }

        self.undone_rollback().map_or(Ok(()), Err)
    }

    /// Describes a node that runs the bad change, although all nodes are back after a rollback.
    pub(super) fn undone_rollback(&self) -> Option<String> {
        let rollback = self.rollback.as_ref()?;
        let is_same_process = self.nodes[rollback.node].starts == rollback.starts;

        // The command cannot succeed before the cold start, which the forced file must win.
        let is_binding = rollback.has_succeeded || rollback.precedes_cold_start && is_same_process;
        // Only the process that got the command can order the changes without the clocks.
        let is_ordered =
            is_same_process || self.nodes.iter().all(|node| node.changes.wall_clock_ahead_ms == 0);
        let is_due = is_binding && is_ordered && self.processes().count() == self.nodes.len();

        let (index, _) =
            self.processes().find(|(_, process)| is_due && process.running(0).edition != 0)?;
        Some(format!("node {index} has undone a forced rollback"))
    }
}
