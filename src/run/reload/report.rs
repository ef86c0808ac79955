//! Collects the outcome of a reload.

use std::{
    thread,
    time::{Duration, Instant},
};

use admin::{KeyChange, ReloadMismatch, ReloadReport, RequestError};
use config::changes::{Change, Effect};
use controlplane::{OfferMismatch, manifest::difference};
use serde::{Deserialize, Serialize};

use crate::{commands::reload::describe, output::warnings, run::api::Sources};

/// Time to wait for a reload's outcome. Agreement takes a few heartbeats, and fetching a diff slightly longer.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The parts of a reload are independent, so that a bad edit does not keep a certificate from being renewed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ReloadParts {
    pub applied: Vec<String>,
    pub failed: Vec<String>,
    pub warnings: Vec<String>,
    /// The services whose certificates were replaced.
    pub renewed: Vec<String>,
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

pub fn key_changes(changes: &[Change]) -> Vec<KeyChange> {
    let convert = |change: &Change| KeyChange {
        key: change.key.clone(),
        effect: change.effect.name().into(),
        description: change.to_string(),
    };
    changes.iter().map(convert).collect()
}

/// Explains the changes that a reload cannot make.
pub fn refusal(changes: &[Change]) -> String {
    let impossible = changes.iter().filter(|change| change.effect > Effect::Switchover);
    let lines: String = impossible.map(|change| format!("\n  {}: {change}", change.key)).collect();
    format!("cannot change these keys by a reload; undo them or restart:{lines}")
}

/// Waits until the offer is in effect, or until it is clear what it is waiting for. A switchover is not awaited,
/// because this node is going to restart.
pub fn wait(
    node: &Sources,
    number: u64,
    needs_switchover: bool,
) -> Result<ReloadReport, RequestError> {
    let deadline = Instant::now() + OUTCOME_TIMEOUT;
    loop {
        let (view, is_applied) = node.progress(number)?;
        let complete = view.differs.iter().all(|differing| differing.complete);
        let disagree = !view.waits_for.is_empty() || !view.differs.is_empty();
        if is_applied || (disagree || needs_switchover) && complete || Instant::now() > deadline {
            return Ok(ReloadReport {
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

fn mismatch(differing: &OfferMismatch) -> ReloadMismatch {
    let lines = differing.texts.iter().map(|(what, ours, theirs)| match theirs {
        Some(theirs) => difference(ours.text(), theirs),
        None => format!(
            "(the {what} cannot be compared line by line; compare `holdfast check --manifest`)\n"
        ),
    });
    ReloadMismatch { node: differing.node.to_string(), diff: lines.collect() }
}
