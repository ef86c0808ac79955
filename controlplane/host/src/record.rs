//! The files from which the host's settings are [derived](crate::reconcile).
//!
//! The settings are shared by all nodes in a network namespace, and must be restored even if their agents are killed.
//! So each node has a locked file with its plan, and another file records what has been changed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use controlplane::private_file;
use serde::{Deserialize, Serialize};

use crate::Plan;
use crate::detours::Detours;
use crate::filters::Filters;
use crate::masquerading::Masqueraded;
use crate::ruleset::optional::Refused;

pub const DIRECTORY: &str = "/run/holdfast-host";
/// How long a node waits for the agent of its previous incarnation to exit.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(10);

/// What the nodes have changed on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    /// The indices of the interfaces from which IPv4 is forwarded.
    pub ipv4: BTreeSet<u32>,
    /// Before Linux 6.17, IPv6 forwarding has one switch for all interfaces.
    pub ipv6: bool,
    /// The indices of the interfaces from which IPv6 is forwarded on later kernels.
    pub forced_ipv6: BTreeSet<u32>,
    pub masqueraded: Vec<Masqueraded>,
    pub refused: Refused,
    pub detours: Detours,
    pub ruleset: String,
    /// The table as nft printed it after it was loaded.
    pub listing: Option<String>,
    pub filters: Filters,
}

/// The locked directory of this network namespace.
pub struct Files {
    directory: PathBuf,
    _lock: File,
}

impl Files {
    pub fn lock() -> anyhow::Result<Files> {
        let open = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
            let lock = File::open(DIRECTORY)?;
            lock.lock()?;
            io::Result::Ok(Files { directory: directory()?, _lock: lock })
        };
        open().with_context(|| {
            format!("cannot lock {DIRECTORY}; run as root, or create it for this user")
        })
    }

    fn of_node(&self, plan: &Plan) -> PathBuf {
        self.directory.join(&plan.device).with_extension("node")
    }

    /// Returns the plans of the running nodes.
    pub fn plans(&self) -> anyhow::Result<Vec<Plan>> {
        let paths: BTreeSet<_> =
            fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path()).collect();
        let mut plans = Vec::new();
        for path in paths.iter().filter(|path| path.extension() == Some("node".as_ref())) {
            if File::open(path)?.try_lock().is_err() {
                plans.push(serde_json::from_slice(&fs::read(path)?)?);
            }
        }
        Ok(plans)
    }

    /// Returns whether a node has registered since the settings were last restored.
    pub fn exist(&self) -> bool {
        self.directory.exists()
    }

    pub fn unregister(&self, plan: &Plan) -> io::Result<()> {
        fs::remove_file(self.of_node(plan))
    }

    pub fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.directory)
    }

    pub fn load(&self) -> Changes {
        load(&self.directory)
    }

    pub fn store(&self, changes: &Changes) -> io::Result<()> {
        private_file::create(&self.directory.join("new"))?
            .write_all(&serde_json::to_vec(changes)?)?;
        fs::rename(self.directory.join("new"), self.directory.join("changes"))
    }
}

fn directory() -> io::Result<PathBuf> {
    let namespace = fs::metadata("/proc/thread-self/ns/net")?.ino();
    Ok(format!("{DIRECTORY}/{namespace}").into())
}

fn load(directory: &Path) -> Changes {
    let bytes = fs::read(directory.join("changes")).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Returns the record without waiting for the lock.
pub fn recorded() -> Changes {
    directory().map(|directory| load(&directory)).unwrap_or_default()
}

/// Registers a node for as long as the returned file is open.
pub fn register(plan: &Plan) -> anyhow::Result<File> {
    let deadline = Instant::now() + PREDECESSOR_WAIT;
    while Instant::now() < deadline {
        let files = Files::lock()?;
        fs::create_dir_all(&files.directory)?;
        let mut file =
            private_file::open(&files.of_node(plan), File::options().create(true).append(true))?;
        if file.try_lock().is_ok() {
            file.set_len(0)?;
            file.write_all(&serde_json::to_vec(plan)?)?;
            return Ok(file);
        }
        drop(files);
        thread::sleep(Duration::from_millis(20));
    }
    anyhow::bail!(
        "another node on this host uses the device {}; give each cluster its own cluster.control_port",
        plan.device
    )
}

/// Changes the filters and their record under the lock.
pub fn change_filters(
    change: impl FnOnce(&mut Filters) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let files = Files::lock()?;
    let old = files.load();
    let mut new = old.clone();
    let result = change(&mut new.filters);
    if new != old {
        files.store(&new)?;
    }
    result
}
