//! Access to the packet sockets of DPDK's `net_af_packet` driver, which has no receive interrupts.

use std::os::fd::RawFd;

use dpdk_sys as sys;

/// Returns the socket of a queue, which the driver owns until the port is stopped. DPDK does not publish it, so the
/// result is `None` unless it really is a packet socket on the port's `interface`.
///
/// # Safety
/// `port` must be a started `net_af_packet` device that has this queue.
pub(super) unsafe fn socket_of(port: u16, queue: u16, interface: u32) -> Option<RawFd> {
    // SAFETY: the caller guarantees that the queue exists. An all-zero `sockaddr_ll` is valid, and `getsockname`
    // accepts any number and writes at most `len` bytes.
    unsafe {
        let socket = sys::shim_af_packet_socket(port, queue);
        let mut address: libc::sockaddr_ll = std::mem::zeroed();
        let mut len = size_of_val(&address) as u32;
        let is_bound = libc::getsockname(socket, (&raw mut address).cast(), &mut len) == 0
            && address.sll_family == libc::AF_PACKET as u16
            && address.sll_ifindex.cast_unsigned() == interface;
        is_bound.then_some(socket)
    }
}

/// Clears the error that is set when the interface goes down, which would otherwise end every wait immediately. Returns
/// whether the socket is still valid.
#[cold]
pub(super) fn clear_error(socket: RawFd) -> bool {
    let mut error: libc::c_int = 0;
    let mut len = size_of_val(&error) as u32;
    let value = (&raw mut error).cast();
    // SAFETY: the call writes at most `len` bytes.
    unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_ERROR, value, &mut len) == 0 }
}
