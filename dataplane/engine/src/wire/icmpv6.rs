//! ICMPv6 (RFC 4443): checksums, echo replies, and errors about our own TCP segments. Neighbor discovery is in
//! [`super::ndp`], and multicast listener discovery is in [`super::mld`].

use super::icmp_error::{IcmpError, IcmpErrorKind};
use super::{Checksums, Malformed, be32, checksum, ipv6, split};

pub const HEADER_LEN: usize = 8;
pub const ECHO_REQUEST: u8 = 128;
pub const ECHO_REPLY: u8 = 129;
/// Type of a multicast listener query (RFC 3810 section 5.1).
pub const MULTICAST_LISTENER_QUERY: u8 = 130;
/// Type of a neighbor solicitation (RFC 4861 section 4.3).
pub const NEIGHBOR_SOLICITATION: u8 = 135;
/// Type of a neighbor advertisement (RFC 4861 section 4.4).
pub const NEIGHBOR_ADVERTISEMENT: u8 = 136;
/// Type of a multicast listener report, version 2 (RFC 3810 section 5.2).
pub const MULTICAST_LISTENER_REPORT: u8 = 143;

const UNREACHABLE: u8 = 1;
const PACKET_TOO_BIG: u8 = 2;
/// The first informational type. Lower types are errors (RFC 4443 section 2.1).
const FIRST_INFORMATIONAL: u8 = 128;
/// Codes of the Destination Unreachable and Parameter Problem types.
const CODE_PROHIBITED: u8 = 1;
const CODE_PORT: u8 = 4;
const CODE_SOURCE_POLICY: u8 = 5;
const CODE_REJECT_ROUTE: u8 = 6;
const CODE_NEXT_HEADER: u8 = 1;
const PARAMETER_PROBLEM: u8 = 4;
const CHECKSUM_AT: usize = 2;

/// Validates the ICMPv6 message in a packet, and returns its type, code and bytes.
///
/// # Errors
/// Fails if the message is truncated, corrupted, or not ICMPv6.
pub fn message<'a>(
    ip: &ipv6::Packet<'a>,
    checks: Checksums,
) -> Result<(u8, u8, &'a [u8]), Malformed> {
    if ip.header.protocol != ipv6::PROTOCOL_ICMPV6 {
        return Err(Malformed::Protocol);
    }
    let (header, _) = split::<4>(ip.payload)?;
    if checks == Checksums::Verify && sum(ip.addresses(), ip.payload).checksum() != 0 {
        return Err(Malformed::Checksum);
    }
    Ok((header[0], header[1], ip.payload))
}

/// Turns the L3 packet of a valid echo request into its reply, in place. Returns the reply's length
/// without Ethernet padding.
pub fn reply_in_place(packet: &mut [u8]) -> Result<usize, Malformed> {
    let ip = ipv6::Packet::parse(packet)?;
    let (kind, code, payload) = message(&ip, Checksums::Verify)?;
    split::<HEADER_LEN>(payload)?;
    if (kind, code) != (ECHO_REQUEST, 0) {
        return Err(Malformed::Protocol);
    }
    let (len, header_len) = (ip.bytes.len(), ip.bytes.len() - payload.len());
    // RFC 4443 section 4.2: swap the addresses, and keep the extension headers.
    let addresses = &mut packet[ipv6::SOURCE_AT..][..ipv6::ADDRESSES_LEN];
    let (source, destination) = addresses.split_at_mut(16);
    source.swap_with_slice(destination);
    packet[ipv6::HOP_LIMIT_AT] = ipv6::DEFAULT_HOP_LIMIT;
    packet[header_len] = ECHO_REPLY;
    finish(&mut packet[..len], header_len);
    Ok(len)
}

#[inline]
#[must_use]
pub fn is_error(kind: u8) -> bool {
    kind < FIRST_INFORMATIONAL
}

