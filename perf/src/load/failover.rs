//! Fault injection: runs a shell command while a workload is in progress, and checks that it caused a failover.

use std::process::{Command, ExitStatus};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::nodes::Nodes;
use super::status::{Status, verify_takeover};
use crate::report::sweep::Takeover;
use crate::result::RunResult;

/// Time to wait for the command to exit after the workload has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A takeover pauses the clients for at least this long. It is half of the shortest default detection timeout.
const MIN_PAUSE_US: u64 = 10_000;

/// The time at which a command started, and its text.
pub type Started = Arc<OnceLock<(Instant, String)>>;

/// A scheduled shell command that injects a fault.
#[derive(Debug)]
pub struct FaultCommand {
    command: String,
    after: Duration,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    thread: JoinHandle<()>,
    /// Dropping this sender cancels the command if it has not started yet.
    cancel: Sender<()>,
    ended: Receiver<std::io::Result<ExitStatus>>,
}

impl FaultCommand {
    /// Schedules `command` to run in a shell at the given time after the measurement starts.
    pub fn new(command: &str, after: Duration) -> FaultCommand {
        FaultCommand { command: command.to_owned(), after, running: None }
    }

    /// Waits for the command after the workload has ended, and checks its effect. `before` has the nodes' statuses from
    /// before the run.
    ///
    /// # Errors
    /// Fails if the command failed, or if no failover was observed.
    pub fn verify(
        self,
        result: &RunResult,
        nodes: &Nodes<'_>,
        before: &[Status],
    ) -> anyhow::Result<Takeover> {
        let is_late = self.running.as_ref().is_some_and(|running| !running.thread.is_finished());
        self.wait()?;

        let had_effect = !result.failures.is_empty() || has_paused(result) != Some(false);
        ensure!(
            had_effect || !is_late,
            "the command ended after the load, so the failover may not have been measured; raise the duration"
        );
        if nodes.is_empty() {
            ensure!(
                had_effect,
                "no failover was observed, because the command caused no pause that stands out; to verify a \
                 switchover or another short pause, add a --node for each node"
            );
            return Ok(Takeover::Unknown);
        }

        let after: Vec<_> = nodes.statuses().into_iter().flatten().collect();
        verify_takeover(before, &after).map(Takeover::Verified).map_err(anyhow::Error::msg)
    }

    /// Waits a limited time for the command to exit after the workload has ended.
    ///
    /// # Errors
    /// Returns an error if the command never started, failed, or did not exit in time.
    fn wait(self) -> anyhow::Result<()> {
        let command = &self.command;
        let not_run = || format!("the workload ended before the command was run: {command}");
        let running = self.running.with_context(not_run)?;
        drop(running.cancel);
        match running.ended.recv_timeout(EXIT_TIMEOUT) {
            Ok(status) => {
                let status = status
                    .with_context(|| format!("cannot start a shell for the command: {command}"))?;
                if !status.success() {
                    bail!(
                        "the command failed ({status}), so the fault may not have been injected: {command}"
                    );
                }
            }
            Err(RecvTimeoutError::Timeout) => {
                bail!("timed out waiting for the command to exit: {command}")
            }
            Err(RecvTimeoutError::Disconnected) => bail!(not_run()),
        }
        // The thread has sent its last message, so the join returns promptly.
        let _ = running.thread.join();
        Ok(())
    }

    /// Starts the delay, after which the command sets `started` and runs.
    pub fn start(&mut self, started: Started) {
        let (cancel, canceled) = channel();
        let (ended_tx, ended) = channel();
        let (command, after) = (self.command.clone(), self.after);
        let thread = std::thread::spawn(move || {
            if canceled.recv_timeout(after) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            started.get_or_init(|| (Instant::now(), command.clone()));
            // The receiver may already have been dropped.
            let _ = ended_tx.send(shell(&command));
        });
        self.running = Some(Running { thread, cancel, ended });
    }
}

/// Runs a shell command. Its output goes to standard error, so that it cannot corrupt results on standard output.
pub fn shell(command: &str) -> std::io::Result<ExitStatus> {
    Command::new("/bin/sh").args(["-c", command]).stdout(std::io::stderr()).status()
}

/// Returns whether the clients saw a pause that neither the earlier jitter nor the generator's own delay explains, or
/// `None` if the workload measures no stalls.
fn has_paused(result: &RunResult) -> Option<bool> {
    let pause_us = result.stalls.as_ref()?.max_us;
    let late_us = result.generator.map_or(0, |generator| generator.late_ns / 1000);
    let baseline_us = result.baseline_stall_us().unwrap_or(0);
    Some(pause_us >= late_us + MIN_PAUSE_US && pause_us >= 2 * baseline_us)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::fixtures;
    use crate::result::GeneratorLoad;

    #[test]
    fn pause_must_stand_out_from_the_jitter_and_the_generator() {
        let paused = |pause_ms: u64, baseline_ms: u64, late_ms: u64| {
            let mut run = fixtures::run("", 5);
            run.stalls.as_mut().unwrap().max_us = pause_ms * 1000;
            run.timeline[0].longest_stall_us = Some(baseline_ms * 1000);
            let late_ns = late_ms * 1_000_000;
            run.generator =
                Some(GeneratorLoad { threads: 1, busy_ns: 0, late_ns, machine_busy: None });
            has_paused(&run).unwrap()
        };
        assert!(paused(20, 1, 1) && paused(217, 31, 33));
        assert!(!paused(5, 1, 0) && !paused(50, 30, 0) && !paused(500, 1, 499));
    }

    fn run(command: &str) -> (FaultCommand, Instant) {
        let mut fault = FaultCommand::new(command, Duration::from_millis(1));
        let mark = Started::default();
        fault.start(Arc::clone(&mark));
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            if let Some((started, label)) = mark.get() {
                assert_eq!(label, command);
                return (fault, *started);
            }
            assert!(Instant::now() < deadline);
            std::thread::yield_now();
        }
    }

    #[test]
    fn command_runs_and_is_marked() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("harm");
        let before = Instant::now();
        let (fault, started) = run(&format!("echo done > {}", file.display()));
        assert!(started >= before + Duration::from_millis(1));
        fault.wait().unwrap();
        assert_eq!(std::fs::read_to_string(file).unwrap(), "done\n");
    }

    #[test]
    fn failed_or_skipped_command_is_reported() {
        let error = run("exit 3").0.wait().unwrap_err().to_string();
        assert!(error.contains("exit 3") && error.contains("failed"), "{error}");
        let mut fault = FaultCommand::new("true", Duration::from_secs(3600));
        fault.start(Started::default());
        assert!(fault.wait().unwrap_err().to_string().contains("ended before"));
    }
}
