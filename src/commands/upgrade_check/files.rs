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

use admin::{AdminClient, KeyChange, Status};
use anyhow::{Context, ensure};
use clap::Parser;
use config::versions::{self, FIRST_RECONFIGURING_LOG, FIRST_TLS_LOG};
use config::{NodeConfig, changes::Effect, content_loader};
use controlplane::manifest::difference;
use engine::content::Content;

use super::{Findings, Release};
use crate::{certificates::TlsServices, cli};

/// Adds the findings about `file`, which defaults to the one that the node was started with.
pub fn examine(
    client: &AdminClient,
    status: &Status,
    other: &Release,
    file: Option<&Path>,
    findings: &mut Findings,
) {
    let process = client.process_id().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let Some(file) = file.map(Into::into).or_else(|| file_of(process.as_ref()?)) else {
        return findings.unchecked.push("the node's configuration file; specify it with -c".into());
    };

    let mut other_manifest = None;
    if let Some(binary) = &other.binary {
        match manifest_from(binary, &file) {
            Ok(manifest) => other_manifest = Some(manifest),
            Err(error) => {
                findings.obstacles.push(format!("it rejects {}:\n{error:#}", file.display()));
            }
        }
    }
    let (config, content) = match load(&file) {
        Ok(loaded) => loaded,
        // Without another binary, this one stands for the release that is being examined.
        Err(error) if other.binary.is_none() => {
            return findings.obstacles.push(format!("it rejects {}:\n{error:#}", file.display()));
        }
        Err(error) => return findings.unchecked.push(format!("the configuration:\n{error:#}")),
    };

    let running_log = status.versions.log;
    let other_log = other.versions.log;
    examine_pending_changes(client, status, other_log, findings);
    if running_log.min(other_log) < FIRST_RECONFIGURING_LOG {
        findings.obstacles.extend(retained_mac(status, &config));
    }
    if running_log.min(other_log) < FIRST_TLS_LOG && config.has_forward_secrecy() {
        findings.obstacles.push("the older release does not support forward secrecy".into());
    }
    if running_log.max(other_log) > versions::own().log {
        findings.unchecked.push("the features of the newer release; use its upgrade-check".into());
    }

    let expected = [config.manifest(), config::content_manifest(&content)];
    let expected = format!("{}{}", expected[0].text(), expected[1].text());
    if let Some(actual) = other_manifest {
        findings.obstacles.extend(mismatch(&expected, &actual));
    }
    match running_manifest(process.as_deref(), &file) {
        Ok(running) => findings.obstacles.extend(mismatch(&running, &expected)),
        Err(error) => {
            findings.unchecked.push(format!("how the running release reads the file:\n{error:#}"));
        }
    }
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

/// Loads everything that a node of this release needs to start.
fn load(file: &Path) -> anyhow::Result<(NodeConfig, Content)> {
    let config = config::load(file, &mut Vec::new())?;
    let content = content_loader::load(&config.content_roots, |_| {})?;
    TlsServices::load(&config, &mut Vec::new()).map_err(anyhow::Error::msg)?;
    Ok((config, content))
}

fn manifest_from(binary: &Path, file: &Path) -> anyhow::Result<String> {
    let output = Command::new(binary).args(["check", "--manifest", "-c"]).arg(file).output();
    let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
    // The exit code also reports expired certificates, which do not prevent a start.
    ensure!(!output.stdout.is_empty(), "{}", String::from_utf8_lossy(&output.stderr).trim_end());
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

fn mismatch(running: &str, other: &str) -> Option<String> {
    let lines = difference(running, other);
    (!lines.is_empty()).then(|| {
        format!("it reads the files differently (- running, + other):\n{}", lines.trim_end())
    })
}

/// Reports edits that are not in effect, and with which a restarted node could not join.
fn examine_pending_changes(
    client: &AdminClient,
    status: &Status,
    other_log: u16,
    findings: &mut Findings,
) {
    let pending = |what: &str| {
        format!("a change to {what} is not in effect; undo it, or apply it to all nodes first")
    };
    if status.versions.log < FIRST_RECONFIGURING_LOG {
        findings.obstacles.extend(status.member.reload.as_ref().map(|_| pending("the files")));
        let edits = "edits since the last reload, which the running release does not report; reload all nodes first";
        return findings.unchecked.push(edits.into());
    }
    let preview = match client.preview_reload() {
        Ok(preview) => preview,
        Err(error) => {
            return findings.unchecked.push(format!("edits since the last reload:\n{error}"));
        }
    };
    let prevents_joining = |change: &&KeyChange| {
        let is_compared = ["cluster", "register"].iter().any(|table| change.key.starts_with(table));
        change.effect == Effect::Stop.name() || is_compared && other_log < FIRST_RECONFIGURING_LOG
    };
    let keys = preview.keys.iter().filter(prevents_joining).map(|change| change.key.as_str());
    let files = preview.has_new_files.then_some("the served files");
    findings.obstacles.extend(keys.chain(files).map(pending));
}

/// A cluster keeps its virtual MAC when its VIPs change, but an older release derives it from the file.
fn retained_mac(status: &Status, config: &NodeConfig) -> Option<String> {
    let cluster = &config.cluster;
    let vip = cluster.vips.iter().find(|vip| cluster.announcer(vip.address.into()) == 0)?;
    let running = &status.vips.iter().find(|it| it.address == vip.to_string())?.mac;
    (config.node.host.is_none() && *running != cluster.vmac.to_string()).then(|| {
        format!(
            "it would use the virtual MAC {}; set cluster.vmac = \"{running}\" on all nodes",
            cluster.vmac
        )
    })
}
