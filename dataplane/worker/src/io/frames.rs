//! Builds Ethernet frames for TCP segments, and computes the checksums that are not offloaded to the NIC.

use engine::egress::{Outgoing, PlainOutgoing};
use engine::wire::ethernet::Mac;
use engine::wire::plain::PlainHeader;
use engine::wire::{checksum, edit, ethernet, ipv6};

use crate::nic::{Frame, Nic, Offloads, TxChecksum};

/// Minimum MSS for TSO. NICs reject segment sizes much smaller than this.
const MIN_TSO_MSS: u16 = 500;

/// Builds the frame for a common-case segment. `address` writes the two MAC addresses of the
/// Ethernet header. Returns `None` if no frame can be allocated.
#[inline(always)]
pub fn common_case_frame<N: Nic, const WORDS: usize>(
    nic: &mut N,
    packet: &PlainOutgoing<'_, WORDS>,
    address: impl FnOnce(&mut [u8; ethernet::HEADER_LEN]),
) -> Option<N::Frame> {
    let [first, second] = packet.payload;
    let offloads = nic.offloads().for_ip_header(PlainHeader::<WORDS>::IP_LEN);
    let mut frame = nic.allocate()?;
    let len = ethernet::HEADER_LEN + PlainHeader::<WORDS>::LEN + first.len() + second.len();
    let (link, buffer) = frame.grow(len)?.split_first_chunk_mut::<{ ethernet::HEADER_LEN }>()?;
    address(link);
    let is_ipv6 = PlainHeader::<WORDS>::IP_LEN == ipv6::HEADER_LEN;
    let ethertype = if is_ipv6 { ethernet::ETHERTYPE_IPV6 } else { ethernet::ETHERTYPE_IPV4 };
    link[12..].copy_from_slice(&ethertype.to_be_bytes());
    let header = packet.header.identified();
    let header = match (offloads.tx_tcp_checksum, offloads.tx_ipv4_checksum) {
        (false, _) => header.with_checksums(&packet.payload),
        (true, true) => header.with_pseudo_sum(packet.payload_len),
        (true, false) => header.with_pseudo_sum(packet.payload_len).with_ip_checksum(),
    };
    header.write(buffer);
    let (_, buffer) = buffer.split_at_mut(PlainHeader::<WORDS>::LEN);
    let (buffer, rest) = buffer.split_at_mut(first.len());
    buffer.copy_from_slice(first);
    if !second.is_empty() {
        rest.copy_from_slice(second);
    }
    if offloads.tx_tcp_checksum {
        let ip_len = PlainHeader::<WORDS>::IP_LEN;
        frame.request_tx_checksum(offload_request(
            offloads,
            ip_len,
            PlainHeader::<WORDS>::LEN,
            None,
        ));
    }
    Some(frame)
}

/// Builds the frame for any segment. `macs` is (source, destination). Returns `None` if allocation fails.
#[inline]
pub fn segment_frame<N: Nic>(
    nic: &mut N,
    packet: &Outgoing<'_>,
    macs: (Mac, Mac),
) -> Option<N::Frame> {
    let offloads = nic.offloads().for_ip_header(packet.ip_header_len.into());
    with_payload(with_headers(nic.allocate()?, offloads, packet, macs, None)?, packet)
}

/// Builds the frame for a GSO segment. Returns `None` if TSO cannot be used and the caller must segment it.
#[inline]
pub fn gso_frame<N: Nic>(
    nic: &mut N,
    packet: &Outgoing<'_>,
    macs: (Mac, Mac),
    mss: u16,
) -> Option<N::Frame> {
    with_payload(gso_headers(nic, packet, macs, mss)?, packet)
}

/// Like [`gso_frame`], but leaves out the payload.
#[inline]
pub(crate) fn gso_headers<N: Nic>(
    nic: &mut N,
    packet: &Outgoing<'_>,
    macs: (Mac, Mac),
    mss: u16,
) -> Option<N::Frame> {
    let offloads = nic.offloads().for_ip_header(packet.ip_header_len.into());
    if !supports_tso(offloads, mss) {
        return None;
    }
    with_headers(nic.allocate_gso()?, offloads, packet, macs, Some(mss))
}

/// Returns whether the NIC can segment a GSO segment with this MSS.
pub(super) fn supports_tso(offloads: Offloads, mss: u16) -> bool {
    offloads.tso && mss >= MIN_TSO_MSS
}

#[inline(always)]
fn with_headers<F: Frame>(
    mut frame: F,
    offloads: Offloads,
    packet: &Outgoing<'_>,
    (source, destination): (Mac, Mac),
    mss: Option<u16>,
) -> Option<F> {
    let ip_len = usize::from(packet.ip_header_len);
    let ethertype = match ip_len {
        ipv6::HEADER_LEN => ethernet::ETHERTYPE_IPV6,
        _ => ethernet::ETHERTYPE_IPV4,
    };
    let buffer = frame.grow(ethernet::HEADER_LEN + packet.header.len())?;
    let (link, header) = buffer.split_first_chunk_mut()?;
    *link = ethernet::Header { destination, source, ethertype }.to_bytes();
    header.copy_from_slice(packet.header);
    edit::identify(header, ip_len);
    if let Some(offload) = fill_checksums(header, ip_len, packet.payload, offloads, mss) {
        frame.request_tx_checksum(offload);
    }
    Some(frame)
}

#[inline(always)]
fn with_payload<F: Frame>(mut frame: F, packet: &Outgoing<'_>) -> Option<F> {
    packet.payload.iter().all(|part| frame.append(part)).then_some(frame)
}

/// Fills in the zeroed IP and TCP checksums that are not offloaded, and returns the offload request, if any.
#[inline(always)]
pub(super) fn fill_checksums(
    header: &mut [u8],
    ip_len: usize,
    payload: &[&[u8]],
    offloads: Offloads,
    mss: Option<u16>,
) -> Option<TxChecksum> {
    if !offloads.tx_tcp_checksum {
        checksum::finish_tcp(header, ip_len, payload);
        return None;
    }
    let payload_len: usize = payload.iter().map(|part| part.len()).sum();
    let sum = checksum::pseudo_header_sum(header, ip_len, payload_len as u16);
    checksum::put_tcp_checksum(header, ip_len, sum);
    if ip_len != ipv6::HEADER_LEN && !offloads.tx_ipv4_checksum {
        checksum::finish_ipv4(&mut header[..ip_len]);
    }
    Some(offload_request(offloads, ip_len, header.len(), mss))
}

/// Returns the offload request for a segment, on a NIC that supports TCP checksum offload.
#[inline(always)]
fn offload_request(
    offloads: Offloads,
    ip_len: usize,
    headers_len: usize,
    mss: Option<u16>,
) -> TxChecksum {
    let is_ipv6 = ip_len == ipv6::HEADER_LEN;
    TxChecksum {
        l2_len: ethernet::HEADER_LEN as u8,
        l3_len: ip_len as u8,
        l4_len: (headers_len - ip_len) as u8,
        is_ipv6,
        ipv4: !is_ipv6 && offloads.tx_ipv4_checksum,
        tcp: true,
        mss,
    }
}
