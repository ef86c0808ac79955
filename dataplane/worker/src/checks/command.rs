//! Checks by a command. The prober schedules them like the others, and the daemon runs them outside the poll loop.

use std::sync::Arc;

use crossbeam::channel::{Receiver, Sender, bounded};
use engine::addr::Endpoint;

use super::{Fault, Findings, PoolCheck};

/// Interval at which results are collected while any command is pending.
const POLL_INTERVAL_US: u64 = 10_000;

/// The index of a prober's target, and its result.
type Outcome = (usize, Result<(), Fault>);

/// One run of a command. The backend is not checked again until the job has been finished.
#[derive(Debug)]
pub struct CommandJob {
    findings: Arc<Findings>,
    check: usize,
    target: usize,
    /// The backend's address and check port.
    pub endpoint: Endpoint,
    reply_to: Sender<Outcome>,
}

impl CommandJob {
    #[must_use]
    pub fn check(&self) -> &PoolCheck {
        &self.findings.checks[self.check]
    }

    #[must_use]
    pub fn backend_name(&self) -> &str {
        &self.findings.remotes[self.target].backend.name
    }

    pub fn finish(self, result: Result<(), Fault>) {
        // A reload may have replaced the prober.
        let _gone = self.reply_to.try_send((self.target, result));
    }
}

/// The jobs of one prober.
pub(super) struct CommandJobs {
    reply_to: Sender<Outcome>,
    done: Receiver<Outcome>,
    pending: usize,
    /// When to collect results next.
    pub poll_us: u64,
}

impl CommandJobs {
    pub fn new(targets: usize) -> CommandJobs {
        let (reply_to, done) = bounded(targets);
        CommandJobs { reply_to, done, pending: 0, poll_us: u64::MAX }
    }

    /// Returns false if the daemon's queue is full.
    pub fn submit(
        &mut self,
        now_us: u64,
        findings: &Arc<Findings>,
        check: usize,
        target: usize,
    ) -> bool {
        let (endpoint, reply_to) = (findings.remotes[target].endpoint(), self.reply_to.clone());
        let job = CommandJob { findings: Arc::clone(findings), check, target, endpoint, reply_to };
        let is_queued = findings.commands.as_ref().is_some_and(|queue| queue.try_send(job).is_ok());
        self.pending += usize::from(is_queued);
        self.poll_us = self.poll_us.min(now_us + POLL_INTERVAL_US);
        is_queued
    }

    pub fn next_result(&mut self, now_us: u64) -> Option<Outcome> {
        let outcome = self.done.try_recv().ok();
        self.pending -= usize::from(outcome.is_some());
        self.poll_us = if self.pending > 0 { now_us + POLL_INTERVAL_US } else { u64::MAX };
        outcome
    }
}
