//! Polls a node until its reload has a lasting outcome.

use std::{
    thread,
    time::{Duration, Instant},
};

use admin::{AdminClient, ReloadReport, Status};
use anyhow::bail;
use controlplane::{MemberStatus, Outcome, fields::FileState, status::PeerStatus};

use super::{mismatches, needs_switchover};
use crate::commands::status;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The nodes abandon a change sooner than this.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a setback must last. While the nodes' timers differ, a peer can appear to be down between its heartbeats.
const SETBACK_TIME: Duration = Duration::from_secs(2);

/// Updates `report` with the final outcome. With `wait`, also waits that long for peers to load the file.
pub fn follow(
    client: &AdminClient,
    wait: Option<Duration>,
    report: &mut ReloadReport,
) -> anyhow::Result<()> {
    let timeout = wait.unwrap_or(DEFAULT_TIMEOUT);
    let began = Instant::now();
    let mut was_agreed = report.outcome == Outcome::Applying;
    let mut on_track_at = began;

    while began.elapsed() <= timeout {
        let status = client.status().map_err(|error| status::failure(&error))?;
        let outcome = current_outcome(report, &status)?;
        was_agreed |= outcome == Outcome::Applying;
        match outcome {
            Outcome::Applying => on_track_at = Instant::now(),
            Outcome::Waiting(_) if !was_agreed => on_track_at = Instant::now(),
            Outcome::Waiting(_) | Outcome::Blocked(_) if on_track_at.elapsed() < SETBACK_TIME => {}
            Outcome::Blocked(reason) => bail!("cannot apply the new configuration: {reason}"),
            Outcome::Waiting(reason) if wait.is_some() => {
                bail!("the change was abandoned, because a peer no longer has it: {reason}");
            }
            Outcome::Waiting(_) | Outcome::InEffect => {
                conclude(report, outcome, status.member);
                return Ok(());
            }
        }
        thread::sleep(POLL_INTERVAL);
    }

    let message = format!(
        "timed out after {:.0} s waiting for the other nodes to load and apply the same configuration; see \
         `holdfast status`\n{}",
        timeout.as_secs_f64(),
        mismatches(report)
    );
    bail!("{}", message.trim_end())
}

fn conclude(report: &mut ReloadReport, outcome: Outcome, member: MemberStatus) {
    report.holds = outcome == Outcome::InEffect;
    report.outdated = !report.holds && member.file == FileState::Outdated;
    report.outcome = outcome;

    let pending = member.reload.filter(|_| !report.holds).unwrap_or_default();
    report.waits_for = [pending.waits_for, pending.differs_from].concat();
    report.differs.clear();
}

/// Returns the outcome of the change in `report`. One that needs restarts is complete when all nodes are back.
fn current_outcome(report: &ReloadReport, status: &Status) -> anyhow::Result<Outcome> {
    let member = &status.member;
    let is_loaded =
        |configuration: &Option<String>| configuration.as_ref() == Some(&report.configuration);

    if !status.members().all(|member| is_loaded(&member.configuration)) {
        if member.reload.as_ref().is_none_or(|next| !is_loaded(&next.configuration)) {
            bail!(
                "the change did not take effect, because another reload has replaced or undone it"
            );
        }
        // The other groups follow the first one.
        let outcome = Some(member.outcome.clone()).filter(|outcome| *outcome != Outcome::InEffect);
        return Ok(outcome.unwrap_or(Outcome::Applying));
    }

    // If another change is pending, the node reports the outcome of that one.
    if member.reload.is_none() && member.outcome != Outcome::InEffect {
        return Ok(member.outcome.clone());
    }

    let is_changing = |peer: &PeerStatus| {
        let is_behind = !peer.drained && !peer.in_sync && peer.file == FileState::Pending;
        peer.restarting || peer.is_reachable() && is_behind
    };
    let can_rejoin = |peer: &PeerStatus| peer.is_reachable() && !peer.drained;
    let is_rejoining =
        !status::is_healthy(status) && !member.drained && member.peers.iter().any(can_rejoin);
    let awaits_restarts =
        needs_switchover(report) && (is_rejoining || member.peers.iter().any(is_changing));
    Ok(if awaits_restarts { Outcome::Applying } else { Outcome::InEffect })
}

#[cfg(test)]
mod tests {
    use controlplane::status::ReloadStatus;

    use super::*;

    #[test]
    fn outcome_is_that_of_the_change_that_was_loaded() {
        let report = ReloadReport { configuration: "new".into(), ..ReloadReport::default() };
        let outcome = |running: &str, pending: Option<&str>| {
            let mut status = status::testing::primary();
            status.member.configuration = Some(running.into());
            if pending.is_some() {
                status.member.outcome = Outcome::waiting_for(&["b".into()], false);
            }
            status.member.reload = pending.map(|pending| ReloadStatus {
                configuration: Some(pending.into()),
                waits_for: vec!["b".into()],
                ..Default::default()
            });
            current_outcome(&report, &status).ok()
        };

        assert_eq!(outcome("new", None), Some(Outcome::InEffect));
        assert_eq!(outcome("new", Some("other")), Some(Outcome::InEffect));
        assert!(matches!(outcome("old", Some("new")), Some(Outcome::Waiting(_))));
        assert_eq!(outcome("old", None), None, "it was undone");
        assert_eq!(outcome("old", Some("other")), None, "it was replaced");
    }
}
