//! `holdfast switchover`, `drain` and `undrain`: operator commands that change the roles in a pair.

use std::{
    io::{self, Write},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use admin::{AdminClient, AdminError, ApiError, ErrorCode, GroupStatus, RequestError, Status};
use anyhow::{Context, bail};
use controlplane::{
    Accepted, MemberStatus, NodeName, NodeState, RoleCommand,
    status::{PeerStatus, SwitchoverStatus},
};

use crate::{
    cli::{DrainArgs, SwitchoverArgs, UndrainArgs, WaitArgs},
    commands::{node_socket, status},
    exit::Failure,
    output::text,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SWITCHOVER_FAILED: &str = "the node could not switch over to a peer; see its log";
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Delay after a failed switchover, which may have paused client traffic.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);
/// Time allowed for a node that was drained for a restart to resume sending heartbeats.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of times that a drain is repeated while the node itself may be restarting.
const RESTART_RETRIES: u32 = 50;
/// Time allowed for the peers to learn that a node has left.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);

/// Moves the service to another node.
///
/// # Errors
/// Fails if the node does not respond or rejects the command, or if the switchover fails with `--wait`.
pub fn switchover(args: &SwitchoverArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let timeout = args.wait.timeout()?;
    let status = client.status().map_err(|error| status::failure(&error))?;
    // Validate the group here, because a node running an older release would ignore it.
    let count = status.members().count();
    if let Some(group) = args.group.filter(|group| usize::from(*group) >= count) {
        bail!(Failure::usage(RequestError::unknown_group(group, count).to_string()));
    }
    let is_selected = |entry: &&GroupStatus| {
        args.group.map_or(entry.member.state == NodeState::Primary, |group| group == entry.group)
    };
    let groups: Vec<u8> =
        status.groups.iter().filter(is_selected).map(|entry| entry.group).collect();
    if groups.is_empty() {
        return print_result(&switch(&client, None, args.to, timeout)?);
    }
    let started = Instant::now();
    for group in groups {
        let remaining = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
        let outcome = switch(&client, Some(group), args.to, remaining)
            .with_context(|| format!("group {group}"))?;
        print_result(&format!("group {group}: {outcome}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Switches over one group or the whole service. Returns a description of the outcome.
fn switch(
    client: &AdminClient,
    group: Option<u8>,
    to: Option<NodeName>,
    timeout: Option<Duration>,
) -> anyhow::Result<String> {
    match send_with_retry(client, group, RoleCommand::Switchover { to }, timeout)? {
        Accepted::Began { attempt } => {
            let Some(timeout) = timeout else {
                let outcome = "switchover started; use `holdfast status` to follow its progress";
                return Ok(outcome.into());
            };
            let done = |status: &Status| {
                let last = status.members().nth(group.unwrap_or(0).into())?.switchover.as_ref()?;
                let finished = last.peer_serves_us.is_some() || last.failed.is_some();
                (last.attempt == attempt && finished).then(|| last.clone())
            };
            report(&wait_until(client, timeout, "the other node to become primary", done)?)
        }
        Accepted::Done | Accepted::NothingToDo => {
            Ok("the target node is already the primary".into())
        }
    }
}

fn report(switchover: &SwitchoverStatus) -> anyhow::Result<String> {
    let to = &switchover.to;
    if let Some(reason) = &switchover.failed {
        bail!("switchover failed, so this node remains primary: {reason}");
    }
    let pause_us = switchover.steps()[3].1.unwrap_or(0);
    Ok(format!("{to} is now primary; service was paused for {} us", text::count(pause_us)))
}

/// Removes a node from the pair.
///
/// # Errors
/// Fails if the node does not respond or rejects the command, or does not leave in time with `--wait`.
pub fn drain(args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    leave(&client, args).map_err(|error| {
        let partly =
            |status: Status| !status.member.drained && status.members().any(|entry| entry.drained);
        match client.status().is_ok_and(partly) {
            true => error.context("only some groups were drained; run drain again, or undrain"),
            false => error,
        }
    })
}

fn leave(client: &AdminClient, args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let Some(timeout) = args.wait.timeout()? else {
        return match send_command(client, None, RoleCommand::Drain)? {
            Accepted::NothingToDo => print_result("the node is already drained"),
            _ => print_result(
                "the node is leaving the pair; use `holdfast status` to follow its progress",
            ),
        };
    };
    let deadline = Instant::now() + timeout;
    let mut gave_up = false;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let accepted = match send_with_retry(client, None, RoleCommand::Drain, Some(remaining)) {
            _ if gave_up && remaining.is_zero() => bail!(SWITCHOVER_FAILED),
            Err(_) if gave_up => bail!(SWITCHOVER_FAILED),
            accepted => accepted?,
        };
        let done = |status: &Status| {
            let gave_up = !status.member.drained;
            (gave_up || status.member.state == NodeState::Spare).then_some(gave_up)
        };
        gave_up = wait_until(client, remaining, "the node to leave the pair", done)?;
        if !gave_up {
            await_notice(client, deadline);
            return print_result(match accepted {
                Accepted::NothingToDo => "the node is already drained",
                _ => "drained: the node can be stopped",
            });
        }
        thread::sleep(FAILURE_BACKOFF);
    }
}

/// Gives the peers time to learn that this node has left. In a pair, only its heartbeats make the successor serve the
/// snapshots that it has received. They also mark its exit as planned.
fn await_notice(client: &AdminClient, deadline: Instant) {
    let Ok(before) = client.status() else { return };
    let done = |status: &Status| {
        before
            .members()
            .zip(status.members())
            .all(|(before, now)| is_noticed(before, now))
            .then_some(())
    };
    let timeout = deadline.saturating_duration_since(Instant::now()).min(NOTICE_TIMEOUT);
    // The node holds no state anymore, so it can be stopped even if no peer serves.
    let _timed_out = wait_until(client, timeout, "a peer to serve", done);
}

fn is_noticed(before: &MemberStatus, now: &MemberStatus) -> bool {
    now.counters.heartbeats_sent > before.counters.heartbeats_sent
        && now.peers.iter().any(|peer| peer.state.as_deref() == Some("primary"))
}

/// Allows a drained node to rejoin the pair.
///
/// # Errors
/// Fails if the node does not respond, or is not in sync in time with `--wait`.
pub fn undrain(args: &UndrainArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    if send_command(&client, None, RoleCommand::Undrain)? == Accepted::NothingToDo {
        return print_result("the node is not drained");
    }
    let Some(timeout) = args.wait.timeout()? else {
        return print_result(
            "the node may now rejoin; use `holdfast status` to see when it is in sync",
        );
    };
    let done = |status: &Status| status::is_healthy(status).then_some(());
    wait_until(&client, timeout, "the pair to be in sync", done)?;
    print_result("the pair is in sync")
}

/// Sends a command, and retries until the timeout for as long as it is rejected for a transient reason.
fn send_with_retry(
    client: &AdminClient,
    group: Option<u8>,
    command: RoleCommand,
    timeout: Option<Duration>,
) -> anyhow::Result<Accepted> {
    let (started, is_drain) = (Instant::now(), command == RoleCommand::Drain);
    let (mut has_responded, mut restart_retries) = (false, 0..RESTART_RETRIES);
    loop {
        let refusal = match send_command(client, group, command) {
            Err(refusal) if timeout.is_some_and(|timeout| started.elapsed() < timeout) => refusal,
            outcome => return outcome,
        };
        let reason = refusal.downcast_ref::<ApiError>();
        has_responded |= reason.is_some();
        let status = reason.and_then(|_| client.status().ok());
        let members = status.iter().flat_map(Status::members);
        let primaries: Vec<_> = members.filter(|it| it.state == NodeState::Primary).collect();
        let should_retry = match reason {
            Some(reason) if !primaries.is_empty() => {
                let restarts = |member| awaits_restart(reason, member, started.elapsed());
                is_transient(reason) || is_drain && primaries.into_iter().any(restarts)
            }
            // A node that restarts itself is busy, then has no socket, and is then busy until it finds its peers.
            _ => is_drain && has_responded && restart_retries.next().is_some(),
        };
        if !should_retry {
            return Err(refusal);
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Returns whether the rejection is due to a state transfer or another role change that is still in progress.
fn is_transient(reason: &ApiError) -> bool {
    matches!(reason.code, Some(ErrorCode::Busy | ErrorCode::PeerNotInSync))
}

/// Returns whether a peer that could take over is restarting, for example because all nodes are restarted at once. Such
/// a peer reports that it is drained, exits, and then reappears on one path after another. A peer that merely stopped
/// responding may never return.
fn awaits_restart(reason: &ApiError, member: &MemberStatus, waited: Duration) -> bool {
    let restarts = |peer: &PeerStatus| {
        let paths = [Some(&peer.link), peer.second_link.as_ref(), Some(&peer.lan)];
        let paths = || paths.into_iter().flatten();
        let ago =
            paths().filter_map(|path| path.last_heard_us_ago).min().map(Duration::from_micros);
        let concerned =
            matches!(reason.code, Some(ErrorCode::PeerUnreachable | ErrorCode::PeerDrained))
                && reason.peer.as_ref() == Some(&peer.name);
        let may_return = match (peer.drained, paths().any(|path| path.heard)) {
            (true, true) => waited < RESTART_TIMEOUT,
            (true, false) => ago.is_some_and(|ago| ago < RESTART_TIMEOUT),
            (false, is_reachable) => is_reachable && waited < 2 * RESTART_TIMEOUT,
        };
        concerned && may_return
    };
    member.peers.iter().any(restarts)
}

fn send_command(
    client: &AdminClient,
    group: Option<u8>,
    command: RoleCommand,
) -> anyhow::Result<Accepted> {
    let response = match (group, command) {
        (Some(group), RoleCommand::Switchover { to }) => client.switch_group(group, to),
        _ => client.role_command(&command),
    };
    response.map_err(|error| match error {
        AdminError::Refused { status: 409, message, code, peer, .. } => {
            ApiError { code, peer, ..ApiError::new(message) }.into()
        }
        other => status::failure(&other).into(),
    })
}

fn wait_until<T>(
    client: &AdminClient,
    timeout: Duration,
    goal: &str,
    done: impl Fn(&Status) -> Option<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let status = client.status().map_err(|error| status::failure(&error))?;
        if let Some(found) = done(&status) {
            return Ok(found);
        }
        if Instant::now() > deadline {
            bail!("timed out after {:.0} s waiting for {goal}", timeout.as_secs_f64());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn print_result(text: &str) -> anyhow::Result<ExitCode> {
    writeln!(io::stdout(), "{text}")?;
    Ok(ExitCode::SUCCESS)
}

impl WaitArgs {
    /// Returns how long to wait, or `None` if the command should not wait.
    pub fn timeout(&self) -> anyhow::Result<Option<Duration>> {
        let seconds = self.wait.map(|seconds| seconds.max(0.0));
        let timeout = seconds.map(Duration::try_from_secs_f64).transpose();
        let message = "invalid --wait: expected a number of seconds, e.g. --wait=30";
        timeout.map_err(|_| Failure::usage(message).into())
    }
}

#[cfg(test)]
mod tests {

    use controlplane::RoleCommandError;

    use super::*;
    use crate::commands::status::testing;
    use crate::run::supervisor::tests::member;

    /// Returns the status of a primary whose peer was last seen `ago_s` seconds ago.
    fn with_peer(drained: bool, reachable: bool, ago_s: u64) -> MemberStatus {
        let peer = testing::peer(reachable, Some(ago_s * 1_000_000));
        let peer = PeerStatus { in_sync: false, drained, ..peer };
        MemberStatus { peers: vec![peer], ..member("primary", None) }
    }

    #[test]
    fn drain_waits_for_a_heartbeat_and_a_serving_peer() {
        let before = with_peer(false, true, 0);
        for (sent, state, expected) in
            [(0, "primary", false), (1, "joining", false), (1, "primary", true)]
        {
            let mut now = before.clone();
            (now.counters.heartbeats_sent, now.peers[0].state) = (sent, Some(state.into()));
            assert_eq!(is_noticed(&before, &now), expected, "{sent}, {state}");
        }
    }

    #[test]
    fn only_transient_rejections_are_retried() {
        let peer = NodeName::new("b").unwrap();
        let is_retried = |reason: RoleCommandError| is_transient(&reason.into());
        assert!(
            is_retried(RoleCommandError::PeerNotInSync { peer })
                && is_retried(RoleCommandError::Busy)
        );
        assert!(!is_retried(RoleCommandError::PeerUnreachable { peer }));
        assert!(!is_retried(RoleCommandError::PeerIncompatible { peer, differences: Vec::new() }));
    }

    #[test]
    fn rejections_from_the_previous_release_are_recognized() {
        let member = with_peer(true, true, 0);
        let busy =
            "a change of roles is under way; look at `holdfast status` and order again after it";
        let not_in_sync = "b does not hold the state, so it cannot be given the service; order again when \
                           `holdfast status` says `in sync`";
        let unreachable = "b is not heard well on both link and service LAN, so it cannot be given the service; \
                           check both paths";
        let drained = "b is drained; run `holdfast undrain` there first";
        let classify = |reason| {
            let reason = &ApiError::new(String::from(reason)).with_code();
            (is_transient(reason), awaits_restart(reason, &member, Duration::ZERO))
        };
        assert_eq!([busy, not_in_sync].map(classify), [(true, false); 2]);
        assert_eq!([unreachable, drained].map(classify), [(false, true); 2]);
        assert_eq!(classify("c is drained; run `holdfast undrain` there first"), (false, false));
    }

    #[test]
    fn waits_for_restarting_peer_but_not_for_dead_peer() {
        let peer = NodeName::new("b").unwrap();
        let unreachable = RoleCommandError::PeerUnreachable { peer }.into();
        let drained = RoleCommandError::PeerDrained { peer }.into();
        for (case, reason, member, waited_s, expected) in [
            ("unresponsive but not drained", &unreachable, with_peer(false, false, 0), 0, false),
            ("drained and exited", &unreachable, with_peer(true, false, 1), 1, true),
            ("down for too long", &unreachable, with_peer(true, false, 60), 0, false),
            ("back on one path", &unreachable, with_peer(false, true, 0), 7, true),
            ("about to exit", &drained, with_peer(true, true, 0), 0, true),
            ("drained for maintenance", &drained, with_peer(true, true, 0), 6, false),
        ] {
            let waited = Duration::from_secs(waited_s);
            assert_eq!(awaits_restart(reason, &member, waited), expected, "{case}");
        }
    }
}
