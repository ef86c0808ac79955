//! Receive interrupts of DPDK devices, presented as level-triggered descriptors.
//!
//! A NIC signals an eventfd, but only for frames that arrive while its interrupt is enabled. The ring must therefore be
//! checked after enabling it. Some drivers, such as virtio, cannot report the state of their ring, so the check receives
//! a burst and keeps it for the next poll.

use std::os::fd::{BorrowedFd, RawFd};
use std::sync::atomic::{Ordering, fence};

use arrayvec::ArrayVec;
use dpdk_sys as sys;

use super::af_packet;
use super::queue::Ethdev;
use super::quirks::driver_name;
use crate::log;
use crate::mbuf::Mbuf;

#[derive(Debug)]
pub(super) struct Interrupt {
    /// Owned by the driver until the port is stopped.
    fd: RawFd,
    kind: Kind,
    /// Whether the interrupt has failed, in which case it is never used again.
    failed: bool,
    /// The frames that `arm` found in the ring.
    early: ArrayVec<Mbuf, 32>,
}

/// The kind of a descriptor. Except for an eventfd, it is level-triggered, and must not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Event,
    Tap,
    PacketSocket,
}

/// `ixgbe` changes one mask for all queues without a lock. Only a worker that is idle takes this one.
static MASK: std::sync::Mutex<()> = std::sync::Mutex::new(());

// SAFETY: the frames are changed only through `&mut self`.
unsafe impl Sync for Interrupt {}

impl Interrupt {
    /// Returns one interrupt per queue of a started port, or `None` unless every queue has a usable one of its own.
    pub fn of_port(port: u16, queues: u16, info: &sys::rte_eth_dev_info) -> Option<Vec<Interrupt>> {
        let kind = match driver_name(info).as_str() {
            "net_tap" => Kind::Tap,
            "net_af_packet" => Kind::PacketSocket,
            _ => Kind::Event,
        };

        let mut all = Vec::<Interrupt>::new();
        for queue in 0..queues {
            let fd = if kind == Kind::PacketSocket {
                // SAFETY: the port has that driver, is started, and has the queue.
                unsafe { af_packet::socket_of(port, queue, info.if_index)? }
            } else {
                // SAFETY: the call validates the port and the queue.
                log::record(|| unsafe { sys::rte_eth_dev_rx_intr_ctl_q_get_fd(port, queue) }).0
            };

            // With a shared descriptor, one worker could consume the wake-up of another.
            let is_shared = all.iter().any(|other| other.fd == fd);
            if fd < 0 || kind == Kind::Event && !is_eventfd(fd) || is_shared {
                return None;
            }
            all.push(Interrupt { fd, kind, failed: false, early: ArrayVec::new() });
        }
        Some(all)
    }

    pub fn arm<'a>(&mut self, ethdev: &'a mut Ethdev) -> Option<BorrowedFd<'a>> {
        if self.kind == Kind::Event && !self.failed && self.early.is_empty() {
            // SAFETY: the port is started, and `ethdev` is the queue's only user. DPDK's eventfds are non-blocking.
            self.failed = unsafe {
                libc::eventfd_read(self.fd, &mut 0);
                let _lock = MASK.lock();
                sys::rte_eth_dev_rx_intr_enable(ethdev.port, ethdev.queue) != 0
            };
            fence(Ordering::SeqCst);
            ethdev.receive(&mut self.early);
        }
        // SAFETY: `ethdev` keeps the port started, and therefore the descriptor open.
        (!self.failed && self.early.is_empty()).then(|| unsafe { BorrowedFd::borrow_raw(self.fd) })
    }

    pub fn disarm(&mut self, ethdev: &mut Ethdev, failed: bool) {
        if self.kind == Kind::Event && !self.failed {
            let _lock = MASK.lock();
            // SAFETY: the port is started, and `ethdev` is the queue's only user.
            unsafe { sys::rte_eth_dev_rx_intr_disable(ethdev.port, ethdev.queue) };
        }
        if failed {
            self.failed |= !(self.kind == Kind::PacketSocket && af_packet::clear_error(self.fd));
        }
    }

    /// Receives a burst, starting with the frames that `arm` found.
    #[inline(never)]
    pub fn receive<const N: usize>(&mut self, ethdev: &mut Ethdev, into: &mut ArrayVec<Mbuf, N>) {
        match self.early.len() {
            0 => ethdev.receive(into),
            len => into.extend(self.early.drain(..len.min(into.remaining_capacity()))),
        }
    }
}

/// Other kinds of descriptors, such as those of UIO and mlx5, cannot be reset by reading a counter.
fn is_eventfd(fd: RawFd) -> bool {
    std::fs::read_link(format!("/proc/self/fd/{fd}"))
        .is_ok_and(|target| target.as_os_str() == "anon_inode:[eventfd]")
}
