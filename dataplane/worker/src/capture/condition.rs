//! Capture filters that match frames by address and port.
//!
//! Most frames on a busy node do not match, so a [`Selection`] first applies a bitmask prefilter to the addresses and
//! ports. Port ranges and `Not` cannot be expressed as bitmasks and always pass the prefilter.

use std::ops::RangeInclusive;

use engine::addr::Addr;
use engine::wire::{ethernet, ipv4, ipv6};

use super::Direction;

/// A condition on the endpoints of a packet. Non-IP frames never match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Not(Box<Condition>),
    Network(Side, Network),
    /// Matches if the port on the given side is in the range. ICMP and non-first fragments have port 0.
    Ports(Side, RangeInclusive<u16>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The node's endpoint: the destination of received packets and the source of sent packets.
    Local,
    Remote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: Addr,
    /// The bits of the 128-bit address that must match.
    mask: u128,
}

/// The source and destination endpoints of a packet, in that order.
type Endpoints = [(Addr, u16); 2];

impl Network {
    #[must_use]
    pub fn new(address: Addr, prefix_len: u8) -> Network {
        let ignored =
            (if address.is_ipv4() { 32u32 } else { 128 }).saturating_sub(prefix_len.into());
        Network { address, mask: u128::MAX.checked_shl(ignored).unwrap_or(0) }
    }

    fn contains(&self, address: Addr) -> bool {
        let [ours, theirs] = [self.address, address].map(|addr| u128::from_be_bytes(addr.octets()));
        (ours ^ theirs) & self.mask == 0 && self.address.is_same_version(&address)
    }
}

impl Condition {
    fn matches(&self, direction: Direction, endpoints: &Endpoints) -> bool {
        match self {
            Condition::All(parts) => parts.iter().all(|part| part.matches(direction, endpoints)),
            Condition::Any(parts) => parts.iter().any(|part| part.matches(direction, endpoints)),
            Condition::Not(part) => !part.matches(direction, endpoints),
            Condition::Network(side, network) => {
                network.contains(endpoints[side.index(direction)].0)
            }
            Condition::Ports(side, ports) => ports.contains(&endpoints[side.index(direction)].1),
        }
    }
}

impl Side {
    /// Returns 0 if this side is the source of a packet in `direction`, or 1 if it is the destination.
    fn index(self, direction: Direction) -> usize {
        usize::from((self == Side::Local) != (direction == Direction::Sent))
    }
}

/// A bit pattern for the source address, destination address and ports of a packet. IPv4 addresses occupy the low bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pattern {
    mask: [u128; 3],
    value: [u128; 3],
}

/// Maximum number of alternative patterns that a packet is compared with.
const MAX_PATTERNS: usize = 8;

impl Pattern {
    /// Returns patterns such that every packet of this IP version that meets `condition` matches at least one.
    fn of(condition: &Condition, direction: Direction, ipv4: bool) -> Vec<Pattern> {
        let of = |part| Pattern::of(part, direction, ipv4);
        let one = |word: usize, mask, value: u128| {
            let mut pattern = Pattern::default();
            (pattern.mask[word], pattern.value[word]) = (mask, value & mask);
            vec![pattern]
        };
        match condition {
            Condition::All(parts) => {
                parts.iter().map(of).fold(vec![Pattern::default()], |all, part| {
                    // Omitting a part is safe, because it only makes the prefilter less selective.
                    if all.len() * part.len() > MAX_PATTERNS {
                        return all;
                    }
                    all.iter().flat_map(|a| part.iter().map(|b| a.and(b))).collect()
                })
            }
            Condition::Any(parts) => {
                let all: Vec<_> = parts.iter().flat_map(of).collect();
                if all.len() > MAX_PATTERNS { vec![Pattern::default()] } else { all }
            }
            Condition::Network(_, network) if network.address.is_ipv4() != ipv4 => Vec::new(),
            Condition::Network(side, Network { address, mask }) => {
                one(side.index(direction), *mask, u128::from_be_bytes(address.octets()))
            }
            Condition::Ports(side, ports) if ports.start() == ports.end() => {
                let shift = if side.index(direction) == 0 { 16 } else { 0 };
                one(2, 0xffff << shift, u128::from(*ports.start()) << shift)
            }
            Condition::Not(_) | Condition::Ports(..) => vec![Pattern::default()],
        }
    }

    /// Combines two patterns. If they conflict, no packet meets both conditions, so the result is irrelevant.
    fn and(&self, other: &Pattern) -> Pattern {
        let both = |a: [u128; 3], b: [u128; 3]| [a[0] | b[0], a[1] | b[1], a[2] | b[2]];
        Pattern { mask: both(self.mask, other.mask), value: both(self.value, other.value) }
    }

    /// Converts the pattern to wire layout. For IPv4 it fits in one word, so most packets need one comparison.
    fn to_wire_layout(self, ipv4: bool) -> Pattern {
        let words = |[source, destination, ports]: [u128; 3]| {
            let short = |word: u128| u128::from(word as u32);
            if ipv4 {
                let all = short(source) << 64 | short(destination) << 32 | ports;
                [all.to_be(), 0, 0]
            } else {
                [source.to_be(), destination.to_be(), u128::from((ports as u32).to_be())]
            }
        };
        Pattern { mask: words(self.mask), value: words(self.value) }
    }

