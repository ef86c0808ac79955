//! Commands of the operator's, which get some time and no more.

use std::{
    io,
    os::unix::process::CommandExt,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process_group};

/// How often to look whether a command has ended.
pub const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How a command ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Exited(ExitStatus),
    /// It took too long, and was ended.
    TimedOut,
    /// Nobody wants it any more, so it was ended.
    Canceled,
}

/// Runs a program with its arguments and these variables, until it has ended, takes too long, or
/// `is_canceled` returns true. Its child processes then end with it.
///
/// # Errors
/// It cannot be started.
pub fn run(
    command: &[String],
    variables: &[(&str, &str)],
    timeout: Duration,
    is_canceled: impl Fn() -> bool,
) -> io::Result<Outcome> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "no command is given"));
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

/// A script's own commands would go on without it, so all of its group ends.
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
        // Nobody may be there to take its exit code.
        while std::fs::read_to_string(&state).is_ok_and(|stat| !stat.contains(") Z")) {
            assert!(Instant::now() < deadline, "the script's command goes on");
            thread::sleep(POLL_INTERVAL);
        }
    }
}
