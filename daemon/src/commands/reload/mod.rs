//! `holdfast reload`: applies a changed configuration and certificates to a running node, or previews that.

mod follow;

use std::{io::Write, process::ExitCode};

use admin::{AdminClient, AdminError, KeyChange, ReloadPreview, ReloadReport};
use config::changes::Effect;
use controlplane::Outcome;

use crate::{
    cli::ReloadArgs,
    commands::{node_socket, status, witness},
    exit,
    output::{self, warnings},
};

/// Makes the node reload its files and prints the result.
///
/// # Errors
/// Fails if the node does not respond, if its files are invalid, or if the change fails or times out.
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

    let is_open = match report.outcome {
        Outcome::Applying => true,
        Outcome::Waiting(_) => timeout.is_some(),
        Outcome::InEffect | Outcome::Blocked(_) => false,
    };
    if is_open {
        follow::follow(&client, timeout, &mut report)
            .inspect_err(|_| drop(output::print_next(&local_parts(&report))))?;
    }

    let text = if args.json { serde_json::to_string(&report)? + "\n" } else { describe(&report) };
    output::stdout().write_all(text.as_bytes())?;
    let is_blocked = matches!(report.outcome, Outcome::Blocked(_));
    Ok(if is_blocked { exit::PROBLEM.into() } else { ExitCode::SUCCESS })
}

fn failure(error: AdminError) -> anyhow::Error {
    match error {
        AdminError::Timeout(_) => anyhow::Error::msg(
            "the reload is still running after 10 minutes; use `holdfast status` to see when it takes effect",
        ),
        other => status::failure(&other).into(),
    }
}

fn needs_switchover(report: &ReloadReport) -> bool {
    report.keys.iter().any(|change| change.effect == Effect::Switchover.name())
}

fn preview(client: &AdminClient, json: bool) -> anyhow::Result<ExitCode> {
    let preview = client.preview_reload().map_err(failure)?;
    let ReloadPreview { outcome, keys, refusal, has_new_files, warnings } = &preview;
    warnings::print(warnings);
    let line = |change: &KeyChange| format!("{}: {}\n", change.key, change.description);
    let mut text: String = keys.iter().map(line).collect();
    if *has_new_files {
        text += &format!("served files: {}\n", Effect::Reload.description());
    }
    let is_explained =
        |it: &KeyChange| [Effect::Restart, Effect::Stop].map(Effect::name).contains(&&*it.effect);
    match (refusal, outcome) {
        (Some(_), _) if keys.iter().any(is_explained) => text += "a reload would be refused\n",
        (Some(refusal), _) => text += &format!("a reload would be refused: {refusal}\n"),
        (_, Outcome::Blocked(reason)) => text += &format!("a reload would fail: {reason}\n"),
        (_, Outcome::Waiting(reason)) => {
            text += &format!("a reload would not apply it yet: {reason}\n");
        }
        _ if text.is_empty() => text += "no changes\n",
        _ => {}
    }

    let text = if json { serde_json::to_string(&preview)? + "\n" } else { text };
    output::stdout().write_all(text.as_bytes())?;
    let would_fail = refusal.is_some() || matches!(outcome, Outcome::Blocked(_));
    Ok(if would_fail { exit::PROBLEM.into() } else { ExitCode::SUCCESS })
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
    let ReloadReport { changes, edits, .. } = report;
    let mut text = local_parts(report);
    if !changes.is_empty() {
        text += "changes (- before, + new):\n";
        text += if edits.is_empty() { changes } else { edits };
    }

    let conclusion = match &report.outcome {
        Outcome::InEffect if text.is_empty() => {
            "no changes: this configuration is already in effect".into()
        }
        Outcome::InEffect if changes.is_empty() => return text,
        Outcome::InEffect if needs_switchover(report) => "the changes are now in effect".into(),
        Outcome::InEffect => "the changes now apply to new connections".into(),
        Outcome::Waiting(reason) => format!("not applied yet: {reason}"),
        Outcome::Blocked(reason) => format!("not applied: {reason}"),
        Outcome::Applying => {
            "the nodes are applying the changes; use `holdfast status` to follow that".into()
        }
    };
    format!("{text}{conclusion}\n{}", mismatches(report))
}

fn mismatches(report: &ReloadReport) -> String {
    let mut text = String::new();
    for mismatch in &report.differs {
        text += &format!(
            "{} has loaded a different configuration (- this node, + peer):\n{}",
            mismatch.node, mismatch.diff
        );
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
        let outcome = Outcome::waiting_for(&["b".into()], false);
        let waits = ReloadReport { holds: false, outcome, ..done };
        assert!(describe(&waits).contains("waiting for b to load the same configuration"));
        let refusal = ReloadMismatch { node: "b".into(), diff: "- a = 2\n+ a = 3\n".into() };
        let differs = ReloadReport { differs: vec![refusal], ..waits };
        assert!(describe(&differs).ends_with("(- this node, + peer):\n- a = 2\n+ a = 3\n"));
        let same = ReloadReport { holds: true, ..ReloadReport::default() };
        assert_eq!(describe(&same), "no changes: this configuration is already in effect\n");
        let renewed = ReloadReport { renewed: vec!["web".into()], ..same };
        assert_eq!(describe(&renewed), "service web now uses its new TLS files on this node\n");
    }
}
