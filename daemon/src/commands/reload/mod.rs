//! `holdfast reload`: applies a changed configuration and certificates to a running node, or previews that.

mod follow;
mod preview;

use std::{io::Write, process::ExitCode};

use admin::{AdminClient, AdminError, KeyChange, ReloadReport};
use config::changes::Effect;
use controlplane::Outcome;

use crate::{
    cli::ReloadArgs,
    commands::{node_socket, status, witness},
    exit,
    output::{self, warnings},
    run::text_digest,
};

/// Makes the node reload its files and prints the result.
///
/// # Errors
/// Fails if the node does not respond, if its files are invalid, or if the change fails or times out.
pub fn reload(args: &ReloadArgs) -> anyhow::Result<ExitCode> {
    if let Some(file) = args
        .node
        .config
        .as_deref()
        .filter(|file| file.is_file() && config::witness::is_witness_file(file))
    {
        return match args.dry_run || args.json {
            true => Err(exit::Failure::usage(
                "a witness supports neither --dry-run nor --json; try `holdfast check`",
            )
            .into()),
            false => witness::reload(file),
        };
    }
    if args.dry_run {
        return preview::preview(args);
    }

    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let timeout = args.wait.timeout()?;
    // A file that cannot be read leads only to the node that was started with it, which still renews its certificates.
    let text = args.node.config.as_deref().and_then(|file| config::read_file(file).ok());
    let digest = text.as_deref().map(text_digest);
    let mut report = client.reload(args.force, digest.as_deref()).map_err(failure)?;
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
