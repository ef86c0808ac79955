//! Fault injection: runs a shell command while a workload is in progress.

use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

/// Time to wait for the command to exit after the workload has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time at which a command started, and its text.
pub type Started = Arc<OnceLock<(Instant, String)>>;

/// A scheduled shell command that injects a fault.
#[derive(Debug)]
pub struct FaultCommand {
    command: String,
    after: Duration,
    prints_to_stderr: bool,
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
        FaultCommand { command: command.to_owned(), after, prints_to_stderr: false, running: None }
    }

    /// Redirects the command's output to standard error, so that it cannot corrupt results on standard output.
    pub fn printing_to_stderr(self) -> FaultCommand {
        FaultCommand { prints_to_stderr: true, ..self }
    }

    /// Returns whether the command is still scheduled or running.
    pub fn is_pending(&self) -> bool {
        self.running.as_ref().is_some_and(|running| !running.thread.is_finished())
    }

    /// Waits a limited time for the command to exit after the workload has ended.
    ///
    /// # Errors
    /// Returns an error if the command never started, failed, or did not exit in time.
    pub fn wait(self) -> anyhow::Result<()> {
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
        let stdout =
            if self.prints_to_stderr { std::io::stderr().into() } else { Stdio::inherit() };
        let thread = std::thread::spawn(move || {
            if canceled.recv_timeout(after) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            started.get_or_init(|| (Instant::now(), command.clone()));
            // The receiver may already have been dropped.
            let _ = ended_tx
                .send(Command::new("/bin/sh").arg("-c").arg(&command).stdout(stdout).status());
        });
        self.running = Some(Running { thread, cancel, ended });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
