//! GSO frames, each of which represents many TCP segments, and frames whose checksum is left to the device.

use dpdk_sys as sys;

use super::{L2_LEN, Mbuf};
use crate::mempool::Mempool;

/// Bit offset of the segment size in `tx_offload` (rte_mbuf_core.h).
const SEGMENT_SIZE_SHIFT: u32 = 24;
const LRO: u64 = sys::RTE_MBUF_F_RX_LRO as u64;
const GOOD: u64 = sys::RTE_MBUF_F_RX_L4_CKSUM_GOOD as u64;
/// The data is valid, but the checksum field is incomplete.
const PARTIAL: u64 = sys::RTE_MBUF_F_RX_L4_CKSUM_NONE as u64;
/// Headroom of a GSO frame. There is room only for a VLAN tag, because the whole buffer is smaller than 64 KiB.
const HEADROOM: u16 = 8;
/// The segment size to assume if the NIC reports none. It fits a path MTU of 1280 bytes.
const SAFE_SEGMENT_SIZE: u16 = 1180;

#[derive(Debug, Clone, Copy)]
pub(crate) struct TxOffloads {
    /// Byte offsets of the TCP header and the payload.
    pub tcp_offset: u16,
    pub payload_offset: u16,
    pub is_ipv6: bool,
    /// The payload size of each segment, if segmentation is requested.
    pub segment_size: Option<u16>,
}

impl Mbuf {
    /// Returns whether a received frame needs processing before it can be transmitted: either it is a GSO frame, or it
    /// originated on this machine and its checksum is incomplete.
    #[inline]
    pub fn is_unfinished(&self) -> bool {
        let flags = self.raw().ol_flags;
        flags & LRO != 0 || flags & PARTIAL == PARTIAL
    }

    /// Returns the payload size of the original segments if this is a received GSO frame.
    #[inline]
    pub fn rx_segment_size(&self) -> Option<u16> {
        let reported = (self.tx_offload() >> SEGMENT_SIZE_SHIFT) as u16;
        (self.raw().ol_flags & LRO != 0).then_some(if reported == 0 {
            SAFE_SEGMENT_SIZE
        } else {
            reported
        })
    }

    /// Requests that the device split the frame into segments of `segment_size` payload bytes. Call this after
    /// [`request_tx_checksum`](Self::request_tx_checksum) with `tcp` and `l4_len` set, and only if
    /// [`Port::long_frames`](crate::Port::long_frames) has a send pool.
    #[inline]
    pub fn request_segmentation(&mut self, segment_size: u16) {
        self.raw_mut().ol_flags |= sys::RTE_MBUF_F_TX_TCP_SEG;
        self.set_segment_size(segment_size);
    }

    /// Marks a copy of a received frame as [unfinished](Self::is_unfinished), with the original's segment size.
    #[inline]
    pub fn set_unfinished(&mut self, segment_size: Option<u16>) {
        self.set_rx_metadata(true, true, segment_size);
    }

    /// Stores the kernel's metadata for a received frame in the mbuf, as a DPDK driver would.
    #[inline]
    pub(crate) fn set_rx_metadata(&mut self, good: bool, partial: bool, segment_size: Option<u16>) {
        let flag = |on: bool, flag: u64| if on { flag } else { 0 };
        self.raw_mut().ol_flags =
            flag(good, GOOD) | flag(partial, PARTIAL) | flag(segment_size.is_some(), LRO | GOOD);
        self.set_segment_size(segment_size.unwrap_or(0));
    }

    /// Returns the requested transmit offloads, or `None` if TCP checksum offload was not requested.
    #[inline]
    pub(crate) fn tx_offloads(&self) -> Option<TxOffloads> {
        let (flags, lens) = (self.raw().ol_flags, self.tx_offload());
        let tcp_offset = ((lens & L2_LEN) + (lens >> 7 & 0x1ff)) as u16;
        (flags & sys::RTE_MBUF_F_TX_L4_MASK == sys::RTE_MBUF_F_TX_TCP_CKSUM).then(|| TxOffloads {
            tcp_offset,
            payload_offset: tcp_offset + u16::from((lens >> 16) as u8),
            is_ipv6: flags & sys::RTE_MBUF_F_TX_IPV6 != 0,
            segment_size: self.wants_segmentation().then_some((lens >> SEGMENT_SIZE_SHIFT) as u16),
        })
    }

    #[inline]
    pub(crate) fn wants_segmentation(&self) -> bool {
        self.raw().ol_flags & sys::RTE_MBUF_F_TX_TCP_SEG != 0
    }

    /// Allocates an empty GSO frame with minimal headroom.
    #[must_use]
    pub fn allocate_gso(pool: &Mempool) -> Option<Mbuf> {
        let mut frame = pool.allocate()?;
        frame.raw_mut().data_off = HEADROOM.min(frame.raw().data_off);
        Some(frame)
    }

    /// Returns a contiguous copy of a received chain.
    pub(crate) fn to_contiguous(&self, pool: &Mempool) -> Option<Mbuf> {
        let mut whole = Mbuf::allocate_gso(pool)?;
        // SAFETY: both mbufs are live and exclusively owned.
        let fits = unsafe { sys::shim_mbuf_join(self.0.as_ptr(), whole.0.as_ptr()) };
        whole.raw_mut().ol_flags |= LRO;
        fits.then_some(whole)
    }

    /// Splits the frame into a chain of chunks of `chunk_len` bytes without copying. Afterwards the frame's data is the
    /// first chunk. Returns `false` if `pool` has too few mbufs.
    pub(crate) fn split(&mut self, chunk_len: u16, pool: &Mempool) -> bool {
        // SAFETY: the mbuf is live, exclusively owned and has a single segment. The chunks become part of its chain and
        // are freed with it.
        self.segments() > 1
            || unsafe { sys::shim_mbuf_split(self.0.as_ptr(), chunk_len, pool.as_ptr()) }
    }

    #[inline]
    fn tx_offload(&self) -> u64 {
        self.raw().tx_offload
    }

    #[inline]
    fn set_segment_size(&mut self, size: u16) {
        let others = self.tx_offload() & !(0xffff << SEGMENT_SIZE_SHIFT);
        self.raw_mut().tx_offload = others | u64::from(size) << SEGMENT_SIZE_SHIFT;
    }
}