/// Parses an error about one of our TCP segments (RFC 4443 section 3, and RFC 8201 for the MTU).
///
/// # Errors
/// Fails if the message is corrupted, truncated, or not an error about a TCP segment.
pub fn parse_error(ip: &ipv6::Packet<'_>) -> Result<IcmpError, Malformed> {
    let (kind, code, bytes) = message(ip, Checksums::Verify)?;
    let (header, quoted) = split::<HEADER_LEN>(bytes)?;
    if !is_error(kind) {
        return Err(Malformed::Protocol);
    }
    // The quoted packet is truncated, so ignore its length. We send no extension headers.
    let (fixed, rest) = split::<{ ipv6::HEADER_LEN }>(quoted)?;
    if fixed[0] >> 4 != 6 {
        return Err(Malformed::Version);
    }
    if fixed[6] != ipv6::PROTOCOL_TCP {
        return Err(Malformed::Protocol);
    }
    let (tcp, _) = split::<8>(rest)?;
    let local = ipv6::address(fixed, ipv6::SOURCE_AT);
    let remote = ipv6::address(fixed, ipv6::SOURCE_AT + 16);
    // IPv4-mapped addresses would be mistaken for an IPv4 connection.
    if local.to_ipv4_mapped().is_some() || remote.to_ipv4_mapped().is_some() {
        return Err(Malformed::Address);
    }
    let kind = match (kind, code) {
        (PACKET_TOO_BIG, _) => {
            let mtu = be32(header, 4).clamp(1, u16::MAX.into());
            IcmpErrorKind::TooBig { mtu: mtu as u16 }
        }
        // These are the hard errors of RFC 5461 section 2.2, and rejections by a filter (RFC 4443 3.1).
        (UNREACHABLE, CODE_PORT | CODE_PROHIBITED | CODE_SOURCE_POLICY | CODE_REJECT_ROUTE)
        | (PARAMETER_PROBLEM, CODE_NEXT_HEADER) => IcmpErrorKind::Hard,
        _ => IcmpErrorKind::Soft,
    };
    Ok(IcmpError::for_segment(local.into(), remote.into(), tcp, kind))
}

/// Computes and writes the checksum of the message at offset `message_at` in an IPv6 packet.
///
/// # Panics
/// Panics unless the packet has an IPv6 header and a message of at least 4 bytes.
pub(super) fn finish(packet: &mut [u8], message_at: usize) {
    let (header, message) = packet.split_at_mut(message_at);
    let addresses = header[ipv6::SOURCE_AT..]
        .first_chunk()
        .expect("IPv6 header contains both addresses at offset 8");
    message[CHECKSUM_AT..CHECKSUM_AT + 2].fill(0);
    let checksum = sum(addresses, message).checksum();
    message[CHECKSUM_AT..CHECKSUM_AT + 2].copy_from_slice(&checksum.to_be_bytes());
}

