//! Runs operator-supplied commands with a timeout.

use std::{
    io,
    os::unix::process::CommandExt,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process_group};

/// Interval between checks for whether a command has exited.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Exited(ExitStatus),
    /// The command exceeded its timeout and was killed.
    TimedOut,
    /// The command was canceled and killed.
    Canceled,
}

/// Runs a program with the given arguments and environment variables until it exits. If it times out or `is_canceled`
/// returns true, it is killed along with its child processes.
pub fn run(
    command: &[String],
    variables: &[(&str, &str)],
    timeout: Duration,
    is_canceled: impl Fn() -> bool,
) -> io::Result<Outcome> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"));
    };
    let mut child = Command::new(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .stdin(Stdio::null())
        .process_group(0)
        .spawn()?;
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Outcome::Exited(status));
        }
        if is_canceled() {
            kill(&mut child)?;
            return Ok(Outcome::Canceled);
        }
        if Instant::now() >= deadline {
            kill(&mut child)?;
            return Ok(Outcome::TimedOut);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Kills the whole process group, because the children of a script would otherwise keep running.
fn kill(child: &mut Child) -> io::Result<()> {
    kill_process_group(Pid::from_child(child), Signal::KILL)?;
    child.wait().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_of_a_script_are_killed_with_it() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("pid");
        let script = format!("sleep 60 & echo $! >{0}.new; mv {0}.new {0}; wait", file.display());
        let command = ["sh", "-c", &script].map(String::from);
        let outcome = run(&command, &[], Duration::from_secs(30), || file.exists()).unwrap();
        assert_eq!(outcome, Outcome::Canceled);
        let sleeper = std::fs::read_to_string(file).unwrap();
        let state = format!("/proc/{}/stat", sleeper.trim());
        let deadline = Instant::now() + Duration::from_secs(10);
        // The orphan may never be reaped, so a zombie counts as terminated.
        while std::fs::read_to_string(&state).is_ok_and(|stat| !stat.contains(") Z")) {
            assert!(Instant::now() < deadline, "the script's child process is still running");
            thread::sleep(POLL_INTERVAL);
        }
    }
}
