//! Makes clients wait for a node that is restarting itself.
//!
//! The node locks a file beside its socket. The lock survives the replacement of the process, but not its end, so a file
//! that is left behind has no effect.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use controlplane::private_file;
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, FdFlags, fcntl_setfd};

const SUFFIX: &str = ".restarting";
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn lock_path(socket: &Path) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(SUFFIX);
    path.into()
}

/// Starts a restart. The next process inherits the returned file, and must call [`finish`].
pub fn begin(socket: &Path) -> io::Result<File> {
    finish(socket);
    let file = private_file::open(&lock_path(socket), File::options().create_new(true))?;
    flock(&file, FlockOperation::LockExclusive)?;
    fcntl_setfd(&file, FdFlags::empty())?;
    Ok(file)
}

pub fn finish(socket: &Path) {
    let _absent = fs::remove_file(lock_path(socket));
}

/// Returns the socket of a restarting node, if `path` is its lock.
#[must_use]
pub fn socket_of(path: &Path) -> Option<PathBuf> {
    Some(PathBuf::from(path.to_str()?.strip_suffix(SUFFIX)?)).filter(|socket| is_running(socket))
}

#[must_use]
pub fn is_running(socket: &Path) -> bool {
    let is_locked =
        |file| flock(file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK);
    File::open(lock_path(socket)).is_ok_and(is_locked)
}

/// Calls `request` once no restart is running, and again if it fails because one has begun.
pub(crate) fn around<T, E>(socket: &Path, request: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + TIMEOUT;
    let must_wait = || is_running(socket) && Instant::now() < deadline;
    loop {
        while must_wait() {
            thread::sleep(POLL_INTERVAL);
        }
        match request() {
            Err(_) if must_wait() => {}
            result => return result,
        }
    }
}