fn sum(addresses: &[u8; ipv6::ADDRESSES_LEN], message: &[u8]) -> checksum::Sum {
    let len = message.len() as u16;
    let mut sum = checksum::pseudo_header_ipv6(addresses, ipv6::PROTOCOL_ICMPV6, len);
    sum.add(message);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::Endpoint;
    use crate::seq::SeqNumber;
    use proptest::prelude::*;

    const LOCAL: [u8; 16] = [0xfd, 0x77, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    const PEER: [u8; 16] = [0xfd, 0x77, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];

    fn request(payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        etherparse::PacketBuilder::ipv6(PEER, LOCAL, 3)
            .icmpv6_echo_request(7, 9)
            .write(&mut bytes, payload)
            .unwrap();
        bytes
    }

    proptest! {
        #[test]
        fn echo_reply_agrees_with_etherparse(
            payload in prop::collection::vec(any::<u8>(), 0..100), padding in 0usize..20
        ) {
            let mut bytes = [request(&payload), vec![0; padding]].concat();
            let len = reply_in_place(&mut bytes).unwrap();
            let (ip, rest) = etherparse::Ipv6Header::from_slice(&bytes[..len]).unwrap();
            prop_assert_eq!((ip.source, ip.destination), (LOCAL, PEER));
            prop_assert_eq!(ip.hop_limit, ipv6::DEFAULT_HOP_LIMIT);
            let (icmp, data) = etherparse::Icmpv6Header::from_slice(rest).unwrap();
            let reply = etherparse::IcmpEchoHeader { id: 7, seq: 9 };
            prop_assert_eq!(&icmp.icmp_type, &etherparse::Icmpv6Type::EchoReply(reply));
            let checksum = icmp.icmp_type.calc_checksum(ip.source, ip.destination, data).unwrap();
            prop_assert_eq!(checksum, icmp.checksum);
            prop_assert_eq!(data, &payload[..]);
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(reply_in_place(&mut bytes).is_err());
        }
    }

    /// Builds a router's error about a 1500-byte packet that we sent, quoting its first `quoted` bytes.
    fn error(kind: u8, code: u8, word: u32, quoted: usize) -> Vec<u8> {
        let header = |source: [u8; 16], destination: [u8; 16], protocol| ipv6::Header {
            source: source.into(),
            destination: destination.into(),
            protocol,
            hop_limit: 60,
            traffic_class: 0,
            flow_label: 0,
        };
        let segment = header(LOCAL, PEER, ipv6::PROTOCOL_TCP).to_bytes(1460);
        let segment = [&segment[..], &[0, 80, 0xc3, 0x50, 1, 2, 3, 4, 9, 9]].concat();
        let message = [&[kind, code, 0, 0][..], &word.to_be_bytes(), &segment[..quoted]].concat();
        let ip = header([0xfe; 16], LOCAL, ipv6::PROTOCOL_ICMPV6).to_bytes(message.len() as u16);
        let mut bytes = [&ip[..], &message].concat();
        finish(&mut bytes, ipv6::HEADER_LEN);
        bytes
    }

    fn parsed(packet: &[u8]) -> Result<IcmpError, Malformed> {
        parse_error(&ipv6::Packet::parse(packet)?)
    }

    #[test]
    fn error_identifies_connection_and_kind() {
        for (kind, code, word, expected) in [
            (2, 0, 1400, IcmpErrorKind::TooBig { mtu: 1400 }),
            (2, 7, 1280, IcmpErrorKind::TooBig { mtu: 1280 }),
            (2, 0, 1 << 20, IcmpErrorKind::TooBig { mtu: u16::MAX }),
            (2, 0, 0, IcmpErrorKind::TooBig { mtu: 1 }),
            (1, 4, 0, IcmpErrorKind::Hard),
            (1, 1, 0, IcmpErrorKind::Hard),
            (1, 5, 0, IcmpErrorKind::Hard),
            (1, 6, 0, IcmpErrorKind::Hard),
            (1, 3, 0, IcmpErrorKind::Soft),
            (4, 1, 6, IcmpErrorKind::Hard),
            (1, 0, 0, IcmpErrorKind::Soft),
            (3, 0, 0, IcmpErrorKind::Soft),
        ] {
            let error = parsed(&error(kind, code, word, 50)).unwrap();
            assert_eq!(error.kind, expected);
            assert_eq!(error.seq, SeqNumber(0x0102_0304));
            assert_eq!(error.flow.local, Endpoint::new(std::net::Ipv6Addr::from(LOCAL), 80));
            assert_eq!(error.flow.remote, Endpoint::new(std::net::Ipv6Addr::from(PEER), 50_000));
        }
    }

    #[test]
    fn non_tcp_and_corrupted_errors_are_rejected() {
        assert_eq!(parsed(&error(2, 0, 1400, 47)), Err(Malformed::Truncated));
        assert_eq!(parsed(&error(2, 0, 1400, 39)), Err(Malformed::Truncated));
        let mut corrupted = error(2, 0, 1400, 50);
        corrupted[47] ^= 1;
        assert_eq!(parsed(&corrupted), Err(Malformed::Checksum));
        assert_eq!(parsed(&request(&[0; 60])), Err(Malformed::Protocol));
        let mut other = error(2, 0, 1400, 50);
        other[48 + 6] = ipv6::PROTOCOL_UDP;
        finish(&mut other, ipv6::HEADER_LEN);
        assert_eq!(parsed(&other), Err(Malformed::Protocol));
    }

    #[test]
    fn echo_reply_gets_no_reply() {
        let mut bytes = request(b"x");
        reply_in_place(&mut bytes).unwrap();
        assert_eq!(reply_in_place(&mut bytes), Err(Malformed::Protocol));
    }

    #[test]
    fn corrupted_request_is_not_modified() {
        let mut bytes = request(b"x");
        bytes[48] ^= 1;
        let before = bytes.clone();
        assert_eq!(reply_in_place(&mut bytes), Err(Malformed::Checksum));
        assert_eq!(bytes, before);
    }
}
