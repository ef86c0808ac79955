//! A port on an interface of the kernel: a packet socket for each queue pair (packet(7)).
//!
//! The kernel's work is nearly the same for each frame, however long. So each frame has virtio's header
//! (`PACKET_VNET_HDR`), by which long segments and partial checksums pass in both directions. DPDK's `net_af_packet`
//! has none.

mod receive;
mod send;

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use libc::{SOL_PACKET, SOL_SOCKET, c_int};

use super::config::Configured;
use super::{Link, LongFrames, Offloads, PortConfig, Stats};
use crate::error::PortError;
use crate::mempool::Mempool;
use crate::system;
pub(super) use receive::Receiver;
pub(super) use send::Sender;

/// Bytes that may wait in the kernel: long frames to be received, and frames to be sent.
const RECEIVE_BUFFER: c_int = 8 << 20;
const SEND_BUFFER: c_int = 512 << 10;

/// `struct virtio_net_hdr`, in the machine's byte order (virtio 1.1, 5.1.6).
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

/// The sockets of one interface.
#[derive(Debug)]
pub(super) struct Interface {
    name: String,
    index: c_int,
    pub mac: [u8; 6],
    /// At least one.
    sockets: Vec<Arc<Socket>>,
}

/// One socket and its counters, as in [`Stats`].
#[derive(Debug)]
struct Socket {
    fd: OwnedFd,
    counts: Counts,
}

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

/// The requested settings that a packet socket supports.
pub(super) fn configure(config: &PortConfig, long: LongFrames) -> Configured {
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
    }
}

impl Interface {
    /// Opens the interface that the option `iface` names, and raises its MTU if that is too small.
    pub fn open(
        config: &PortConfig,
        pool: &Mempool,
        configured: &Configured,
    ) -> Result<(Interface, Vec<(Receiver, Sender)>), PortError> {
        let name = config.option("iface").unwrap_or_default();
        let ask = |question| {
            let missing = || PortError::NoSuchInterface { interface: name.to_owned() };
            system::ask_interface(name, question).ok_or_else(missing)
        };
        let (index, address, mut mtu) =
            (ask(libc::SIOCGIFINDEX)?, ask(libc::SIOCGIFHWADDR)?, ask(libc::SIOCGIFMTU)?);
        // SAFETY: each field is the one that its ioctl fills in.
        let (index, address, is_narrow) = unsafe {
            let is_narrow = mtu.ifr_ifru.ifru_mtu < config.mtu.into();
            (index.ifr_ifru.ifru_ifindex, address.ifr_ifru.ifru_hwaddr.sa_data, is_narrow)
        };
        let mac = std::array::from_fn(|at| address[at].to_ne_bytes()[0]);
        let mut interface = Interface { name: name.to_owned(), index, mac, sockets: Vec::new() };
        let mut ends = Vec::new();
        for _ in 0..configured.queues {
            let socket = Arc::new(interface.step("opening a packet socket", Socket::new())?);
            let receiver = Receiver::new(&socket, config, pool, configured);
            let receiver =
                interface.step("making a receive ring of framecnt times framesz", receiver)?;
            interface.step("binding a packet socket", socket.bind(index))?;
            if configured.queues > 1 {
                interface
                    .step("spreading flows over queues", socket.join(interface.sockets.first()))?;
            }
            ends.push((receiver, Sender(Arc::clone(&socket))));
            interface.sockets.push(socket);
        }
        if is_narrow {
            mtu.ifr_ifru.ifru_mtu = config.mtu.into();
            // SAFETY: the call reads a request with the interface's name and an MTU.
            let result = unsafe { libc::ioctl(interface.sockets[0].raw(), libc::SIOCSIFMTU, &mtu) };
            interface.step("setting the MTU", checked(result))?;
        }
        Ok((interface, ends))
    }

    pub fn set_promiscuous(&self, on: bool) -> Result<(), PortError> {
        self.step("promiscuous mode", self.set_membership(libc::PACKET_MR_PROMISC, on))
    }

    pub fn set_all_multicast(&self, on: bool) -> Result<(), PortError> {
        self.step("all-multicast mode", self.set_membership(libc::PACKET_MR_ALLMULTI, on))
    }

    /// The kernel drops a membership when the process ends, even by a crash.
    fn set_membership(&self, kind: c_int, on: bool) -> io::Result<()> {
        let request = libc::packet_mreq {
            mr_ifindex: self.index,
            mr_type: kind as u16,
            mr_alen: 0,
            mr_address: [0; 8],
        };
        // The kernel counts how often a membership was added.
        self.sockets[0].set(SOL_PACKET, libc::PACKET_DROP_MEMBERSHIP, &request)?;
        if on {
            self.sockets[0].set(SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request)
        } else {
            Ok(())
        }
    }

    pub fn link(&self) -> Link {
        Link { up: !system::interface_is_down(&self.name), speed_mbps: 0 }
    }

