//! `holdfast status`: the status of a running node.

pub mod groups;
mod latency;
pub mod ports;
mod reload;
mod render;
pub mod services;
pub mod summary;
#[cfg(test)]
pub mod testing;
mod tls;

use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
    thread,
    time::Duration,
};

use admin::{AdminClient, AdminError, Status};
use controlplane::{Event, MemberStatus, NodeState, Outcome};

use crate::{
    cli::StatusArgs,
    commands::node_socket,
    exit::{Failure, PROBLEM},
    output,
};
pub use render::role;
pub use summary::is_healthy;

/// Moves the cursor home and clears the screen, as `watch` does between updates.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Prints the status once, or repeatedly with `--watch`.
pub fn status(args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let mut previous: Option<Status> = None;
    let mut fetch = || {
        if args.latency {
            latencies(&client, args)
        } else if args.settings {
            settings(&client, args)
        } else {
            state(&client, args, &mut previous)
        }
    };
    let Some(seconds) = args.watch else {
        output::stdout().write_all(fetch()?.as_bytes())?;
        let problem = previous.filter(|_| args.check).and_then(|status| check(status.member));
        return problem.map_or(Ok(ExitCode::SUCCESS), |problem| Err(anyhow::Error::msg(problem)));
    };
    let pause = Duration::try_from_secs_f64(seconds.max(0.1)).map_err(|_| {
        Failure::usage(format!("invalid --watch={seconds}: expected a number of seconds, e.g. 1"))
    })?;
    let clear = if !args.json && io::stdout().is_terminal() { CLEAR_SCREEN } else { "" };
    while output::print_next(&format!("{clear}{}", fetch()?))? {
        thread::sleep(pause);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns why `--check` fails. It covers the file too, because a restart cannot fail for a change
/// that is blocked without leaving the connections unprotected.
fn check(member: MemberStatus) -> Option<String> {
    if let Some(pool) = member.held_pools.first() {
        return Some(Event::PoolHeld { pool: pool.clone() }.to_string());
    }
    if member.holds_clients {
        return Some(Event::ClientsHeld.to_string());
    }
    if member.is_protected() {
        let Outcome::Blocked(reason) = member.outcome else { return None };
        return Some(format!("this node's file is not in effect: {reason}"));
    }

    let reason = member.takeover_obstacle.unwrap_or_else(|| match member.reason {
        _ if member.announcers.as_ref().is_some_and(Vec::is_empty) => {
            "no node announces the VIPs; run `holdfast doctor`".into()
        }
        Some(reason) if member.peers.len() > 1 || member.in_sync.len() > 2 => {
            format!("this node is not in sync: {reason}")
        }
        Some(reason) if member.state == NodeState::Primary => {
            format!("no backup is in sync: {reason}")
        }
        _ => "no backup is in sync".into(),
    });
    Some(format!("the connections are not protected: {reason}"))
}

/// Fetches and formats the node's status. Rates are computed from `previous`, which is then updated.
fn state(
    client: &AdminClient,
    args: &StatusArgs,
    previous: &mut Option<Status>,
) -> anyhow::Result<String> {
    let now = client.status().map_err(|error| failure(&error))?;
    let text = if args.json {
        summary::to_json(&now)? + "\n"
    } else {
        render::render(&now, previous.as_ref())
    };
    *previous = Some(now);
    Ok(text)
}

fn settings(client: &AdminClient, args: &StatusArgs) -> anyhow::Result<String> {
    let settings = client.settings().map_err(|error| failure(&error))?;
    Ok(if args.json {
        serde_json::to_string(&settings)? + "\n"
    } else {
        settings.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
    })
}

fn latencies(client: &AdminClient, args: &StatusArgs) -> anyhow::Result<String> {
    let report = if args.reset { client.reset_latency() } else { client.latency() };
    let report = report.map_err(|error| failure(&error))?;
    Ok(if args.json {
        serde_json::to_string(&report)? + "\n"
    } else {
        latency::render(&report, args.per_core)
    })
}

/// Converts an admin API error into a failure with the appropriate exit code.
pub fn failure(error: &AdminError) -> Failure {
    match error {
        AdminError::Refused { status: 400, message, column, .. } => {
            let position = column.map(|column| format!(" (column {column})")).unwrap_or_default();
            Failure::usage(format!("{message}{position}"))
        }
        AdminError::Refused { status: 409, message, .. } => {
            Failure { code: PROBLEM, message: message.clone() }
        }
        other => Failure::unreachable(other.to_string()),
    }
}
