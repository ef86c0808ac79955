//! Owned packet buffers (mbufs).

mod gso;

use std::fmt;
use std::ptr::NonNull;

use arrayvec::ArrayVec;
use dpdk_sys as sys;

/// An owned, single-segment frame. Dropping it returns the buffer to its pool.
///
/// The type is a transparent pointer, so an array of `Mbuf`s can be passed to DPDK's burst functions.
#[repr(transparent)]
pub struct Mbuf(NonNull<sys::rte_mbuf>);

// SAFETY: an `Mbuf` is the only reference to its buffer (reference count 1, never cloned), and pools use
// multi-producer, multi-consumer rings, so any thread may use and free it.
unsafe impl Send for Mbuf {}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ChecksumStatus {
    /// The device did not verify the checksum, so software must.
    #[default]
    Unknown,
    Good,
    Bad,
}

/// A request for the device to compute checksums when it transmits a frame.
///
/// The checksum fields must be prepared as DPDK requires: zero in the IPv4 header, and the pseudo-header sum in the TCP
/// or UDP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TxChecksum {
    pub l2_len: u8,
    pub l3_len: u8,
    /// Whether the packet is IPv6, which has no header checksum. Mutually exclusive with `ipv4`.
    pub is_ipv6: bool,
    /// Length of the TCP or UDP header in bytes, or 0 if unknown.
    pub l4_len: u8,
    /// Whether to compute the IPv4 header checksum.
    pub ipv4: bool,
    /// Whether to compute the TCP checksum. Mutually exclusive with `udp`.
    pub tcp: bool,
    /// Whether to compute the UDP checksum. Mutually exclusive with `tcp`.
    pub udp: bool,
}

impl Mbuf {
    /// Takes ownership of a buffer obtained from DPDK.
    ///
    /// # Safety
    /// `raw` must be a live, single-segment mbuf with reference count 1 that no other code uses or frees.
    pub(crate) unsafe fn from_raw(raw: NonNull<sys::rte_mbuf>) -> Self {
        Self(raw)
    }

    fn raw(&self) -> &sys::rte_mbuf {
        // SAFETY: `self` owns a live mbuf (invariant of the type), so a shared borrow of it is
        // valid for as long as `self` is borrowed.
        unsafe { self.0.as_ref() }
    }

    fn raw_mut(&mut self) -> &mut sys::rte_mbuf {
        // SAFETY: as in `raw`, and `&mut self` guarantees that this is the only borrow.
        unsafe { self.0.as_mut() }
    }

    /// Returns the frame's bytes, starting at the Ethernet header and excluding the FCS.
    #[inline]
    pub fn data(&self) -> &[u8] {
        let raw = self.raw();
        // SAFETY: DPDK and the methods of this type maintain `data_off + data_len <= buf_len`. The pool's memory was
        // written by the kernel or a driver, so it is initialized.
        unsafe {
            std::slice::from_raw_parts(
                raw.buf_addr.cast::<u8>().add(usize::from(raw.data_off)),
                usize::from(raw.data_len),
            )
        }
    }

    #[inline]
    pub fn data_mut(&mut self) -> &mut [u8] {
        let raw = self.raw_mut();
        // SAFETY: as in `data`, and `self` owns the buffer exclusively.
        unsafe {
            std::slice::from_raw_parts_mut(
                raw.buf_addr.cast::<u8>().add(usize::from(raw.data_off)),
                usize::from(raw.data_len),
            )
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        usize::from(self.raw().data_len)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.raw().data_len == 0
    }

    #[inline]
    pub fn headroom(&self) -> usize {
        usize::from(self.raw().data_off)
    }

    #[inline]
    pub fn tailroom(&self) -> usize {
        let raw = self.raw();
        usize::from(raw.buf_len) - usize::from(raw.data_off) - usize::from(raw.data_len)
    }

    /// Extends the frame by `count` bytes at the end. Returns the new bytes, whose content is arbitrary, or `None` if
    /// there is not enough tailroom.
    #[inline]
    pub fn append(&mut self, count: usize) -> Option<&mut [u8]> {
        let old = self.len();
        if count > self.tailroom() {
            return None;
        }
        self.set_len(old + count);
        Some(&mut self.data_mut()[old..])
    }

    /// Appends a copy of `bytes`. Returns `false` and leaves the frame unchanged if they do not fit.
    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) -> bool {
        match self.append(bytes.len()) {
            Some(tail) => {
                tail.copy_from_slice(bytes);
                true
            }
            None => false,
        }
    }

