//! Forwarded connections: what leaves of one is what came in, with other ends.
//!
//! A client's SYN that leaves for a server says which client is at which port of ours. From then on each packet
//! to either end must have come from the other one. Addresses, ports and checksums differ, the packet has one hop
//! less to go, and a SYN may name smaller segments. Nothing else changes, and a broken packet stays broken.
//!
//! The nodes add three things: bare ACKs that ask an end whether it is there, RSTs, and the PROXY header before the
//! client's first byte. For that one the numbers of a SYN are lower, and some acknowledgments are raised.
//!
//! Until an end closes or resets it, a connection keeps its server, and nobody else gets its port.
//!
//! Some clients are relayed instead. For these the rules for all connections hold.

use std::collections::{BTreeMap, BTreeSet};

use super::raw::{Ends, Raw};
use super::segment::{Segment, flags};
use crate::plan::is_vip;

/// The sequence number of a probe for an end whose numbers a node does not know.
const MADE_UP: u32 = 0x8000_5a5a;

/// A forwarded connection.
#[derive(Clone, Debug)]
struct Pair {
    /// Our port, and the server.
    server: Ends,
    /// The number of the client's first byte.
    first: u32,
    /// The PROXY header that the server receives first.
    header: String,
    /// The client has heard of the server.
    answered: bool,
    /// The client has answered the server, too.
    established: bool,
    /// A FIN or a RST has come from an end, or left for one.
    ending: bool,
}

impl Pair {
    fn is_alive(&self) -> bool {
        self.established && !self.ending
    }
}

/// All forwarded connections that the wires have seen.
#[derive(Clone, Debug)]
pub struct Forwarded {
    /// What the LAN carries.
    mtu: u16,
    /// Servers get a PROXY header.
    introduced: bool,
    /// What has come to the nodes: between whom, and its content.
    heard: BTreeSet<(Ends, u64)>,
    /// SYNs of clients, by content and number.
    asked: BTreeMap<(u64, u32), Ends>,
    /// By the client and what it has come to.
    pairs: BTreeMap<Ends, Pair>,
    /// These, by our port and the server.
    clients: BTreeMap<Ends, Ends>,
}

impl Forwarded {
    /// Nothing so far, on a LAN with this MTU. `introduced`: servers get a PROXY header of version 1.
    #[must_use]
    pub fn new(mtu: u16, introduced: bool) -> Forwarded {
        Forwarded {
            mtu,
            introduced,
            heard: BTreeSet::new(),
            asked: BTreeMap::new(),
            pairs: BTreeMap::new(),
            clients: BTreeMap::new(),
        }
    }

    fn largest(&self, packet: &Raw<'_>) -> u16 {
        self.mtu - packet.ip.len() as u16 - 20
    }

    /// The PROXY header for a client.
    fn header(&self, (client, vip): &Ends) -> String {
        if !self.introduced {
            return String::new();
        }
        let version = if client.0.is_ipv4() { 4 } else { 6 };
        format!("PROXY TCP{version} {} {} {} {}\r\n", client.0, vip.0, client.1, vip.1)
    }

    /// Whether a segment that came to a node is of a forwarded connection.
    #[must_use]
    pub fn has(&self, segment: &Segment) -> bool {
        let (source, destination) = (segment.source, segment.destination);
        self.pairs.contains_key(&(source, destination))
            || self.clients.contains_key(&(destination, source))
    }

    /// A node's card has taken a frame in.
    pub fn heard(&mut self, frame: &[u8]) {
        let Some(packet) = Raw::read(frame) else { return };
        let (from, to) = packet.ends;
        let (hops, ack, largest) =
            (packet.hops().wrapping_sub(1), packet.ack(), self.largest(&packet));
        let content = packet.content(hops, ack, largest);
        self.heard.insert((packet.ends, content));
        self.note_end(&packet, (to, from));
        if packet.opens() && packet.sound {
            self.asked.insert((content, packet.seq()), packet.ends);
            let first = packet.seq().wrapping_add(1);
            if self.pairs.get(&packet.ends).is_some_and(|pair| pair.first != first) {
                self.forget(&packet.ends);
            }
        }
        // The client does not know of the PROXY header that its server has not got.
        let pair = self.clients.get(&(to, from)).and_then(|client| self.pairs.get(client));
        if let Some(pair) = pair
            && (1..=pair.header.len() as u32).contains(&pair.first.wrapping_sub(ack))
        {
            self.heard.insert((packet.ends, packet.content(hops, pair.first, largest)));
        }
    }

    /// Notes a FIN or a RST between our port and an end.
    fn note_end(&mut self, packet: &Raw<'_>, (ours, theirs): Ends) {
        let client = self.clients.get(&(ours, theirs)).copied().unwrap_or((theirs, ours));
        if let Some(pair) = self.pairs.get_mut(&client) {
            pair.ending |= packet.has(flags::FIN | flags::RST);
        }
    }

    fn forget(&mut self, client: &Ends) {
        if let Some(pair) = self.pairs.remove(client) {
            self.clients.remove(&pair.server);
        }
    }

