//! The rollout's part of the status.

use super::goal::Goal;
use super::{ReloadView, Rollout};
use crate::fields::RestartStage;
use crate::identity::{NodeName, number_of};
use crate::member::Standing;
use crate::node_state::NodeState;
use crate::status::{MemberStatus, ReloadStatus};

impl Rollout {
    pub fn reload_view(&self, now_us: u64, first: &Standing<'_>) -> ReloadView {
        let pending = self.offers.pending(first);
        let is_outdated =
            self.history.is_file_outdated() && pending.is_none_or(|entry| !entry.is_from_peer);
        let mut view = ReloadView {
            current: first.settings,
            is_outdated,
            outcome: self.outcome(now_us, first),
            waits_for: Vec::new(),
            differs: Vec::new(),
        };
        pending
            .into_iter()
            .for_each(|ours| self.conflicts.describe(now_us, ours, first, &mut view));
        view
    }

    /// Completes the status of a group.
    pub fn describe(
        &self,
        now_us: u64,
        first: &Standing<'_>,
        group: &Standing<'_>,
        status: &mut MemberStatus,
    ) {
        // A backup that is in sync now gives no protection if it is about to restart.
        let view = self.reload_view(now_us, first);
        let is_agreed = view.waits_for.is_empty() && view.differs.is_empty();
        let is_restart_due = is_agreed
            && self.offers.pending(first).is_some_and(|entry| entry.offer.needs_switchover);
        if is_restart_due && (status.pair_in_sync || status.standby) {
            status.takeover_obstacle =
                Some("a node is about to restart with the new configuration".into());
        }

        if let Some(Goal::Follow { .. }) = self.attempt.goal
            && let Some(problem) = &self.attempt.problem
        {
            if group.number == 0 {
                status.refused = true;
                status.reason = Some(format!("cannot run the primary's configuration: {problem}"));
            } else if group.state == NodeState::Primary {
                status.reason = Some(format!(
                    "cannot switch over to the configuration of group 0: {problem}; fix that or undo the change"
                ));
            }
        }

        let format_number = |digests| format!("{:016x}", number_of(digests));
        let running = first.peers.identity().digests();
        let next = self.offers.by_log(group, running).or(self.offers.newest(group));
        status.reload = next.map(|entry| ReloadStatus {
            configuration: Some(format_number(entry.offer.digests())),
            waits_for: view.waits_for.iter().map(NodeName::to_string).collect(),
            differs_from: view.differs.iter().map(|mismatch| mismatch.node.to_string()).collect(),
            failure: self.offers.failure.clone(),
            keys: Vec::new(),
        });

        status.configuration = Some(format_number(group.peers.identity().digests()));
        status.outcome = view.outcome;
        status.file = self.file_state(first);
        status.reload_error = self.reload_error.clone().or_else(|| self.offers.failure.clone());
        status.drained = self.drain.is_some();
        status.restarting = self.attempt.stage.announced(self.attempt.goal) != RestartStage::None;
    }
}
