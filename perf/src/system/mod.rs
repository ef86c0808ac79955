//! Calls to the operating system that several commands share.

pub mod queue_depth;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::event::Timespec;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_setaffinity};

/// Starts a non-blocking TCP connection. `prepare` sets the socket up before the SYN leaves.
pub fn connect(
    target: SocketAddr,
    prepare: impl FnOnce(&OwnedFd) -> Result<(), Errno>,
) -> Result<OwnedFd, Errno> {
    let family = if target.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let fd = rustix::net::socket_with(family, SocketType::STREAM, flags, Some(ipproto::TCP))?;
    // Small messages must not wait for each other's ACK.
    sockopt::set_tcp_nodelay(&fd, true)?;
    prepare(&fd)?;
    match rustix::net::connect(&fd, &target) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(fd),
        Err(errno) => Err(errno),
    }
}

/// A timeout for `poll` or `epoll`.
pub fn timespec(duration: Duration) -> Timespec {
    Timespec::try_from(duration).unwrap_or(Timespec { tv_sec: i64::MAX, tv_nsec: 0 })
}

/// Pins the calling thread to a core.
pub fn pin(core: u16) -> anyhow::Result<()> {
    let mut cores = CpuSet::new();
    ensure!(usize::from(core) < CpuSet::MAX_CPU, "there is no core {core}");
    cores.set(core.into());
    sched_setaffinity(None, &cores)
        .with_context(|| format!("cannot run on core {core}; `nproc` counts the cores"))
}

/// Raises the limit of open files as far as needed. The error includes the hard limit.
pub fn raise_file_limit(needed: u64) -> Result<(), (u64, Errno)> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= needed) {
        return Ok(());
    }
    let maximum = limit.maximum.map(|maximum| maximum.max(needed));
    let raised = Rlimit { current: Some(needed), maximum };
    setrlimit(Resource::Nofile, raised).map_err(|errno| (limit.maximum.unwrap_or(u64::MAX), errno))
}

/// Writes to standard output. A closed pipe (`… | head`) is not an error.
pub fn print(text: &[u8]) -> anyhow::Result<()> {
    match io::stdout().write_all(text) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        _ => Ok(()),
    }
}
