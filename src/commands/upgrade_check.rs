//! `holdfast upgrade-check`: reports whether connections survive when a different release takes over.

use std::{
    io::{self, Write},
    path::Path,
    process::{Command, ExitCode},
};

use admin::AdminClient;
use anyhow::{Context, bail};
use config::versions;
use controlplane::status::{PeerStatus, Versions};
use serde::Serialize;

use crate::{
    cli::UpgradeCheckArgs,
    commands::{node_socket, status},
    exit::{Failure, PROBLEM},
};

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
}

/// Compares the format versions of the running node with those of a binary or of the peer.
///
/// # Errors
/// Fails if the node does not respond or the binary does not print its versions.
pub fn upgrade_check(args: &UpgradeCheckArgs) -> anyhow::Result<ExitCode> {
    if args.print {
        println!("{}", serde_json::to_string(&versions::own())?);
        return Ok(ExitCode::SUCCESS);
    }
    let client = AdminClient::new(&node_socket::choose(&args.socket)?);
    let status = client.status().map_err(|error| status::failure(&error))?;
    let (other, name) = match &args.binary {
        Some(binary) => (query_versions(binary)?, binary.display().to_string()),
        None if args.peer => {
            let versions_of = |peer: &PeerStatus| Some((peer.versions?, peer.name.clone()));
            let mut peers = status.member.peers.iter().filter_map(versions_of);
            let first =
                peers.next().context("cannot compare versions: no peer has been seen yet")?;
            // Prefer a peer whose versions differ, since that is the informative case.
            peers.find(|(versions, _)| *versions != status.versions).unwrap_or(first)
        }
        None => (versions::own(), "this binary".to_owned()),
    };
    let method = upgrade_method(&status.versions, &other);
    let mut out = io::stdout().lock();
    if args.json {
        let verdict = Verdict { way: method, running: status.versions, other };
        writeln!(out, "{}", serde_json::to_string(&verdict)?)?;
    } else {
        write!(out, "{}", describe(method, &status.versions, &other, &name))?;
    }
    Ok(if method == UpgradeMethod::None { ExitCode::from(PROBLEM) } else { ExitCode::SUCCESS })
}

fn query_versions(binary: &Path) -> anyhow::Result<Versions> {
    let shown = binary.display();
    let output = Command::new(binary).args(["upgrade-check", "--print"]).output();
    let output = output.map_err(|error| Failure::usage(format!("cannot run {shown}: {error}")))?;
    if !output.status.success() {
        bail!("{shown} did not report its format versions; is it a compatible holdfast binary?");
    }
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("cannot parse the format versions reported by {shown}"))
}

fn upgrade_method(running: &Versions, other: &Versions) -> UpgradeMethod {
    let can_communicate = (running.control, running.link) == (other.control, other.link);
    // With either method, the new release starts from snapshots taken by the running one.
    let joins = can_communicate && running.snapshot == other.snapshot;
    match (joins, running.log == other.log) {
        (true, true) => UpgradeMethod::Log,
        (true, false) => UpgradeMethod::Snapshot,
        (false, _) => UpgradeMethod::None,
    }
}

fn describe(method: UpgradeMethod, running: &Versions, other: &Versions, name: &str) -> String {
    let verdict = match method {
        UpgradeMethod::Log => format!(
            "{name} can apply the running node's log: connections survive without interruption.\nOn each node, \
             starting with the backup: run `holdfast drain --wait`, stop the node, start the new release\nand wait \
             until it is in sync. Run `holdfast switchover --wait` before upgrading the other node.\n"
        ),
        UpgradeMethod::Snapshot => format!(
            "{name} cannot apply the running node's log, but can read its snapshots: connections survive,\nbut \
             clients are paused during the state transfer. Drain and stop the backup, start the new\nrelease on it, \
             run `holdfast switchover --wait` on the primary, then upgrade that node. Until\nthen, only one node \
             holds the state.\n"
        ),
        UpgradeMethod::None => format!(
            "{name} cannot receive state from the running node: connections will be lost when it takes over.\n"
        ),
    };
    let line = |label: &str, ours: u16, theirs: u16| {
        let differs = if ours == theirs { "" } else { "  differs" };
        format!("  {label:<9} {ours:>3}  {theirs:>3}{differs}\n")
    };
    let Versions { control, link, log, snapshot } = *running;
    verdict
        + &line("log", log, other.log)
        + &line("snapshots", snapshot, other.snapshot)
        + &line("link", link, other.link)
        + &line("control", control, other.control)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNNING: Versions = Versions { control: 3, link: 3, log: 1, snapshot: 6 };

    #[test]
    fn version_differences_determine_the_method() {
        for (other, method) in [
            (RUNNING, UpgradeMethod::Log),
            (Versions { snapshot: 7, ..RUNNING }, UpgradeMethod::None),
            (Versions { log: 2, ..RUNNING }, UpgradeMethod::Snapshot),
            (Versions { log: 2, snapshot: 7, ..RUNNING }, UpgradeMethod::None),
            (Versions { link: 2, ..RUNNING }, UpgradeMethod::None),
            (Versions { control: 2, ..RUNNING }, UpgradeMethod::None),
        ] {
            assert_eq!(upgrade_method(&RUNNING, &other), method, "{other:?}");
        }
    }

    #[test]
    fn output_marks_differing_versions() {
        let other = Versions { log: 2, ..RUNNING };
        let text = describe(UpgradeMethod::Snapshot, &RUNNING, &other, "holdfast-2");
        assert!(text.contains("  log         1    2  differs\n"), "{text}");
        assert_eq!(text.matches("differs").count(), 1, "{text}");
    }
}
