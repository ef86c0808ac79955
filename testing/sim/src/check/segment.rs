//! The checkers' TCP segment parser. It is written independently so that it cannot share a bug with the stack.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;

use super::Promise;
use crate::plan::is_vip;
use crate::wire::{CE, Packet, TCP, be16, be32};

/// Control bits.
pub mod flags {
    pub const FIN: u8 = 1;
    pub const SYN: u8 = 2;
    pub const RST: u8 = 4;
    pub const ACK: u8 = 16;
    /// ECN-Echo. In a SYN, it is part of the ECN negotiation (RFC 3168 section 6.1).
    pub const ECE: u8 = 64;
    /// Congestion Window Reduced.
    pub const CWR: u8 = 128;
}

pub type AddrPort = (IpAddr, u16);

/// A parsed TCP segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    pub source: AddrPort,
    pub destination: AddrPort,
    pub seq: u32,
    pub ack: u32,
    pub flags: u8,
    pub window: u16,
    pub mss: Option<u16>,
    pub scale: Option<u8>,
    pub sack_permitted: bool,
    /// TSval and TSecr.
    pub timestamps: Option<(u32, u32)>,
    pub sack: Vec<(u32, u32)>,
    pub payload: Vec<u8>,
    /// Length of the IP packet in bytes.
    pub packet_len: usize,
    /// The ECN codepoint of the IP packet.
    pub ecn: u8,
    /// The IPv6 flow label, or 0 for IPv4.
    pub flow_label: u32,
}

/// An empty segment between unspecified addresses.
impl Default for Segment {
    fn default() -> Segment {
        let unspecified = (IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
        Segment {
            source: unspecified,
            destination: unspecified,
            seq: 0,
            ack: 0,
            flags: 0,
            window: 0,
            mss: None,
            scale: None,
            sack_permitted: false,
            timestamps: None,
            sack: Vec::new(),
            payload: Vec::new(),
            packet_len: 0,
            ecn: 0,
            flow_label: 0,
        }
    }
}

impl Segment {
    /// Parses the TCP segment in an Ethernet frame. Returns `None` if the frame carries another protocol.
    ///
    /// # Errors
    /// Fails if the IP packet or the TCP segment is malformed.
    pub fn parse(frame: &[u8]) -> Result<Option<Segment>, &'static str> {
        let Some(packet) = Packet::parse(frame)?.filter(|packet| packet.protocol == TCP) else {
            return Ok(None);
        };
        let tcp = packet.payload;
        if tcp.len() < 20 {
            return Err("truncated TCP header");
        }
        packet.verify_checksum()?;
        let header_len = usize::from(tcp[12] >> 4) * 4;
        if header_len < 20 || header_len > tcp.len() {
            return Err("invalid TCP header length");
        }
        let mut segment = Segment {
            source: (packet.source, be16(tcp, 0)),
            destination: (packet.destination, be16(tcp, 2)),
            seq: be32(tcp, 4),
            ack: be32(tcp, 8),
            flags: tcp[13],
            window: be16(tcp, 14),
            payload: tcp[header_len..].to_vec(),
            packet_len: packet.bytes.len(),
            ecn: packet.ecn,
            flow_label: packet.flow_label,
            ..Segment::default()
        };
        segment.parse_options(&tcp[20..header_len])?;
        Ok(Some(segment))
    }

