//! Receives frames from a ring that the kernel fills, without a system call. A frame that is too long for its slot is
//! also placed in the socket's queue (`PACKET_COPY_THRESH`). One system call copies all such frames of a burst.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use arrayvec::ArrayVec;
use libc::SOL_PACKET;

use super::{Configured, Socket, VnetHeader, queued};
use crate::mbuf::Mbuf;
use crate::mempool::Mempool;
use crate::port::{PortConfig, vlan};

/// A burst ends at this size, so that its frames stay in the CPU cache. It is also about half of a default send buffer,
/// so that a single connection can fill one batch while the backup confirms another.
const BURST_BYTES: usize = 120 << 10;
/// Defined in linux/if_packet.h.
const PACKET_COPY_THRESH: libc::c_int = 7;

#[derive(Debug)]
pub(in crate::port) struct Receiver {
    socket: Arc<Socket>,
    /// The mapped ring of consecutive slots. Each slot starts with a `tpacket2_hdr`, whose status field indicates
    /// whether the kernel or user space owns it.
    ring: *mut u8,
    ring_bytes: usize,
    slot_bytes: usize,
    /// Byte offset of the next slot.
    next: usize,
    pool: Mempool,
    long: Option<Mempool>,
    /// Whether to trust the kernel's checksum status.
    rx_checksum: bool,
}

// SAFETY: this value exclusively owns the ring mapping.
unsafe impl Send for Receiver {}
// SAFETY: the ring is accessed only through `&mut self`.
unsafe impl Sync for Receiver {}

impl Receiver {
    pub(super) fn new(
        socket: &Arc<Socket>,
        config: &PortConfig,
        pool: &Mempool,
        configured: &Configured,
    ) -> io::Result<Receiver> {
        let request = Self::ring_layout(config)?;
        let long = configured.long.receive;
        let version = libc::tpacket_versions::TPACKET_V2 as i32;
        socket.set(SOL_PACKET, libc::PACKET_VERSION, &version)?;
        socket.set(SOL_PACKET, PACKET_COPY_THRESH, &i32::from(long.is_some()))?;
        socket.set(SOL_PACKET, libc::PACKET_RX_RING, &request)?;

        let access = libc::PROT_READ | libc::PROT_WRITE;
        let slot_bytes = request.tp_frame_size as usize;
        let ring_bytes = slot_bytes * request.tp_frame_nr as usize;
        // SAFETY: this creates a new mapping at an address that the kernel chooses.
        let ring = unsafe {
            libc::mmap(std::ptr::null_mut(), ring_bytes, access, libc::MAP_SHARED, socket.raw(), 0)
        };
        if ring == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        Ok(Receiver {
            socket: Arc::clone(socket),
            ring: ring.cast(),
            ring_bytes,
            slot_bytes,
            next: 0,
            pool: *pool,
            long,
            rx_checksum: configured.offloads.rx_checksum,
        })
    }

    /// Computes the dimensions of the ring from the port's `framesz` and `framecnt` options.
    fn ring_layout(config: &PortConfig) -> io::Result<libc::tpacket_req> {
        let option = |key, default| {
            config.option(key).map_or(Ok(default), str::parse::<u32>).map_err(io::Error::other)
        };
        let slot_bytes = option("framesz", 2048)?.clamp(256, 1 << 16).next_multiple_of(256);
        let slots = option("framecnt", 1024)?.min(1 << 20);
        // SAFETY: the call has no preconditions.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u32;

        // The ring consists of blocks of whole pages. Size them to fit whole slots, so there are no
        // gaps between slots.
        let slots_per_block = page >> slot_bytes.trailing_zeros().min(page.trailing_zeros());
        Ok(libc::tpacket_req {
            tp_block_size: slots_per_block * slot_bytes,
            tp_block_nr: slots.div_ceil(slots_per_block),
            tp_frame_size: slot_bytes,
            tp_frame_nr: slots.next_multiple_of(slots_per_block),
        })
    }

    #[inline(never)]
    pub fn receive<const N: usize>(&mut self, into: &mut ArrayVec<Mbuf, N>) {
        let before = into.len();
        let mut bytes = 0;
        // The frames already read from the socket's queue for upcoming slots, in reverse order.
        let mut queued = ArrayVec::<Option<Mbuf>, N>::new();

        for index in before..N {
            let Some(header) = self.header(self.next) else { break };
            // Frames that were read ahead would be lost if the burst ended before their slots.
            let is_burst_full = self.long.is_some() && bytes >= BURST_BYTES;
            if is_burst_full && queued.is_empty() {
                break;
            }

            // SAFETY: user space owns the slot until its status is reset below. The kernel has stored `tp_snaplen`
            // bytes at offset `tp_mac` in the slot, with the virtio header immediately before them.
            let (vnet, data) = unsafe {
                let data = self.ring.add(self.next + usize::from(header.tp_mac));
                let vnet = data.cast::<VnetHeader>().sub(1).read_unaligned();
                (vnet, std::slice::from_raw_parts(data, header.tp_snaplen as usize))
            };
            let is_in_slot = header.tp_status & libc::TP_STATUS_COPY == 0;
            let frame = if is_in_slot {
                let mut frame = self.pool.allocate();
                if let Some(frame) = &mut frame {
                    frame.extend_from_slice(data);
                }
                frame
            } else {
                if queued.is_empty() {
                    self.read_ahead(&mut queued, N - index, bytes);
                }
                queued.pop().flatten()
            };
            if let Some(frame) = self.finish(frame, &header, &vnet) {
                bytes += frame.len();
                into.push(frame);
            }

            self.status(self.next).store(libc::TP_STATUS_KERNEL, Release);
            self.next = (self.next + self.slot_bytes) % self.ring_bytes;
        }

        if bytes > 0 {
            self.socket.counts.rx_packets.fetch_add((into.len() - before) as u64, Relaxed);
            self.socket.counts.rx_bytes.fetch_add(bytes as u64, Relaxed);
        } else if self.socket.successor.get().is_some() {
            // The interface has been recreated, and the old ring has yielded no more frames.
            self.move_to_successor();
        }
    }

