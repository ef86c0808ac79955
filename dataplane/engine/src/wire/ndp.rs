//! Neighbor discovery over Ethernet (RFC 4861): neighbor solicitations and advertisements.

use std::net::Ipv6Addr;

use super::{Checksums, Malformed, ethernet::Mac, icmpv6, ipv6, split};

/// The length of outgoing packets: the IPv6 header, the message, and one link-layer address option.
pub const PACKET_LEN: usize = ipv6::HEADER_LEN + MESSAGE_LEN + OPTION_LEN;
/// The required hop limit, which proves that no router forwarded the packet (RFC 4861 section 7.1).
pub const HOP_LIMIT: u8 = 255;

/// The length of the type, code, checksum, flags and target fields.
const MESSAGE_LEN: usize = 24;
const TARGET_AT: usize = 8;
/// The length of an Ethernet link-layer address option, including its type and length fields.
const OPTION_LEN: usize = 8;
const SOURCE_LINK_LAYER_ADDRESS: u8 = 1;
const TARGET_LINK_LAYER_ADDRESS: u8 = 2;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

/// A neighbor solicitation, which requests the MAC address of a target (RFC 4861 section 4.3).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Solicitation {
    /// The sender's address, or `::` during duplicate address detection (RFC 4862 section 5.4).
    pub source: Ipv6Addr,
    pub target: Ipv6Addr,
    pub source_mac: Option<Mac>,
}

/// A neighbor advertisement, which announces the MAC address of a target (RFC 4861 section 4.4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Advertisement {
    pub target: Ipv6Addr,
    pub target_mac: Option<Mac>,
    /// The Solicited flag, which is set in a reply to a solicitation.
    pub solicited: bool,
    /// The Override flag, which makes receivers replace their cached entries for the target.
    pub replaces: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Message {
    Solicitation(Solicitation),
    Advertisement(Advertisement),
}

impl Message {
    /// Parses and validates a message (RFC 4861 sections 7.1.1 and 7.1.2).
    ///
    /// # Errors
    /// Fails if the packet is not a valid solicitation or advertisement.
    pub fn parse(ip: &ipv6::Packet<'_>, checks: Checksums) -> Result<Message, Malformed> {
        let (kind, code, bytes) = icmpv6::message(ip, checks)?;
        let (is_solicitation, option) = match (kind, code) {
            (icmpv6::NEIGHBOR_SOLICITATION, 0) => (true, SOURCE_LINK_LAYER_ADDRESS),
            (icmpv6::NEIGHBOR_ADVERTISEMENT, 0) => (false, TARGET_LINK_LAYER_ADDRESS),
            _ => return Err(Malformed::Protocol),
        };
        if ip.header.hop_limit != HOP_LIMIT {
            return Err(Malformed::HopLimit);
        }
        let (message, options) = split::<MESSAGE_LEN>(bytes)?;
        let mut target = [0; 16];
        target.copy_from_slice(&message[TARGET_AT..]);
        let target = Ipv6Addr::from(target);
        let mac = link_layer_address(options, option)?;
        if target.is_multicast() || target.is_unspecified() || target.to_ipv4_mapped().is_some() {
            return Err(Malformed::Address);
        }
        let (source, destination) = (ip.header.source, ip.header.destination);
        if is_solicitation {
            let probe = source.is_unspecified();
            if probe && (destination != ipv6::solicited_node(target.into()) || mac.is_some()) {
                return Err(Malformed::Address);
            }
            return Ok(Message::Solicitation(Solicitation { source, target, source_mac: mac }));
        }
        let solicited = message[4] & SOLICITED != 0;
        if solicited && destination.is_multicast() {
            return Err(Malformed::Address);
        }
        let replaces = message[4] & OVERRIDE != 0;
        Ok(Message::Advertisement(Advertisement { target, target_mac: mac, solicited, replaces }))
    }
}