    fn parse_options(&mut self, mut options: &[u8]) -> Result<(), &'static str> {
        while let Some(kind) = options.first() {
            if *kind == 0 {
                return Ok(());
            }
            if *kind == 1 {
                options = &options[1..];
                continue;
            }
            let len = usize::from(*options.get(1).ok_or("truncated TCP option")?);
            if len < 2 || len > options.len() {
                return Err("TCP option length out of bounds");
            }
            let data = &options[2..len];
            match (kind, data.len()) {
                (2, 2) => self.mss = Some(be16(data, 0)),
                (3, 1) => self.scale = Some(data[0].min(14)),
                (4, 0) => self.sack_permitted = true,
                (5, 8 | 16 | 24 | 32) => {
                    self.sack =
                        data.chunks(8).map(|block| (be32(block, 0), be32(block, 4))).collect();
                }
                (8, 8) => self.timestamps = Some((be32(data, 0), be32(data, 4))),
                (2 | 3 | 4 | 5 | 8, _) => return Err("invalid length for the TCP option kind"),
                _ => {}
            }
            options = &options[len..];
        }
        Ok(())
    }

    #[must_use]
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns the amount of sequence space that the segment occupies.
    #[must_use]
    pub fn len_seq(&self) -> u64 {
        self.payload.len() as u64
            + u64::from(self.has(flags::SYN))
            + u64::from(self.has(flags::FIN))
    }

    /// Returns the promise that this segment makes to its client. With `early`, payload is regenerated after a
    /// takeover, so only a SYN or FIN commits the service to a sequence number.
    #[must_use]
    pub fn promise(&self, early: bool) -> Promise {
        let end = |(addr, port): AddrPort| Endpoint::new(addr, port);
        // The SYN of a direct connection keeps the client's addresses.
        let (local, remote) = match is_vip(self.destination.0) {
            true => (self.destination, self.source),
            false => (self.source, self.destination),
        };
        let flow = Flow { local: end(local), remote: end(remote) };
        let binds = !early || self.has(flags::SYN | flags::FIN);
        let end = binds.then(|| SeqNumber(self.seq.wrapping_add(self.len_seq() as u32)));
        let ack = self.has(flags::ACK).then_some(SeqNumber(self.ack));
        Promise { flow, ack, end, is_bound: false }
    }

    /// Formats the segment for the trace, in the style of `tcpdump`.
    #[must_use]
    pub fn describe(&self) -> String {
        let names = [
            (2, 'S'),
            (1, 'F'),
            (4, 'R'),
            (8, 'P'),
            (16, '.'),
            (flags::ECE, 'E'),
            (flags::CWR, 'W'),
        ];
        let flags: String =
            names.iter().filter(|(bit, _)| self.has(*bit)).map(|(_, name)| *name).collect();
        let end = |end: AddrPort| SocketAddr::from(end);
        let mut text = format!(
            "{} > {} [{flags}] seq {} len {}",
            end(self.source),
            end(self.destination),
            self.seq,
            self.payload.len()
        );
        if self.has(flags::ACK) {
            text += &format!(" ack {}", self.ack);
        }
        text += &format!(" win {}", self.window);
        if self.ecn != 0 {
            text += if self.ecn == CE { " CE" } else { " ECT" };
        }
        if let Some((value, echo)) = self.timestamps {
            text += &format!(" ts {value}/{echo}");
        }
        for (start, end) in &self.sack {
            text += &format!(" sack {start}-{end}");
        }
        for (name, value) in
            [("mss", self.mss.map(u32::from)), ("scale", self.scale.map(u32::from))]
        {
            text += &value.map(|value| format!(" {name} {value}")).unwrap_or_default();
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{LINK_HEADER, sum};

    fn frame() -> Vec<u8> {
        let mut frame = vec![0; LINK_HEADER + 20 + 20 + 5];
        frame[12] = 8;
        frame[14] = 0x45;
        frame[17] = 45;
        frame[23] = TCP;
        frame[26..34].copy_from_slice(&[10, 0, 0, 1, 10, 0, 0, 2]);
        frame[34 + 12] = 5 << 4;
        frame[54..].copy_from_slice(b"hello");
        let header = !sum(&frame[14..34]);
        frame[24..26].copy_from_slice(&header.to_be_bytes());
        let pseudo = [&frame[26..34], &[0, TCP, 0, 25]].concat();
        let segment = !sum(&[&pseudo[..], &frame[34..]].concat());
        frame[50..52].copy_from_slice(&segment.to_be_bytes());
        frame
    }

    #[test]
    fn detects_a_corrupt_byte_at_any_offset() {
        assert_eq!(
            Segment::parse(&frame()).map(|s| s.map(|s| s.payload)),
            Ok(Some(b"hello".to_vec()))
        );
        for at in LINK_HEADER..frame().len() {
            let mut damaged = frame();
            damaged[at] ^= 0x10;
            assert!(!matches!(Segment::parse(&damaged), Ok(Some(_))), "byte {at}");
        }
    }
}
