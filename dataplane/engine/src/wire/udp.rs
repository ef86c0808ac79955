//! UDP datagrams (RFC 768) over IPv4 and IPv6.

use super::{Checksums, Malformed, be16, checksum, ipv4, ipv6, split};

pub const HEADER_LEN: usize = 8;

const CHECKSUM_AT: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Datagram<'a> {
    /// The source port, or 0 if the sender expects no reply.
    pub source_port: u16,
    pub destination_port: u16,
    pub payload: &'a [u8],
}

impl<'a> Datagram<'a> {
    /// Parses the payload of an IPv4 packet, ignoring bytes beyond the UDP length.
    #[inline]
    pub fn parse(ip: &ipv4::Packet<'a>, checks: Checksums) -> Result<Datagram<'a>, Malformed> {
        if ip.header.protocol != ipv4::PROTOCOL_UDP {
            return Err(Malformed::Protocol);
        }
        let (datagram, checksum, bytes) = Datagram::split(ip.payload)?;
        // A zero checksum field means that the sender did not compute a checksum.
        if checks == Checksums::Verify && checksum != 0 {
            let len = bytes.len() as u16;
            let mut sum = checksum::pseudo_header_ipv4(ip.addresses(), ipv4::PROTOCOL_UDP, len);
            sum.add(bytes);
            if sum.checksum() != 0 {
                return Err(Malformed::Checksum);
            }
        }
        Ok(datagram)
    }

    /// Parses the payload of an IPv6 packet, in which the UDP checksum is mandatory (RFC 8200 section 8.1).
    pub fn parse_ipv6(ip: &ipv6::Packet<'a>, checks: Checksums) -> Result<Datagram<'a>, Malformed> {
        if ip.header.protocol != ipv6::PROTOCOL_UDP {
            return Err(Malformed::Protocol);
        }
        let (datagram, checksum, bytes) = Datagram::split(ip.payload)?;
        if checks == Checksums::Verify {
            let len = bytes.len() as u16;
            let mut sum = checksum::pseudo_header_ipv6(ip.addresses(), ipv6::PROTOCOL_UDP, len);
            sum.add(bytes);
            if checksum == 0 || sum.checksum() != 0 {
                return Err(Malformed::Checksum);
            }
        }
        Ok(datagram)
    }

    /// Returns the datagram, its checksum field, and its bytes including the header.
    #[inline]
    fn split(payload: &'a [u8]) -> Result<(Datagram<'a>, u16, &'a [u8]), Malformed> {
        let (header, _) = split::<HEADER_LEN>(payload)?;
        let len = be16(header, 4);
        if usize::from(len) < HEADER_LEN {
            return Err(Malformed::TotalLength);
        }
        let bytes = payload.get(..len.into()).ok_or(Malformed::Truncated)?;
        let datagram = Datagram {
            source_port: be16(header, 0),
            destination_port: be16(header, 2),
            payload: &bytes[HEADER_LEN..],
        };
        Ok((datagram, be16(header, CHECKSUM_AT), bytes))
    }
}

/// Writes the IPv4 and UDP headers, including both checksums, for a payload given in parts. Returns the combined header
/// length. `ip.protocol` must be UDP.
///
/// # Panics
/// Panics if `out` is shorter than both headers or the datagram is too long for IPv4.
#[inline]
pub fn emit(ip: &ipv4::Header, ports: (u16, u16), payload: &[&[u8]], out: &mut [u8]) -> usize {
    const LEN: usize = ipv4::HEADER_LEN + HEADER_LEN;
    debug_assert_eq!(ip.protocol, ipv4::PROTOCOL_UDP);
    let payload_len: usize = payload.iter().map(|part| part.len()).sum();
    let len = u16::try_from(LEN + payload_len).expect("datagram fits in an IPv4 packet")
        - ipv4::HEADER_LEN as u16;
    out[..ipv4::HEADER_LEN].copy_from_slice(&ip.to_bytes(len));
    let (ip_header, header) = out[..LEN].split_at_mut(ipv4::HEADER_LEN);
    let addresses = ip_header[ipv4::SOURCE_AT..]
        .first_chunk()
        .expect("IPv4 header contains both addresses at offset 12");
    let sum = checksum::pseudo_header_ipv4(addresses, ipv4::PROTOCOL_UDP, len);
    emit_header(header, ports, len, sum, payload);
    LEN
}

/// Like [`emit`], but for IPv6.
///
/// # Panics
/// Panics if `out` is shorter than both headers or the datagram is longer than 65,535 bytes.
pub fn emit_ipv6(ip: &ipv6::Header, ports: (u16, u16), payload: &[&[u8]], out: &mut [u8]) -> usize {
    const LEN: usize = ipv6::HEADER_LEN + HEADER_LEN;
    debug_assert_eq!(ip.protocol, ipv6::PROTOCOL_UDP);
    let payload_len: usize = payload.iter().map(|part| part.len()).sum();
    let len = u16::try_from(HEADER_LEN + payload_len).expect("datagram fits in an IPv6 packet");
    out[..ipv6::HEADER_LEN].copy_from_slice(&ip.to_bytes(len));
    let (ip_header, header) = out[..LEN].split_at_mut(ipv6::HEADER_LEN);
    let addresses = ip_header[ipv6::SOURCE_AT..]
        .first_chunk()
        .expect("IPv6 header contains both addresses at offset 8");
    let sum = checksum::pseudo_header_ipv6(addresses, ipv6::PROTOCOL_UDP, len);
    emit_header(header, ports, len, sum, payload);
    LEN
}

/// Writes the UDP header. `sum` is the pseudo-header sum, and `len` is the length of the header and payload.
#[inline]
fn emit_header(
    header: &mut [u8],
    ports: (u16, u16),
    len: u16,
    mut sum: checksum::Sum,
    payload: &[&[u8]],
) {
    header[0..2].copy_from_slice(&ports.0.to_be_bytes());
    header[2..4].copy_from_slice(&ports.1.to_be_bytes());
    header[4..6].copy_from_slice(&len.to_be_bytes());
    header[6..8].fill(0);
    sum.add(header);
    payload.iter().for_each(|part| sum.add(part));
    // Zero would mean "no checksum", so send the equivalent all-ones value instead.
    let checksum = if sum.checksum() == 0 { 0xffff } else { sum.checksum() };
    header[CHECKSUM_AT..].copy_from_slice(&checksum.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::fixtures;
    use proptest::prelude::*;

    fn ip_header() -> ipv4::Header {
        ipv4::Header {
            source: [192, 0, 2, 1].into(),
            destination: [192, 0, 2, 2].into(),
            protocol: ipv4::PROTOCOL_UDP,
            ttl: ipv4::DEFAULT_TTL,
        }
    }

    fn packet(payload: &[&[u8]]) -> Vec<u8> {
        let mut header = [0xaa; ipv4::HEADER_LEN + HEADER_LEN];
        let len = emit(&ip_header(), (7400, 7401), payload, &mut header);
        [&header[..len], &payload.concat()].concat()
    }

    fn parse(bytes: &[u8]) -> Result<Datagram<'_>, Malformed> {
        Datagram::parse(&ipv4::Packet::parse(bytes, Checksums::Trusted)?, Checksums::Verify)
    }

    proptest! {
        #[test]
        fn datagrams_agree_with_etherparse(
            parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..100), 0..4)
        ) {
            let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
            let (bytes, payload) = (packet(&parts), parts.concat());
            let (ip, rest) = etherparse::Ipv4Header::from_slice(&bytes).unwrap();
            let (udp, data) = etherparse::UdpHeader::from_slice(rest).unwrap();
            prop_assert_eq!(udp.calc_checksum_ipv4(&ip, data).unwrap(), udp.checksum);
            prop_assert_eq!((udp.source_port, udp.destination_port), (7400, 7401));
            prop_assert_eq!(parse(&bytes).unwrap().payload, &payload[..]);

            let bytes = packet_ipv6(&parts);
            let (ip, rest) = etherparse::Ipv6Header::from_slice(&bytes).unwrap();
            let (udp, data) = etherparse::UdpHeader::from_slice(rest).unwrap();
            prop_assert_eq!(udp.calc_checksum_ipv6(&ip, data).unwrap(), udp.checksum);
            prop_assert_eq!((udp.source_port, udp.destination_port), (7400, 7401));
            prop_assert_eq!(parse_ipv6(&bytes).unwrap().payload, &payload[..]);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let over_ipv6 = [&ipv6_header().to_bytes(bytes.len() as u16)[..], &bytes].concat();
            let _ = parse_ipv6(&over_ipv6);
            let bytes = [&ip_header().to_bytes(bytes.len() as u16)[..], &bytes].concat();
            let _ = parse(&bytes);
        }
    }

