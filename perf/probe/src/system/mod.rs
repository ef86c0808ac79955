//! Socket helpers, which the load generator uses too.

pub mod queue_depth;

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::event::Timespec;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Starts a non-blocking TCP connection. `prepare` configures the socket before the SYN is sent.
pub fn connect(
    target: SocketAddr,
    prepare: impl FnOnce(&OwnedFd) -> Result<(), Errno>,
) -> Result<OwnedFd, Errno> {
    let family = if target.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let fd = rustix::net::socket_with(family, SocketType::STREAM, flags, Some(ipproto::TCP))?;
    // Disable Nagle's algorithm so that small messages do not wait for earlier ones to be acknowledged.
    sockopt::set_tcp_nodelay(&fd, true)?;
    prepare(&fd)?;
    match rustix::net::connect(&fd, &target) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(fd),
        Err(errno) => Err(errno),
    }
}

/// Converts a duration to a timeout for `poll` or `epoll`.
pub fn timespec(duration: Duration) -> Timespec {
    Timespec::try_from(duration).unwrap_or(Timespec { tv_sec: i64::MAX, tv_nsec: 0 })
}

/// Raises the open file limit to at least `needed`. On failure, returns the hard limit and the error.
pub fn raise_file_limit(needed: u64) -> Result<(), (u64, Errno)> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= needed) {
        return Ok(());
    }
    let maximum = limit.maximum.map(|maximum| maximum.max(needed));
    let raised = Rlimit { current: Some(needed), maximum };
    setrlimit(Resource::Nofile, raised).map_err(|errno| (limit.maximum.unwrap_or(u64::MAX), errno))
}
