//! Parsing and serialization of TCP segments, including their IP headers.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::{Checksums, Malformed, checksum, ipv4, ipv6, tcp};
use crate::addr::{Addr, Endpoint, Flow};
use crate::hash::{flow_hash, flow_label};
use crate::seq::SeqNumber;

/// The maximum combined length of the IP and TCP headers of an outgoing segment.
pub const MAX_HEADER_LEN: usize = ipv6::HEADER_LEN + tcp::HEADER_LEN + tcp::MAX_OPTIONS_LEN;

/// Returns the length of the IP header for an outgoing packet to or from `addr`. It also identifies the IP version.
#[inline]
pub fn ip_header_len(addr: Addr) -> usize {
    if addr.is_ipv4() { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN }
}

/// An incoming TCP segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Segment<'a> {
    /// The segment's flow, in which `local` is the destination and `remote` is the source.
    pub flow: Flow,
    /// The [`flow_hash`] of `flow`.
    pub hash: u32,
    pub seq: SeqNumber,
    /// Acknowledgment number (SEG.ACK). Valid only if ACK is set.
    pub ack: SeqNumber,
    pub flags: tcp::Flags,
    /// The raw window field, without scaling.
    pub window: u16,
    /// Whether a router has set the CE mark on the packet (RFC 3168 section 5).
    pub congestion_experienced: bool,
    /// The urgent pointer, relative to `seq`. Valid only if URG is set.
    pub urgent: u16,
    pub options: tcp::Options,
    pub payload: &'a [u8],
    /// The whole L3 packet without Ethernet padding, as it is written to the log.
    pub packet: &'a [u8],
    /// The connection's slot in the shard, if it was looked up. This is only a hint and may be stale.
    pub(crate) slot_hint: u32,
}

/// The slot hint of a segment whose connection is unknown or has not been looked up.
pub(crate) const UNKNOWN_SLOT: u32 = u32::MAX;

