//! Checks forwarded connections: each packet leaves as it arrived, apart from its endpoints.
//!
//! A client's SYN that is forwarded to a backend reveals which local port belongs to that client. From then on, every
//! packet to either endpoint must have come from the other endpoint. Addresses, ports and checksums differ, the TTL is
//! decremented, and the MSS of a SYN may be clamped. Nothing else changes, and a corrupt packet stays corrupt.
//!
//! The nodes add only bare ACKs as liveness probes, RSTs, and the PROXY header before the client's first byte. To make
//! space for that header, they lower the sequence number of the SYN and raise some acknowledgment numbers.
//!
//! A connection keeps its backend and has exclusive use of its port until an endpoint closes or resets it.
//!
//! Some clients are relayed instead, under the general rules, or are [bound late](super::late_bound).

use std::collections::{BTreeMap, BTreeSet};

use super::header::Headers;
use super::raw::{Endpoints, Raw};
use super::segment::{Segment, flags};
use crate::plan::is_service_end;

/// The sequence number that a node uses to probe an endpoint whose real sequence numbers it does not know.
const PROBE_SEQ: u32 = 0x8000_5a5a;

/// A forwarded connection.
#[derive(Clone, Debug)]
struct Pair {
    /// The local and remote endpoints of the backend side.
    backend: Endpoints,
    /// The sequence number of the client's first byte.
    first: u32,
    /// The PROXY header that the backend receives first.
    header: Vec<u8>,
    /// Whether a packet from the backend has been forwarded to the client.
    responded: bool,
    /// Whether the client has responded to the backend in turn.
    established: bool,
    /// Whether a FIN or RST has been seen in either direction.
    closing: bool,
}

impl Pair {
    /// Returns whether a packet is the PROXY header, or a bare ACK at the client's first byte.
    fn is_end_of_handshake(&self, packet: &Raw<'_>) -> bool {
        let payload = packet.payload();
        packet.is_valid
            && !packet.has(flags::FIN)
            && packet.seq().wrapping_add(payload.len() as u32) == self.first
            && (payload.is_empty() || payload == self.header)
    }

    fn is_alive(&self) -> bool {
        self.established && !self.closing
    }
}

/// All forwarded connections observed on the network.
#[derive(Clone, Debug)]
pub struct Forwarded {
    /// The MTU of the service LAN.
    mtu: u16,
    headers: Headers,
    /// The endpoints and content digest of each packet that a node has received.
    received: BTreeSet<(Endpoints, u64)>,
    /// The endpoints of client SYNs, keyed by content digest and sequence number.
    syns: BTreeMap<(u64, u32), Endpoints>,
    /// The connections, keyed by their client-side endpoints.
    pairs: BTreeMap<Endpoints, Pair>,
    /// Maps the backend-side endpoints of each connection to its client-side endpoints.
    clients: BTreeMap<Endpoints, Endpoints>,
}

impl Forwarded {
    /// Creates a checker for a LAN with this MTU.
    #[must_use]
    pub fn new(mtu: u16, headers: Headers) -> Forwarded {
        Forwarded {
            mtu,
            headers,
            received: BTreeSet::new(),
            syns: BTreeMap::new(),
            pairs: BTreeMap::new(),
            clients: BTreeMap::new(),
        }
    }

    fn max_mss(&self, packet: &Raw<'_>) -> u16 {
        self.mtu - packet.ip.len() as u16 - 20
    }

    /// Returns whether a segment that a node received belongs to a forwarded connection.
    ///
    /// A client whose backend has not responded may be relayed instead. The node's own SYN-ACK can even leave the gate
    /// before a SYN that it forwarded earlier.
    #[must_use]
    pub fn matches(&self, segment: &Segment) -> bool {
        let (source, destination) = (segment.source, segment.destination);
        self.pairs.get(&(source, destination)).is_some_and(|pair| pair.responded)
            || self.clients.contains_key(&(destination, source))
    }

