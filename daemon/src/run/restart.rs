//! Determines the configuration with which a process starts, and replaces the process with a new incarnation that runs another configuration. DPDK cannot be initialized twice, and
//! ports, pools and tables are sized at startup.
//!
//! The process keeps its ID and its executable, even if a package upgrade has replaced that file. The configurations
//! are passed in memory, so a file that is being edited has no effect.

use std::{
    env,
    fs::File,
    io::{self, Read, Seek, Write},
    os::{fd::AsRawFd, unix::process::CommandExt},
    path::Path,
    process::Command,
};

use anyhow::Context;
use config::{ConfigError, NodeConfig};
use controlplane::History;
use rustix::{
    fs::{MemfdFlags, ftruncate, memfd_create},
    thread::{CpuSet, sched_setaffinity, set_name},
};
use serde::{Deserialize, Serialize};

use super::{
    history::{self, HistoryFile},
    rollout::{Next, load_files},
    supervisor,
};

pub const FLAG: &str = "--resume";

/// What an incarnation starts with. It contains the secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct Start {
    pub config: Choice,
    /// The configuration to return to if the node cannot start with `config`.
    fallback: Option<Choice>,
    /// The operator's file as it was last read, if the node may run another configuration.
    pub file: Option<String>,
    /// A configuration with which the node could not start, and the error.
    pub failure: Option<([u8; 32], String)>,
    expects_tls: bool,
    /// Whether an earlier incarnation of this process has told the supervisor that it is ready.
    pub was_ready: bool,
}

/// A configuration to start with.
#[derive(Clone, Serialize, Deserialize)]
pub struct Choice {
    toml: String,
    /// The digest of its manifest.
    digest: [u8; 32],
    pub history: History,
    /// See [`Next::retired`].
    pub retired: Vec<String>,
}

impl Choice {
    pub fn new(Next { config, retired }: Next, history: History) -> Choice {
        Choice { toml: config.to_toml(), digest: *config.manifest().digest(), history, retired }
    }
}

impl Start {
    /// Reads the operator's file. If that is outdated, the node starts with the configuration that has replaced it.
    pub fn from_file(
        path: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<(Start, NodeConfig), ConfigError> {
        let file = config::load(path, warnings)?;
        let mut history =
            HistoryFile::new(&file.node.name).read(warnings).at_start(history::stamp(&file, path));
        let newer = history.newer_source().map(|source| {
            let load = |own_paths| load_files(file.with_cluster(source, own_paths)?, Vec::new());
            load(true).or_else(|error| load(false).map_err(|_| error))
        });
        let (text, expects_tls) = (file.source.text().to_owned(), file.has_forward_secrecy());
        let (config, file) = match newer {
            None => (file, None),
            Some(Ok((next, _))) => (NodeConfig { expects_tls, ..next.config }, Some(text)),
            Some(Err(error)) => {
                warnings.push(format!(
                    "{} is outdated, but the newer configuration cannot run: {error}",
                    path.display()
                ));
                history = history.reverted();
                (file, None)
            }
        };
        let choice = Choice::new(Next { config: config.clone(), retired: Vec::new() }, history);
        Ok((
            Start {
                config: choice,
                fallback: None,
                file,
                failure: None,
                expects_tls,
                was_ready: false,
            },
            config,
        ))
    }

    pub fn parse(
        &self,
        path: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<NodeConfig, ConfigError> {
        Ok(NodeConfig {
            expects_tls: self.expects_tls,
            ..config::parse(&self.config.toml, path, warnings)?
        })
    }

    /// Returns the choice to continue with the configuration that this incarnation has ended with.
    pub fn unchanged(&self, running: &NodeConfig, history: History) -> Choice {
        Choice::new(Next { config: running.clone(), retired: self.config.retired.clone() }, history)
    }

    /// Returns the start of the incarnation that follows this one, which has ended with `running` and `history`.
    pub fn next(
        &self,
        next: Choice,
        (running, history): (&NodeConfig, History),
        file: &NodeConfig,
    ) -> Start {
        Start {
            config: next,
            fallback: Some(self.unchanged(running, history)),
            file: Some(file.source.text().into()),
            failure: None,
            expects_tls: running.has_forward_secrecy() || file.has_forward_secrecy(),
            was_ready: supervisor::has_reported_ready(),
        }
    }

    /// Returns the start that undoes this one, unless this one is already a fallback.
    pub fn after_failure(self, error: &anyhow::Error) -> Option<Start> {
        let failure = Some((self.config.digest, format!("cannot start with it: {error:#}")));
        Some(Start { config: self.fallback?, fallback: None, failure, ..self })
    }

    /// Reads what the previous incarnation has passed on.
    pub fn receive() -> anyhow::Result<Start> {
        // The kernel names a process after the path that it executes.
        set_name(c"holdfast")?;
        let mut json = Vec::new();
        io::stdin().read_to_end(&mut json)?;
        let restart = serde_json::from_slice(&json);
        let restart =
            restart.with_context(|| format!("{FLAG} is for a node's own use; omit it"))?;
        // Child processes inherit the standard input.
        ftruncate(io::stdin(), 0)?;
        Ok(restart)
    }

    /// Replaces the process, and returns only if that fails. EAL has pinned this thread, so `affinity` is restored.
    /// The next process inherits the [`lock`](admin::restart).
    pub fn execute(
        &self,
        affinity: &CpuSet,
        lock: Option<&File>,
    ) -> anyhow::Result<std::convert::Infallible> {
        let mut input = File::from(memfd_create("holdfast", MemfdFlags::CLOEXEC)?);
        input.write_all(&serde_json::to_vec(self)?)?;
        input.rewind()?;
        sched_setaffinity(None, affinity)?;
        // DPDK's descriptors would keep its devices and lock files in use.
        close_fds::set_fds_cloexec(3, lock.map(AsRawFd::as_raw_fd).as_slice());
        let mut arguments = env::args_os().filter(|argument| argument != FLAG);
        let mut command = Command::new("/proc/self/exe");
        command.arg0(arguments.next().unwrap_or_default()).args(arguments).arg(FLAG);
        Err(command.stdin(input).exec().into())
    }
}
