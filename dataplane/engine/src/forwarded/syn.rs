//! Translation of a client's SYN for the backend.

use super::{ForwardContext, Forwarded};
use crate::addr::Addr;
use crate::egress::{Egress, Outgoing};
use crate::settings::{CommitRule, Settings};
use crate::wire::readdress::limit_segments;
use crate::wire::segment::{
    MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len, set_ttl_and_dscp, ttl_and_dscp,
};
use crate::wire::tcp::{self, Flags, Options};
use crate::wire::{Checksums, ipv4, ipv6, proxy};

const ACK_OFFSET: usize = 8;
const FLAGS_OFFSET: usize = 13;

impl ForwardContext<'_> {
    /// Forwards the client's SYN with its options. Unless the pool uses direct backend return,
    /// translates its endpoints and clamps its MSS.
    pub(super) fn send_syn<E: Egress>(
        &mut self,
        syn: &Segment<'_>,
        connection: &Forwarded,
        egress: &mut E,
    ) {
        let flow = connection.flow_at_backend();
        let proxy_header_len = proxy::header(connection.header, &connection.client).len() as u32;
        let Some(header) = tcp_header(syn.packet, syn.payload.len()) else { return };

        // SYN data (RFC 7413) would overlap the PROXY header, so drop it. The client will retransmit it.
        let (payload, flags) = match proxy_header_len {
            0 => (syn.payload, syn.flags),
            _ => (&[][..], syn.flags.without(Flags::FIN)),
        };

        // The options are copied from the client below, so they count as payload here.
        let translated = SegmentHeader {
            flow,
            // Reserve sequence space for the PROXY header before the client's first byte.
            seq: syn.seq - proxy_header_len,
            ack: syn.ack,
            flags,
            window: syn.window,
            options: Options::default(),
        };
        let options_len = header.len() - tcp::HEADER_LEN;
        let mut bytes = [0; MAX_HEADER_LEN];
        let emitted_len = translated.emit((options_len + payload.len()) as u16, &mut bytes);
        let ip_len = emitted_len - tcp::HEADER_LEN;
        let len = ip_len + header.len();

        let original = ttl_and_dscp(syn.packet).filter(|_| connection.is_direct());
        let (ttl, dscp) = original.unwrap_or((self.base.config.tcp.ttl, 0));
        set_ttl_and_dscp(&mut bytes, ttl, dscp);

        // Only the ports and the sequence number are translated, so the rest is the client's.
        bytes[ip_len + ACK_OFFSET..len].copy_from_slice(&header[ACK_OFFSET..]);
        bytes[ip_len + FLAGS_OFFSET] = flags.0;
        // With direct backend return, responses bypass this node and need not fit its MTU.
        let max_mss = max_segment(self.base.config, flow.remote.addr);
        if !connection.is_direct() && syn.options.mss > Some(max_mss) {
            limit_segments(&mut bytes[ip_len..len], max_mss);
        }
        bytes[ip_len + tcp::CHECKSUM_AT..][..2].fill(0);

        self.base.shared.counters.packets_out += 1;
        self.base.shared.digest.fold_bytes(&bytes[..len]);
        let service = self.base.config.services.get(usize::from(connection.service));
        egress.emit(&Outgoing {
            remote: connection.backend.remote.addr,
            header: &bytes[..len],
            ip_header_len: ip_len as u8,
            payload: &[payload],
            payload_len: payload.len() as u16,
            early_commit: None,
            quorum: service.is_some_and(|service| service.commit == CommitRule::Majority),
        });
    }
}

/// Returns the TCP header of a packet that has `payload_len` bytes of payload.
fn tcp_header(packet: &[u8], payload_len: usize) -> Option<&[u8]> {
    let segment = if packet.first()? >> 4 == 4 {
        ipv4::Packet::parse(packet, Checksums::Trusted).ok()?.payload
    } else {
        ipv6::Packet::parse(packet).ok()?.payload
    };
    segment.get(..segment.len().checked_sub(payload_len)?)
}

pub(crate) fn max_segment(config: &Settings, addr: Addr) -> u16 {
    config.mtu - (ip_header_len(addr) + tcp::HEADER_LEN) as u16
}