    /// Returns the socket, which is readable while the ring holds a frame, or `None` if it is about to be replaced.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.socket.successor.get().is_none().then(|| self.socket.fd.as_fd())
    }

    /// Clears the error that is set when the interface goes down, which would otherwise end every wait immediately.
    #[cold]
    pub fn clear_error(&self) {
        let _cleared = self.socket.get::<1>(libc::SOL_SOCKET, libc::SO_ERROR);
    }

    /// Returns the status of the slot at byte offset `slot`.
    #[inline]
    fn status(&self, slot: usize) -> &AtomicU32 {
        // SAFETY: the slot is aligned and inside the ring, and the kernel updates its first word atomically.
        unsafe { AtomicU32::from_ptr(self.ring.add(slot).cast()) }
    }

    /// Returns the header of the slot at byte offset `slot` if it holds a frame.
    #[inline]
    fn header(&self, slot: usize) -> Option<libc::tpacket2_hdr> {
        let is_filled = self.status(slot).load(Acquire) & libc::TP_STATUS_USER != 0;
        // SAFETY: the slot is aligned and inside the ring, and user space owns it.
        is_filled.then(|| unsafe { self.ring.add(slot).cast::<libc::tpacket2_hdr>().read() })
    }

    /// Reads the queued frames of up to `slots` upcoming slots, in reverse order. The burst already has `bytes` bytes.
    #[inline(never)]
    fn read_ahead<const N: usize>(
        &self,
        into: &mut ArrayVec<Option<Mbuf>, N>,
        slots: usize,
        mut bytes: usize,
    ) {
        let offsets = (0..self.ring_bytes).step_by(self.slot_bytes).take(slots);
        for header in offsets.map_while(|at| self.header((self.next + at) % self.ring_bytes)) {
            let len = header.tp_len as usize;
            if header.tp_status & libc::TP_STATUS_COPY != 0 {
                into.push(self.long.as_ref().and_then(Mbuf::allocate_gso).map(|mut frame| {
                    frame.append(len);
                    frame
                }));
            }
            bytes += len;
            if bytes >= BURST_BYTES {
                break;
            }
        }
        queued::read(&self.socket, into);
        into.reverse();
    }

    #[cold]
    fn move_to_successor(&mut self) {
        let successor = self.socket.successor.get();
        if let Some(next) = successor.and_then(|it| it.receiver.lock().ok()?.take()) {
            *self = next;
        }
    }

    /// Adds a slot's metadata to the copy of its frame. Returns `None` and counts a drop if the copy is incomplete.
    fn finish(
        &self,
        frame: Option<Mbuf>,
        header: &libc::tpacket2_hdr,
        vnet: &VnetHeader,
    ) -> Option<Mbuf> {
        let has = |flag| header.tp_status & flag != 0;
        if frame.as_ref().map(Mbuf::len) != Some(header.tp_len as usize) {
            let counts = &self.socket.counts;
            if frame.is_some() { &counts.rx_missed } else { &counts.rx_no_mbuf }
                .fetch_add(1, Relaxed);
            return None;
        }
        let mut frame = frame?;
        if self.rx_checksum {
            // Before Linux 6.1, `TP_STATUS_CSUM_VALID` also covers sums that a NIC has computed but nobody has verified.
            let good = vnet.flags & VnetHeader::DATA_VALID != 0;
            let partial = vnet.flags & VnetHeader::NEEDS_CHECKSUM != 0;
            frame.set_rx_metadata(good, partial, (vnet.gso_type != 0).then_some(vnet.gso_size));
        }
        // The kernel has stripped the VLAN tag, so reinsert it.
        if has(libc::TP_STATUS_VLAN_VALID) && !vlan::insert(&mut frame, header.tp_vlan_tci) {
            self.socket.counts.rx_missed.fetch_add(1, Relaxed);
            return None;
        }
        Some(frame)
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // SAFETY: the ring was mapped by `new`, and no references into it remain.
        unsafe { libc::munmap(self.ring.cast(), self.ring_bytes) };
    }
}