/// Returns the MAC address from the option of type `wanted`, if the message has one.
fn link_layer_address(mut options: &[u8], wanted: u8) -> Result<Option<Mac>, Malformed> {
    let mut found = None;
    while let [kind, length, ..] = *options {
        let len = usize::from(length) * 8;
        // Section 4.6: an option of length zero invalidates the message.
        let (option, rest) =
            options.split_at_checked(len).filter(|_| len > 0).ok_or(Malformed::Option)?;
        if kind == wanted && len == OPTION_LEN && found.is_none() {
            let mut mac = [0; 6];
            mac.copy_from_slice(&option[2..]);
            found = Some(Mac(mac));
        }
        options = rest;
    }
    if options.is_empty() { Ok(found) } else { Err(Malformed::Option) }
}

impl Solicitation {
    /// Serializes the packet. `destination` is the target's [`ipv6::solicited_node`] address, or the target itself if
    /// its MAC address is known.
    pub fn to_bytes(&self, destination: Ipv6Addr) -> [u8; PACKET_LEN] {
        let mac = self.source_mac.unwrap_or_default();
        let option = (SOURCE_LINK_LAYER_ADDRESS, mac);
        let kind = icmpv6::NEIGHBOR_SOLICITATION;
        packet((self.source, destination), kind, 0, self.target, option)
    }
}

impl Advertisement {
    /// Serializes the packet, addressed from the target to `destination`.
    pub fn to_bytes(&self, destination: Ipv6Addr) -> [u8; PACKET_LEN] {
        let solicited = if self.solicited { SOLICITED } else { 0 };
        let replaces = if self.replaces { OVERRIDE } else { 0 };
        let option = (TARGET_LINK_LAYER_ADDRESS, self.target_mac.unwrap_or_default());
        let kind = icmpv6::NEIGHBOR_ADVERTISEMENT;
        packet((self.target, destination), kind, solicited | replaces, self.target, option)
    }
}

