//! Long frames, which stand for many TCP segments, and frames whose checksum is left to a device.

use dpdk_sys as sys;

use super::{L2_LEN, Mbuf};
use crate::mempool::Mempool;

/// Where `tx_offload` has the size of the segments (rte_mbuf_core.h).
const SEGMENT_SIZE_SHIFT: u32 = 24;
const LRO: u64 = sys::RTE_MBUF_F_RX_LRO as u64;
const GOOD: u64 = sys::RTE_MBUF_F_RX_L4_CKSUM_GOOD as u64;
/// The data is right, the checksum field is not.
const PARTIAL: u64 = sys::RTE_MBUF_F_RX_L4_CKSUM_NONE as u64;
/// Enough for a VLAN's tag: a buffer has less than 64 KiB.
const HEADROOM: u16 = 8;
/// The segment size to assume if a card reports none. It fits a path MTU of 1280 bytes.
const SAFE_SEGMENT_SIZE: u16 = 1180;

/// The offloads that an outgoing TCP segment needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TxOffloads {
    /// Offsets of the TCP header and of the payload.
    pub tcp_offset: u16,
    pub payload_offset: u16,
    pub is_ipv6: bool,
    /// Cut it into segments of this size.
    pub segment_size: Option<u16>,
}

impl Mbuf {
    /// Whether a received frame cannot go onto a wire as it is: it is long, or it comes from this machine and
    /// nobody has finished its checksum.
    #[inline]
    pub fn is_unfinished(&self) -> bool {
        let flags = self.raw().ol_flags;
        flags & LRO != 0 || flags & PARTIAL == PARTIAL
    }

    /// Payload bytes of the segments that a received frame stands for, if it is a long one.
    #[inline]
    pub fn rx_segment_size(&self) -> Option<u16> {
        let reported = (self.tx_offload() >> SEGMENT_SIZE_SHIFT) as u16;
        (self.raw().ol_flags & LRO != 0).then_some(if reported == 0 {
            SAFE_SEGMENT_SIZE
        } else {
            reported
        })
    }

    /// Asks the device to cut the frame into segments of this many payload bytes. Call it after
    /// [`request_tx_checksum`](Self::request_tx_checksum) with `tcp` and `l4_len`, and only if
    /// [`Port::long_frames`](crate::Port::long_frames) has a pool to send from.
    #[inline]
    pub fn request_segmentation(&mut self, segment_size: u16) {
        self.raw_mut().ol_flags |= sys::RTE_MBUF_F_TX_TCP_SEG;
        self.set_segment_size(segment_size);
    }

    /// Stores the kernel's metadata of a received frame, as a driver would.
    #[inline]
    pub(crate) fn set_rx_metadata(&mut self, good: bool, partial: bool, segment_size: Option<u16>) {
        let flag = |on: bool, flag: u64| if on { flag } else { 0 };
        self.raw_mut().ol_flags =
            flag(good, GOOD) | flag(partial, PARTIAL) | flag(segment_size.is_some(), LRO | GOOD);
        self.set_segment_size(segment_size.unwrap_or(0));
    }

    /// The offloads that the sender requested.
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

    /// An empty frame with little headroom.
    pub(crate) fn allocate_gso(pool: &Mempool) -> Option<Mbuf> {
        let mut frame = pool.allocate()?;
        frame.raw_mut().data_off = HEADROOM.min(frame.raw().data_off);
        Some(frame)
    }

    /// A copy of a received chain in one piece.
    pub(crate) fn to_contiguous(&self, pool: &Mempool) -> Option<Mbuf> {
        let mut whole = Mbuf::allocate_gso(pool)?;
        // SAFETY: both mbufs are live and ours alone.
        let fits = unsafe { sys::shim_mbuf_join(self.0.as_ptr(), whole.0.as_ptr()) };
        whole.raw_mut().ol_flags |= LRO;
        fits.then_some(whole)
    }

    /// Splits the frame into a chain of pieces of the given size, without a copy. Its data is then
    /// the first piece. Returns false if `pool` has too few mbufs.
    pub(crate) fn split(&mut self, chunk_len: u16, pool: &Mempool) -> bool {
        // SAFETY: the mbuf is live, ours alone and of one segment. The pieces belong to its chain, and are freed
        // with it.
        self.segments() > 1
            || unsafe { sys::shim_mbuf_split(self.0.as_ptr(), chunk_len, pool.as_ptr()) }
    }

    #[inline]
    fn tx_offload(&self) -> u64 {
        // SAFETY: any bits are a valid number.
        unsafe { self.raw().__bindgen_anon_3.tx_offload }
    }

    #[inline]
    fn set_segment_size(&mut self, size: u16) {
        let others = self.tx_offload() & !(0xffff << SEGMENT_SIZE_SHIFT);
        self.raw_mut().__bindgen_anon_3.tx_offload = others | u64::from(size) << SEGMENT_SIZE_SHIFT;
    }
}
