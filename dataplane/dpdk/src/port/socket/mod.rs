//! A port on a kernel interface, implemented with one packet socket per queue pair (packet(7)).
//!
//! The kernel's cost per frame is nearly independent of the frame's length. Each frame therefore carries a virtio
//! header (`PACKET_VNET_HDR`), which allows GSO segments and partial checksums in both directions. DPDK's
//! `net_af_packet` does not use this header.

mod interface;
mod queued;
mod receive;
mod send;

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

use libc::{SOL_PACKET, SOL_SOCKET, c_int};

use super::config::Configured;
use super::{LongFrames, Offloads, PortConfig, Steering};
pub(super) use interface::Interface;
pub(super) use receive::Receiver;
pub(super) use send::{MAX_TAIL_SLICES, Sender};

/// Socket buffer sizes in bytes, for received GSO frames and for outgoing frames. The device option `sndbuf` overrides
/// the latter.
const RECEIVE_BUFFER: c_int = 8 << 20;
const SEND_BUFFER: c_int = 512 << 10;
/// Defined in linux/if_packet.h. Kernels before 6.2 accept the flag but ignore it.
const PACKET_FANOUT_FLAG_IGNORE_OUTGOING: u32 = 0x4000;
/// Defined in linux/if_packet.h.
const PACKET_FANOUT_DATA: c_int = 22;

/// `struct virtio_net_hdr` in native byte order (virtio 1.1, 5.1.6).
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct VnetHeader {
    flags: u8,
    gso_type: u8,
    header_len: u16,
    gso_size: u16,
    checksum_start: u16,
    checksum_offset: u16,
}

impl VnetHeader {
    const NEEDS_CHECKSUM: u8 = 1;
    const DATA_VALID: u8 = 2;
    const GSO_TCPV4: u8 = 1;
    const GSO_TCPV6: u8 = 4;
}

/// The packet socket of one queue pair.
#[derive(Debug)]
struct Socket {
    fd: OwnedFd,
    counts: Arc<Counts>,
    /// Set when the interface has been recreated, because a socket in a fanout group cannot be rebound.
    successor: OnceLock<Successor>,
}

/// The replacement socket that a queue pair switches to.
#[derive(Debug)]
struct Successor {
    socket: Arc<Socket>,
    /// The new receiver, which the receive queue takes exactly once.
    receiver: Mutex<Option<Receiver>>,
}

/// The counters of a queue pair, as in [`Stats`](super::Stats).
#[derive(Debug, Default)]
struct Counts {
    rx_packets: AtomicU64,
    rx_bytes: AtomicU64,
    rx_missed: AtomicU64,
    rx_no_mbuf: AtomicU64,
    tx_packets: AtomicU64,
    tx_bytes: AtomicU64,
    tx_errors: AtomicU64,
}

/// Returns the subset of the requested settings that a packet socket supports.
pub(super) fn configure(
    config: &PortConfig,
    long: LongFrames,
    steering: Option<Steering>,
) -> Configured {
    let Offloads { rx_checksum, tx_tcp_checksum, .. } = config.offloads;
    Configured {
        offloads: Offloads { rx_checksum, tx_tcp_checksum, ..Offloads::default() },
        long: LongFrames {
            send: long.send.filter(|_| tx_tcp_checksum),
            receive: long.receive.filter(|_| rx_checksum),
        },
        mtu: config.mtu,
        queues: config.queues.max(1),
        filters_vlans: false,
        steering,
    }
}

impl Socket {
    /// Creates a packet socket, which receives nothing until it is bound.
    fn new(config: &PortConfig, counts: Arc<Counts>) -> io::Result<Socket> {
        let send_buffer = config.option("sndbuf").map_or(Ok(SEND_BUFFER), str::parse);
        let send_buffer = send_buffer.map_err(|_| {
            io::Error::other("invalid sndbuf: expected a number of bytes below 2 GiB")
        })?;

        let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        // SAFETY: the descriptor was just created, so it has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(checked(libc::socket(libc::AF_PACKET, kind, 0))?) };
        let socket = Socket { fd, counts, successor: OnceLock::new() };
        socket.set(SOL_PACKET, libc::PACKET_VNET_HDR, &1)?;
        socket.set(SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &1)?;
        for (forced, within_limit, bytes) in [
            (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF, RECEIVE_BUFFER),
            (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF, send_buffer),
        ] {
            // In a container, the forced variant may not be permitted.
            socket
                .set(SOL_SOCKET, forced, &bytes)
                .or_else(|_| socket.set(SOL_SOCKET, within_limit, &bytes))?;
        }
        Ok(socket)
    }

    fn bind(&self, index: c_int) -> io::Result<()> {
        // SAFETY: an all-zero `sockaddr_ll` is valid, and the call reads only within `address`.
        checked(unsafe {
            let address = libc::sockaddr_ll {
                sll_family: libc::AF_PACKET as u16,
                sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
                sll_ifindex: index,
                ..std::mem::zeroed()
            };
            libc::bind(self.raw(), (&raw const address).cast(), size_of_val(&address) as u32)
        })
        .map(drop)
    }

