use engine::settings::ProxyHeader;

use super::*;
use crate::check::forwarded::tests::{self as wire, frame, vip};
use crate::wire::fix_tcp;

const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.8 5000 443\r\n";
/// The sequence numbers of the client's first byte, on the client's flow and on the backend's.
const UP: [u32; 2] = [u32::MAX - 2, 3000];
/// The same for the backend's first byte.
const DOWN: [u32; 2] = [5000, 9000];

fn flows() -> Flows {
    [(vip(RELAY_PORTS[0]), wire::CLIENT), (vip(50_000), wire::BACKEND)]
}

#[derive(Clone, Copy, Debug)]
struct Packet {
    side: usize,
    hops: u8,
    seq: u32,
    ack: u32,
    flags: u8,
    window: u16,
    clock: (u32, u32),
    sack: Option<(u32, u32)>,
    /// The MSS and the window scale of a SYN, and whether it permits SACK.
    offer: (u16, u8, bool),
    data: &'static [u8],
}

impl Packet {
    fn new(side: usize, seq: u32, ack: u32, clock: (u32, u32)) -> Packet {
        let (flags, offer) = (flags::ACK, (1460, 0, true));
        Packet { side, hops: 64, seq, ack, flags, window: 100, clock, sack: None, offer, data: b"" }
    }

    fn frame(&self, endpoints: Endpoints) -> Vec<u8> {
        let pair = |(first, second): (u32, u32)| [first, second].map(u32::to_be_bytes).concat();
        let mut options = [vec![1, 1, 8, 10], pair(self.clock)].concat();
        options.extend(self.sack.into_iter().flat_map(|it| [vec![1, 1, 5, 10], pair(it)].concat()));
        if self.flags & flags::SYN != 0 {
            let (mss, scale, has_sack) = self.offer;
            options.extend([2, 4, (mss >> 8) as u8, mss as u8, 1, 3, 3, scale]);
            options.extend(if has_sack { [1, 1, 4, 2] } else { [1; 4] });
        }

        let fields = (self.seq, self.ack, self.flags);
        let mut frame = frame(endpoints, self.hops, fields, &options, self.data);
        frame[48..50].copy_from_slice(&self.window.to_be_bytes());
        fix_tcp(&mut frame);
        frame
    }

    fn incoming(&self) -> Vec<u8> {
        let (local, remote) = flows()[self.side];
        self.frame((remote, local))
    }

    fn outgoing(&self) -> Vec<u8> {
        self.frame(flows()[self.side])
    }
}

impl LateBound {
    fn terminate(&mut self, packet: Packet) {
        self.terminated(&Segment::parse(&packet.outgoing()).unwrap().unwrap());
    }

    fn send(&mut self, packet: Packet) -> Result<Sent, String> {
        self.sent(&packet.outgoing(), Some(flows()))
    }

    #[track_caller]
    fn assert_rejects(&self, packet: Packet, reason: &str) {
        let error = self.clone().send(packet).expect_err(reason);
        assert!(error.contains(reason), "{error}");
    }
}

/// Sets up both handshakes. The client has sent a PROXY header and "hello", and the backend has responded with `offer`.
fn accepted(offer: (u16, u8, bool)) -> LateBound {
    let mut checker = LateBound::new(Headers([(wire::BACKEND.0, ProxyHeader::V1)].into()));
    let [client_isn, own_isn] = UP.map(|first| first - HEADER.len() as u32 - 1);
    let syn = |scale, packet| Packet { flags: flags::SYN, offer: (1460, scale, true), ..packet };
    let syn_ack = |offer, packet| Packet { flags: flags::SYN | flags::ACK, offer, ..packet };

    checker.received(&syn(2, Packet::new(CLIENT, client_isn, 0, (10, 0))).incoming());
    let response = Packet::new(CLIENT, DOWN[0] - 1, client_isn + 1, (700, 10));
    checker.terminate(syn_ack((1460, 4, true), response));
    for (seq, data) in [(client_isn + 1, HEADER), (UP[0], b"hello")] {
        checker
            .received(&Packet { data, ..Packet::new(CLIENT, seq, DOWN[0], (11, 700)) }.incoming());
    }

    checker.terminate(syn(2, Packet::new(BACKEND, own_isn, 0, (800, 0))));
    let response = Packet::new(BACKEND, DOWN[1] - 1, own_isn + 1, (40, 800));
    checker.received(&syn_ack(offer, response).incoming());
    checker
}

fn header() -> Packet {
    let seq = UP[1] - HEADER.len() as u32;
    Packet { data: HEADER, ..Packet::new(BACKEND, seq, DOWN[1], (801, 40)) }
}

fn held() -> Packet {
    Packet { seq: UP[1], data: b"hello", ..header() }
}

fn bound() -> LateBound {
    let mut checker = accepted((1460, 6, true));
    assert_eq!(checker.send(header()), Ok(Sent::Binds(flows())));
    checker
}

