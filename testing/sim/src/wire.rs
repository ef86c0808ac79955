//! The simulator's packet parsing and rewriting. It is written independently so that it cannot share a bug with the
//! stack.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use arrayvec::ArrayVec;

/// Length of an Ethernet header in bytes.
pub const LINK_HEADER: usize = 14;
/// Protocol number of ICMP.
pub const ICMP: u8 = 1;
/// Protocol number of TCP.
pub const TCP: u8 = 6;
/// Protocol number of UDP.
pub const UDP: u8 = 17;
/// Protocol number of ICMPv6.
pub const ICMPV6: u8 = 58;
/// The ECN codepoint "congestion experienced", which a router sets (RFC 3168 section 5).
pub const CE: u8 = 0b11;
/// The ECN codepoint of an ECN-capable packet.
pub const ECT_0: u8 = 0b10;

const IPV4: [u8; 2] = [0x08, 0x00];
const IPV6: [u8; 2] = [0x86, 0xdd];
/// Frame offset of the IPv4 type of service, or of the lower half of the IPv6 traffic class.
const CLASS_AT: usize = LINK_HEADER + 1;

/// An IP packet in an Ethernet frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet<'a> {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The protocol or next header field. Extension headers are not skipped.
    pub protocol: u8,
    /// The ECN codepoint.
    pub ecn: u8,
    /// The IPv6 flow label (RFC 6437).
    pub flow_label: u32,
    /// The whole packet, without Ethernet padding.
    pub bytes: &'a [u8],
    /// The bytes after the IP header.
    pub payload: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Parses the IP packet in a frame. Returns `None` if the frame carries another protocol.
    ///
    /// # Errors
    /// Fails if the IP packet is malformed.
    pub fn parse(frame: &'a [u8]) -> Result<Option<Packet<'a>>, &'static str> {
        match frame.get(12..14).and_then(|kind| kind.try_into().ok()) {
            Some(IPV4) => Packet::parse_ipv4(&frame[LINK_HEADER..]).map(Some),
            Some(IPV6) => Packet::parse_ipv6(&frame[LINK_HEADER..]).map(Some),
            _ => Ok(None),
        }
    }

    fn parse_ipv4(ip: &[u8]) -> Result<Packet<'_>, &'static str> {
        if ip.len() < 20 || ip[0] != 0x45 {
            return Err("invalid IPv4 header: expected version 4 and a length of 20 bytes");
        }
        let len = usize::from(be16(ip, 2));
        if len < 20 || len > ip.len() {
            return Err("invalid IP packet length");
        }
        if sum(&ip[..20]) != 0xffff {
            return Err("invalid IP checksum");
        }
        let address = |at| IpAddr::V4(Ipv4Addr::from(be32(ip, at)));
        Ok(Packet {
            source: address(12),
            destination: address(16),
            protocol: ip[9],
            ecn: ip[1] & CE,
            flow_label: 0,
            bytes: &ip[..len],
            payload: &ip[20..len],
        })
    }

    fn parse_ipv6(ip: &[u8]) -> Result<Packet<'_>, &'static str> {
        if ip.len() < 40 || ip[0] >> 4 != 6 {
            return Err("invalid IPv6 header: expected version 6 and a length of 40 bytes");
        }
        let len = 40 + usize::from(be16(ip, 4));
        if len > ip.len() {
            return Err("invalid IP packet length");
        }
        let address = |at: usize| {
            let words: [u16; 8] = std::array::from_fn(|word| be16(ip, at + 2 * word));
            IpAddr::V6(Ipv6Addr::from(words))
        };
        Ok(Packet {
            source: address(8),
            destination: address(24),
            protocol: ip[6],
            ecn: ip[1] >> 4 & CE,
            flow_label: be32(ip, 0) & 0xf_ffff,
            bytes: &ip[..len],
            payload: &ip[40..len],
        })
    }

    /// Verifies the TCP, UDP or ICMP checksum.
    ///
    /// # Errors
    /// Fails if the checksum is invalid, or is missing where it is mandatory (RFC 8200 section 8.1).
    pub fn verify_checksum(&self) -> Result<(), &'static str> {
        let absent = self.protocol == UDP && self.payload.get(6..8) == Some(&[0, 0]);
        let is_valid = match self.protocol {
            UDP if absent => self.source.is_ipv4(),
            ICMP => sum(self.payload) == 0xffff,
            TCP | UDP | ICMPV6 => self.sum_with_pseudo_header() == 0xffff,
            _ => true,
        };
        let error = match self.protocol {
            TCP => "invalid TCP checksum",
            UDP => "invalid UDP checksum",
            _ => "invalid ICMP checksum",
        };
        if is_valid { Ok(()) } else { Err(error) }
    }

    fn sum_with_pseudo_header(&self) -> u16 {
        fold(u64::from(sum(&self.pseudo_header())) + u64::from(sum(self.payload)))
    }

    fn pseudo_header(&self) -> ArrayVec<u8, 40> {
        let len = self.payload.len() as u32;
        let mut header = ArrayVec::new();
        match (self.source, self.destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                header.extend(source.octets());
                header.extend(destination.octets());
                header.extend([0, self.protocol]);
                header.extend((len as u16).to_be_bytes());
            }
            (source, destination) => {
                let octets = |address| match address {
                    IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
                    IpAddr::V6(v6) => v6.octets(),
                };
                header.extend(octets(source));
                header.extend(octets(destination));
                header.extend(len.to_be_bytes());
                header.extend([0, 0, 0, self.protocol]);
            }
        }
        header
    }
}