    /// A frame leaves a node. Says whether it is of a forwarded connection.
    ///
    /// # Errors
    /// It is, and is not what came in.
    pub fn sent(&mut self, frame: &[u8]) -> Result<bool, String> {
        let Some(packet) = Raw::read(frame).filter(|packet| is_vip(packet.ends.0.0)) else {
            return Ok(false);
        };
        let content = packet.content(packet.hops(), packet.ack(), u16::MAX);
        if packet.opens() {
            return self.has_opened(&packet, content);
        }
        self.note_end(&packet, packet.ends);
        let (from, to) = packet.ends;
        if let Some(client) = self.clients.get(&packet.ends) {
            let introduces = self.pairs.get(client).is_some_and(|pair| {
                let header = pair.header.as_bytes();
                let seq = pair.first.wrapping_sub(header.len() as u32);
                packet.sound && (packet.seq(), packet.payload()) == (seq, header)
            });
            let came = self.heard.contains(&(*client, content));
            if let Some(pair) = self.pairs.get_mut(client) {
                pair.established |= came && pair.answered;
            }
            return if came || introduces || packet.is_own() {
                Ok(true)
            } else {
                Err("a server gets what its client has not sent".to_owned())
            };
        }
        let Some(pair) = self.pairs.get_mut(&(to, from)) else {
            // The SYN has died with its node. The next one probes the client without knowing the backend's numbers.
            return Ok(packet.is_own() && [MADE_UP, MADE_UP - 1].contains(&packet.seq()));
        };
        let (ours, server) = pair.server;
        if self.heard.contains(&((server, ours), content)) {
            pair.answered = true;
        } else if !packet.is_own() {
            // A handshake that was reset starts again when the client repeats its SYN.
            let starts_again = pair.ending && !pair.established && packet.has(flags::SYN);
            if pair.answered && !starts_again {
                return Err("a client gets what its server has not sent".to_owned());
            }
            // It is relayed after all.
            self.forget(&(to, from));
            return Ok(false);
        }
        Ok(true)
    }

