//! A worker's [tunnels](super::tunnel): one for the log and, in routed mode, one for [passed packets](crate::io::passing).
//!
//! Both use the same port, so the heartbeats test the path for both. They use the even and the odd streams, which
//! arrive on different sockets, so a flood of passed packets cannot displace the log.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use arrayvec::ArrayVec;
use rustix::event::epoll;

use super::tunnel::Tunnel;
use super::{BURST, Frame};
use crate::counters::Counters;
use crate::io::passing;

#[derive(Debug)]
pub struct Tunnels<F> {
    log: Tunnel<F>,
    /// The descriptor is readable while either socket is.
    passed: Option<(Tunnel<F>, OwnedFd)>,
}

impl<F: Frame> Tunnels<F> {
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn new(log: Tunnel<F>, passed: Option<Tunnel<F>>) -> io::Result<Tunnels<F>> {
        let Some(passed) = passed else { return Ok(Tunnels { log, passed: None }) };
        let both = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for socket in [&log, &passed].into_iter().filter_map(Tunnel::descriptor) {
            epoll::add(&both, socket, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
        }
        Ok(Tunnels { log, passed: Some((passed, both)) })
    }

    pub fn set_peers(&mut self, hosts: &[IpAddr]) {
        self.log.set_peers(hosts);
        self.passed.iter_mut().for_each(|(tunnel, _)| tunnel.set_peers(hosts));
    }

    pub fn add_drops(&self, counters: &mut Counters) {
        self.log.add_drops(counters);
        self.passed.iter().for_each(|(tunnel, _)| tunnel.add_drops(counters));
    }

    /// See [`Tunnel::descriptor`].
    #[must_use]
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        let log = self.log.descriptor()?;
        self.passed
            .as_ref()
            .map_or(Some(log), |(tunnel, both)| tunnel.descriptor().map(|_| both.as_fd()))
    }

    pub fn transmit(&mut self, burst: &mut ArrayVec<F, BURST>) {
        let Some((tunnel, _)) = &mut self.passed else { return self.log.transmit(burst) };
        let (mut passed, mut log) =
            burst.drain(..).partition(|frame| passing::is_tunneled(frame.bytes()));
        self.log.transmit(&mut log);
        tunnel.transmit(&mut passed);
    }

    /// See [`Tunnel::receive`]. The log has priority.
    pub fn receive(
        &mut self,
        into: &mut ArrayVec<F, BURST>,
        mut allocate: impl FnMut(usize) -> Option<F>,
    ) {
        self.log.receive(into, &mut allocate);
        if let Some((tunnel, _)) = &mut self.passed {
            tunnel.receive(into, &mut allocate);
        }
    }
}
