//! `holdfast reload --dry-run`: shows what a reload of the node's file, or of a candidate, would do.

use std::{io::Write, process::ExitCode};

use admin::{AdminClient, Candidate, KeyChange, ReloadPreview};
use config::changes::Effect;
use controlplane::Outcome;

use super::failure;
use crate::{
    cli::ReloadArgs,
    commands::node_socket,
    exit,
    output::{self, warnings},
};

pub fn preview(args: &ReloadArgs) -> anyhow::Result<ExitCode> {
    let mut candidate = None;
    if let Some(file) = &args.node.config {
        let name = file.display().to_string();
        candidate = Some(Candidate { name, text: config::read_file(file)? });
    }

    let client = AdminClient::new(&node_socket::for_candidate(&args.node)?);
    let preview = match &candidate {
        Some(candidate) => client.preview_candidate(candidate),
        None => client.preview_reload(),
    };
    let preview = preview.map_err(failure)?;
    warnings::print(&preview.warnings);

    let text = if args.json { serde_json::to_string(&preview)? + "\n" } else { describe(&preview) };
    output::stdout().write_all(text.as_bytes())?;
    let would_fail = preview.refusal.is_some() || matches!(preview.outcome, Outcome::Blocked(_));
    Ok(if would_fail { exit::PROBLEM.into() } else { ExitCode::SUCCESS })
}

fn describe(preview: &ReloadPreview) -> String {
    let mut text = String::new();
    for change in &preview.keys {
        text += &format!("{}: {}\n", change.key, change.description);
        text.extend(change.edit_description.iter().map(|edit| format!("    {edit}\n")));
    }

    let certificates = preview.renewed.iter().map(|name| format!("TLS files of service {name}"));
    let others = [("served files", preview.has_new_files), ("key file", preview.has_new_keys)];
    let others = others.into_iter().filter(|(_, is_new)| *is_new).map(|(name, _)| name.into());
    for files in certificates.chain(others) {
        text += &format!("{files}: {}\n", Effect::Reload.description());
    }

    let explains_refusal = |change: &KeyChange| {
        [Effect::Restart, Effect::Stop].map(Effect::name).contains(&&*change.effect)
    };
    let conclusion = match (&preview.refusal, &preview.outcome) {
        (Some(_), _) if preview.keys.iter().any(explains_refusal) => {
            "a reload would be refused".into()
        }
        (Some(refusal), _) => format!("a reload would be refused: {refusal}"),
        (_, Outcome::Blocked(reason)) => format!("a reload would fail: {reason}"),
        (_, Outcome::Waiting(reason)) => format!("a reload would not apply it yet: {reason}"),
        _ if text.is_empty() => "no changes".into(),
        _ => return text,
    };
    format!("{text}{conclusion}\n")
}
