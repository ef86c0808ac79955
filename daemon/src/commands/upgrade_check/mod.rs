//! `holdfast upgrade-check`: reports whether connections survive when a different release takes over.
//!
//! Each module examines one subject, and adds to the [`Findings`]. Any obstacle fails the command. To add a subject,
//! call its function from [`examine`].

mod files;
mod link;
mod pause;
mod release;

use std::{io::Write, path::PathBuf, process::ExitCode};

use admin::{AdminClient, Status};
use controlplane::{NodeState, status::Versions};
use serde::Serialize;

use crate::{
    cli::UpgradeCheckArgs,
    commands::{node_socket, status},
    exit::PROBLEM,
    output,
};
use pause::Pause;
use release::Release;

const STEPS: &str = "\
Install it on every machine, and restart any witness. Wait until `holdfast status --check` succeeds.
Then run this on one node after the other, without a delay in between:
  holdfast drain --wait && systemctl restart holdfast
";

/// How another binary can take over from the running one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum UpgradeMethod {
    /// The other binary can apply the log, so a normal switchover works.
    Log,
    /// The other binary receives snapshots while service is paused.
    Snapshot,
    /// Connections are lost.
    None,
}

#[derive(Debug, Serialize)]
struct Verdict {
    way: UpgradeMethod,
    running: Versions,
    other: Versions,
    #[serde(flatten)]
    findings: Findings,
}

#[derive(Debug, Default, Serialize)]
struct Findings {
    /// The reasons why the other release cannot take over.
    obstacles: Vec<String>,
    /// The conditions that could not be verified.
    unchecked: Vec<String>,
    /// What the other release does differently with the same file.
    changes: Vec<String>,
    /// Present if the state would be copied as snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pause: Option<Pause>,
}

struct RunningNode {
    client: AdminClient,
    status: Status,
    /// The node's directory in `/proc`, unless it is in another PID namespace.
    process: Option<PathBuf>,
}

/// Reports whether a binary or the peer can take over the connections of the running node.
///
/// # Errors
/// Fails if the node does not respond or the binary does not print its versions.
pub fn upgrade_check(args: &UpgradeCheckArgs) -> anyhow::Result<ExitCode> {
    if args.print {
        writeln!(output::stdout(), "{}", release::own_formats()?)?;
        return Ok(ExitCode::SUCCESS);
    }

    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let status = client.status().map_err(|error| status::failure(&error))?;
    let process = client.process_id().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let node = RunningNode { client, status, process };
    let other = match &args.binary {
        Some(binary) => Release::of_binary(binary)?,
        None if args.peer => Release::of_peer(&node.status)?,
        None => Release::own(),
    };

    let verdict = Verdict::new(node.status.versions, other.versions, examine(args, &node, &other));
    let text = if args.json {
        serde_json::to_string(&verdict)? + "\n"
    } else {
        verdict.describe(&other.name)
    };
    output::stdout().write_all(text.as_bytes())?;
    Ok(if verdict.way == UpgradeMethod::None { ExitCode::from(PROBLEM) } else { ExitCode::SUCCESS })
}

fn examine(args: &UpgradeCheckArgs, node: &RunningNode, other: &Release) -> Findings {
    let mut findings = Findings::default();
    release::examine(&node.status, other, &mut findings);
    // The other checks know only the supported releases.
    if !findings.obstacles.is_empty() {
        return findings;
    }

    release::examine_connections(&node.status, other, &mut findings);
    if args.peer {
        examine_peer(&node.status, other, &mut findings);
        return findings;
    }

    let config = files::examine(node, other, args.node.config.as_deref(), &mut findings);
    if let Some(config) = &config {
        release::examine_defaults(&node.status, other, config, &mut findings);
    }
    if node.status.versions.log != other.versions.log {
        let speed = link::speed(node, config.as_ref(), args.link_mbit);
        pause::examine(&node.status, speed, &mut findings);
    }
    findings
}

