//! Collects the outcome of a reload.

use std::{
    thread,
    time::{Duration, Instant},
};

use admin::{KeyChange, ReloadMismatch, ReloadReport, RequestError};
use config::{
    changes::{Change, Effect},
    edits::{self, Edit},
};
use controlplane::{OfferMismatch, Outcome, manifest::difference, status::PeerStatus};
use serde::{Deserialize, Serialize};

use crate::{commands::reload::describe, output::warnings, run::api::Sources};

/// Time to wait for a reload's outcome. Agreement takes a few heartbeats, and fetching a diff slightly longer.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(3);
/// The shards may wait for up to ten seconds for the first checks of new backends.
const SHARDS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The parts of a reload are independent, so that a bad edit does not keep a certificate from being renewed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ReloadParts {
    pub applied: Vec<String>,
    pub failed: Vec<String>,
    pub warnings: Vec<String>,
    /// The services whose certificates were replaced.
    pub renewed: Vec<String>,
    /// The [digest](text_digest) of the file that a witness has read.
    pub digest: Option<String>,
}

impl ReloadParts {
    /// Describes the whole reload if any part has failed.
    pub fn error(&self) -> Option<String> {
        let applied = self.applied.iter().map(|line| format!("\nhowever, {line}"));
        let text = self.failed.join("\n") + &applied.collect::<String>();
        (!self.failed.is_empty()).then(|| warnings::appended(&text, &self.warnings))
    }

    /// Adds the other parts to the report on the configuration, which is `None` if that part has failed.
    pub fn conclude(mut self, report: Option<ReloadReport>) -> Result<ReloadReport, RequestError> {
        if self.failed.is_empty() {
            let ReloadParts { applied, warnings, renewed, .. } = self;
            return Ok(ReloadReport { applied, warnings, renewed, ..report.unwrap_or_default() });
        }
        let renewed = self
            .renewed
            .iter()
            .map(|service| format!("service {service} now uses its new TLS files on this node"));
        self.applied.extend(renewed);
        let rest = report.map(|report| format!("\n{}", describe(&report).trim_end()));
        Err(RequestError::Conflict(self.error().unwrap_or_default() + &rest.unwrap_or_default()))
    }
}

/// Identifies the text of a configuration file.
pub fn text_digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_string()
}

pub fn key_changes(changes: &[Change], edits: &[Edit]) -> Vec<KeyChange> {
    let convert = |(change, edit): (&Change, &Edit)| KeyChange {
        key: change.key.clone(),
        effect: change.effect.name().into(),
        description: change.to_string(),
        edit: edit.kind.name().into(),
        old: edit.old.clone(),
        new: edit.new.clone(),
        edit_description: edit.description(),
    };
    changes.iter().zip(edits).map(convert).collect()
}

/// Describes a change for the log and the events.
pub fn summary(edits: &[Edit], has_new_files: bool) -> String {
    match (edits::summary(edits).as_str(), has_new_files) {
        ("", false) => "no key changed".into(),
        ("", true) => "served files changed".into(),
        (keys, false) => keys.into(),
        (keys, true) => format!("served files changed; {keys}"),
    }
}

/// Explains the changes that a reload cannot make.
pub fn refusal(changes: &[Change]) -> String {
    let impossible = changes.iter().filter(|change| change.effect > Effect::Switchover);
    let lines: String = impossible.map(|change| format!("\n  {}: {change}", change.key)).collect();
    format!("cannot change these keys by a reload; undo them or restart:{lines}")
}

/// Waits briefly for the outcome. A switchover is not awaited, because this node is going to restart.
/// `number` identifies the offer, unless the node already runs it.
pub fn wait(
    node: &Sources,
    number: Option<u64>,
    needs_switchover: bool,
) -> Result<ReloadReport, RequestError> {
    let began = Instant::now();
    let mut has_tested_peers = false;
    loop {
        let (view, shards_use_it) = node.progress(number.unwrap_or(0))?;
        let is_applied = view.outcome == Outcome::InEffect && (shards_use_it || number.is_none());
        let has_diffs = view.differs.iter().all(|differing| differing.complete);

        let (outcome, is_final, timeout) = match view.outcome {
            Outcome::InEffect if !is_applied => (Outcome::Applying, false, SHARDS_TIMEOUT),
            Outcome::Applying => {
                (Outcome::Applying, needs_switchover || number.is_none(), OUTCOME_TIMEOUT)
            }
            Outcome::Waiting(_) if !has_tested_peers => {
                await_heartbeats(node)?;
                has_tested_peers = true;
                continue;
            }
            outcome => (outcome, has_diffs, OUTCOME_TIMEOUT),
        };
        if is_final || began.elapsed() > timeout {
            return Ok(ReloadReport {
                outcome,
                holds: is_applied,
                waits_for: view.waits_for.iter().map(ToString::to_string).collect(),
                differs: view.differs.iter().map(mismatch).collect(),
                outdated: view.is_outdated && !is_applied,
                ..ReloadReport::default()
            });
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until each peer has sent another heartbeat or has timed out. One that has just stopped would otherwise still
/// count as running.
pub fn await_heartbeats(node: &Sources) -> Result<(), RequestError> {
    let began = Instant::now();
    loop {
        thread::sleep(POLL_INTERVAL);
        let waited_us = began.elapsed().as_micros() as u64;
        let is_known = |peer: &PeerStatus| {
            let mut ages_us = peer.paths().filter_map(|path| path.last_heard_us_ago);
            !peer.is_reachable() || ages_us.any(|age_us| age_us < waited_us)
        };
        if node.members()?[0].peers.iter().all(is_known) {
            return Ok(());
        }
    }
}

fn mismatch(differing: &OfferMismatch) -> ReloadMismatch {
    let lines = differing.texts.iter().map(|(what, ours, theirs)| match theirs {
        Some(theirs) => difference(ours.text(), theirs),
        None => format!(
            "(the {what} cannot be compared line by line; compare `holdfast check --manifest`)\n"
        ),
    });
    ReloadMismatch { node: differing.node.to_string(), diff: lines.collect() }
}