fn packet(
    (source, destination): (Ipv6Addr, Ipv6Addr),
    kind: u8,
    flags: u8,
    target: Ipv6Addr,
    (option, mac): (u8, Mac),
) -> [u8; PACKET_LEN] {
    let header = ipv6::Header {
        source,
        destination,
        protocol: ipv6::PROTOCOL_ICMPV6,
        hop_limit: HOP_LIMIT,
        traffic_class: 0,
        flow_label: 0,
    };
    let mut bytes = [0; PACKET_LEN];
    let message_len = (MESSAGE_LEN + OPTION_LEN) as u16;
    bytes[..ipv6::HEADER_LEN].copy_from_slice(&header.to_bytes(message_len));
    let message = &mut bytes[ipv6::HEADER_LEN..];
    message[0] = kind;
    message[4] = flags;
    message[TARGET_AT..MESSAGE_LEN].copy_from_slice(&target.octets());
    message[MESSAGE_LEN..MESSAGE_LEN + 2].copy_from_slice(&[option, 1]);
    message[MESSAGE_LEN + 2..].copy_from_slice(&mac.0);
    icmpv6::finish(&mut bytes, ipv6::HEADER_LEN);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::fixtures::ipv6_header;
    use proptest::prelude::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

    fn address(text: &str) -> Ipv6Addr {
        text.parse().unwrap()
    }

    fn parse(bytes: &[u8]) -> Result<Message, Malformed> {
        Message::parse(&ipv6::Packet::parse(bytes)?, Checksums::Verify)
    }

    fn solicitation() -> Solicitation {
        let (source, target) = (address("fd77::9"), address("fd77::64"));
        Solicitation { source, target, source_mac: Some(MAC) }
    }

    fn advertisement() -> Advertisement {
        let target = address("fd77::64");
        Advertisement { target, target_mac: Some(MAC), solicited: true, replaces: true }
    }

    /// Changes one byte and recomputes the checksum.
    fn with_byte(bytes: &[u8], at: usize, value: u8) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        bytes[at] = value;
        icmpv6::finish(&mut bytes, ipv6::HEADER_LEN);
        bytes
    }

    #[test]
    fn messages_round_trip() {
        let request = solicitation();
        let group = ipv6::solicited_node(request.target.into());
        assert_eq!(parse(&request.to_bytes(group)), Ok(Message::Solicitation(request)));
        for (solicited, replaces) in [(true, true), (false, true), (true, false)] {
            let sent = Advertisement { solicited, replaces, ..advertisement() };
            let to = if solicited { request.source } else { ipv6::ALL_NODES };
            assert_eq!(parse(&sent.to_bytes(to)), Ok(Message::Advertisement(sent)));
        }
    }

    #[test]
    fn messages_agree_with_smoltcp() {
        use smoltcp::wire::{
            Icmpv6Packet, Icmpv6Repr, Ipv6Packet, NdiscNeighborFlags, NdiscRepr, RawHardwareAddress,
        };
        let read = |bytes: &[u8]| {
            let ip = Ipv6Packet::new_checked(bytes).unwrap();
            let icmp = Icmpv6Packet::new_checked(ip.payload()).unwrap();
            let checks = smoltcp::phy::ChecksumCapabilities::default();
            match Icmpv6Repr::parse(&ip.src_addr(), &ip.dst_addr(), &icmp, &checks) {
                Ok(Icmpv6Repr::Ndisc(ndisc)) => (ip.hop_limit(), format!("{ndisc:?}")),
                other => panic!("{other:?}"),
            }
        };
        let lladdr = Some(RawHardwareAddress::from_bytes(&MAC.0));
        let target_addr = address("fd77::64");
        let expected = NdiscRepr::NeighborSolicit { target_addr, lladdr };
        let group = ipv6::solicited_node(target_addr.into());
        assert_eq!(read(&solicitation().to_bytes(group)), (255, format!("{expected:?}")));
        let flags = NdiscNeighborFlags::SOLICITED | NdiscNeighborFlags::OVERRIDE;
        let expected = NdiscRepr::NeighborAdvert { flags, target_addr, lladdr };
        let bytes = advertisement().to_bytes(address("fd77::9"));
        assert_eq!(read(&bytes), (255, format!("{expected:?}")));
    }

    #[test]
    fn rfc_4861_section_7_1_checks_are_enforced() {
        let request = solicitation();
        let group = ipv6::solicited_node(request.target.into());
        let valid = request.to_bytes(group);
        for (at, value, expected) in [
            (7, 254, Malformed::HopLimit),
            (40, 133, Malformed::Protocol),
            (41, 1, Malformed::Protocol),
            (48, 0xff, Malformed::Address),
            (65, 0, Malformed::Option),
            (65, 2, Malformed::Option),
        ] {
            assert_eq!(parse(&with_byte(&valid, at, value)), Err(expected), "byte {at} = {value}");
        }
        let mut bytes = valid;
        bytes[50] ^= 1;
        assert_eq!(parse(&bytes), Err(Malformed::Checksum));
        let probe = Solicitation { source: Ipv6Addr::UNSPECIFIED, ..request };
        assert_eq!(
            parse(&probe.to_bytes(group)),
            Err(Malformed::Address),
            "a probe must not contain a MAC address"
        );
        let without_option = |bytes: &[u8]| {
            let mut bytes = bytes[..PACKET_LEN - OPTION_LEN].to_vec();
            bytes[5] -= OPTION_LEN as u8;
            icmpv6::finish(&mut bytes, ipv6::HEADER_LEN);
            bytes
        };
        let bare = Solicitation { source_mac: None, ..probe };
        assert_eq!(parse(&without_option(&probe.to_bytes(group))), Ok(Message::Solicitation(bare)));
        let unicast_probe = without_option(&probe.to_bytes(request.target));
        assert_eq!(
            parse(&unicast_probe),
            Err(Malformed::Address),
            "a probe must be sent to the solicited-node group"
        );
        let multicast = advertisement().to_bytes(ipv6::ALL_NODES);
        assert_eq!(
            parse(&multicast),
            Err(Malformed::Address),
            "a solicited advertisement must not be multicast"
        );
    }

    proptest! {
        #[test]
        fn arbitrary_messages_never_panic(
            mut bytes in prop::collection::vec(any::<u8>(), 4..80), is_solicitation: bool
        ) {
            bytes[..2].copy_from_slice(&[if is_solicitation { 135 } else { 136 }, 0]);
            let header = ipv6_header(["fd77::9", "fd77::64"], ipv6::PROTOCOL_ICMPV6, HOP_LIMIT);
            let mut packet = [&header.to_bytes(bytes.len() as u16)[..], &bytes].concat();
            icmpv6::finish(&mut packet, ipv6::HEADER_LEN);
            let _ = parse(&packet);
        }
    }
}