    /// Records a frame that a node's NIC received.
    pub fn received(&mut self, frame: &[u8]) {
        let Some(packet) = Raw::read(frame) else { return };
        let (from, to) = packet.endpoints;
        let (hops, ack, max_mss) =
            (packet.hops().wrapping_sub(1), packet.ack(), self.max_mss(&packet));
        let content = packet.content(hops, ack, max_mss);
        self.received.insert((packet.endpoints, content));
        self.record_close(&packet, (to, from));
        if packet.is_syn() && packet.is_valid {
            self.syns.insert((content, packet.seq()), packet.endpoints);
            let first = packet.seq().wrapping_add(1);
            if self.pairs.get(&packet.endpoints).is_some_and(|pair| pair.first != first) {
                self.forget(&packet.endpoints);
            }
        }
        // The client is unaware of the PROXY header, so an ACK that falls short of the header's end is raised.
        let pair = self.clients.get(&(to, from)).and_then(|client| self.pairs.get(client));
        if let Some(pair) = pair
            && (1..=pair.header.len() as u32).contains(&pair.first.wrapping_sub(ack))
        {
            self.received.insert((packet.endpoints, packet.content(hops, pair.first, max_mss)));
        }
    }

    /// Records a FIN or RST between a local port and a remote endpoint.
    fn record_close(&mut self, packet: &Raw<'_>, (local, remote): Endpoints) {
        let client = self.clients.get(&(local, remote)).copied().unwrap_or((remote, local));
        if let Some(pair) = self.pairs.get_mut(&client) {
            pair.closing |= packet.has(flags::FIN | flags::RST);
        }
    }

    fn forget(&mut self, client: &Endpoints) {
        if let Some(pair) = self.pairs.remove(client) {
            self.clients.remove(&pair.backend);
        }
    }

    /// Checks a frame that a node sends. Returns whether it belongs to a forwarded connection.
    ///
    /// # Errors
    /// Fails if the frame belongs to a forwarded connection but matches no received packet.
    pub fn sent(&mut self, frame: &[u8]) -> Result<bool, String> {
        let Some(packet) = Raw::read(frame)
            .filter(|packet| is_service_end(packet.endpoints.0, packet.endpoints.1))
        else {
            return Ok(false);
        };
        let content = packet.content(packet.hops(), packet.ack(), u16::MAX);
        if packet.is_syn() {
            return self.check_syn(&packet, content);
        }
        self.record_close(&packet, packet.endpoints);
        let (from, to) = packet.endpoints;
        if let Some(client) = self.clients.get(&packet.endpoints) {
            let repeats_handshake =
                self.pairs.get(client).is_some_and(|pair| pair.is_end_of_handshake(&packet));
            let was_received = self.received.contains(&(*client, content));
            if let Some(pair) = self.pairs.get_mut(client) {
                pair.established |= was_received && pair.responded;
            }
            return if was_received || repeats_handshake || packet.is_probe_or_reset() {
                Ok(true)
            } else {
                Err("backend received a packet that its client did not send".to_owned())
            };
        }
        let Some(pair) = self.pairs.get_mut(&(to, from)) else {
            // The SYN was lost with its node. The new primary probes the client without knowing the backend's sequence
            // numbers.
            return Ok(
                packet.is_probe_or_reset() && [PROBE_SEQ, PROBE_SEQ - 1].contains(&packet.seq())
            );
        };
        let (local, backend) = pair.backend;
        if self.received.contains(&((backend, local), content)) {
            pair.responded = true;
        } else if !packet.is_probe_or_reset() {
            // A handshake that was reset restarts when the client retransmits its SYN.
            let restarts = pair.closing && !pair.established && packet.has(flags::SYN);
            if pair.responded && !restarts {
                return Err("client received a packet that its backend did not send".to_owned());
            }
            // The connection is being relayed rather than forwarded.
            self.forget(&(to, from));
            return Ok(false);
        }
        Ok(true)
    }