    /// Whether a SYN for a server is one of a client: if not, it is a relay's.
    fn has_opened(&mut self, packet: &Raw<'_>, content: u64) -> Result<bool, String> {
        let asked = self.asked.range((content, 0)..=(content, u32::MAX));
        let found = asked.map(|((_, seq), client)| (*seq, *client)).find(|(seq, client)| {
            // A late copy comes when the server knows the header.
            let before = seq.wrapping_sub(packet.seq()) as usize;
            before == 0 || before == self.header(client).len()
        });
        let first = found.map(|(seq, _)| seq.wrapping_add(1));
        let known = self.clients.get(&packet.ends).copied();
        if let Some(client) = known {
            if self.pairs.get(&client).map(|pair| pair.first) == first {
                return Ok(true);
            }
            if self.pairs.get(&client).is_some_and(Pair::is_alive) {
                return Err("the port of a forwarded connection is given to another one".to_owned());
            }
            self.forget(&client);
        }
        let Some((seq, client)) = found else { return Ok(false) };
        if self.pairs.get(&client).is_some_and(Pair::is_alive) {
            return Err("a forwarded connection reaches another server, or port".to_owned());
        }
        self.forget(&client);
        let header = self.header(&client);
        let first = seq.wrapping_add(1);
        let pair = Pair {
            server: packet.ends,
            first,
            header,
            answered: false,
            established: false,
            ending: false,
        };
        self.clients.insert(packet.ends, client);
        self.pairs.insert(client, pair);
        Ok(true)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::check::segment::End;
    use crate::plan::Version;
    use crate::wire::{LINK_HEADER, TCP, fix_tcp, sum};

    pub const CLIENT: End = (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)), 40_000);
    const SERVER: End = (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9)), 8443);

    pub fn vip(port: u16) -> End {
        (Version::V4.vip(), port)
    }

    pub fn frame(
        (from, to): Ends,
        hops: u8,
        (seq, ack, flags): (u32, u32, u8),
        options: &[u8],
        data: &[u8],
    ) -> Vec<u8> {
        let mut frame = vec![0; LINK_HEADER + 40];
        frame[12] = 8;
        frame[LINK_HEADER] = 0x45;
        let len = 40 + options.len() + data.len();
        frame[16..18].copy_from_slice(&(len as u16).to_be_bytes());
        frame[22..24].copy_from_slice(&[hops, TCP]);
        for (at, (address, port)) in [from, to].into_iter().enumerate() {
            let IpAddr::V4(address) = address else { unreachable!() };
            frame[26 + 4 * at..][..4].copy_from_slice(&address.octets());
            frame[34 + 2 * at..][..2].copy_from_slice(&port.to_be_bytes());
        }
        frame[38..42].copy_from_slice(&seq.to_be_bytes());
        frame[42..46].copy_from_slice(&ack.to_be_bytes());
        frame[46..48].copy_from_slice(&[(5 + options.len() as u8 / 4) << 4, flags]);
        frame[49] = 99;
        frame.extend([options, data].concat());
        let header = !sum(&frame[14..34]);
        frame[24..26].copy_from_slice(&header.to_be_bytes());
        fix_tcp(&mut frame);
        frame
    }

    /// A client that has been forwarded from our port 50000, and its server has answered.
    fn opened(introduced: bool) -> (Forwarded, u32) {
        let mut rule = Forwarded::new(1500, introduced);
        let before = rule.header(&(CLIENT, vip(443))).len() as u32;
        let mss = |mss: u16| [&[2, 4][..], &mss.to_be_bytes()].concat();
        let (syn, answer) = ((1000, 0, flags::SYN), flags::SYN | flags::ACK);
        rule.heard(&frame((CLIENT, vip(443)), 60, syn, &mss(8960), b""));
        let syn = (1000 - before, 0, flags::SYN);
        assert_eq!(rule.sent(&frame((vip(50_000), SERVER), 64, syn, &mss(1460), b"")), Ok(true));
        let fields = (7000, 1001 - before, answer);
        rule.heard(&frame((SERVER, vip(50_000)), 64, fields, &mss(1400), b""));
        let fields = (7000, 1001, answer);
        assert_eq!(rule.sent(&frame((vip(443), CLIENT), 63, fields, &mss(1400), b"")), Ok(true));
        (rule, before)
    }

    #[test]
    fn a_packet_passes_with_other_ends_and_nothing_else() {
        let (mut rule, _) = opened(false);
        let (fields, none) = ((1001, 7001, flags::ACK), &[][..]);
        rule.heard(&frame((CLIENT, vip(443)), 60, fields, none, b"hello"));
        let ends = (vip(50_000), SERVER);
        let right = frame(ends, 59, fields, none, b"hello");
        assert_eq!(rule.sent(&right), Ok(true));
        let mut broken = right.clone();
        broken[50] ^= 1;
        let wrong = [
            broken,
            frame(ends, 60, fields, none, b"hello"),
            frame(ends, 59, fields, none, b"hallo"),
            frame(ends, 59, (1002, 7001, flags::ACK), none, b"hello"),
            frame(ends, 59, fields, &[1, 1, 1, 0], b"hello"),
            frame((vip(443), CLIENT), 59, fields, none, b"hello"),
        ];
        for packet in wrong {
            assert!(rule.sent(&packet).is_err(), "{packet:?}");
        }
    }

    #[test]
    fn a_connection_keeps_its_server_and_its_port_until_it_ends() {
        let (mut rule, _) = opened(false);
        let fields = (1001, 7001, flags::ACK);
        rule.heard(&frame((CLIENT, vip(443)), 60, fields, &[], b""));
        assert_eq!(rule.sent(&frame((vip(50_000), SERVER), 59, fields, &[], b"")), Ok(true));
        let syn = |ends, seq| frame(ends, 64, (seq, 0, flags::SYN), &[], b"");
        rule.heard(&syn((CLIENT, vip(443)), 1000));
        rule.heard(&syn(((CLIENT.0, 1), vip(443)), 5));
        let syns = [syn((vip(50_000), (SERVER.0, 1)), 1000), syn((vip(50_000), SERVER), 5)];
        assert!(syns.iter().all(|syn| rule.sent(syn).is_err()));
        rule.heard(&frame((CLIENT, vip(443)), 60, (1001, 0, flags::RST), &[], b""));
        assert!(syns.iter().all(|syn| rule.sent(syn) == Ok(true)));
    }

    #[test]
    fn a_broken_packet_stays_broken() {
        let (mut rule, _) = opened(false);
        let fields = (1001, 7001, flags::ACK);
        let mut came = frame((CLIENT, vip(443)), 60, fields, &[], b"hello");
        let mut left = frame((vip(50_000), SERVER), 59, fields, &[], b"hello");
        let at = came.len() - 1;
        (came[at], left[at]) = (b'a', b'a');
        rule.heard(&came);
        assert_eq!(rule.sent(&left), Ok(true));
        fix_tcp(&mut left);
        assert!(rule.sent(&left).is_err());
    }

    #[test]
    fn a_server_hears_of_its_client_before_the_first_byte() {
        let (mut rule, before) = opened(true);
        let header = rule.header(&(CLIENT, vip(443)));
        let introduces = |text: &str| {
            let fields = (1001 - before, 7001, flags::ACK);
            frame((vip(50_000), SERVER), 64, fields, &[], text.as_bytes())
        };
        assert_eq!(rule.sent(&introduces(&header)), Ok(true));
        assert!(rule.sent(&introduces(&header.replace("40000", "40001"))).is_err());
    }

    #[test]
    fn who_has_heard_of_no_server_may_be_relayed() {
        let mut rule = Forwarded::new(1500, false);
        let syn = (1000, 0, flags::SYN);
        rule.heard(&frame((CLIENT, vip(443)), 60, syn, &[], b""));
        assert_eq!(rule.sent(&frame((vip(50_000), SERVER), 64, syn, &[], b"")), Ok(true));
        let own = (5, 1001, flags::SYN | flags::ACK);
        assert_eq!(rule.sent(&frame((vip(443), CLIENT), 64, own, &[], b"")), Ok(false));
        assert_eq!(rule.sent(&frame((vip(50_001), SERVER), 64, (9, 0, 2), &[], b"")), Ok(false));
    }
}
