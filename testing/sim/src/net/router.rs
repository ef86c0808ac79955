//! Simulates how a router handles a packet that exceeds the MTU of the next hop.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::Frame;
use crate::plan::{LAN, Version};
use crate::wire::{ICMP, ICMPV6, Packet, TCP, UDP, set_ecn, sum};

/// The host part of the router's addresses.
const HOST: u8 = 254;
const MAC: [u8; 6] = [2, 0, 0, 0, 10, 1];
/// Number of quoted bytes needed to include the ports and the sequence number (RFC 792).
const MIN_QUOTED: usize = 28;
/// Maximum length of an ICMP error for IPv4 and IPv6 (RFC 1812 section 4.3.2.3, RFC 4443 section 3.2).
const MAX_ERROR_LEN: [usize; 2] = [576, 1280];

/// How a router handles a packet that exceeds the MTU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Router {
    /// The router drops the packet silently, which creates a black hole.
    #[default]
    Silent,
    /// The router reports the next link's MTU (RFC 1191, RFC 8201).
    ReportsMtu,
    /// The router reports the error without an MTU, as before RFC 1191. IPv4 only.
    OmitsMtu,
}

impl Router {
    /// Returns the ICMP error, if any, for the sender of a `frame` that exceeds `mtu`.
    #[must_use]
    pub fn icmp_error(self, frame: &Frame, mtu: u16) -> Option<Frame> {
        let packet = Packet::parse(&frame.bytes).ok()??;
        // Never send an ICMP error in response to an ICMP error (RFC 1122 section 3.2.2).
        if self == Router::Silent || !matches!(packet.protocol, TCP | UDP) {
            return None;
        }
        let sender = frame.bytes.get(6..12)?;
        let kind = &frame.bytes[12..14];
        let message = match packet.source {
            IpAddr::V4(to) if self == Router::OmitsMtu => {
                error_ipv4(to, 0, &packet.bytes[..MIN_QUOTED])
            }
            IpAddr::V4(to) => error_ipv4(to, mtu, packet.bytes),
            IpAddr::V6(to) => error_ipv6(to, mtu, packet.bytes),
        };
        let mut bytes = [sender, &MAC, kind, &message].concat();
        // `set_ecn` also fills in the IPv4 header checksum.
        set_ecn(&mut bytes, 0);
        Some(Frame::new(bytes))
    }
}

/// Builds a "fragmentation needed" error (RFC 1191 section 4).
fn error_ipv4(to: Ipv4Addr, mtu: u16, original: &[u8]) -> Vec<u8> {
    let quoted = &original[..original.len().min(MAX_ERROR_LEN[0] - 28)];
    let mut message = [&[3, 4, 0, 0, 0, 0][..], &mtu.to_be_bytes(), quoted].concat();
    let checksum = !sum(&message);
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    let len = (20 + message.len()) as u16;
    let mut header = vec![0x45, 0];
    header.extend(len.to_be_bytes());
    header.extend([0, 0, 0, 0, 64, ICMP, 0, 0]);
    [&header[..], &octets(Version::V4), &to.octets(), &message].concat()
}

/// Builds a "packet too big" error (RFC 4443 section 3.2).
fn error_ipv6(to: Ipv6Addr, mtu: u16, original: &[u8]) -> Vec<u8> {
    let quoted = &original[..original.len().min(MAX_ERROR_LEN[1] - 48)];
    let mut message = [&[2, 0, 0, 0, 0, 0][..], &mtu.to_be_bytes(), quoted].concat();
    let (from, to) = (octets(Version::V6), to.octets());
    let len = message.len() as u16;
    let pseudo = [&from[..], &to, &[0, 0], &len.to_be_bytes(), &[0, 0, 0, ICMPV6]].concat();
    let checksum = !sum(&[&pseudo[..], &message].concat());
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    let [high, low] = len.to_be_bytes();
    [&[0x60, 0, 0, 0, high, low, ICMPV6, 64][..], &from, &to, &message].concat()
}

/// Returns the router's IP address.
fn octets(version: Version) -> Vec<u8> {
    match version.address(LAN, HOST) {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use engine::wire::icmp_error::IcmpErrorKind;
    use engine::wire::segment::SegmentHeader;
    use engine::wire::{Checksums, checksum, icmpv4, icmpv6, ipv4, ipv6, tcp};

    use super::*;

    /// Builds a segment with 1400 bytes of payload from `from` to `to`.
    fn frame(from: &str, to: &str) -> Frame {
        use engine::addr::{Addr, Endpoint, Flow};
        let end = |text: &str, port| Endpoint::new(text.parse::<Addr>().unwrap(), port);
        let header = SegmentHeader {
            flow: Flow { local: end(from, 80), remote: end(to, 40_000) },
            seq: engine::seq::SeqNumber(77),
            ack: engine::seq::SeqNumber(1),
            flags: tcp::Flags::ACK,
            window: 9,
            options: tcp::Options::default(),
        };
        let mut head = [0; 100];
        let len = header.emit(1400, &mut head);
        let mut head = head[..len].to_vec();
        let ip_len = len - tcp::HEADER_LEN;
        checksum::finish_tcp(&mut head, ip_len, &[&[7; 1400]]);
        let kind: &[u8] = if ip_len == 20 { &[8, 0] } else { &[0x86, 0xdd] };
        Frame::new([&[1; 6][..], &[2; 6], kind, &head, &[7; 1400]].concat())
    }

    #[test]
    fn engine_parses_router_errors() {
        let long = frame("10.77.0.100", "10.77.0.10");
        for (router, mtu) in [(Router::ReportsMtu, 1300), (Router::OmitsMtu, 1006)] {
            let reply = router.icmp_error(&long, 1300).unwrap().bytes;
            assert_eq!(reply[..6], [2; 6], "the error should be addressed to the sender");
            let ip = ipv4::Packet::parse(&reply[14..], Checksums::Verify).unwrap();
            let error = icmpv4::parse_error(&ip).unwrap();
            assert_eq!((error.kind, error.seq.0), (IcmpErrorKind::TooBig { mtu }, 77));
        }
        let long = frame("fd77::64", "fd77::a");
        let reply = Router::ReportsMtu.icmp_error(&long, 1300).unwrap().bytes;
        let ip = ipv6::Packet::parse(&reply[14..]).unwrap();
        let (_, _, _) = icmpv6::message(&ip, Checksums::Verify).unwrap();
        let error = icmpv6::parse_error(&ip).unwrap();
        assert_eq!((error.kind, error.seq.0), (IcmpErrorKind::TooBig { mtu: 1300 }, 77));
        assert_eq!(reply.len(), 14 + MAX_ERROR_LEN[1]);
    }

    #[test]
    fn no_error_from_silent_router_or_for_icmp_error() {
        let long = frame("10.77.0.100", "10.77.0.10");
        assert_eq!(Router::Silent.icmp_error(&long, 1300), None);
        let error = Router::ReportsMtu.icmp_error(&long, 1300).unwrap();
        assert_eq!(Router::ReportsMtu.icmp_error(&error, 68), None);
    }
}
