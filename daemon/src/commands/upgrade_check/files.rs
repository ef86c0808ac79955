//! Determines whether another release, started with the node's files, would match the running cluster.
//!
//! Each binary validates the files itself and prints the manifest that it would compare, so no list of the keys that
//! each release supports is needed.

use std::{
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use clap::Parser;
use config::{NodeConfig, changes::Effect, content_loader, content_manifest};
use contract::credential::HIDDEN;
use controlplane::manifest::{RESOLVED, difference, hide_credentials};

use super::{Findings, Release, RunningNode, release::LAST_LOG};
use crate::{certificates::TlsServices, cli};

/// Adds the findings about `file`, which defaults to the one that the node was started with. Returns the file's
/// configuration if this release accepts it.
pub fn examine(
    node: &RunningNode,
    other: &Release,
    file: Option<&Path>,
    findings: &mut Findings,
) -> Option<NodeConfig> {
    examine_pending_changes(node, findings);

    let process = node.process.as_deref();
    let Some(file) = file.map(Into::into).or_else(|| file_of(process?)) else {
        findings.unchecked.push("the node's configuration file; specify it with -c".into());
        return None;
    };

    let (config, own_manifest) = match load(&file) {
        Ok((config, manifest)) => (Some(config), Ok(manifest)),
        Err(error) => (None, Err(error)),
    };
    let other_manifest =
        other.binary.as_ref().map_or(own_manifest, |binary| manifest_from(binary, &file));

    match (running_manifest(process, &file), other_manifest) {
        (Ok(running), Ok(theirs))
            if [node.status.versions, other.versions].iter().any(|it| it.log == LAST_LOG) =>
        {
            findings.obstacles.extend(mismatch(&base_of(&running), &base_of(&theirs)));
        }
        (Ok(running), Ok(theirs)) => findings.obstacles.extend(mismatch(&running, &theirs)),
        (_, Err(error)) => {
            findings.obstacles.push(format!("it rejects {}:\n{error:#}", file.display()));
        }
        (Err(error), _) => {
            findings.unchecked.push(format!("how the running release reads the file:\n{error:#}"));
        }
    }
    config
}

/// Returns the manifest that the running release computes. `process` is its directory in `/proc`.
fn running_manifest(process: Option<&Path>, file: &Path) -> anyhow::Result<String> {
    let process = process.context("run this command as the node's user, in its PID namespace")?;
    // This link works even after a package has replaced the file.
    manifest_from(&process.join("exe"), file)
}

/// Returns the configuration file on the command line of a node's process.
fn file_of(process: &Path) -> Option<PathBuf> {
    let line = fs::read(process.join("cmdline")).ok()?;
    let words = line.strip_suffix(&[0])?.split(|byte| *byte == 0).map(OsStr::from_bytes);
    match cli::Cli::try_parse_from(words).ok()?.command {
        cli::Command::Run(args) => Some(process.join("cwd").join(args.config)),
        _ => None,
    }
}

/// Loads everything that a node of this release needs to start. Returns the configuration and its manifest.
fn load(file: &Path) -> anyhow::Result<(NodeConfig, String)> {
    let config = config::load(file, &mut Vec::new())?;
    let content = content_loader::load(&config.content_roots, |_| {})?;
    TlsServices::load(&config, &mut Vec::new()).map_err(anyhow::Error::msg)?;

    let manifest = format!("{}{}", config.manifest().text(), content_manifest(&content).text());
    Ok((config, manifest))
}

fn manifest_from(binary: &Path, file: &Path) -> anyhow::Result<String> {
    let output = Command::new(binary).args(["check", "--manifest", "-c"]).arg(file).output();
    let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
    // The exit code also reports expired certificates, which do not prevent a start.
    ensure!(!output.stdout.is_empty(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// Returns the lines that nodes compare with the last release.
fn base_of(manifest: &str) -> String {
    manifest.split_inclusive('\n').filter(|line| !line.starts_with(RESOLVED)).collect()
}

fn mismatch(running: &str, other: &str) -> Option<String> {
    // 0.7.0 prints the credentials, and later releases print their fingerprints.
    let [running, other] = [running, other].map(|text| hide_credentials(text, |_| HIDDEN.into()));
    let lines = difference(&running, &other);
    (!lines.is_empty()).then(|| {
        format!("it reads the files differently (- running, + other):\n{}", lines.trim_end())
    })
}

/// Reports edits that are not in effect. A restarted node must adopt the running configuration, so the other checks
/// would examine the wrong one. Only a node's own settings may change with its restart.
fn examine_pending_changes(node: &RunningNode, findings: &mut Findings) {
    let preview = match node.client.preview_reload() {
        Ok(preview) => preview,
        Err(error) => {
            let obstacle = format!("the running node cannot reload its file:\n{error}");
            return findings.obstacles.push(obstacle);
        }
    };

    let keys = preview.keys.iter().filter(|change| change.effect != Effect::Restart.name());
    let files = preview.has_new_files.then_some("the served files");
    for what in keys.map(|change| change.key.as_str()).chain(files) {
        findings.obstacles.push(format!(
            "a change to {what} is not in effect; undo it, or first apply it with `holdfast reload` on all nodes"
        ));
    }
}