/// The fixed fields of a TCP header, which are cheaper to read than a whole segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub source: (IpAddr, u16),
    pub destination: (IpAddr, u16),
    pub seq: u32,
    pub ack: u32,
    pub flags: u8,
    pub window: u16,
    pub payload_len: usize,
    /// The offset of the TCP header in the frame.
    pub at: usize,
}

impl Header {
    /// Reads the header from a frame that is known to be undamaged.
    #[must_use]
    pub fn read(frame: &[u8]) -> Option<Header> {
        let packet = Packet::parse(frame).ok()??;
        let tcp = Some(packet.payload).filter(|tcp| packet.protocol == TCP && tcp.len() >= 20)?;
        Some(Header {
            source: (packet.source, be16(tcp, 0)),
            destination: (packet.destination, be16(tcp, 2)),
            seq: be32(tcp, 4),
            ack: be32(tcp, 8),
            flags: tcp[13],
            window: be16(tcp, 14),
            payload_len: tcp.len().checked_sub(usize::from(tcp[12] >> 4) * 4)?,
            at: LINK_HEADER + packet.bytes.len() - tcp.len(),
        })
    }

    /// Reads the header from a frame if its checksums are valid.
    #[must_use]
    pub fn verified(frame: &[u8]) -> Option<Header> {
        let header = Header::read(frame)?;
        Packet::parse(frame).ok()??.verify_checksum().ok().map(|()| header)
    }

    /// Returns whether any of these flags is set.
    #[must_use]
    pub fn has(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// Returns the sequence number after the segment. SYN and FIN are the two lowest flag bits.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.seq.wrapping_add(self.payload_len as u32 + (self.flags & 0b11).count_ones())
    }
}

/// Recomputes the TCP checksum of a modified frame.
pub fn fix_tcp(frame: &mut [u8]) {
    let Ok(Some(packet)) = Packet::parse(frame) else { return };
    let at = LINK_HEADER + packet.bytes.len() - packet.payload.len() + 16;
    if packet.protocol != TCP || packet.payload.len() < 20 {
        return;
    }
    frame[at..at + 2].fill(0);
    let Ok(Some(packet)) = Packet::parse(frame) else { return };
    let checksum = !packet.sum_with_pseudo_header();
    frame[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
}

/// Rewrites the endpoints of the TCP segment in a frame. The IP version must stay the same.
pub fn readdress(frame: &mut [u8], header: &Header, endpoints: [(IpAddr, u16); 2]) {
    for (nth, (address, port)) in endpoints.into_iter().enumerate() {
        match address {
            IpAddr::V4(v4) => {
                frame[LINK_HEADER + 12 + 4 * nth..][..4].copy_from_slice(&v4.octets())
            }
            IpAddr::V6(v6) => {
                frame[LINK_HEADER + 8 + 16 * nth..][..16].copy_from_slice(&v6.octets());
            }
        }
        frame[header.at + 2 * nth..][..2].copy_from_slice(&port.to_be_bytes());
    }
    if endpoints[0].0.is_ipv4() {
        fix_ipv4(frame);
    }
    fix_tcp(frame);
}

/// Updates the IP length and the checksums of a TCP frame that has been shortened.
pub fn fix_length(frame: &mut [u8]) {
    let len = (frame.len() - LINK_HEADER) as u16;
    if frame[12..14] == IPV4 {
        frame[LINK_HEADER + 2..][..2].copy_from_slice(&len.to_be_bytes());
        fix_ipv4(frame);
    } else {
        frame[LINK_HEADER + 4..][..2].copy_from_slice(&(len - 40).to_be_bytes());
    }
    fix_tcp(frame);
}

fn fix_ipv4(frame: &mut [u8]) {
    let header = &mut frame[LINK_HEADER..LINK_HEADER + 20];
    header[10..12].fill(0);
    let checksum = !sum(header);
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
}

/// Returns the ECN codepoint of the IP packet in a frame.
#[must_use]
pub fn ecn(frame: &[u8]) -> Option<u8> {
    let class = *frame.get(CLASS_AT)?;
    match [frame[12], frame[13]] {
        IPV4 => Some(class & CE),
        IPV6 => Some(class >> 4 & CE),
        _ => None,
    }
}

/// Sets the ECN codepoint of the IP packet in a frame.
pub fn set_ecn(frame: &mut [u8], codepoint: u8) {
    match frame.get(12..14).and_then(|kind| kind.try_into().ok()) {
        Some(IPV4) if frame.len() >= LINK_HEADER + 20 => {
            frame[CLASS_AT] = frame[CLASS_AT] & !CE | codepoint;
            fix_ipv4(frame);
        }
        Some(IPV6) if frame.len() > CLASS_AT => {
            frame[CLASS_AT] = frame[CLASS_AT] & !(CE << 4) | codepoint << 4;
        }
        _ => {}
    }
}

/// Reads a big-endian `u16` at offset `at`.
#[must_use]
pub fn be16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Reads a big-endian `u32` at offset `at`.
#[must_use]
pub fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Computes the ones' complement sum (RFC 1071), which is all ones for data that includes a valid checksum.
#[must_use]
pub fn sum(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<2>();
    let last = rest.first().map_or(0, |high| u64::from(*high) << 8);
    fold(last + words.iter().map(|word| u64::from(u16::from_be_bytes(*word))).sum::<u64>())
}

/// Folds the carries of a sum of 16-bit words into the low 16 bits.
fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}