/// Returns a segment of the backend, and what the client must get.
fn response() -> (Packet, Packet) {
    let sent = Packet::new(BACKEND, DOWN[1], UP[1] + 1, (41, 800));
    let sent = Packet { sack: Some((UP[1] + 2, UP[1] + 5)), data: b"world", ..sent };
    let (seq, ack, sack) = (DOWN[0], UP[0] + 1, Some((u32::MAX, 2)));
    (sent, Packet { side: CLIENT, hops: 63, seq, ack, sack, window: 400, clock: (711, 11), ..sent })
}

#[test]
fn forwarded_packet_is_translated_exactly() {
    let (mut checker, (sent, valid)) = (bound(), response());
    checker.received(&sent.incoming());

    for (packet, reason) in [
        (Packet { seq: sent.seq, ..valid }, "did not send"),
        (Packet { ack: valid.ack + 1, ..valid }, "did not send"),
        (Packet { data: b"w0rld", ..valid }, "did not send"),
        (Packet { hops: 62, ..valid }, "did not send"),
        (Packet { sack: sent.sack, ..valid }, "SACK block"),
        (Packet { window: 401, ..valid }, "window"),
        (Packet { window: sent.window, ..valid }, "window"),
        (Packet { clock: (700, 11), ..valid }, "backward"),
        (Packet { clock: (711, 800), ..valid }, "echo"),
    ] {
        checker.assert_rejects(packet, reason);
    }
    assert_eq!(checker.send(valid), Ok(Sent::Bound));
}

#[test]
fn timestamps_keep_their_offset_and_echoes_are_mapped_back() {
    let (mut checker, (sent, valid)) = (bound(), response());
    checker.received(&sent.incoming());
    assert_eq!(checker.send(valid), Ok(Sent::Bound));

    checker.received(&Packet { clock: (50, 800), ..sent }.incoming());
    checker.assert_rejects(Packet { clock: (721, 11), ..valid }, "offset");

    checker.received(&Packet::new(CLIENT, UP[0], DOWN[0] + 5, (20, 711)).incoming());
    let valid = Packet { hops: 63, ..Packet::new(BACKEND, UP[1], DOWN[1] + 5, (810, 41)) };
    checker.assert_rejects(Packet { clock: (810, 40), ..valid }, "echo");
    assert_eq!(checker.send(valid), Ok(Sent::Bound));
}

#[test]
fn corrupt_packet_stays_corrupt_and_valid_packet_valid() {
    let (mut checker, (sent, valid)) = (bound(), response());
    let corrupt = |mut frame: Vec<u8>| {
        frame[50] ^= 1;
        frame
    };
    assert!(checker.sent(&corrupt(valid.outgoing()), Some(flows())).is_err());

    checker.received(&corrupt(sent.incoming()));
    checker.assert_rejects(valid, "did not send");
    assert_eq!(checker.sent(&corrupt(valid.outgoing()), Some(flows())), Ok(Sent::Bound));
}

#[test]
fn node_sends_only_the_header_and_once_the_held_bytes() {
    let mut checker = bound();
    for (packet, reason) in [
        (Packet { data: b"hallo", ..held() }, "first bytes"),
        (Packet { data: b"hello!", ..held() }, "first bytes"),
        (Packet { ack: DOWN[1] + 1, ..held() }, "first bytes"),
        (Packet { data: b"PROXY UNKNOWN\r\n", ..header() }, "first bytes"),
        (Packet { window: 101, ..held() }, "larger window"),
        (Packet { flags: flags::ACK | flags::FIN, ..held() }, "of its own"),
    ] {
        checker.assert_rejects(packet, reason);
    }

    assert_eq!([held(), header()].map(|it| checker.send(it)), [Ok(Sent::Bound), Ok(Sent::Bound)]);
    checker.assert_rejects(held(), "first bytes");
}

#[test]
fn node_acknowledges_only_the_header_of_the_client() {
    let ack = Packet { window: 6, ..Packet::new(CLIENT, DOWN[0], UP[0], (701, 11)) };
    let beyond = Packet { ack: UP[0] + 1, ..ack };
    assert_eq!(bound().send(ack), Ok(Sent::Bound));
    bound().assert_rejects(beyond, "backend must get");
    bound().assert_rejects(Packet { data: b"x", ..ack }, "sent data");
    bound().assert_rejects(Packet { window: 7, ..ack }, "larger window");

    let mut checker = accepted((1460, 6, true));
    checker.terminate(ack);
    assert!(checker.clone().send(header()).is_ok());
    checker.terminate(Packet { sack: Some((10, 20)), ..ack });
    checker.assert_rejects(header(), "SACK block");
    checker.terminate(beyond);
    checker.assert_rejects(header(), "backend must get");
}

#[test]
fn endpoints_must_agree_on_their_options() {
    accepted((1460, 6, false)).assert_rejects(header(), "disagree");
    accepted((1459, 6, true)).assert_rejects(header(), "MSS");
}

#[test]
fn port_is_reused_only_after_the_end() {
    let mut checker = bound();
    let syn = Packet { flags: flags::SYN, ..header() }.outgoing();
    assert!(checker.sent(&syn, None).is_err());

    checker.received(&Packet { flags: flags::RST, ..response().0 }.incoming());
    assert_eq!(checker.sent(&syn, None), Ok(Sent::Unbound));
}