/// A spare is the node that would receive the state, and only a spare compares its files with a peer's.
fn examine_peer(status: &Status, peer: &Release, findings: &mut Findings) {
    if status.member.state == NodeState::Spare {
        let refusals =
            status.member.refusals.iter().filter(|it| !it.diff.starts_with("- log version"));
        findings.obstacles.extend(refusals.map(|it| {
            format!(
                "the nodes differ in their {} (- this node, + peer):\n{}",
                it.what,
                it.diff.trim_end()
            )
        }));
    } else if !status.member.in_sync.contains(&peer.name) {
        findings.unchecked.push(format!("the files of {}; also run this command there", peer.name));
        findings.unchecked.push("the pause; run this command with the peer's binary".into());
    }
}

impl Verdict {
    fn new(running: Versions, other: Versions, findings: Findings) -> Verdict {
        let way = match (findings.obstacles.is_empty(), running.log == other.log) {
            (true, true) => UpgradeMethod::Log,
            (true, false) => UpgradeMethod::Snapshot,
            (false, _) => UpgradeMethod::None,
        };
        Verdict { way, running, other, findings }
    }

    fn describe(&self, name: &str) -> String {
        let Verdict { way, running, other, findings } = self;
        let summary = match way {
            UpgradeMethod::Log => format!(
                "{name} can apply the running node's log: connections survive without interruption.\n"
            ),
            UpgradeMethod::Snapshot => format!(
                "{name} can read the running node's snapshots: connections survive, but pause during the state\n\
                 transfer. Nodes of different releases cannot take over from each other after a crash.\n"
            ),
            UpgradeMethod::None => format!(
                "{name} cannot take over from the running node: remove the obstacles below, or connections will be lost.\n"
            ),
        };
        let line = |label: &str, ours: u16, theirs: u16| {
            let differs = if ours == theirs { "" } else { "  differs" };
            format!("  {label:<9} {ours:>3}  {theirs:>3}{differs}\n")
        };
        let list = |label: &str, entries: &[String]| -> String {
            entries
                .iter()
                .map(|entry| format!("{label}: {}\n", entry.replace('\n', "\n  ")))
                .collect()
        };
        let pause = findings.pause.as_ref().map(|pause| format!("pause: {pause}\n"));
        summary
            + &line("log", running.log, other.log)
            + &line("snapshots", running.snapshot, other.snapshot)
            + &line("link", running.link, other.link)
            + &line("control", running.control, other.control)
            + &pause.unwrap_or_default()
            + &list("change", &findings.changes)
            + &list("obstacle", &findings.obstacles)
            + &list("not checked", &findings.unchecked)
            + if *way == UpgradeMethod::None { "" } else { STEPS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNNING: Versions = Versions { control: 3, link: 3, log: 1, snapshot: 6 };

    #[test]
    fn log_versions_and_obstacles_determine_the_method() {
        for (log, obstacles, method) in [
            (1, vec![], UpgradeMethod::Log),
            (2, vec![], UpgradeMethod::Snapshot),
            (1, vec!["x".into()], UpgradeMethod::None),
            (2, vec!["x".into()], UpgradeMethod::None),
        ] {
            let findings = Findings { obstacles, ..Findings::default() };
            let verdict = Verdict::new(RUNNING, Versions { log, ..RUNNING }, findings);
            assert_eq!(verdict.way, method, "{verdict:?}");
            assert_eq!(verdict.describe("b").contains(STEPS), method != UpgradeMethod::None);
        }
    }

    #[test]
    fn output_marks_differing_versions() {
        let other = Versions { log: 2, ..RUNNING };
        let text = Verdict::new(RUNNING, other, Findings::default()).describe("holdfast-2");
        assert!(text.contains("  log         1    2  differs\n"), "{text}");
        assert_eq!(text.matches("differs").count(), 1, "{text}");
    }
}
