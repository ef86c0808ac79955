//! Receives from a ring that the kernel fills, without a system call. A frame that is too long for its slot waits in
//! the socket's queue as well (`PACKET_COPY_THRESH`), and one call copies it from there.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use arrayvec::ArrayVec;
use libc::SOL_PACKET;

use super::{Configured, Socket, VnetHeader, message, parts};
use crate::mbuf::Mbuf;
use crate::mempool::Mempool;
use crate::port::{PortConfig, vlan};

/// A burst ends after so many bytes: its frames should still be in the core's cache when they are used.
const BURST_BYTES: usize = 192 << 10;
/// Of linux/if_packet.h.
const PACKET_COPY_THRESH: libc::c_int = 7;

#[derive(Debug)]
pub(in crate::port) struct Receiver {
    socket: Arc<Socket>,
    /// Consecutive slots. Each begins with a `tpacket2_hdr`, whose status field names the slot's
    /// owner.
    ring: *mut u8,
    ring_bytes: usize,
    slot_bytes: usize,
    /// Where the next slot begins.
    next: usize,
    pool: Mempool,
    long: Option<Mempool>,
    /// Whether to trust the kernel's checksum status.
    rx_checksum: bool,
}

// SAFETY: the ring is mapped for this value alone.
unsafe impl Send for Receiver {}
// SAFETY: only `&mut self` touches the ring.
unsafe impl Sync for Receiver {}

impl Receiver {
    pub(super) fn new(
        socket: &Arc<Socket>,
        config: &PortConfig,
        pool: &Mempool,
        configured: &Configured,
    ) -> io::Result<Receiver> {
        let option = |key, default| {
            config.option(key).map_or(Ok(default), str::parse::<u32>).map_err(io::Error::other)
        };
        let (slot, slots) = (
            option("framesz", 2048)?.clamp(256, 1 << 16).next_multiple_of(256),
            option("framecnt", 1024)?.min(1 << 20),
        );
        // SAFETY: no preconditions.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u32;
        // The ring is made of blocks of whole pages. Whole slots fill them, so that no gap lies between two.
        let slots_per_block = page >> slot.trailing_zeros().min(page.trailing_zeros());
        let request = libc::tpacket_req {
            tp_block_size: slots_per_block * slot,
            tp_block_nr: slots.div_ceil(slots_per_block),
            tp_frame_size: slot,
            tp_frame_nr: slots.next_multiple_of(slots_per_block),
        };
        let (long, rx_checksum) = (configured.long.receive, configured.offloads.rx_checksum);
        socket.set(
            SOL_PACKET,
            libc::PACKET_VERSION,
            &(libc::tpacket_versions::TPACKET_V2 as i32),
        )?;
        socket.set(SOL_PACKET, PACKET_COPY_THRESH, &i32::from(long.is_some()))?;
        socket.set(SOL_PACKET, libc::PACKET_RX_RING, &request)?;
        let (slot_bytes, access) = (slot as usize, libc::PROT_READ | libc::PROT_WRITE);
        let ring_bytes = slot_bytes * request.tp_frame_nr as usize;
        // SAFETY: a new mapping, at a place that the kernel chooses.
        let ring = unsafe {
            libc::mmap(std::ptr::null_mut(), ring_bytes, access, libc::MAP_SHARED, socket.raw(), 0)
        };
        if ring == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let (socket, ring, pool) = (Arc::clone(socket), ring.cast(), *pool);
        Ok(Receiver { socket, ring, ring_bytes, slot_bytes, next: 0, pool, long, rx_checksum })
    }

