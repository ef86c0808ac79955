//! `holdfast switchover`, `promote`, `drain` and `undrain`: operator commands that change the roles in a pair.

use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use admin::{AdminClient, AdminError, ApiError, ErrorCode, GroupStatus, RequestError, Status};
use anyhow::{Context, anyhow, bail};
use controlplane::{
    Accepted, MemberStatus, NodeState, Patience, RoleCommand, status::SwitchoverStatus,
};

use crate::{
    cli::{DrainArgs, PromoteArgs, SwitchoverArgs, UndrainArgs, WaitArgs},
    commands::{node_socket, status},
    exit::Failure,
    output::{self, text},
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A drain that takes longer than this explains why.
const QUIET_TIME: Duration = Duration::from_secs(10);
/// Time allowed for the peers to learn that a node has left.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Moves the service to another node.
///
/// # Errors
/// Fails if the node does not respond or rejects the command, or if the switchover fails with `--wait`.
pub fn switchover(args: &SwitchoverArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let timeout = args.wait.timeout()?;
    let status = client.status().map_err(|error| status::failure(&error))?;
    // Validate the group here, because an unknown one would select nothing and so switch over all groups.
    let count = status.members().count();
    if let Some(group) = args.group.filter(|group| usize::from(*group) >= count) {
        bail!(Failure::usage(RequestError::unknown_group(group, count).to_string()));
    }
    let is_selected = |entry: &&GroupStatus| {
        args.group.map_or(entry.member.state == NodeState::Primary, |group| group == entry.group)
    };
    let groups: Vec<u8> =
        status.groups.iter().filter(is_selected).map(|entry| entry.group).collect();
    let command = RoleCommand::Switchover { to: args.to, force: args.force };
    if groups.is_empty() {
        return print_result(&switch(&client, None, command, timeout)?);
    }
    let started = Instant::now();
    for group in groups {
        let remaining = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()));
        let outcome = switch(&client, Some(group), command, remaining)
            .with_context(|| format!("group {group}"))?;
        print_result(&format!("group {group}: {outcome}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Switches over one group or the whole service. Returns a description of the outcome.
fn switch(
    client: &AdminClient,
    group: Option<u8>,
    command: RoleCommand,
    timeout: Option<Duration>,
) -> anyhow::Result<String> {
    match send_with_retries(client, group, command, timeout)? {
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

/// Makes a node serve without the register.
///
/// # Errors
/// Fails if the node does not respond, rejects the command, or does not serve in time.
pub fn promote(args: &PromoteArgs) -> anyhow::Result<ExitCode> {
    if !args.force {
        bail!(Failure::usage(
            "cannot promote this node without --force; first make sure that the other nodes are down, or two nodes will serve"
        ));
    }

    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let accepted = send_with_retries(&client, None, RoleCommand::Promote, Some(PROMOTION_TIMEOUT))?;
    if accepted == Accepted::NothingToDo {
        return print_result("the node is already serving, and needs no promotion now");
    }

    let is_primary = |member: &MemberStatus| member.state == NodeState::Primary;
    let outcome = |status: &Status| {
        if status.members().any(|member| !member.promoted && !is_primary(member)) {
            return Some(false);
        }
        (status.members().all(is_primary) && status.is_serving()).then_some(true)
    };
    if !wait_until(&client, PROMOTION_TIMEOUT, "the node to serve", outcome)? {
        bail!("the promotion was canceled, because another host is serving; see `holdfast status`");
    }
    print_result("promoted: the node is serving; the other machines rejoin when they return")
}

/// Removes a node from the pair.
///
/// # Errors
/// Fails if the node does not respond or rejects the command, or does not leave in time with `--wait`.
pub fn drain(args: &DrainArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let Some(timeout) = args.wait.timeout()? else {
        return print_result(match send_command(&client, None, RoleCommand::Drain)? {
            Accepted::NothingToDo => "the node is already drained",
            _ => "the node is leaving the pair; use `holdfast status` to follow its progress",
        });
    };
    let mut has_begun = false;
    let Err(error) = leave(&client, timeout, &mut has_begun) else {
        await_notice(&client);
        return print_result(if has_begun {
            "drained: the node can be stopped"
        } else {
            "the node is already drained"
        });
    };
    // The node would otherwise keep trying to leave, although the command has failed.
    let serves = |status: Status| {
        status.members().any(|member| {
            member.state == NodeState::Primary
                || member.announcers.iter().flatten().any(|node| *node == member.node)
        })
    };
    if has_begun && client.status().is_ok_and(serves) {
        send_command(&client, None, RoleCommand::Undrain)?;
    }
    Err(error)
}

/// Repeats the drain until the node holds no state, for as long as that can still happen.
/// Sets `has_begun` once a drain command has had an effect, so that the caller can undo it.
fn leave(client: &AdminClient, timeout: Duration, has_begun: &mut bool) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut patience = Patience::default();
    let mut has_explained = false;

    loop {
        let outcome = send_command(client, None, RoleCommand::Drain);
        *has_begun |= outcome.as_ref().is_ok_and(|accepted| *accepted != Accepted::NothingToDo);
        let status = client.status().map_err(|error| status::failure(&error))?;
        let member = &status.member;
        let waited = started.elapsed();
        let is_late = waited >= timeout && !status.is_transferring();
        if member.state.holds_service()
            && status.register.iter().any(|register| register.lost_majority().is_some())
        {
            bail!(
                "cannot drain the node, because a majority of the voters lost their state; see `holdfast status`"
            );
        }

        match outcome {
            Ok(_) if member.drained && member.state == NodeState::Spare => return Ok(()),
            Ok(_) if is_late => return Err(drain_timeout(member, timeout)),
            Ok(_) => thread::sleep(POLL_INTERVAL),
            Err(refusal) => {
                let is_temporary =
                    |code| patience.should_retry(waited.as_micros() as u64, code, status.members());
                if is_late || !code_of(&refusal).is_some_and(is_temporary) {
                    return Err(refusal);
                }

                if waited > QUIET_TIME && !has_explained {
                    has_explained = true;
                    if io::stderr().is_terminal() {
                        output::eprint_line(format_args!(
                            "waiting for a peer that can take over: {refusal}"
                        ));
                    }
                }
                thread::sleep(RETRY_INTERVAL);
            }
        }
    }
}

/// Explains why a drain that the node accepted has not completed in time.
fn drain_timeout(member: &MemberStatus, timeout: Duration) -> anyhow::Error {
    let failure = member.switchover.as_ref().and_then(|last| last.failed.as_ref());
    if let Some(reason) = failure
        && member.state == NodeState::Primary
    {
        return anyhow!("the node could not switch over to a peer: {reason}");
    }
    anyhow!("timed out after {:.0} s waiting for the node to leave the pair", timeout.as_secs_f64())
}

/// Gives the peers time to learn that this node has left. In a pair, only its heartbeats make the successor serve the
/// snapshots that it has received. They also mark its exit as planned.
fn await_notice(client: &AdminClient) {
    let Ok(before) = client.status() else { return };
    let done = |status: &Status| {
        before
            .members()
            .zip(status.members())
            .all(|(before, now)| is_noticed(before, now))
            .then_some(())
    };
    // The node holds no state anymore, so it can be stopped even if no peer serves.
    let _timed_out = wait_until(client, NOTICE_TIMEOUT, "a peer to serve", done);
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

/// Retries until the timeout for as long as the node rejects the command for a transient reason.
fn send_with_retries(
    client: &AdminClient,
    group: Option<u8>,
    command: RoleCommand,
    timeout: Option<Duration>,
) -> anyhow::Result<Accepted> {
    let started = Instant::now();
    loop {
        match send_command(client, group, command) {
            Err(refusal)
                if timeout.is_some_and(|timeout| started.elapsed() < timeout)
                    && code_of(&refusal).is_some_and(ErrorCode::is_transient) =>
            {
                thread::sleep(RETRY_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

fn code_of(refusal: &anyhow::Error) -> Option<ErrorCode> {
    refusal.downcast_ref::<ApiError>()?.code
}

fn send_command(
    client: &AdminClient,
    group: Option<u8>,
    command: RoleCommand,
) -> anyhow::Result<Accepted> {
    let response = match (group, command) {
        (Some(group), RoleCommand::Switchover { to, force }) => {
            client.switch_group(group, to, force)
        }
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
        if Instant::now() > deadline && !status.is_transferring() {
            bail!("timed out after {:.0} s waiting for {goal}", timeout.as_secs_f64());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn print_result(text: &str) -> anyhow::Result<ExitCode> {
    writeln!(output::stdout(), "{text}")?;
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

    use controlplane::status::PeerStatus;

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
    fn drain_waits_only_for_a_peer_that_is_on_its_way() {
        use ErrorCode::{PeerDrained, PeerIncompatible, PeerNotInSync, PeerUnreachable};
        // Each step is the time waited, the refusal, the peer's state, and whether the command goes on.
        let stopped = |ago_s| with_peer(true, false, ago_s);
        for steps in [
            vec![
                (0, PeerUnreachable, with_peer(false, false, 2), true),
                (19, PeerUnreachable, with_peer(false, false, 21), false),
            ],
            vec![(0, PeerUnreachable, stopped(600), false)],
            vec![
                (0, PeerDrained, with_peer(true, true, 0), true),
                (11, PeerDrained, with_peer(true, true, 0), false),
            ],
            vec![
                (0, PeerUnreachable, stopped(1), true),
                (50, PeerUnreachable, stopped(51), true),
                (51, PeerUnreachable, with_peer(false, true, 0), true),
                (52, PeerNotInSync, with_peer(false, true, 0), true),
                (53, PeerIncompatible, with_peer(false, true, 0), false),
            ],
        ] {
            let mut patience = Patience::default();
            for (waited_s, code, member, expected) in steps {
                assert_eq!(
                    patience.should_retry(waited_s * 1_000_000, code, [&member]),
                    expected,
                    "{waited_s} s: {code:?}"
                );
            }
        }
    }
}