    fn ipv6_header() -> ipv6::Header {
        fixtures::ipv6_header(["fd77::1", "fd77::2"], ipv6::PROTOCOL_UDP, ipv6::DEFAULT_HOP_LIMIT)
    }

    fn packet_ipv6(payload: &[&[u8]]) -> Vec<u8> {
        let mut header = [0xaa; ipv6::HEADER_LEN + HEADER_LEN];
        let len = emit_ipv6(&ipv6_header(), (7400, 7401), payload, &mut header);
        [&header[..len], &payload.concat()].concat()
    }

    fn parse_ipv6(bytes: &[u8]) -> Result<Datagram<'_>, Malformed> {
        Datagram::parse_ipv6(&ipv6::Packet::parse(bytes)?, Checksums::Verify)
    }

    #[test]
    fn ipv6_requires_a_valid_checksum() {
        let mut bytes = packet_ipv6(&[b"abc"]);
        bytes[50] ^= 1;
        assert_eq!(parse_ipv6(&bytes), Err(Malformed::Checksum));
        bytes[46..48].fill(0);
        assert_eq!(parse_ipv6(&bytes), Err(Malformed::Checksum));
    }

    #[test]
    fn ipv4_checksum_is_optional_but_must_be_valid() {
        let mut bytes = packet(&[b"abc"]);
        bytes[30] ^= 1;
        assert_eq!(parse(&bytes), Err(Malformed::Checksum));
        bytes[26..28].fill(0);
        assert!(parse(&bytes).is_ok());
    }

    #[test]
    fn length_field_determines_the_payload() {
        let mut bytes = packet(&[b"abc"]);
        bytes[26..28].fill(0);
        for (len, expected) in [
            (7, Err(Malformed::TotalLength)),
            (10, Ok(&b"ab"[..])),
            (12, Err(Malformed::Truncated)),
        ] {
            bytes[25] = len;
            assert_eq!(parse(&bytes).map(|datagram| datagram.payload), expected, "{len}");
        }
    }
}
