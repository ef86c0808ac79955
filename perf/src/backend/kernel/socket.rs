//! One socket of a connection.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use engine::addr::Endpoint;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{SendFlags, Shutdown, sockopt};

use crate::load::transport::Index;
use crate::system;

/// A socket and what is known of its connection.
#[derive(Debug)]
pub(super) struct Socket {
    pub fd: OwnedFd,
    /// Number of the local end that was chosen for it.
    pub endpoint: Option<u32>,
    /// The handshake is complete.
    pub is_open: bool,
    /// A write was cut short.
    pub write_blocked: bool,
    /// FIN came.
    pub peer_closed: bool,
    /// FIN was sent.
    pub is_shut_down: bool,
    /// What epoll watches; None: nothing yet.
    watched: Option<EventFlags>,
}

impl Socket {
    /// Begins a connection, from a local end and its number if given.
    pub fn connect(target: SocketAddr, from: Option<(u32, Endpoint)>) -> Result<Socket, Errno> {
        let fd = system::connect(target, |fd| {
            let Some((_, endpoint)) = from else { return Ok(()) };
            // Allows a port whose previous connection is in TIME-WAIT.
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

    /// Updates the events that epoll watches.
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

    /// The error that it holds, if any.
    pub fn error(&self) -> Option<Errno> {
        sockopt::socket_error(&self.fd).unwrap_or_else(Err).err()
    }

    pub fn shut_down(&mut self) {
        self.is_shut_down = true;
        // It fails only if the connection is over, which epoll reports.
        let _ = rustix::net::shutdown(&self.fd, Shutdown::Write);
    }

    /// Closes it with RST, and without TIME-WAIT.
    pub fn reset(self) {
        // Should it fail, it is closed with FIN.
        let _ = sockopt::set_socket_linger(&self.fd, Some(Duration::ZERO));
    }
}