    /// Returns whether an IPv4 packet matches. `word` holds the 16 bytes that end with its addresses and ports.
    fn matches_ipv4(&self, word: u128) -> bool {
        (word ^ self.value[0]) & self.mask[0] == 0
    }

    fn matches_ipv6(&self, words: [u128; 3]) -> bool {
        let differs = |word: usize| (words[word] ^ self.value[word]) & self.mask[word];
        differs(0) | differs(1) | differs(2) == 0
    }
}

/// A compiled condition that is evaluated for each frame.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    condition: Option<Condition>,
    received: Prefilter,
    sent: Prefilter,
}

/// The bitmask prefilter for one direction.
#[derive(Clone, Debug)]
struct Prefilter {
    ipv4: Vec<Pattern>,
    ipv6: Vec<Pattern>,
}

impl Prefilter {
    fn new(condition: Option<&Condition>, direction: Direction) -> Prefilter {
        let pattern = |ipv4| {
            let found = condition.map(|condition| Pattern::of(condition, direction, ipv4));
            let found = found.unwrap_or_else(|| vec![Pattern::default()]);
            found.into_iter().map(|pattern| pattern.to_wire_layout(ipv4)).collect()
        };
        Prefilter { ipv4: pattern(true), ipv6: pattern(false) }
    }

    /// Returns `false` if the frame cannot meet the condition. Without IP options, the addresses and ports are at frame
    /// offsets 26, 30 and 34 for IPv4, and at 22, 38 and 54 for IPv6.
    #[inline(always)]
    fn allows(&self, frame: &[u8]) -> bool {
        let word = |at: usize| {
            let word = frame.get(at..).and_then(<[u8]>::first_chunk);
            word.map_or(0, |word| u128::from_ne_bytes(*word))
        };
        match frame {
            [_, _, _, _, _, _, _, _, _, _, _, _, 0x08, 0x00, 0x45, ..] if frame.len() >= 38 => {
                let word = word(22);
                self.ipv4.iter().any(|pattern| pattern.matches_ipv4(word))
            }
            [_, _, _, _, _, _, _, _, _, _, _, _, 0x86, 0xdd, ..] if frame.len() >= 58 => {
                let ports = frame[54..].first_chunk().map_or(0, |word| u32::from_ne_bytes(*word));
                let words = [word(22), word(38), ports.into()];
                self.ipv6.iter().any(|pattern| pattern.matches_ipv6(words))
            }
            _ => true,
        }
    }
}

impl Selection {
    pub fn new(condition: Option<Condition>) -> Selection {
        let prefilter = |direction| Prefilter::new(condition.as_ref(), direction);
        let (received, sent) = (prefilter(Direction::Received), prefilter(Direction::Sent));
        Selection { condition, received, sent }
    }

    /// Returns whether a frame in the given direction meets the condition.
    #[inline]
    pub fn selects(&self, direction: Direction, frame: &[u8]) -> bool {
        let prefilter = if direction == Direction::Sent { &self.sent } else { &self.received };
        prefilter.allows(frame) && self.matches(direction, frame)
    }

    fn matches(&self, direction: Direction, frame: &[u8]) -> bool {
        let Some(condition) = &self.condition else { return true };
        parse_endpoints(frame).is_some_and(|endpoints| condition.matches(direction, &endpoints))
    }
}

