//! A non-blocking TCP socket registered with epoll.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use engine::addr::Endpoint;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{SendFlags, Shutdown, sockopt};

use crate::load::transport::Index;

/// A socket and its connection state.
#[derive(Debug)]
pub(super) struct Socket {
    pub fd: OwnedFd,
    /// Number of the local endpoint that the socket is bound to, if one was allocated.
    pub endpoint: Option<u32>,
    /// Whether the handshake is complete.
    pub is_open: bool,
    /// Whether the socket is waiting to become writable after a partial write.
    pub write_blocked: bool,
    /// Whether a FIN was received.
    pub peer_closed: bool,
    /// Whether a FIN was sent.
    pub is_shut_down: bool,
    /// Events registered with epoll, or `None` if the socket is not registered yet.
    watched: Option<EventFlags>,
}

impl Socket {
    /// Starts a connection. If `from` is given, binds to that local endpoint and records its number.
    pub fn connect(target: SocketAddr, from: Option<(u32, Endpoint)>) -> Result<Socket, Errno> {
        let fd = probe::system::connect(target, |fd| {
            let Some((_, endpoint)) = from else { return Ok(()) };
            // Allow binding to a port whose previous connection is in TIME-WAIT.
            sockopt::set_socket_reuseaddr(fd, true)?;
            rustix::net::bind(fd, &SocketAddr::new(endpoint.addr.to_ip(), endpoint.port))
        })?;
        Ok(Socket {
            fd,
            endpoint: from.map(|(number, _)| number),
            is_open: false,
            write_blocked: false,
            peer_closed: false,
            is_shut_down: false,
            watched: None,
        })
    }

    /// Updates the socket's epoll registration to match its state.
    pub fn watch(&mut self, epoll: &OwnedFd, index: Index) -> Result<(), Errno> {
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::OUT, !self.is_open || self.write_blocked);
        flags.set(EventFlags::IN | EventFlags::RDHUP, self.is_open && !self.peer_closed);
        if self.watched == Some(flags) {
            return Ok(());
        }
        let data = EventData::new_u64(index.into());
        match self.watched {
            None => epoll::add(epoll, &self.fd, data, flags)?,
            Some(_) => epoll::modify(epoll, &self.fd, data, flags)?,
        }
        self.watched = Some(flags);
        Ok(())
    }

    pub fn send(&self, bytes: &[u8]) -> Result<usize, Errno> {
        rustix::net::send(&self.fd, bytes, SendFlags::NOSIGNAL)
    }

    pub fn local(&self) -> Option<SocketAddr> {
        rustix::net::getsockname(&self.fd).ok()?.try_into().ok()
    }

    /// Returns the pending socket error, if any.
    pub fn error(&self) -> Option<Errno> {
        sockopt::socket_error(&self.fd).unwrap_or_else(Err).err()
    }

    pub fn shut_down(&mut self) {
        self.is_shut_down = true;
        // This fails only if the connection is already closed, which epoll reports.
        let _ = rustix::net::shutdown(&self.fd, Shutdown::Write);
    }

    /// Closes the socket with a RST, which avoids TIME-WAIT.
    pub fn reset(self) {
        // If this fails, the socket is closed with a FIN instead.
        let _ = sockopt::set_socket_linger(&self.fd, Some(Duration::ZERO));
    }
}