impl<'a> Segment<'a> {
    /// Parses an IPv4 or IPv6 packet. Ignores bytes beyond its total length.
    #[inline]
    pub fn parse(packet: &'a [u8], checks: Checksums) -> Result<Segment<'a>, Malformed> {
        if packet.first().is_some_and(|first| first >> 4 == 6) {
            let ip = ipv6::Packet::parse(packet)?;
            if ip.header.protocol != ipv6::PROTOCOL_TCP {
                return Err(Malformed::Protocol);
            }
            return Segment::parse_ipv6(&ip, checks);
        }
        let ip = ipv4::Packet::parse(packet, checks)?;
        if ip.header.protocol != ipv4::PROTOCOL_TCP {
            return Err(Malformed::Protocol);
        }
        Segment::parse_ipv4(&ip, checks)
    }

    /// Parses the payload of an IPv4 packet. The caller must have checked that the protocol is TCP.
    #[inline]
    pub fn parse_ipv4(ip: &ipv4::Packet<'a>, checks: Checksums) -> Result<Segment<'a>, Malformed> {
        if !is_host_ipv4(ip.header.source) || !is_host_ipv4(ip.header.destination) {
            return Err(Malformed::Address);
        }
        let len = ip.payload.len() as u16;
        let pseudo = || checksum::pseudo_header_ipv4(ip.addresses(), ipv4::PROTOCOL_TCP, len);
        let addresses = (ip.header.source.into(), ip.header.destination.into());
        let marked = ip.congestion_experienced();
        Segment::parse_tcp(addresses, ip.payload, ip.bytes, checks, marked, pseudo)
    }

    /// Parses the payload of an IPv6 packet. The caller must have checked that the protocol is TCP.
    pub fn parse_ipv6(ip: &ipv6::Packet<'a>, checks: Checksums) -> Result<Segment<'a>, Malformed> {
        if !is_host_ipv6(ip.header.source) || !is_host_ipv6(ip.header.destination) {
            return Err(Malformed::Address);
        }
        let len = ip.payload.len() as u16;
        let pseudo = || checksum::pseudo_header_ipv6(ip.addresses(), ipv6::PROTOCOL_TCP, len);
        let addresses = (ip.header.source.into(), ip.header.destination.into());
        let marked = ip.congestion_experienced();
        Segment::parse_tcp(addresses, ip.payload, ip.bytes, checks, marked, pseudo)
    }

    /// Parses the TCP part for either IP version. `bytes` holds the TCP header and payload, and `packet` is the whole
    /// L3 packet.
    #[inline]
    fn parse_tcp(
        (source, destination): (Addr, Addr),
        bytes: &'a [u8],
        packet: &'a [u8],
        checks: Checksums,
        congestion_experienced: bool,
        pseudo_header: impl FnOnce() -> checksum::Sum,
    ) -> Result<Segment<'a>, Malformed> {
        let (header, payload) = tcp::Header::parse(bytes)?;
        if checks == Checksums::Verify {
            let mut sum = pseudo_header();
            sum.add(bytes);
            if sum.checksum() != 0 {
                return Err(Malformed::Checksum);
            }
        }
        let flow = Flow {
            local: Endpoint::new(destination, header.destination_port),
            remote: Endpoint::new(source, header.source_port),
        };
        Ok(Segment {
            flow,
            hash: flow_hash(&flow),
            seq: header.seq,
            ack: header.ack,
            flags: header.flags,
            window: header.window,
            congestion_experienced,
            urgent: header.urgent,
            options: header.options,
            payload,
            packet,
            slot_hint: UNKNOWN_SLOT,
        })
    }

    /// Returns whether this is an unmatched segment, for which [`look_up`] found no connection.
    ///
    /// [`look_up`]: crate::shard::ConnectionsView::look_up
    #[inline]
    pub fn is_unmatched(&self) -> bool {
        self.slot_hint == UNKNOWN_SLOT
    }

    /// Returns the slot that [`look_up`] found for this segment, or [`NO_SLOT`].
    ///
    /// [`look_up`]: crate::shard::ConnectionsView::look_up
    /// [`NO_SLOT`]: crate::shard::NO_SLOT
    #[inline]
    pub fn slot(&self) -> u32 {
        self.slot_hint
    }

    /// Returns the sequence space that the segment occupies (SEG.LEN), counting data, SYN and FIN.
    #[inline]
    pub fn len_seq(&self) -> u32 {
        self.payload.len() as u32 + u32::from(self.flags.syn()) + u32::from(self.flags.fin())
    }
}

/// Returns whether `addr` is a valid host address: not "this network", broadcast or multicast.
#[inline]
fn is_host_ipv4(addr: Ipv4Addr) -> bool {
    addr.octets()[0] != 0 && !addr.is_broadcast() && !addr.is_multicast()
}

/// Returns whether `addr` is a valid host address. IPv4-mapped addresses are rejected, as they would be mistaken for
/// IPv4.
#[inline]
fn is_host_ipv6(addr: Ipv6Addr) -> bool {
    !addr.is_multicast() && !addr.is_unspecified() && addr.to_ipv4_mapped().is_none()
}

/// The header fields of an outgoing segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The flow. The segment is sent from `local` to `remote`.
    pub flow: Flow,
    pub seq: SeqNumber,
    /// Acknowledgment number. Use 0 if ACK is not set.
    pub ack: SeqNumber,
    pub flags: tcp::Flags,
    /// The raw window field, with the window scale already applied.
    pub window: u16,
    pub options: tcp::Options,
}

impl SegmentHeader {
    /// Writes the IP and TCP headers for a payload of `payload_len` bytes, with zeroed checksum fields. Returns their
    /// combined length, of which the IP header takes the first [`ip_header_len`] bytes.
    ///
    /// # Panics
    /// Panics if the flow's addresses have different IP versions or `out` is shorter than the headers.
    #[inline]
    pub fn emit(&self, payload_len: u16, out: &mut [u8]) -> usize {
        let (Some(source), Some(destination)) =
            (self.flow.local.addr.as_ipv4(), self.flow.remote.addr.as_ipv4())
        else {
            return self.emit_ipv6(payload_len, out);
        };
        let tcp_len = self.tcp().emit(&mut out[ipv4::HEADER_LEN..]);
        let (protocol, ttl) = (ipv4::PROTOCOL_TCP, ipv4::DEFAULT_TTL);
        let ip = ipv4::Header { source, destination, protocol, ttl };
        out[..ipv4::HEADER_LEN]
            .copy_from_slice(&ip.to_bytes_without_checksum(tcp_len as u16 + payload_len));
        ipv4::HEADER_LEN + tcp_len
    }