/// Returns the endpoints of the IP packet in a frame, skipping a VLAN tag if there is one.
fn parse_endpoints(frame: &[u8]) -> Option<Endpoints> {
    let (header, mut packet) = frame.split_at_checked(ethernet::HEADER_LEN)?;
    let mut ethertype = [header[12], header[13]];
    if ethertype == [0x81, 0x00] {
        let (tag, rest) = packet.split_first_chunk::<4>()?;
        (ethertype, packet) = ([tag[2], tag[3]], rest);
    }
    let (addresses, protocol, ports): ([Addr; 2], u8, usize) = match u16::from_be_bytes(ethertype) {
        ethernet::ETHERTYPE_IPV4 => {
            let header = packet.first_chunk::<{ ipv4::HEADER_LEN }>()?;
            let [.., a, b, c, d, e, f, g, h] = *header;
            let first = (u16::from_be_bytes([header[6], header[7]]) & 0x1fff) == 0;
            let protocol = if first { header[9] } else { 0 };
            let pair = [[a, b, c, d], [e, f, g, h]].map(Addr::from_ipv4_octets);
            (pair, protocol, usize::from(header[0] & 0xf) * 4)
        }
        ethernet::ETHERTYPE_IPV6 => {
            let header = packet.first_chunk::<{ ipv6::HEADER_LEN }>()?;
            let (source, destination) = (header[8..].first_chunk()?, header[24..].first_chunk()?);
            ([*source, *destination].map(Addr::from_octets), header[6], ipv6::HEADER_LEN)
        }
        _ => return None,
    };
    let ports = match (protocol, packet.get(ports..).and_then(<[u8]>::first_chunk)) {
        (ipv4::PROTOCOL_TCP | ipv4::PROTOCOL_UDP, Some([a, b, c, d])) => [[*a, *b], [*c, *d]],
        _ => [[0; 2]; 2],
    };
    let [source, destination] = ports.map(u16::from_be_bytes);
    Some([(addresses[0], source), (addresses[1], destination)])
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: Addr = Addr::from_ipv4_octets([10, 77, 0, 9]);
    const VIP: Addr = Addr::from_ipv4_octets([10, 77, 0, 100]);

    /// Builds the start of a TCP frame with `options` 32-bit words of IP options.
    fn frame(source: (Addr, u16), destination: (Addr, u16), options: u8) -> Vec<u8> {
        let mut frame = vec![0; 12];
        let is_ipv4 = source.0.is_ipv4();
        let address = |addr: Addr| addr.octets()[if is_ipv4 { 12 } else { 0 }..].to_vec();
        let mut header = if is_ipv4 { vec![0; 12] } else { vec![0; 8] };
        if is_ipv4 {
            (header[0], header[9]) = (0x45 + options, ipv4::PROTOCOL_TCP);
        } else {
            (header[0], header[6]) = (0x60, ipv6::PROTOCOL_TCP);
        }
        frame.extend(if is_ipv4 { [0x08, 0x00] } else { [0x86, 0xdd] });
        frame.extend([header, address(source.0), address(destination.0)].concat());
        frame.extend(vec![0; usize::from(options) * 4]);
        frame.extend([source.1.to_be_bytes(), destination.1.to_be_bytes()].concat());
        frame.extend([0; 16]);
        frame
    }

    fn selects(condition: &Condition, direction: Direction, frame: &[u8]) -> bool {
        Selection::new(Some(condition.clone())).selects(direction, frame)
    }

    #[test]
    fn filter_matches_both_directions_of_a_connection() {
        let request = frame((CLIENT, 4000), (VIP, 80), 0);
        let response = frame((VIP, 80), (CLIENT, 4000), 0);
        let local = Condition::Ports(Side::Local, 80..=80);
        let remote = Condition::Network(Side::Remote, Network::new(CLIENT, 32));
        for condition in [&local, &remote, &Condition::All(vec![local.clone(), remote.clone()])] {
            assert!(selects(condition, Direction::Received, &request));
            assert!(selects(condition, Direction::Sent, &response));
            assert!(!selects(condition, Direction::Sent, &request));
            assert!(!selects(condition, Direction::Received, &response));
        }
    }

    /// The prefilter is only an optimization and must never change the result.
    #[test]
    fn prefilter_agrees_with_the_condition() {
        let v6: Addr = "fd77::9".parse().unwrap();
        let endpoints = [(CLIENT, 80), (CLIENT, 4000), (VIP, 80), (VIP, 443)];
        let mut frames: Vec<_> = endpoints
            .iter()
            .flat_map(|a| endpoints.iter().map(|b| frame(*a, *b, 0)))
            .chain([
                frame(endpoints[1], endpoints[2], 3),
                frame((v6, 80), (v6, 4000), 0),
                vec![0; 9],
            ])
            .collect();
        frames.push([&frames[0][..12], &[0x81, 0, 0, 7], &frames[0][12..]].concat());
        let tests = [
            Condition::Ports(Side::Local, 80..=80),
            Condition::Network(Side::Local, Network::new(v6, 64)),
            Condition::Ports(Side::Remote, 1024..=u16::MAX),
            Condition::Network(Side::Remote, Network::new(CLIENT, 32)),
            Condition::Network(Side::Local, Network::new(VIP, 25)),
            Condition::Network(Side::Remote, Network::new(v6, 0)),
        ];
        let mut conditions = tests.to_vec();
        conditions.extend(tests.iter().map(|test| Condition::Not(Box::new(test.clone()))));
        for (a, b) in tests.iter().flat_map(|a| tests.iter().map(move |b| (a, b))) {
            conditions.push(Condition::All(vec![a.clone(), b.clone()]));
            conditions.push(Condition::Any(vec![a.clone(), b.clone()]));
        }
        for condition in conditions {
            let selection = Selection::new(Some(condition));
            let mut matched = 0;
            for (direction, frame) in frames
                .iter()
                .flat_map(|frame| [Direction::Received, Direction::Sent].map(|dir| (dir, frame)))
            {
                let exact = selection.matches(direction, frame);
                assert_eq!(
                    selection.selects(direction, frame),
                    exact,
                    "{selection:?} {frame:02x?}"
                );
                matched += usize::from(exact);
            }
            assert!(matched < 2 * frames.len(), "{selection:?} matches every frame");
        }
    }

    #[test]
    fn network_has_one_ip_version() {
        let all = Network::new("::".parse().unwrap(), 0);
        assert!(all.contains("fd77::9".parse().unwrap()) && !all.contains(CLIENT));
        let all = Network::new(Addr::UNSPECIFIED_IPV4, 0);
        assert!(!all.contains("fd77::9".parse().unwrap()) && all.contains(CLIENT));
    }
}