    /// Checks a SYN to a backend. Returns `true` if it was forwarded from a client, and `false` if a relay sent it.
    fn check_syn(&mut self, packet: &Raw<'_>, content: u64) -> Result<bool, String> {
        let (_, (backend, _)) = packet.endpoints;
        let syns = self.syns.range((content, 0)..=(content, u32::MAX));
        let found = syns.map(|((_, seq), client)| (*seq, *client)).find(|(seq, client)| {
            // A late duplicate arrives after the backend has received the header, so it is not shifted.
            let shift = seq.wrapping_sub(packet.seq()) as usize;
            shift == 0 || shift == self.headers.to(backend, client).len()
        });
        let first = found.map(|(seq, _)| seq.wrapping_add(1));
        let known = self.clients.get(&packet.endpoints).copied();
        if let Some(client) = known {
            if self.pairs.get(&client).map(|pair| pair.first) == first {
                return Ok(true);
            }
            if self.pairs.get(&client).is_some_and(Pair::is_alive) {
                return Err("port of an open forwarded connection was reassigned".to_owned());
            }
            self.forget(&client);
        }
        let Some((seq, client)) = found else { return Ok(false) };
        if self.pairs.get(&client).is_some_and(Pair::is_alive) {
            return Err("forwarded connection moved to a different backend or port".to_owned());
        }
        self.forget(&client);
        let header = self.headers.to(backend, &client);
        let first = seq.wrapping_add(1);
        let pair = Pair {
            backend: packet.endpoints,
            first,
            header,
            responded: false,
            established: false,
            closing: false,
        };
        self.clients.insert(packet.endpoints, client);
        self.pairs.insert(client, pair);
        Ok(true)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use engine::settings::ProxyHeader;

    use super::*;
    use crate::check::segment::AddrPort;
    use crate::plan::Version;
    use crate::wire::{LINK_HEADER, TCP, fix_tcp, sum};

    pub const CLIENT: AddrPort = (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)), 40_000);
    pub const BACKEND: AddrPort = (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9)), 8443);

    pub fn vip(port: u16) -> AddrPort {
        (Version::V4.vip(), port)
    }

    pub fn frame(
        (from, to): Endpoints,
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

    /// Sets up a connection that was forwarded from local port 50000 and has received the backend's SYN-ACK.
    fn opened(proxy_header: bool) -> (Forwarded, u32) {
        let version = if proxy_header { ProxyHeader::V1 } else { ProxyHeader::None };
        let mut checker = Forwarded::new(1500, Headers([(BACKEND.0, version)].into()));
        let shift = checker.headers.to(BACKEND.0, &(CLIENT, vip(443))).len() as u32;
        let mss = |mss: u16| [&[2, 4][..], &mss.to_be_bytes()].concat();
        let (syn, response) = ((1000, 0, flags::SYN), flags::SYN | flags::ACK);
        checker.received(&frame((CLIENT, vip(443)), 60, syn, &mss(8960), b""));
        let syn = (1000 - shift, 0, flags::SYN);
        assert_eq!(
            checker.sent(&frame((vip(50_000), BACKEND), 64, syn, &mss(1460), b"")),
            Ok(true)
        );
        let fields = (7000, 1001 - shift, response);
        checker.received(&frame((BACKEND, vip(50_000)), 64, fields, &mss(1400), b""));
        let fields = (7000, 1001, response);
        assert_eq!(checker.sent(&frame((vip(443), CLIENT), 63, fields, &mss(1400), b"")), Ok(true));
        (checker, shift)
    }

    #[test]
    fn forwarding_changes_only_the_endpoints() {
        let (mut checker, _) = opened(false);
        let (fields, none) = ((1001, 7001, flags::ACK), &[][..]);
        checker.received(&frame((CLIENT, vip(443)), 60, fields, none, b"hello"));
        let endpoints = (vip(50_000), BACKEND);
        let valid = frame(endpoints, 59, fields, none, b"hello");
        assert_eq!(checker.sent(&valid), Ok(true));
        let mut corrupt = valid.clone();
        corrupt[50] ^= 1;
        let invalid = [
            corrupt,
            frame(endpoints, 60, fields, none, b"hello"),
            frame(endpoints, 59, fields, none, b"hallo"),
            frame(endpoints, 59, (1002, 7001, flags::ACK), none, b"hello"),
            frame(endpoints, 59, fields, &[1, 1, 1, 0], b"hello"),
            frame((vip(443), CLIENT), 59, fields, none, b"hello"),
        ];
        for packet in invalid {
            assert!(checker.sent(&packet).is_err(), "{packet:?}");
        }
    }

    #[test]
    fn connection_keeps_backend_and_port_until_closed() {
        let (mut checker, _) = opened(false);
        let fields = (1001, 7001, flags::ACK);
        checker.received(&frame((CLIENT, vip(443)), 60, fields, &[], b""));
        assert_eq!(checker.sent(&frame((vip(50_000), BACKEND), 59, fields, &[], b"")), Ok(true));
        let syn = |endpoints, seq| frame(endpoints, 64, (seq, 0, flags::SYN), &[], b"");
        checker.received(&syn((CLIENT, vip(443)), 1000));
        checker.received(&syn(((CLIENT.0, 1), vip(443)), 5));
        let syns = [syn((vip(50_000), (BACKEND.0, 1)), 1000), syn((vip(50_000), BACKEND), 5)];
        assert!(syns.iter().all(|syn| checker.sent(syn).is_err()));
        checker.received(&frame((CLIENT, vip(443)), 60, (1001, 0, flags::RST), &[], b""));
        assert!(syns.iter().all(|syn| checker.sent(syn) == Ok(true)));
    }

    #[test]
    fn corrupt_packet_stays_corrupt() {
        let (mut checker, _) = opened(false);
        let fields = (1001, 7001, flags::ACK);
        let mut incoming = frame((CLIENT, vip(443)), 60, fields, &[], b"hello");
        let mut outgoing = frame((vip(50_000), BACKEND), 59, fields, &[], b"hello");
        let at = incoming.len() - 1;
        (incoming[at], outgoing[at]) = (b'a', b'a');
        checker.received(&incoming);
        assert_eq!(checker.sent(&outgoing), Ok(true));
        fix_tcp(&mut outgoing);
        assert!(checker.sent(&outgoing).is_err());
    }

    #[test]
    fn proxy_header_precedes_first_byte() {
        let (mut checker, shift) = opened(true);
        let header = format!("PROXY TCP4 {} {} 40000 443\r\n", CLIENT.0, vip(443).0);
        let header_frame = |text: &str| {
            let fields = (1001 - shift, 7001, flags::ACK);
            frame((vip(50_000), BACKEND), 64, fields, &[], text.as_bytes())
        };
        assert_eq!(checker.sent(&header_frame(&header)), Ok(true));
        assert!(checker.sent(&header_frame(&header.replace("40000", "40001"))).is_err());
    }

    #[test]
    fn client_may_be_relayed_before_backend_responds() {
        let mut checker = Forwarded::new(1500, Headers::default());
        let syn = (1000, 0, flags::SYN);
        checker.received(&frame((CLIENT, vip(443)), 60, syn, &[], b""));
        assert_eq!(checker.sent(&frame((vip(50_000), BACKEND), 64, syn, &[], b"")), Ok(true));
        let own = (5, 1001, flags::SYN | flags::ACK);
        assert_eq!(checker.sent(&frame((vip(443), CLIENT), 64, own, &[], b"")), Ok(false));
        assert_eq!(
            checker.sent(&frame((vip(50_001), BACKEND), 64, (9, 0, 2), &[], b"")),
            Ok(false)
        );
    }
}