    /// Extends the frame by `count` bytes at the start. Returns the new bytes, whose content is arbitrary, or `None` if
    /// there is not enough headroom.
    #[inline]
    pub fn prepend(&mut self, count: usize) -> Option<&mut [u8]> {
        if count > self.headroom() {
            return None;
        }
        let len = self.len() + count;
        self.raw_mut().data_off -= count as u16;
        self.set_len(len);
        Some(&mut self.data_mut()[..count])
    }

    /// Shortens the frame to `len` bytes. Has no effect if the frame is not longer than `len`.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        if len < self.len() {
            self.set_len(len);
        }
    }

    /// Removes the first `count` bytes. Returns `false` and leaves the frame unchanged if it is shorter than that.
    #[inline]
    pub fn trim_front(&mut self, count: usize) -> bool {
        let Some(len) = self.len().checked_sub(count) else { return false };
        self.raw_mut().data_off += count as u16;
        self.set_len(len);
        true
    }

    /// Sets the data length. `len` must not exceed the space after `data_off`, so it always fits in a `u16`.
    fn set_len(&mut self, len: usize) {
        let raw = self.raw_mut();
        // Adjust `pkt_len` by the difference: a GSO frame that a full queue rejected may already be a chain.
        raw.pkt_len = raw.pkt_len - u32::from(raw.data_len) + len as u32;
        raw.data_len = len as u16;
    }

    #[inline]
    pub fn rx_ipv4_checksum(&self) -> ChecksumStatus {
        status(self.raw().ol_flags, sys::RTE_MBUF_F_RX_IP_CKSUM_BAD, IP_GOOD)
    }

    #[inline]
    pub fn rx_l4_checksum(&self) -> ChecksumStatus {
        status(self.raw().ol_flags, sys::RTE_MBUF_F_RX_L4_CKSUM_BAD, L4_GOOD)
    }

    /// Returns the combined checksum status: bad if either is bad, and good if both are good. If the device verifies
    /// only TCP and UDP, as virtio does, the IPv4 header is verified in software.
    #[inline]
    pub fn rx_checksum(&self) -> ChecksumStatus {
        use ChecksumStatus::{Bad, Good, Unknown};
        match (self.rx_ipv4_checksum(), self.rx_l4_checksum()) {
            (Bad, _) | (_, Bad) => Bad,
            (Good, Good) => Good,
            // `Unknown` would cause frames from the same host to be dropped, as their TCP checksum is incomplete.
            (Unknown, Good) => ip_header_checksum(self.data()),
            _ => Unknown,
        }
    }

    /// Returns the receive-side scaling (RSS) hash, if the device provided one.
    #[inline]
    pub fn rss_hash(&self) -> Option<u32> {
        let raw = self.raw();
        (raw.ol_flags & u64::from(sys::RTE_MBUF_F_RX_RSS_HASH) != 0).then_some(raw.rss)
    }

    /// Requests checksum offload. Only offloads that [`crate::Port::offloads`] reports may be requested.
    #[inline]
    pub fn request_tx_checksum(&mut self, request: TxChecksum) {
        let mut flags =
            if request.is_ipv6 { sys::RTE_MBUF_F_TX_IPV6 } else { sys::RTE_MBUF_F_TX_IPV4 };
        if request.ipv4 {
            flags |= sys::RTE_MBUF_F_TX_IP_CKSUM;
        }
        if request.tcp {
            flags |= sys::RTE_MBUF_F_TX_TCP_CKSUM;
        } else if request.udp {
            flags |= sys::RTE_MBUF_F_TX_UDP_CKSUM;
        }
        let raw = self.raw_mut();
        raw.ol_flags = (raw.ol_flags & !TX_CHECKSUM_FLAGS) | flags;
        // The bit field layout is from rte_mbuf_core.h: 7 bits for l2_len, 9 for l3_len and 8 for l4_len.
        raw.tx_offload = u64::from(request.l2_len) & L2_LEN
            | u64::from(request.l3_len) << 7
            | u64::from(request.l4_len) << 16;
    }

    /// Adjusts the checksum offsets after the length of the Ethernet header has changed by `bytes`.
    #[inline]
    pub(crate) fn adjust_l2_len(&mut self, bytes: i8) {
        let raw = self.raw_mut();
        if raw.ol_flags & TX_CHECKSUM_FLAGS != 0 {
            let tx_offload = raw.tx_offload;
            let l2_len = tx_offload.wrapping_add_signed(i64::from(bytes)) & L2_LEN;
            raw.tx_offload = tx_offload & !L2_LEN | l2_len;
        }
    }

    /// Clears the offload flags, so that a received frame can be transmitted unchanged.
    #[inline]
    pub fn clear_offloads(&mut self) {
        // Keep these two flags, because they record who owns the buffer and are needed to free it.
        self.raw_mut().ol_flags &= sys::RTE_MBUF_F_EXTERNAL | sys::RTE_MBUF_F_INDIRECT;
    }

    pub(crate) fn segments(&self) -> u16 {
        self.raw().nb_segs
    }

    /// Copies a chain into its first segment. Returns `false` if the data does not fit.
    pub(crate) fn linearize(&mut self) -> bool {
        // SAFETY: the mbuf is live and exclusively owned by `self`.
        unsafe { sys::shim_mbuf_linearize(self.0.as_ptr()) == 0 }
    }
}