    fn emit_ipv6(&self, payload_len: u16, out: &mut [u8]) -> usize {
        let (local, remote) = (self.flow.local.addr, self.flow.remote.addr);
        assert!(
            !local.is_ipv4() && !remote.is_ipv4(),
            "both endpoints of a flow must have the same IP version"
        );
        let tcp_len = self.tcp().emit(&mut out[ipv6::HEADER_LEN..]);
        let ip = ipv6::Header {
            source: local.octets().into(),
            destination: remote.octets().into(),
            protocol: ipv6::PROTOCOL_TCP,
            hop_limit: ipv6::DEFAULT_HOP_LIMIT,
            traffic_class: 0,
            flow_label: flow_label(&self.flow),
        };
        out[..ipv6::HEADER_LEN].copy_from_slice(&ip.to_bytes(tcp_len as u16 + payload_len));
        ipv6::HEADER_LEN + tcp_len
    }

    #[inline]
    fn tcp(&self) -> tcp::Header {
        tcp::Header {
            source_port: self.flow.local.port,
            destination_port: self.flow.remote.port,
            seq: self.seq,
            ack: self.ack,
            flags: self.flags,
            window: self.window,
            urgent: 0,
            options: self.options.clone(),
        }
    }
}

/// Sets ECT(0) in an emitted packet (RFC 3168 section 5). Call this before computing checksums.
#[inline]
pub fn allow_marks(header: &mut [u8]) {
    if header[0] >> 4 == 6 {
        header[ipv6::ECN_AT] |= ipv6::ECT_0;
    } else {
        header[ipv4::TOS_AT] |= ipv4::ECT_0;
    }
}

/// Sets the TTL and the DSCP (0 to 63) in an emitted IPv4 or IPv6 packet, leaving the ECN bits unchanged. Call this
/// before computing the IP header checksum.
#[inline]
pub fn set_ttl_and_dscp(header: &mut [u8], ttl: u8, dscp: u8) {
    if header[0] >> 4 == 4 {
        header[ipv4::TTL_AT] = ttl;
        header[1] |= dscp << 2;
    } else {
        // RFC 8200 3: the traffic class spans the first two bytes.
        header[ipv6::HOP_LIMIT_AT] = ttl;
        header[0] |= dscp >> 2;
        header[1] |= dscp << 6;
    }
}

/// Returns the TTL and DSCP of an L3 packet, or `None` if it is truncated.
#[must_use]
pub fn ttl_and_dscp(packet: &[u8]) -> Option<(u8, u8)> {
    let (first, second) = (*packet.first()?, *packet.get(1)?);
    let (at, dscp) = match first >> 4 {
        4 => (ipv4::TTL_AT, second >> 2),
        _ => (ipv6::HOP_LIMIT_AT, (first & 0x0f) << 2 | second >> 6),
    };
    Some((*packet.get(at)?, dscp))
}

/// The maximum number of bytes that [`reset_for`] writes.
pub const RESET_LEN: usize = ipv6::HEADER_LEN + tcp::HEADER_LEN;

/// Writes the RST for a segment that matches no connection, as an L3 packet with checksums, and returns its length.
/// Returns 0 if the segment is itself a RST, which must not get a reply (RFC 9293 section 3.10.7.1).
///
/// # Panics
/// Panics if `out` is shorter than [`RESET_LEN`].
pub fn reset_for(segment: &Segment<'_>, out: &mut [u8]) -> usize {
    if segment.flags.rst() {
        return 0;
    }
    let (seq, ack, flags) = if segment.flags.ack() {
        (segment.ack, SeqNumber(0), tcp::Flags::RST)
    } else {
        let ack = segment.seq + segment.len_seq();
        (SeqNumber(0), ack, tcp::Flags::RST | tcp::Flags::ACK)
    };
    let options = tcp::Options::default();
    let header = SegmentHeader { flow: segment.flow, seq, ack, flags, window: 0, options };
    let len = header.emit(0, out);
    checksum::finish_tcp(&mut out[..len], ip_header_len(segment.flow.local.addr), &[]);
    len
}

#[cfg(test)]
mod tests;
