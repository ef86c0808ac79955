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

use crate::{
    cli::ReloadArgs,
    commands::{node_socket, status},
    exit,
    output::warnings,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Makes the node reload its files and prints the result.
///
/// # Errors
/// Fails if the node does not respond, or its files are invalid or differ from those loaded by another node. With
/// `--wait`, also fails if the change does not take effect in time.
pub fn reload(args: &ReloadArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    if args.dry_run {
        return preview(&client, args.json);
    }
    let timeout = args.wait.timeout()?;
    let before = timeout.map(|_| client.status().map_err(failure)).transpose()?;
    let mut report = client.reload().map_err(failure)?;
    warnings::print(&report.warnings);
    let is_pending = !report.holds && report.differs.is_empty();
    if let Some((timeout, before)) = timeout.zip(before).filter(|_| is_pending) {
        await_change(&client, timeout, &before, needs_switchover(&report))?;
        (report.holds, report.waits_for) = (true, Vec::new());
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

/// Waits until the change is in effect. If the node `restarts` for it, also waits until the cluster is in sync again.
fn await_change(
    client: &AdminClient,
    timeout: Duration,
    before: &Status,
    restarts: bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timeout;
    while Instant::now() <= deadline {
        let now = match client.status() {
            Err(error) if !restarts => return Err(status::failure(&error).into()),
            now => now.ok(),
        };
        match now.as_ref().map(|now| (now, &now.member.reload)) {
            Some((now, None)) if !restarts || status::is_healthy(now) => return Ok(()),
            Some((_, Some(reload))) if let Some(failure) = &reload.failure => {
                bail!("cannot apply the new configuration: {failure}")
            }
            // The node has returned to the old configuration, and a peer has withdrawn the new one.
            Some((now, Some(reload)))
                if now.member.incarnation != before.member.incarnation
                    && !(reload.waits_for.is_empty() && reload.differs_from.is_empty())
                    && status::is_healthy(now) =>
            {
                bail!("the change was abandoned; `holdfast status` on the primary shows why")
            }
            _ => thread::sleep(POLL_INTERVAL),
        }
    }
    bail!(
        "timed out after {:.0} s waiting for the other nodes to load and apply the same configuration; see `holdfast status`",
        timeout.as_secs_f64()
    )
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

/// Describes the changes that were loaded and whether they are in effect.
pub fn describe(report: &ReloadReport) -> String {
    let ReloadReport { holds, changes, waits_for, differs, renewed, .. } = report;
    let renewal = |service| format!("service {service} now uses its new TLS files on this node\n");
    let mut text: String = renewed.iter().map(renewal).collect();
    let is_local =
        |it: &&KeyChange| it.effect == Effect::Reload.name() && config::local::contains(&it.key);
    for change in report.keys.iter().filter(is_local) {
        text += &format!("the new value of {} is now in effect on this node\n", change.key);
    }
    text += &match changes.is_empty() {
        true if !text.is_empty() => String::new(),
        true => "no changes: this configuration is already in effect\n".to_owned(),
        false => format!("changes (- before, + new):\n{changes}"),
    };
    for refusal in differs {
        text += &format!(
            "not applied yet: {} has loaded a different configuration; make the files identical and run `holdfast \
             reload` on the node that you corrected (- this node, + peer):\n{}",
            refusal.node, refusal.diff
        );
    }
    if !waits_for.is_empty() {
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
