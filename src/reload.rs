//! `holdfast reload`: a running node goes on with other services, pools and limits.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use admin::{AdminClient, AdminError, ReloadReport, Status};

use crate::{cli::ReloadArgs, exit, node_socket, roles, status, warnings};

/// Has the node read its files again, and prints the result.
///
/// # Errors
/// No node answers, or its files are wrong, or differ from what another node has read; or with `--wait` the
/// others have not read theirs in time.
pub fn reload(args: &ReloadArgs) -> anyhow::Result<ExitCode> {
    let client = AdminClient::new(&node_socket::for_node(&args.node)?);
    let mut report = client.reload().map_err(|error| match error {
        AdminError::Refused { status: 409, message, .. } => anyhow::Error::msg(message),
        AdminError::Timeout(_) => anyhow::Error::msg(
            "the node has read its files for 10 minutes: `holdfast status` tells when it goes by them",
        ),
        other => status::failure(&other).into(),
    })?;
    warnings::print(&report.warnings);
    let is_pending = !report.holds && report.differs.is_empty();
    if let Some(timeout) = args.wait.timeout()?.filter(|_| is_pending) {
        let agreed = |status: &Status| status.member.reload.is_none().then_some(());
        roles::wait_until(&client, timeout, "the other nodes have read the same", agreed)?;
        (report.holds, report.waits_for) = (true, Vec::new());
    }
    let text = if args.json { serde_json::to_string(&report)? + "\n" } else { describe(&report) };
    io::stdout().write_all(text.as_bytes())?;
    Ok(if report.differs.is_empty() { ExitCode::SUCCESS } else { exit::PROBLEM.into() })
}

/// What was read, and what becomes of it.
pub fn describe(report: &ReloadReport) -> String {
    let ReloadReport { holds, changes, waits_for, differs, .. } = report;
    let mut text = match changes.is_empty() {
        true => "the files say what holds already\n".to_owned(),
        false => format!("changes (- before, + new):\n{changes}"),
    };
    for refusal in differs {
        text += &format!(
            "nothing has changed yet: {} has read something else; make the files equal and run `holdfast \
             reload` where they were wrong (- here, + there):\n{}",
            refusal.node, refusal.diff
        );
    }
    if !waits_for.is_empty() {
        let nodes = waits_for.join(" and ");
        text += &format!(
            "nothing has changed yet: this holds as soon as {nodes} has read the same; run `holdfast reload` \
             there, too\n"
        );
    } else if *holds && !changes.is_empty() {
        text += "this holds from now on, for new connections\n";
    } else if !holds && differs.is_empty() {
        text += "nothing has changed yet: the primary is busy with another node, and `holdfast status` \
                 tells when it has gone on\n";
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
        assert!(
            describe(&done).ends_with("+ a = 2\nthis holds from now on, for new connections\n")
        );
        let waits = ReloadReport { holds: false, waits_for: vec!["b".into()], ..done.clone() };
        assert!(describe(&waits).contains("as soon as b has read the same"));
        let refusal = ReloadMismatch { node: "b".into(), diff: "- a = 2\n+ a = 3\n".into() };
        let differs = ReloadReport { holds: false, differs: vec![refusal], ..done };
        assert!(describe(&differs).ends_with("(- here, + there):\n- a = 2\n+ a = 3\n"));
        let same = ReloadReport { holds: true, ..ReloadReport::default() };
        assert_eq!(describe(&same), "the files say what holds already\n");
    }
}
