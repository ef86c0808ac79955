//! Drains a node that has received SIGTERM. The unit's `ExecStop` usually has, but systemd skips it while a unit is
//! starting or reloading, and other supervisors have no such command.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{bail, ensure};
use controlplane::{MemberStatus, NodeState, Patience, RoleCommand};
use tracing::warn;

use super::{Signals, api::Sources, supervisor};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The same as for the unit's `ExecStop`.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time for anything but finding a successor.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns once the node can stop, or has no chance to pass its connections on.
pub fn drain(node: &Sources, signals: &Signals) {
    // A drain command that has just given up has used up the supervisor's time.
    let has_waited = node.last_drain.load().is_some_and(|at| at.elapsed() < SHORT_TIMEOUT);
    if let Err(error) = leave(node, signals, !has_waited) {
        warn!("stopping without a drain: {error}");
    }
}

/// Like [`drain`], but does not wait for a successor to appear.
pub fn drain_briefly(node: &Sources, signals: &Signals) {
    if let Err(error) = leave(node, signals, false) {
        warn!("restarting without a drain: {error}");
    }
}

fn leave(node: &Sources, signals: &Signals, is_patient: bool) -> anyhow::Result<()> {
    let timeout = if is_patient { TIMEOUT } else { SHORT_TIMEOUT };
    // Only a supervisor brings back a peer that has stopped.
    let awaits_stopped_peers = supervisor::is_present() && is_patient;

    let began = Instant::now();
    let mut needed_at = began;
    let mut patience = Patience::default();

    while !signals.has_sigint() {
        let outcome =
            node.control(|control, now_us| control.node.command(now_us, RoleCommand::Drain))?;
        // The peers must see that the exit is planned.
        thread::sleep(POLL_INTERVAL);
        let members = node.members()?;
        if members.iter().all(has_left) {
            break;
        }

        if let Err(refusal) = outcome {
            let (code, _) = refusal.code();
            let waited_us = began.elapsed().as_micros() as u64;
            let may_change = code.is_transient()
                || members[0].peers.iter().any(|peer| peer.restarting)
                || awaits_stopped_peers && patience.should_retry(waited_us, code, &members);
            if !may_change {
                bail!(refusal);
            }
        }

        if members.iter().any(has_traffic) {
            needed_at = Instant::now();
        }
        let is_transferring = members.iter().any(MemberStatus::is_transferring);
        let is_in_time =
            (began.elapsed() < timeout || is_transferring) && needed_at.elapsed() < SHORT_TIMEOUT;
        ensure!(is_in_time, "timed out after {} s", began.elapsed().as_secs());
    }
    Ok(())
}

/// In a pair, a successor learns of its role only from this node's heartbeats.
fn has_left(member: &MemberStatus) -> bool {
    let awaits_successor = member
        .switchover
        .as_ref()
        .is_some_and(|last| last.handed_over_us.is_some() && last.peer_serves_us.is_none());
    member.state.holds_nothing() && !awaits_successor
}

fn has_traffic(member: &MemberStatus) -> bool {
    member.state == NodeState::Primary
        || member.announcers.iter().flatten().any(|node| *node == member.node)
}