    pub fn stats(&self) -> Stats {
        let mut sum = Stats::default();
        for socket in &self.sockets {
            let counts = &socket.counts;
            // Frames and drops since the last call.
            let [_, drops] = socket.get(libc::PACKET_STATISTICS).unwrap_or_default();
            counts.rx_missed.fetch_add(drops.into(), Relaxed);
            sum.rx_packets += counts.rx_packets.load(Relaxed);
            sum.rx_bytes += counts.rx_bytes.load(Relaxed);
            sum.rx_missed += counts.rx_missed.load(Relaxed);
            sum.rx_no_mbuf += counts.rx_no_mbuf.load(Relaxed);
            sum.tx_packets += counts.tx_packets.load(Relaxed);
            sum.tx_bytes += counts.tx_bytes.load(Relaxed);
            sum.tx_errors += counts.tx_errors.load(Relaxed);
        }
        sum
    }

    /// The same counters under DPDK's generic names.
    pub fn xstats(&self) -> Vec<(String, u64)> {
        let stats = self.stats();
        let named = [
            ("rx_good_packets", stats.rx_packets),
            ("tx_good_packets", stats.tx_packets),
            ("rx_good_bytes", stats.rx_bytes),
            ("tx_good_bytes", stats.tx_bytes),
            ("rx_missed_errors", stats.rx_missed),
            ("rx_errors", stats.rx_errors),
            ("tx_errors", stats.tx_errors),
            ("rx_mbuf_allocation_errors", stats.rx_no_mbuf),
        ];
        named.map(|(name, count)| (name.to_owned(), count)).into()
    }

    fn step<T>(&self, step: &'static str, result: io::Result<T>) -> Result<T, PortError> {
        result.map_err(|error| {
            let (device, reason) = (self.name.clone(), error.to_string());
            match error.kind() {
                io::ErrorKind::PermissionDenied => PortError::NotPermitted { device, log: reason },
                _ => PortError::Refused { device, step, reason, log: String::new() },
            }
        })
    }
}

impl Socket {
    /// It receives nothing until it is bound.
    fn new() -> io::Result<Socket> {
        let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        // SAFETY: the descriptor is new, and so ours alone.
        let fd = unsafe { OwnedFd::from_raw_fd(checked(libc::socket(libc::AF_PACKET, kind, 0))?) };
        let socket = Socket { fd, counts: Counts::default() };
        socket.set(SOL_PACKET, libc::PACKET_VNET_HDR, &1)?;
        socket.set(SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &1)?;
        for (forced, within_limit, bytes) in [
            (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF, RECEIVE_BUFFER),
            (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF, SEND_BUFFER),
        ] {
            // In a container only the latter may be allowed.
            socket
                .set(SOL_SOCKET, forced, &bytes)
                .or_else(|_| socket.set(SOL_SOCKET, within_limit, &bytes))?;
        }
        Ok(socket)
    }

    fn bind(&self, index: c_int) -> io::Result<()> {
        // SAFETY: zeros are a valid address, and the call reads as many bytes as that has.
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

    /// Joins the fanout group of `first`, which spreads frames by flow, or starts a group.
    fn join(&self, first: Option<&Arc<Socket>>) -> io::Result<()> {
        let [group] = match first {
            Some(first) => first.get(libc::PACKET_FANOUT)?.map(|group| group & 0xffff),
            None => [libc::PACKET_FANOUT_FLAG_UNIQUEID << 16],
        };
        self.set(SOL_PACKET, libc::PACKET_FANOUT, &(group | libc::PACKET_FANOUT_HASH << 16))
    }

    fn set<T>(&self, level: c_int, option: c_int, value: &T) -> io::Result<()> {
        let (value, len) = (std::ptr::from_ref(value).cast(), size_of::<T>() as u32);
        // SAFETY: the call reads as many bytes as the value has.
        checked(unsafe { libc::setsockopt(self.raw(), level, option, value, len) }).map(drop)
    }

    fn get<const N: usize>(&self, option: c_int) -> io::Result<[u32; N]> {
        let mut value = [0; N];
        let mut len = size_of_val(&value) as u32;
        // SAFETY: the call writes as many bytes as the value has, at most.
        checked(unsafe {
            libc::getsockopt(self.raw(), SOL_PACKET, option, value.as_mut_ptr().cast(), &mut len)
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

/// A header and its frame, as a system call takes them.
fn parts(header: &mut VnetHeader, frame: &mut [u8]) -> [libc::iovec; 2] {
    [
        libc::iovec {
            iov_base: std::ptr::from_mut(header).cast(),
            iov_len: size_of::<VnetHeader>(),
        },
        libc::iovec { iov_base: frame.as_mut_ptr().cast(), iov_len: frame.len() },
    ]
}

fn message(parts: &mut [libc::iovec; 2]) -> libc::msghdr {
    // SAFETY: zeros are a message without address and control data.
    libc::msghdr { msg_iov: parts.as_mut_ptr(), msg_iovlen: 2, ..unsafe { std::mem::zeroed() } }
}
