//! `holdfast reload`: applies changed services, pools, limits and certificates to a running node.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use admin::{AdminClient, AdminError, ReloadReport, Status};

use crate::{
    cli::ReloadArgs,
    commands::{node_socket, roles, status},
    exit,
    output::warnings,
};

/// Makes the node reload its files and prints the result.
///
/// # Errors
/// Fails if the node does not respond, or its files are invalid or differ from those loaded by another node. With
/// `--wait`, also fails if the other nodes do not reload in time.
pub fn reload(args: &ReloadArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let mut report = client.reload().map_err(|error| match error {
        AdminError::Refused { status: 409, message, .. } => anyhow::Error::msg(message),
        AdminError::Timeout(_) => anyhow::Error::msg(
            "the reload is still running after 10 minutes; use `holdfast status` to see when it takes effect",
        ),
        other => status::failure(&other).into(),
    })?;
    warnings::print(&report.warnings);
    let is_pending = !report.holds && report.differs.is_empty();
    if let Some(timeout) = args.wait.timeout()?.filter(|_| is_pending) {
        let agreed = |status: &Status| status.member.reload.is_none().then_some(());
        let goal = "the other nodes to load the same configuration";
        roles::wait_until(&client, timeout, goal, agreed)?;
        (report.holds, report.waits_for) = (true, Vec::new());
    }
    let text = if args.json { serde_json::to_string(&report)? + "\n" } else { describe(&report) };
    io::stdout().write_all(text.as_bytes())?;
    Ok(if report.differs.is_empty() { ExitCode::SUCCESS } else { exit::PROBLEM.into() })
}

/// Describes the changes that were loaded and whether they are in effect.
pub fn describe(report: &ReloadReport) -> String {
    let ReloadReport { holds, changes, waits_for, differs, renewed, .. } = report;
    let renewal = |service| format!("service {service} now uses its new TLS files on this node\n");
    let mut text: String = renewed.iter().map(renewal).collect();
    text += &match changes.is_empty() {
        true if !renewed.is_empty() => String::new(),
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
    } else if *holds && !changes.is_empty() {
        text += "the changes now apply to new connections\n";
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
