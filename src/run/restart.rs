//! Replaces the process with a new incarnation that runs another configuration. DPDK cannot be initialized twice, and
//! ports, pools and tables are sized at startup.
//!
//! The process keeps its ID and its executable, even if a package upgrade has replaced that file. The configurations
//! are passed in memory, so a file that is being edited has no effect.

use std::{
    env,
    fs::File,
    io::{self, Read, Seek, Write},
    os::unix::process::CommandExt,
    process::Command,
};

use anyhow::Context;
use config::NodeConfig;
use rustix::{
    fs::{MemfdFlags, ftruncate, memfd_create},
    thread::{CpuSet, sched_setaffinity, set_name},
};
use serde::{Deserialize, Serialize};

const FLAG: &str = "--resume";

/// What the next incarnation needs to know. It contains the secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct Restart {
    pub config: Text,
    /// The configuration to return to if the node cannot start with `config`.
    fallback: Option<Text>,
    /// The operator's file, as it was last read.
    pub file: String,
    /// A configuration with which the node could not start, and the error.
    pub failure: Option<([u8; 32], String)>,
    pub expects_tls: bool,
}

/// The text of a configuration, and the digest of its manifest.
#[derive(Clone, Serialize, Deserialize)]
pub struct Text {
    pub toml: String,
    digest: [u8; 32],
}

impl From<&NodeConfig> for Text {
    fn from(config: &NodeConfig) -> Text {
        Text { toml: config.to_toml(), digest: *config.manifest().digest() }
    }
}

impl Restart {
    pub fn new(next: &NodeConfig, running: &NodeConfig, file: &NodeConfig) -> Restart {
        Restart {
            config: next.into(),
            fallback: Some(running.into()),
            file: file.source.text().into(),
            failure: None,
            expects_tls: running.has_forward_secrecy() || file.has_forward_secrecy(),
        }
    }

    /// Returns the restart that undoes this one, unless this one is already a fallback.
    pub fn after_failure(self, error: &anyhow::Error) -> Option<Restart> {
        let failure = Some((self.config.digest, format!("cannot start with it: {error:#}")));
        Some(Restart { config: self.fallback?, fallback: None, failure, ..self })
    }

    /// Reads what the previous incarnation has passed on.
    pub fn receive() -> anyhow::Result<Restart> {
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
    pub fn execute(&self, affinity: &CpuSet) -> anyhow::Result<std::convert::Infallible> {
        let mut input = File::from(memfd_create("holdfast", MemfdFlags::CLOEXEC)?);
        input.write_all(&serde_json::to_vec(self)?)?;
        input.rewind()?;
        sched_setaffinity(None, affinity)?;
        // DPDK's descriptors would keep its devices and lock files in use.
        close_fds::set_fds_cloexec(3, &[]);
        let mut arguments = env::args_os().filter(|argument| argument != FLAG);
        let mut command = Command::new("/proc/self/exe");
        command.arg0(arguments.next().unwrap_or_default()).args(arguments).arg(FLAG);
        Err(command.stdin(input).exec().into())
    }
}
