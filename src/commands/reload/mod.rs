//! `holdfast reload`: applies a changed configuration and certificates to a running node, or previews that.

use std::{
    io::{self, Write},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use admin::{AdminClient, AdminError, KeyChange, ReloadPreview, ReloadReport, Status};
use anyhow::bail;
use config::changes::Effect;
use controlplane::{MemberStatus, fields::FileState, status::PeerStatus};

use crate::{
    cli::ReloadArgs,
    commands::{node_socket, status, witness},
    exit,
    output::warnings,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The nodes abandon a change sooner than this.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(300);

/// Makes the node reload its files and prints the result.
///
/// # Errors
/// Fails if the node does not respond, or its files are invalid or differ from those loaded by another node. With
/// `--wait`, also fails if the change does not take effect in time.
pub fn reload(args: &ReloadArgs) -> anyhow::Result<ExitCode> {
    if let Some(file) =
        args.node.config.as_deref().filter(|file| config::witness::is_witness_file(file))
    {
        return match args.dry_run || args.json {
            true => Err(exit::Failure::usage(
                "a witness supports neither --dry-run nor --json; try `holdfast check`",
            )
            .into()),
            false => witness::reload(file),
        };
    }
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    if args.dry_run {
        return preview(&client, args.json);
    }
    let timeout = args.wait.timeout()?;
    let mut report = client.reload(args.force).map_err(failure)?;
    warnings::print(&report.warnings);
    let timeout =
        timeout.or((args.follow && report.waits_for.is_empty()).then_some(FOLLOW_TIMEOUT));
    if let Some(timeout) = timeout.filter(|_| !report.holds && report.differs.is_empty()) {
        await_change(&client, timeout, &report)
            .inspect_err(|_| print!("{}", local_parts(&report)))?;
        (report.holds, report.outdated, report.waits_for) = (true, false, Vec::new());
    }
    let text = if args.json { serde_json::to_string(&report)? + "\n" } else { describe(&report) };
    io::stdout().write_all(text.as_bytes())?;
    Ok(if report.differs.is_empty() { ExitCode::SUCCESS } else { exit::PROBLEM.into() })
}

fn failure(error: AdminError) -> anyhow::Error {
    match error {
        AdminError::Refused { status: 409, message, .. } => anyhow::Error::msg(message),
        AdminError::Timeout(_) => anyhow::Error::msg(
            "the reload is still running after 10 minutes; use `holdfast status` to see when it takes effect",
        ),
        other => status::failure(&other).into(),
    }
}

fn needs_switchover(report: &ReloadReport) -> bool {
    report.keys.iter().any(|change| change.effect == Effect::Switchover.name())
}

/// Waits until the change in `report` is in effect. If the nodes restart for it, also waits until all of them are back.
fn await_change(
    client: &AdminClient,
    timeout: Duration,
    report: &ReloadReport,
) -> anyhow::Result<()> {
    let (deadline, mut was_agreed) = (Instant::now() + timeout, report.waits_for.is_empty());
    while Instant::now() <= deadline {
        match client.status() {
            Ok(status) if has_taken_effect(report, &status, &mut was_agreed)? => return Ok(()),
            // An older node has no socket while it restarts.
            Err(error) if report.configuration.is_some() || !needs_switchover(report) => {
                return Err(status::failure(&error).into());
            }
            _ => thread::sleep(POLL_INTERVAL),
        }
    }
    bail!(
        "timed out after {:.0} s waiting for the other nodes to load and apply the same configuration; see `holdfast status`",
        timeout.as_secs_f64()
    )
}

/// Fails if the change will not take effect. `was_agreed` tracks whether all nodes have had it.
fn has_taken_effect(
    report: &ReloadReport,
    status: &Status,
    was_agreed: &mut bool,
) -> anyhow::Result<bool> {
    let member = &status.member;
    let is_running = |member: &MemberStatus| match &report.configuration {
        Some(_) => member.configuration == report.configuration,
        None => member.reload.is_none(),
    };
    if status.members().all(is_running) {
        let is_changing = |peer: &PeerStatus| {
            peer.restarting
                || peer.is_reachable()
                    && !peer.drained
                    && !peer.in_sync
                    && peer.file == FileState::Pending
        };
        return Ok(!needs_switchover(report)
            || status::is_healthy(status) && !member.peers.iter().any(is_changing));
    }
    let Some(reload) =
        member.reload.as_ref().filter(|reload| reload.configuration == report.configuration)
    else {
        bail!("the change did not take effect, because another reload has replaced or undone it");
    };
    if let Some(failure) = &reload.failure {
        bail!("cannot apply the new configuration: {failure}");
    }
    let lacking = [&reload.waits_for[..], &reload.differs_from].concat().join(" and ");
    *was_agreed |= lacking.is_empty() || member.restarting;
    if *was_agreed && !lacking.is_empty() && status.member.is_protected() && !member.restarting {
        bail!(
            "the change was abandoned, because {lacking} no longer has it; `holdfast status` there shows why"
        );
    }
    Ok(false)
}

fn preview(client: &AdminClient, json: bool) -> anyhow::Result<ExitCode> {
    let preview = client.preview_reload().map_err(failure)?;
    let ReloadPreview { keys, refusal, has_new_files, warnings } = &preview;
    warnings::print(warnings);
    let line = |change: &KeyChange| format!("{}: {}\n", change.key, change.description);
    let mut text: String = keys.iter().map(line).collect();
    if *has_new_files {
        text += &format!("served files: {}\n", Effect::Reload.description());
    }
    let is_explained =
        |it: &KeyChange| [Effect::Restart, Effect::Stop].map(Effect::name).contains(&&*it.effect);
    match refusal {
        Some(_) if keys.iter().any(is_explained) => text += "a reload would be refused\n",
        Some(refusal) => text += &format!("a reload would be refused: {refusal}\n"),
        None if text.is_empty() => text += "no changes\n",
        None => {}
    }
    let text = if json { serde_json::to_string(&preview)? + "\n" } else { text };
    io::stdout().write_all(text.as_bytes())?;
    Ok(if refusal.is_none() { ExitCode::SUCCESS } else { exit::PROBLEM.into() })
}

/// Describes the parts that take effect on each node by itself.
fn local_parts(report: &ReloadReport) -> String {
    let renewal = |service| format!("service {service} now uses its new TLS files on this node\n");
    let mut text: String = report.renewed.iter().map(renewal).collect();
    text.extend(report.applied.iter().map(|line| format!("{line}\n")));
    let is_local = |change: &&KeyChange| {
        change.effect == Effect::Reload.name() && config::local::contains(&change.key)
    };
    for change in report.keys.iter().filter(is_local) {
        text += &format!("the new value of {} is now in effect on this node\n", change.key);
    }
    text
}

/// Describes the changes that were loaded and whether they are in effect.
pub fn describe(report: &ReloadReport) -> String {
    let ReloadReport { holds, changes, edits, waits_for, differs, outdated, .. } = report;
    let mut text = local_parts(report);
    text += &match changes.is_empty() {
        true if !text.is_empty() => String::new(),
        true => "no changes: this configuration is already in effect\n".to_owned(),
        false => format!(
            "changes (- before, + new):\n{}",
            if edits.is_empty() { changes } else { edits }
        ),
    };
    for refusal in differs {
        text += &format!(
            "not applied yet: {} has loaded a different configuration; make the files identical and run `holdfast \
             reload` on the node that you corrected (- this node, + peer):\n{}",
            refusal.node, refusal.diff
        );
    }
    if *outdated && !waits_for.is_empty() {
        text += "not applied: this file is older than the configuration in effect; update it, or use --force to go back to it\n";
    } else if !waits_for.is_empty() {
        let nodes = waits_for.join(" and ");
        text += &format!(
            "not applied yet: waiting for {nodes} to load the same configuration; run `holdfast reload` there too\n"
        );
    } else if *holds && needs_switchover(report) {
        text += "the changes are now in effect\n";
    } else if *holds && !changes.is_empty() {
        text += "the changes now apply to new connections\n";
    } else if !holds && differs.is_empty() && needs_switchover(report) {
        text += "the nodes are now restarting and switching over; use `holdfast status` to follow that\n";
    } else if !holds && differs.is_empty() {
        text += "not applied yet: the primary is busy with another node; use `holdfast status` to see when the changes \
             take effect\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use admin::ReloadMismatch;

    use super::*;

    #[test]
    fn wait_succeeds_only_for_the_change_that_was_loaded() {
        let report = ReloadReport { configuration: Some("new".into()), ..ReloadReport::default() };
        let outcome = |running: &str, pending: Option<&str>, mut was_agreed| {
            let mut status = status::testing::primary();
            status.member.configuration = Some(running.into());
            status.member.reload = pending.map(|pending| controlplane::status::ReloadStatus {
                configuration: Some(pending.into()),
                waits_for: vec!["b".into()],
                ..Default::default()
            });
            has_taken_effect(&report, &status, &mut was_agreed).ok()
        };
        assert_eq!(outcome("new", None, false), Some(true));
        assert_eq!(outcome("old", Some("new"), false), Some(false));
        assert_eq!(outcome("old", Some("new"), true), None, "the peer has withdrawn it");
        assert_eq!(outcome("old", None, false), None, "it was undone");
        assert_eq!(outcome("old", Some("other"), false), None, "it was replaced");
    }

    #[test]
    fn each_outcome_is_explained() {
        let changes = "- a = 1\n+ a = 2\n".to_owned();
        let done = ReloadReport { holds: true, changes, ..ReloadReport::default() };
        assert!(describe(&done).ends_with("+ a = 2\nthe changes now apply to new connections\n"));
        let waits = ReloadReport { holds: false, waits_for: vec!["b".into()], ..done.clone() };
        assert!(describe(&waits).contains("waiting for b to load the same configuration"));
        let refusal = ReloadMismatch { node: "b".into(), diff: "- a = 2\n+ a = 3\n".into() };
        let differs = ReloadReport { holds: false, differs: vec![refusal], ..done };
        assert!(describe(&differs).ends_with("(- this node, + peer):\n- a = 2\n+ a = 3\n"));
        let same = ReloadReport { holds: true, ..ReloadReport::default() };
        assert_eq!(describe(&same), "no changes: this configuration is already in effect\n");
        let renewed = ReloadReport { renewed: vec!["web".into()], ..same };
        assert_eq!(describe(&renewed), "service web now uses its new TLS files on this node\n");
    }
}
