//! Reads the endpoints of any frame, including those that the node would drop as malformed.

use engine::addr::{Addr, Endpoint, Flow};
use engine::wire::{ethernet, ipv4, ipv6};

use super::Direction;

/// The offset of the flags in a TCP header, and the flag SYN.
const TCP_FLAGS_AT: usize = 13;
const SYN: u8 = 0x02;

/// Returns the flow of the IP packet in a frame, as seen by the node.
pub(super) fn flow_of(direction: Direction, frame: &[u8]) -> Option<Flow> {
    Some(Packet::parse(frame)?.flow(direction))
}

pub(crate) fn flow_of_sent_syn(frame: &[u8]) -> Option<Flow> {
    let packet = Packet::parse(frame).filter(|packet| packet.protocol == ipv4::PROTOCOL_TCP)?;
    (packet.payload.get(TCP_FLAGS_AT)? & SYN != 0).then(|| packet.flow(Direction::Sent))
}

struct Packet<'a> {
    /// The source and the destination.
    addresses: [Addr; 2],
    /// This is 0 for a fragment other than the first.
    protocol: u8,
    payload: &'a [u8],
}

impl Packet<'_> {
    /// Skips a VLAN tag if there is one.
    fn parse(frame: &[u8]) -> Option<Packet<'_>> {
        let (header, mut packet) = frame.split_at_checked(ethernet::HEADER_LEN)?;
        let mut ethertype = [header[12], header[13]];
        if ethertype == [0x81, 0x00] {
            let (tag, rest) = packet.split_first_chunk::<4>()?;
            (ethertype, packet) = ([tag[2], tag[3]], rest);
        }

        match u16::from_be_bytes(ethertype) {
            ethernet::ETHERTYPE_IPV4 => {
                let header = packet.first_chunk::<{ ipv4::HEADER_LEN }>()?;
                let [.., a, b, c, d, e, f, g, h] = *header;
                let is_first = (u16::from_be_bytes([header[6], header[7]]) & 0x1fff) == 0;
                Some(Packet {
                    addresses: [[a, b, c, d], [e, f, g, h]].map(Addr::from_ipv4_octets),
                    protocol: if is_first { header[9] } else { 0 },
                    payload: packet.get(usize::from(header[0] & 0xf) * 4..).unwrap_or_default(),
                })
            }
            ethernet::ETHERTYPE_IPV6 => {
                let (header, payload) = packet.split_first_chunk::<{ ipv6::HEADER_LEN }>()?;
                let addresses = [*header[8..].first_chunk()?, *header[24..].first_chunk()?];
                Some(Packet {
                    addresses: addresses.map(Addr::from_octets),
                    protocol: header[6],
                    payload,
                })
            }
            _ => None,
        }
    }

    fn flow(&self, direction: Direction) -> Flow {
        let ports = match (self.protocol, self.payload.first_chunk()) {
            (ipv4::PROTOCOL_TCP | ipv4::PROTOCOL_UDP, Some(&[a, b, c, d])) => [[a, b], [c, d]],
            _ => [[0; 2]; 2],
        };
        let [source, destination] =
            [0, 1].map(|end| Endpoint::new(self.addresses[end], u16::from_be_bytes(ports[end])));
        match direction {
            Direction::Sent => Flow { local: source, remote: destination },
            _ => Flow { local: destination, remote: source },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the start of a SYN with `options` 32-bit words of IP options.
    fn syn(source: Endpoint, destination: Endpoint, options: u8) -> Vec<u8> {
        let mut frame = vec![0; 12];
        let is_ipv4 = source.addr.is_ipv4();
        let address = |addr: Addr| addr.octets()[if is_ipv4 { 12 } else { 0 }..].to_vec();
        let mut header = if is_ipv4 { vec![0; 12] } else { vec![0; 8] };
        if is_ipv4 {
            (header[0], header[9]) = (0x45 + options, ipv4::PROTOCOL_TCP);
        } else {
            (header[0], header[6]) = (0x60, ipv6::PROTOCOL_TCP);
        }
        frame.extend(if is_ipv4 { [0x08, 0x00] } else { [0x86, 0xdd] });
        frame.extend([header, address(source.addr), address(destination.addr)].concat());
        frame.extend(vec![0; usize::from(options) * 4]);
        frame.extend([source.port.to_be_bytes(), destination.port.to_be_bytes()].concat());
        frame.extend([0, 0, 0, 0, 0, 0, 0, 0, 0x50, SYN]);
        frame
    }

    #[test]
    fn both_directions_have_the_same_flow() {
        for (vip, client, options) in [
            ("10.77.0.100", "10.77.0.9", 0),
            ("10.77.0.100", "10.77.0.9", 3),
            ("fd77::100", "fd77::9", 0),
        ] {
            let local = Endpoint::new(vip.parse::<Addr>().unwrap(), 80);
            let remote = Endpoint::new(client.parse::<Addr>().unwrap(), 4000);
            let flow = Some(Flow { local, remote });
            assert_eq!(flow_of(Direction::Received, &syn(remote, local, options)), flow);

            let sent = syn(local, remote, options);
            let mut tagged = [&sent[..12], &[0x81, 0, 0, 7], &sent[12..]].concat();
            assert_eq!([flow_of_sent_syn(&sent), flow_of_sent_syn(&tagged)], [flow; 2]);
            *tagged.last_mut().unwrap() = 0x10;
            assert_eq!(
                [flow_of(Direction::Sent, &tagged), flow_of_sent_syn(&tagged)],
                [flow, None]
            );
            assert!((0..sent.len()).all(|len| flow_of_sent_syn(&sent[..len]).is_none()));
        }
    }
}
