//! Forwards frames that were received on this port. GSO segments are passed on whole if the NIC supports TSO.

use engine::addr::Addr;
use engine::egress::Outgoing;
use engine::wire::ethernet::{self, Mac};
use engine::wire::segment::Segment;
use engine::wire::tcp::Flags;
use engine::wire::{Checksums, edit, ipv6};

use super::Port;
use crate::counters::Counters;
use crate::io::frames::{fill_checksums, supports_tso};
use crate::nic::{Frame, Nic};

impl<N: Nic> Port<N> {
    /// Forwards a received frame from the MAC address `source` to the host `to`, which may not be its IP destination.
    #[inline(always)]
    pub fn forward(
        &mut self,
        now_us: u64,
        mut frame: N::Frame,
        source: Mac,
        to: Addr,
        counters: &mut Counters,
    ) {
        frame.bytes_mut()[6..12].copy_from_slice(&source.0);
        if frame.needs_offload() || self.exceeds_mtu(&frame) {
            return self.finish(now_us, frame, source, to, counters);
        }
        frame.reuse();
        self.send_ip(now_us, frame, to, counters);
    }

    /// Returns whether a frame exceeds `cluster.mtu`, which can happen on a LAN with jumbo frames.
    #[inline(always)]
    fn exceeds_mtu(&self, frame: &N::Frame) -> bool {
        frame.bytes().len() > ethernet::HEADER_LEN + usize::from(self.nic.mtu())
    }

    /// Recomputes a frame's checksums and sends it, splitting it if it exceeds the MTU.
    #[inline(never)]
    fn finish(
        &mut self,
        now_us: u64,
        mut frame: N::Frame,
        source: Mac,
        to: Addr,
        counters: &mut Counters,
    ) {
        // Verify the old checksums first, so that the new ones do not mask corruption.
        let checks = if frame.needs_offload() { Checksums::Trusted } else { Checksums::Verify };
        let Some(Layout { ip_len, headers_len, packet_len }) =
            layout(&frame.bytes()[ethernet::HEADER_LEN..], checks)
        else {
            counters.drop_malformed += 1;
            return;
        };

        let offloads = self.nic.offloads().for_ip_header(ip_len);
        let payload_len = (packet_len - headers_len) as u16;
        let max_mss = self.nic.mtu() - headers_len as u16;
        let mss = frame.rx_mss().map_or(max_mss, |mss| mss.clamp(1, max_mss));
        let gso_mss = (payload_len > mss).then_some(mss);

        frame.reuse();
        frame.truncate(ethernet::HEADER_LEN + packet_len);
        let (header, payload) = frame.bytes_mut()[ethernet::HEADER_LEN..].split_at_mut(headers_len);
        edit::clear_checksums(header, ip_len);

        // Some NICs copy CWR to every segment instead of only the first, so segment in software.
        let has_cwr = edit::flags(header, ip_len).contains(Flags::CWR);
        if let Some(mss) = gso_mss
            && (has_cwr || !supports_tso(offloads, mss))
        {
            let packet = Outgoing {
                remote: to,
                header,
                ip_header_len: ip_len as u8,
                payload: &[&*payload],
                payload_len,
                early_commit: None,
                quorum: false,
            };
            return packet.cut(mss, |segment| self.send_segment(now_us, segment, source, counters));
        }

        if let Some(offload) = fill_checksums(header, ip_len, &[payload], offloads, gso_mss) {
            frame.request_tx_checksum(offload);
        }
        counters.long_segments += u64::from(gso_mss.is_some());
        self.send_ip(now_us, frame, to, counters);
    }
}

/// The lengths of a segment's IP header, both headers and the whole packet, in bytes.
struct Layout {
    ip_len: usize,
    headers_len: usize,
    packet_len: usize,
}

/// Returns `None` if the packet is not a TCP segment, or has IP options or extension headers, which
/// NIC offloads do not support.
fn layout(packet: &[u8], checks: Checksums) -> Option<Layout> {
    let segment = Segment::parse(packet, checks).ok()?;
    let (ip_len, tcp_len) = edit::header_lens(packet);
    let is_bare = if ip_len == ipv6::HEADER_LEN {
        packet[6] == ipv6::PROTOCOL_TCP
    } else {
        packet[0] == 0x45
    };
    is_bare.then_some(Layout {
        ip_len,
        headers_len: ip_len + tcp_len,
        packet_len: segment.packet.len(),
    })
}
