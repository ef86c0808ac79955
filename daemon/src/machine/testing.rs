//! A mock machine for tests.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use config::NodeConfig;
use tempfile::TempDir;

use super::system::{System, Tools};

/// A temporary directory that replaces `/`.
pub struct Machine {
    pub system: System,
    _root: TempDir,
}

impl Machine {
    /// Creates a machine without files or tools.
    pub fn empty() -> Self {
        Self::with_tools(|program, _| Err(format!("{program} is not installed")))
    }

    pub fn with_tools(tools: Tools) -> Self {
        let root = tempfile::tempdir().unwrap();
        Self { system: System::with_tools(root.path(), tools), _root: root }
    }

    pub fn path(&self, path: &str) -> PathBuf {
        self.system.path(path)
    }

    pub fn mkdir(&self, path: &str) {
        fs::create_dir_all(self.path(path)).unwrap();
    }

    /// Writes a file, and creates its directory if needed.
    pub fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    /// Binds the device with this sysfs directory to `driver`.
    pub fn bind(&self, device: &str, driver: &str) {
        let link = self.path(device).join("driver");
        let _was_unbound = fs::remove_file(&link);
        symlink(format!("../../drivers/{driver}"), link).unwrap();
    }

    /// Sets the number of 2 MiB pages, and mounts hugetlbfs.
    pub fn hugepages(&self, total: u64, free: u64) {
        let pool = "sys/kernel/mm/hugepages/hugepages-2048kB";
        self.write(&format!("{pool}/nr_hugepages"), &format!("{total}\n"));
        self.write(&format!("{pool}/free_hugepages"), &format!("{free}\n"));
        self.write("proc/mounts", "none /dev/hugepages hugetlbfs rw 0 0\n");
    }

    /// Returns the configuration of a node that is not running.
    pub fn config(&self, profile: &str) -> NodeConfig {
        let mut config = config::testing::config_with_profile(profile);
        config.admin_socket = self.path("node.sock");
        config
    }
}
