//! Keeps labs apart, so that many can run at once, and removes each one when its test ends or is interrupted.
//!
//! A lab gets its own mount namespace with private runtime directories. `ip netns` keeps its names in one of them, so
//! all labs can use the same names and addresses.

use std::cell::Cell;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, Once, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use nix::sched::{CloneFlags, unshare};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::lab::{script, stdout_of};

/// Where `ip netns`, DPDK and a node keep files whose names are the same in every lab.
const PRIVATE_DIRECTORIES: &str = "/run/netns /run/dpdk /run/holdfast-host";

/// The scratch directory and the mount namespace of each lab in this process.
static LABS: Mutex<Vec<(PathBuf, File)>> = Mutex::new(Vec::new());
/// Each lab holds a read lock, and [`run_alone`] holds the write lock.
static MACHINE: RwLock<()> = RwLock::new(());

thread_local! {
    static RUNS_ALONE: Cell<bool> = const { Cell::new(false) };
}

/// Keeps other threads from running labs until it is dropped.
pub struct Alone {
    _machine: RwLockWriteGuard<'static, ()>,
}

/// Waits until no other test has a lab. Call it first in a test that measures time or saturates the cores.
#[must_use]
pub fn run_alone() -> Alone {
    let machine = MACHINE.write().unwrap_or_else(PoisonError::into_inner);
    RUNS_ALONE.set(true);
    Alone { _machine: machine }
}

impl Drop for Alone {
    fn drop(&mut self) {
        RUNS_ALONE.set(false);
    }
}

/// A lab's scratch directory and namespace. Dropping it ends every process of the lab.
pub(crate) struct Isolation {
    pub work: PathBuf,
    _machine: Option<RwLockReadGuard<'static, ()>>,
}

impl Isolation {
    /// Moves the calling thread, and all threads and processes that it starts later, into a new namespace.
    pub fn enter() -> Isolation {
        let share = || MACHINE.read().unwrap_or_else(PoisonError::into_inner);
        let machine = (!RUNS_ALONE.get()).then(share);
        tear_down_on_signals();
        unshare(CloneFlags::CLONE_NEWNS).expect("root is required for namespaces and raw sockets");
        let mounts = format!(
            "mount --make-rslave /; mkdir -p /run/netns
            for path in {PRIVATE_DIRECTORIES}; do mkdir -pm 700 $path; mount -t tmpfs -o mode=700 lab $path; done"
        );
        stdout_of(Command::new("sh").args(["-ec", &mounts]));
        let namespace = File::open("/proc/thread-self/ns/mnt").unwrap();
        let mut labs = LABS.lock().unwrap();
        let work = tempfile::tempdir().unwrap().keep();
        labs.push((work.clone(), namespace));
        Isolation { work, _machine: machine }
    }

    /// Returns the `LAB_DIR` of `scripts/lab`.
    pub fn lab_directory(&self) -> PathBuf {
        self.work.join("lab")
    }
}

impl Drop for Isolation {
    fn drop(&mut self) {
        let _ = script().arg("down").env("LAB_DIR", self.lab_directory()).status();
        let _ = std::fs::remove_dir_all(&self.work);
        LABS.lock().unwrap().retain(|(work, _)| *work != self.work);
    }
}

fn tear_down_on_signals() {
    static HANDLER: Once = Once::new();
    HANDLER.call_once(|| {
        let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM]).unwrap();
        std::thread::spawn(move || {
            signals.forever().next();
            // The lock is never released, so that other threads neither start a lab nor exit first.
            let labs = LABS.lock().unwrap();
            for (work, namespace) in labs.iter() {
                let namespace =
                    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
                let mut down = Command::new("nsenter");
                down.arg(format!("--mount={namespace}")).arg(script().get_program()).arg("down");
                let _ = down.env("LAB_DIR", work.join("lab")).status();
                let _ = std::fs::remove_dir_all(work);
            }
            std::process::exit(130)
        });
    });
}
