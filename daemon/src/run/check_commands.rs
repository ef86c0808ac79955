//! Runs the programs of `check = "command"`, with the arguments and variables of HAProxy's `external-check`.

mod account;

use std::io::{PipeReader, Read};
use std::os::unix::process::CommandExt;
use std::path::{self, Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use config::{Node, NodeConfig};
use crossbeam::channel::{Receiver, Sender, after, bounded, never, select};
use rustix::fs::{Mode, fchmod};
use rustix::process::{Pid, Signal, kill_process_group, setpriority_process};
use worker::checks::{CheckKind, CommandJob, Excerpt, Fault, PoolCheck};

use super::command::POLL_INTERVAL;
use account::Account;

/// Each pool may run one program even beyond this limit, so that the hanging checks of others cannot stop its own.
const MAX_RUNNING: usize = 32;
/// Each backend has at most one job. A check is skipped if the queue is full.
const MAX_QUEUED: usize = 4096;
/// The number of bytes of output that are kept for the status.
const MAX_OUTPUT: usize = 200;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Where the programs are, and who runs them.
struct Programs {
    directory: PathBuf,
    user: String,
}

impl Programs {
    fn of(node: &Node) -> anyhow::Result<Programs> {
        let directory = path::absolute(Path::new(".").join(&node.check_directory))?;
        Ok(Programs { directory, user: node.check_run_as.clone() })
    }

    fn path(&self, check: &PoolCheck) -> Option<PathBuf> {
        let CheckKind::Command { program } = &check.kind else { return None };
        Some(self.directory.join(program))
    }

    /// Returns a command that runs its arguments without privileges. This changes the calling thread's groups.
    fn unprivileged(&self) -> anyhow::Result<Command> {
        // DPDK's descriptors would give the program access to the NICs.
        close_fds::set_fds_cloexec_threadsafe(3, &[]);
        let mut command = Account::named(&self.user)?.command()?;
        command.env_clear().env("PATH", PATH).stdin(Stdio::null()).process_group(0);
        Ok(command)
    }

    fn spawn(&self, job: &CommandJob) -> anyhow::Result<(Child, PipeReader)> {
        let (reader, writer) = std::io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;
        // Scripts reopen the pipe as /dev/stderr.
        fchmod(&writer, Mode::from(0o622))?;
        let (address, port) =
            (job.endpoint.addr.to_ip().to_string(), job.endpoint.port.to_string());
        let child = self
            .unprivileged()?
            .args(self.path(job.check()))
            .args(["NOT_USED", "NOT_USED", &address, &port])
            .env("HAPROXY_PROXY_NAME", &job.check().name)
            .env("HAPROXY_SERVER_NAME", job.backend_name())
            .env("HAPROXY_SERVER_ADDR", address)
            .env("HAPROXY_SERVER_PORT", port)
            .current_dir(&self.directory)
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()
            .with_context(|| format!("cannot run a program in {}", self.directory.display()))?;
        Ok((child, reader))
    }
}

/// Verifies that this machine can run the program of each check.
pub fn verify(config: &NodeConfig) -> anyhow::Result<()> {
    // The caller's thread must keep its groups.
    thread::scope(|scope| {
        let verifier = thread::Builder::new().spawn_scoped(scope, || verify_programs(config))?;
        verifier.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn verify_programs(config: &NodeConfig) -> anyhow::Result<()> {
    let programs = Programs::of(&config.node)?;
    for check in &config.cluster.checks {
        let Some(path) = programs.path(check) else { continue };
        let problem =
            format!("cannot run {}, the check_command of pool {}", path.display(), check.name);
        ensure!(path.is_file(), "{problem}: there is no such file; install it on every node");
        let test = programs.unprivileged()?.args(["test", "-x"]).arg(&path).output();
        let test = test.with_context(|| {
            format!("{problem}: setpriv and unshare from util-linux are required")
        })?;
        let cause = Excerpt::new(&test.stderr);
        ensure!(
            test.stderr.is_empty(),
            "{problem}: {cause}; the node needs CAP_SETUID, CAP_SETGID and CAP_KILL"
        );
        ensure!(
            test.status.success(),
            "{problem}: the user {} may not execute it; check the permissions of the file and its directories",
            programs.user
        );
    }
    Ok(())
}

/// Dropping this kills the running programs.
pub struct CheckThread(Option<(Sender<()>, JoinHandle<()>)>);

impl Drop for CheckThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

pub fn start(node: &Node) -> anyhow::Result<(CheckThread, Sender<CommandJob>)> {
    let (programs, (queue, jobs), (stop, stopped)) =
        (Programs::of(node)?, bounded(MAX_QUEUED), bounded(0));
    let thread = thread::Builder::new().name("checks".into()).spawn(move || {
        // The programs inherit this thread's priority. The call fails only if that is already lower.
        let _lower = setpriority_process(Some(rustix::thread::gettid()), 0);
        run(&programs, &jobs, &stopped);
    })?;
    Ok((CheckThread(Some((stop, thread))), queue))
}

fn run(programs: &Programs, jobs: &Receiver<CommandJob>, stopped: &Receiver<()>) {
    let (mut running, mut waiting, no_jobs) = (Vec::new(), Vec::new(), never());
    loop {
        let tick = if running.is_empty() { never() } else { after(POLL_INTERVAL) };
        select! {
            recv(if waiting.len() < MAX_QUEUED { jobs } else { &no_jobs }) -> job => match job {
                Ok(job) => waiting.push(job),
                Err(_) => break,
            },
            recv(stopped) -> _ => break,
            recv(tick) -> _ => {}
        }
        running.retain_mut(Running::poll);
        for job in std::mem::take(&mut waiting) {
            if running.len() < MAX_RUNNING
                || running.iter().all(|program| program.pool != job.check().pool)
            {
                running.extend(Running::start(programs, job));
            } else {
                waiting.push(job);
            }
        }
    }
    // A node that restarts itself would keep them as zombies.
    let deadline = Instant::now() + Duration::from_secs(1);
    for program in &mut running {
        program.kill();
        while matches!(program.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

struct Running {
    /// This is `None` once the result has been reported.
    job: Option<CommandJob>,
    pool: u16,
    child: Child,
    pipe: PipeReader,
    output: Vec<u8>,
    deadline: Instant,
}

impl Running {
    fn start(programs: &Programs, job: CommandJob) -> Option<Running> {
        match programs.spawn(&job) {
            Ok((child, pipe)) => {
                let deadline = Instant::now() + Duration::from_micros(job.check().timeout_us);
                Some(Running {
                    pool: job.check().pool,
                    job: Some(job),
                    child,
                    pipe,
                    output: Vec::new(),
                    deadline,
                })
            }
            Err(error) => {
                job.finish(Err(Fault::Command(Excerpt::new(format!("{error:#}").as_bytes()))));
                None
            }
        }
    }

    /// Returns whether the process still exists. One that is stuck in the kernel can outlast its result.
    fn poll(&mut self) -> bool {
        let status = self.child.try_wait().ok().flatten();
        let _would_block = (&self.pipe).take(1 << 16).read_to_end(&mut self.output);
        self.output.truncate(MAX_OUTPUT);
        if let Some(job) = self.job.take_if(|_| status.is_some() || Instant::now() >= self.deadline)
        {
            self.kill();
            job.finish(match status {
                None => Err(Fault::NoResponse),
                Some(status) if status.success() => Ok(()),
                Some(status) => {
                    let cause = status
                        .code()
                        .map_or(status.to_string(), |code| format!("exit code {code}"));
                    let line = self
                        .output
                        .trim_ascii()
                        .split(|byte| *byte == b'\n')
                        .next()
                        .unwrap_or_default();
                    let separator = if line.is_empty() { "" } else { ": " };
                    let text = [cause.as_bytes(), separator.as_bytes(), line].concat();
                    Err(Fault::Command(Excerpt::new(&text)))
                }
            });
        }
        status.is_none()
    }

    /// Kills the program's children too, so that they cannot accumulate.
    fn kill(&self) {
        let _gone = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
    }
}