    /// Returns `false` once the socket's interface has been deleted or moved to another namespace.
    fn is_bound(&self) -> bool {
        // SAFETY: an all-zero `sockaddr_ll` is valid, and the call writes at most `len` bytes.
        unsafe {
            let mut address: libc::sockaddr_ll = std::mem::zeroed();
            let mut len = size_of_val(&address) as u32;
            libc::getsockname(self.raw(), (&raw mut address).cast(), &mut len) != 0
                || address.sll_ifindex > 0
        }
    }

    /// Adds the frames that the kernel has dropped since the last call to `rx_missed`.
    fn count_kernel_drops(&self) {
        let [_frames, drops] = self.get(SOL_PACKET, libc::PACKET_STATISTICS).unwrap_or_default();
        self.counts.rx_missed.fetch_add(drops.into(), Relaxed);
    }

    /// Joins the fanout group of `first`, or creates a group if it is `None`. The group distributes frames by flow,
    /// using the kernel's own hash if there is no `steering`.
    fn join(&self, first: Option<&Arc<Socket>>, steering: Option<Steering>) -> io::Result<()> {
        let [group] = match first {
            Some(first) => first.get(SOL_PACKET, libc::PACKET_FANOUT)?.map(|group| group & 0xffff),
            None => [libc::PACKET_FANOUT_FLAG_UNIQUEID << 16],
        };
        // `PACKET_IGNORE_OUTGOING` has no effect in a fanout group. The filter works on all kernels, and the flag also
        // avoids cloning each frame where it is supported.
        self.filter_outgoing()?;
        let mode = steering.map_or(libc::PACKET_FANOUT_HASH, |_| libc::PACKET_FANOUT_CBPF);
        let kind = mode | PACKET_FANOUT_FLAG_IGNORE_OUTGOING;
        self.set(SOL_PACKET, libc::PACKET_FANOUT, &(group | kind << 16))?;
        match steering.filter(|_| first.is_none()) {
            Some(steering) => {
                self.set_program(SOL_PACKET, PACKET_FANOUT_DATA, &mut steering.fanout_program())
            }
            None => Ok(()),
        }
    }

    /// Attaches a BPF filter that drops the frames that the host itself sends on the interface.
    fn filter_outgoing(&self) -> io::Result<()> {
        use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
        let op = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
        let packet_type = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();
        let mut ops = [
            op(BPF_LD | BPF_W | BPF_ABS, 0, packet_type),
            op(BPF_JMP | BPF_JEQ | BPF_K, 1, libc::PACKET_OUTGOING.into()),
            op(BPF_RET | BPF_K, 0, 0),
            op(BPF_RET | BPF_K, 0, u32::MAX),
        ];
        self.set_program(SOL_SOCKET, libc::SO_ATTACH_FILTER, &mut ops)
    }

    fn set_program(
        &self,
        level: c_int,
        option: c_int,
        ops: &mut [libc::sock_filter],
    ) -> io::Result<()> {
        self.set(
            level,
            option,
            &libc::sock_fprog { len: ops.len() as u16, filter: ops.as_mut_ptr() },
        )
    }

    fn set<T>(&self, level: c_int, option: c_int, value: &T) -> io::Result<()> {
        let (value, len) = (std::ptr::from_ref(value).cast(), size_of::<T>() as u32);
        // SAFETY: the call reads exactly the size of `value`.
        checked(unsafe { libc::setsockopt(self.raw(), level, option, value, len) }).map(drop)
    }

    fn get<const N: usize>(&self, level: c_int, option: c_int) -> io::Result<[u32; N]> {
        let mut value = [0; N];
        let mut len = size_of_val(&value) as u32;
        // SAFETY: the call writes at most the size of `value`.
        checked(unsafe {
            libc::getsockopt(self.raw(), level, option, value.as_mut_ptr().cast(), &mut len)
        })?;
        Ok(value)
    }

    fn raw(&self) -> c_int {
        self.fd.as_raw_fd()
    }
}

fn checked(result: c_int) -> io::Result<c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Returns the I/O vectors for a header and its frame.
fn parts(header: &mut VnetHeader, frame: &mut [u8]) -> [libc::iovec; 2] {
    [
        libc::iovec {
            iov_base: std::ptr::from_mut(header).cast(),
            iov_len: size_of::<VnetHeader>(),
        },
        libc::iovec { iov_base: frame.as_mut_ptr().cast(), iov_len: frame.len() },
    ]
}

fn message(parts: &mut [libc::iovec]) -> libc::mmsghdr {
    let (msg_iovlen, msg_iov) = (parts.len(), parts.as_mut_ptr());
    // SAFETY: an all-zero `msghdr` is a valid message without an address or control data.
    let msg_hdr = libc::msghdr { msg_iov, msg_iovlen, ..unsafe { std::mem::zeroed() } };
    libc::mmsghdr { msg_hdr, msg_len: 0 }
}
