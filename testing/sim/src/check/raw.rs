//! A TCP packet that a node forwards, and a digest of the fields that forwarding must preserve.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::segment::{AddrPort, flags};
use crate::wire::{LINK_HEADER, Packet, TCP, be16, be32};

/// Source and destination.
pub type Endpoints = (AddrPort, AddrPort);

const ACK_AT: usize = 8;
const MSS: u8 = 2;
const SACK: u8 = 5;
const TIMESTAMPS: u8 = 8;
/// The maximum length of a TCP header.
const MAX_HEADER_LEN: usize = 60;
/// The timestamp option that a retransmitted probe carries.
const ZERO_TIMESTAMPS: [u8; 12] = [1, 1, 8, 10, 0, 0, 0, 0, 0, 0, 0, 0];

/// A TCP packet, which may be corrupt.
#[derive(Clone, Debug)]
pub(super) struct Raw<'a> {
    pub endpoints: Endpoints,
    pub ip: &'a [u8],
    tcp: &'a [u8],
    /// Whether the checksums are valid.
    pub is_valid: bool,
}

impl<'a> Raw<'a> {
    pub fn read(frame: &'a [u8]) -> Option<Raw<'a>> {
        let packet = frame.get(LINK_HEADER..)?;
        let (ip_len, len, protocol) = match packet.first()? {
            0x45 if packet.len() >= 20 => (20, be16(packet, 2).into(), packet[9]),
            0x60..0x70 if packet.len() >= 40 => (40, 40 + usize::from(be16(packet, 4)), packet[6]),
            _ => return None,
        };
        let (ip, tcp) = packet.get(..len)?.split_at_checked(ip_len)?;
        if protocol != TCP || tcp.len() < 20 {
            return None;
        }
        let address = |part: usize| match ip_len {
            20 => IpAddr::from(Ipv4Addr::from(be32(ip, 12 + 4 * part))),
            _ => IpAddr::from(Ipv6Addr::from(std::array::from_fn::<u16, 8, _>(|word| {
                be16(ip, 8 + 16 * part + 2 * word)
            }))),
        };
        let endpoints = ((address(0), be16(tcp, 0)), (address(1), be16(tcp, 2)));
        let is_valid =
            matches!(Packet::parse(frame), Ok(Some(packet)) if packet.verify_checksum().is_ok());
        Some(Raw { endpoints, ip, tcp, is_valid })
    }

    pub fn seq(&self) -> u32 {
        be32(self.tcp, 4)
    }

    pub fn ack(&self) -> u32 {
        be32(self.tcp, ACK_AT)
    }

    pub fn has(&self, flag: u8) -> bool {
        self.tcp[13] & flag != 0
    }

    pub fn is_syn(&self) -> bool {
        self.has(flags::SYN) && !self.has(flags::ACK)
    }

    pub fn payload(&self) -> &'a [u8] {
        self.tcp.get(usize::from(self.tcp[12] >> 4) * 4..).unwrap_or_default()
    }

    /// Returns the TTL or hop limit.
    pub fn hops(&self) -> u8 {
        if self.ip.len() == 20 { self.ip[8] } else { self.ip[7] }
    }

    /// Returns a digest of the fields that forwarding must preserve, substituting `hops` and `ack` for the packet's own
    /// values. The MSS of a SYN is clamped to `max_mss`.
    pub fn content(&self, hops: u8, ack: u32, max_mss: u16) -> u64 {
        let mut tcp = self.tcp.to_vec();
        tcp[ACK_AT..ACK_AT + 4].copy_from_slice(&ack.to_be_bytes());
        if self.has(flags::SYN) {
            for_each_option(&mut tcp, |kind, data| {
                if let (MSS, Some(mss)) = (kind, data.first_chunk_mut()) {
                    *mss = u16::from_be_bytes(*mss).min(max_mss).to_be_bytes();
                }
            });
        }
        self.digest(hops, tcp)
    }

    /// Like [`Raw::content`], but without the numbers, the window and the options that late binding translates.
    pub fn untranslated(&self, hops: u8) -> u64 {
        let mut tcp = self.tcp.to_vec();
        tcp[4..12].fill(0);
        tcp[14..16].fill(0);
        for_each_option(&mut tcp, |kind, data| {
            if matches!(kind, SACK | TIMESTAMPS) {
                data.fill(0);
            }
        });
        self.digest(hops, tcp)
    }

    /// Returns a digest of the bytes that cannot be options, even if the header's length is corrupt.
    pub fn beyond_options(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.tcp.len(), &self.tcp[12..14], self.tcp.get(MAX_HEADER_LEN..)).hash(&mut hasher);
        hasher.finish()
    }

    fn digest(&self, hops: u8, mut tcp: Vec<u8>) -> u64 {
        let mut ip = self.ip.to_vec();
        tcp[..4].fill(0);
        tcp[16..18].fill(0);
        if self.is_syn() {
            // A step rebuilds the IP header, and a PROXY header shifts the sequence number.
            ip.clear();
            tcp[4..8].fill(0);
        } else if ip.len() == 20 {
            // Splitting a GSO segment changes the IP identification.
            ip[4..6].fill(0);
            ip[8] = hops;
            ip[10..].fill(0);
        } else {
            ip[7] = hops;
            ip[8..].fill(0);
        }
        let mut hasher = DefaultHasher::new();
        (ip, tcp, self.is_valid).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns whether a node may generate this packet itself, as a liveness probe or a RST.
    pub fn is_probe_or_reset(&self) -> bool {
        let options = &self.tcp[20..];
        let is_probe = self.tcp[13] == flags::ACK
            && (options.is_empty() || options == ZERO_TIMESTAMPS)
            && be16(self.tcp, 14) == u16::MAX;
        self.is_valid && self.payload().is_empty() && (is_probe || self.has(flags::RST))
    }
}

/// Passes the kind and the data of each option in a TCP header to `edit`.
fn for_each_option(tcp: &mut [u8], mut edit: impl FnMut(u8, &mut [u8])) {
    let end = (usize::from(tcp[12] >> 4) * 4).min(tcp.len());
    let mut at = 20;
    while at + 2 <= end && tcp[at] != 0 {
        let (kind, next) = (tcp[at], at + usize::from(tcp[at + 1]).max(2));
        if kind != 1 {
            edit(kind, &mut tcp[at + 2..next.min(end)]);
        }
        at = if kind == 1 { at + 1 } else { next };
    }
}