    /// Appends waiting frames to `into` until it is full.
    #[inline(never)]
    pub fn receive<const N: usize>(&mut self, into: &mut ArrayVec<Mbuf, N>) {
        let (before, mut bytes) = (into.len(), 0);
        for _ in before..N {
            let slot = self.ring.wrapping_add(self.next);
            // SAFETY: a slot lies in the ring and is aligned; the kernel changes its first word atomically.
            let status = unsafe { AtomicU32::from_ptr(slot.cast()) };
            if status.load(Acquire) & libc::TP_STATUS_USER == 0
                || self.long.is_some() && bytes >= BURST_BYTES
            {
                break;
            }
            // SAFETY: the slot is ours until its status says otherwise. The kernel has put `tp_snaplen` bytes at
            // `tp_mac` within it, and virtio's header right before them.
            let (header, vnet, data) = unsafe {
                let header = slot.cast::<libc::tpacket2_hdr>().read();
                let data = slot.add(header.tp_mac.into());
                let vnet = data.cast::<VnetHeader>().sub(1).read_unaligned();
                (header, vnet, std::slice::from_raw_parts(data, header.tp_snaplen as usize))
            };
            if let Some(frame) = self.frame(&header, &vnet, data) {
                bytes += frame.len();
                into.push(frame);
            }
            status.store(libc::TP_STATUS_KERNEL, Release);
            self.next = (self.next + self.slot_bytes) % self.ring_bytes;
        }
        if bytes > 0 {
            self.socket.counts.rx_packets.fetch_add((into.len() - before) as u64, Relaxed);
            self.socket.counts.rx_bytes.fetch_add(bytes as u64, Relaxed);
        } else if self.socket.successor.get().is_some() {
            self.move_to_successor();
        }
    }

    #[cold]
    fn move_to_successor(&mut self) {
        let successor = self.socket.successor.get();
        if let Some(next) = successor.and_then(|it| it.receiver.lock().ok()?.take()) {
            *self = next;
        }
    }

    /// The frame of a slot. `None`: it is lost, and counted.
    fn frame(&self, header: &libc::tpacket2_hdr, vnet: &VnetHeader, data: &[u8]) -> Option<Mbuf> {
        let (has, len) = (|flag| header.tp_status & flag != 0, header.tp_len as usize);
        let mut frame;
        let is_complete = if has(libc::TP_STATUS_COPY) {
            frame = self.long.as_ref().and_then(Mbuf::allocate_gso);
            // Read the frame even without room, to keep queue and ring in step.
            self.read_queued(frame.as_mut().and_then(|frame| frame.append(len)).unwrap_or_default())
                == len
        } else {
            frame = self.pool.allocate();
            data.len() == len && frame.as_mut().is_some_and(|frame| frame.extend_from_slice(data))
        };
        if !is_complete {
            let counts = &self.socket.counts;
            if frame.is_some() { &counts.rx_missed } else { &counts.rx_no_mbuf }
                .fetch_add(1, Relaxed);
            return None;
        }
        let mut frame = frame?;
        if self.rx_checksum {
            let good = vnet.flags & VnetHeader::DATA_VALID != 0 || has(libc::TP_STATUS_CSUM_VALID);
            let partial = vnet.flags & VnetHeader::NEEDS_CHECKSUM != 0;
            frame.set_rx_metadata(good, partial, (vnet.gso_type != 0).then_some(vnet.gso_size));
        }
        // The kernel has taken the tag off.
        if has(libc::TP_STATUS_VLAN_VALID) && !vlan::insert(&mut frame, header.tp_vlan_tci) {
            self.socket.counts.rx_missed.fetch_add(1, Relaxed);
            return None;
        }
        Some(frame)
    }

    /// Reads the first frame of the socket's queue into `buffer`. Returns the number of bytes copied.
    fn read_queued(&self, buffer: &mut [u8]) -> usize {
        let mut header = VnetHeader::default();
        let mut parts = parts(&mut header, buffer);
        loop {
            // SAFETY: the message points to `header` and `buffer`, which are ours to write.
            let result = unsafe { libc::recvmsg(self.socket.raw(), &mut message(&mut parts), 0) };
            // After its interface was down, a socket returns one error before the frame.
            if result >= 0 || io::Error::last_os_error().kind() != io::ErrorKind::NetworkDown {
                return usize::try_from(result)
                    .unwrap_or(0)
                    .saturating_sub(size_of::<VnetHeader>());
            }
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped it, and nothing points into it any more.
        unsafe { libc::munmap(self.ring.cast(), self.ring_bytes) };
    }
}