const L2_LEN: u64 = 0x7f;
const IP_GOOD: u32 = sys::RTE_MBUF_F_RX_IP_CKSUM_GOOD;
const L4_GOOD: u32 = sys::RTE_MBUF_F_RX_L4_CKSUM_GOOD;
const TX_CHECKSUM_FLAGS: u64 = sys::RTE_MBUF_F_TX_IPV4
    | sys::RTE_MBUF_F_TX_IPV6
    | sys::RTE_MBUF_F_TX_IP_CKSUM
    | sys::RTE_MBUF_F_TX_L4_MASK;

/// Decodes a pair of checksum flags. If both are set, the data is valid but the checksum field is not. Virtual devices
/// report this for frames that never crossed a wire, so it counts as good.
fn status(flags: u64, bad: u32, good: u32) -> ChecksumStatus {
    match (flags & u64::from(bad) != 0, flags & u64::from(good) != 0) {
        (_, true) => ChecksumStatus::Good,
        (true, false) => ChecksumStatus::Bad,
        (false, false) => ChecksumStatus::Unknown,
    }
}

/// Verifies the IPv4 header checksum (RFC 791 3.1). Returns `Good` for IPv6, which has none.
#[inline(never)]
fn ip_header_checksum(frame: &[u8]) -> ChecksumStatus {
    const TAG: [u8; 2] = [0x81, 0x00];
    let at = if frame.get(12..14) == Some(&TAG[..]) { 18 } else { 14 };
    let (ethertype, packet) = match frame.split_at_checked(at) {
        Some(([.., a, b], packet)) => ([*a, *b], packet),
        _ => return ChecksumStatus::Unknown,
    };
    let header_len = packet.first().map_or(0, |byte| usize::from(byte & 0x0f) * 4);
    match (ethertype, packet.get(..header_len)) {
        ([0x86, 0xdd], _) => ChecksumStatus::Good,
        ([0x08, 0x00], Some(header)) if header_len >= 20 => {
            let words =
                header.chunks_exact(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
            // A valid header sums to 0xffff in one's complement, so its ordinary sum is a multiple of 0xffff.
            let is_valid = words.sum::<u32>() % 0xffff == 0;
            if is_valid { ChecksumStatus::Good } else { ChecksumStatus::Bad }
        }
        _ => ChecksumStatus::Unknown,
    }
}

impl Drop for Mbuf {
    #[inline]
    fn drop(&mut self) {
        // SAFETY: the mbuf is live and exclusively owned by `self`, which is not used after this call.
        unsafe { sys::shim_mbuf_free(self.0.as_ptr()) }
    }
}

impl fmt::Debug for Mbuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mbuf")
            .field("len", &self.len())
            .field("headroom", &self.headroom())
            .field("tailroom", &self.tailroom())
            .finish_non_exhaustive()
    }
}

#[inline]
pub fn free_burst<const N: usize>(frames: &mut ArrayVec<Mbuf, N>) {
    let count = frames.len();
    // SAFETY: `Mbuf` is a transparent pointer, so the first `count` elements form an array of live mbufs. Setting the
    // length to zero transfers their ownership to DPDK.
    unsafe {
        frames.set_len(0);
        sys::rte_pktmbuf_free_bulk(frames.as_mut_ptr().cast(), count as u32);
    }
}

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;

    use super::*;

    /// `mlx5` with `mprq_en=1` delivers frames whose data is in the driver's own buffer.
    #[test]
    fn clearing_offloads_keeps_an_external_buffer_attached() {
        let ol_flags = sys::RTE_MBUF_F_EXTERNAL | u64::from(L4_GOOD);
        let mut raw = sys::rte_mbuf { ol_flags, ..Default::default() };
        let mut frame = ManuallyDrop::new(Mbuf(NonNull::from(&mut raw)));
        frame.clear_offloads();
        assert_eq!(frame.raw().ol_flags, sys::RTE_MBUF_F_EXTERNAL);
    }
}
