//! Tests late-bound connections packet by packet. The test host is both a proxy and the backend.

use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::wire::segment::SegmentHeader;
use engine::wire::tcp::{Flags, Options, Timestamps};

use crate::forwarding::{config, usage};
use crate::network::Location;
use crate::packets::{
    TEST_HOST, TEST_HOST_MAC, arp_request, client_flow, emit_segment, tcp_segments,
};
use crate::world::{VIP, World};

const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.8 5000 443\r\n";
const REQUEST: &[u8] = b"hello";
const BACKEND_PORT: u16 = 8443;
const BACKEND_CLOCK: u32 = 900_000;

/// A segment that the test host has received.
type Received = (SegmentHeader, Vec<u8>);

/// A connection whose backend has got the SYN. Each header is that of the endpoint's next segment.
struct Scene {
    world: World,
    node: usize,
    client: SegmentHeader,
    backend: SegmentHeader,
}

fn options(value: u32, echo: u32) -> Options {
    Options { timestamps: Some(Timestamps { value, echo }), ..Options::default() }
}

fn syn_options(scale: u8, value: u32) -> Options {
    Options {
        mss: Some(1460),
        window_scale: Some(scale),
        sack_permitted: true,
        ..options(value, 0)
    }
}

fn clock(header: &SegmentHeader) -> Timestamps {
    header.options.timestamps.unwrap()
}

impl Scene {
    fn connecting(seed: u64) -> Scene {
        let mut config = config();
        config.pools[0].backends[0].endpoint = Endpoint::new(TEST_HOST, BACKEND_PORT);
        config.services[0].clients.proxy_from = vec![format!("{TEST_HOST}/32").parse().unwrap()];
        let mut world = World::with(seed, 0, [1, 1], &config);
        world.run_for(5_000_000);

        let syn = SegmentHeader {
            flow: client_flow(4000, 7),
            seq: SeqNumber(u32::MAX - 43),
            ack: SeqNumber(0),
            flags: Flags::SYN,
            window: 500,
            options: syn_options(6, 100),
        };
        let mut scene = Scene { world, node: 0, client: syn.clone(), backend: syn.clone() };
        let (response, _) = scene.only_reply(&syn, &[]);
        scene.client = SegmentHeader {
            seq: syn.seq + 1,
            ack: response.seq + 1,
            flags: Flags::ACK,
            options: options(101, clock(&response).value),
            ..syn
        };

        let (syn, _) = scene.only_reply(&scene.client.clone(), &[HEADER, REQUEST].concat());
        scene.client.seq += (HEADER.len() + REQUEST.len()) as u32;
        scene.backend = SegmentHeader {
            flow: syn.flow,
            seq: SeqNumber(1),
            ack: syn.seq + 1,
            flags: Flags::ACK,
            window: 1000,
            options: options(BACKEND_CLOCK + 1, clock(&syn).value),
        };
        scene
    }

    fn bound(seed: u64) -> Scene {
        let mut scene = Scene::connecting(seed);
        assert_eq!(scene.only_reply(&scene.syn_ack(), &[]).1, REQUEST);
        scene
    }

    fn syn_ack(&self) -> SegmentHeader {
        let options = syn_options(9, BACKEND_CLOCK);
        SegmentHeader { seq: SeqNumber(0), flags: Flags::SYN | Flags::ACK, options, ..self.backend }
    }

    fn inject(&mut self, header: &SegmentHeader, payload: &[u8]) {
        self.world.inject_packet(self.node, &emit_segment(header, payload));
    }

    fn receive_for(&mut self, time_us: u64) -> Vec<Received> {
        self.world.network.watch(&TEST_HOST_MAC.0);
        self.world.run_for(time_us);
        let frames = self.world.network.watched();
        let received = tcp_segments(&frames).map(|segment| {
            let engine::wire::segment::Segment { flow, seq, ack, flags, window, .. } = segment;
            (
                SegmentHeader { flow, seq, ack, flags, window, options: segment.options },
                segment.payload.to_vec(),
            )
        });
        received.collect()
    }

    #[track_caller]
    fn only_reply(&mut self, header: &SegmentHeader, payload: &[u8]) -> Received {
        self.inject(header, payload);
        let [reply] = self.receive_for(5_000).try_into().unwrap();
        reply
    }

    /// Checks that a response and an ACK with SACK blocks arrive with the numbers that each receiver expects.
    fn assert_translation(&mut self) {
        let response =
            SegmentHeader { ack: self.backend.ack + REQUEST.len() as u32, ..self.backend.clone() };
        let (at_client, payload) = self.only_reply(&response, b"world");
        assert_eq!((at_client.flow, &payload[..]), (self.client.flow, &b"world"[..]));
        assert_eq!(
            (at_client.seq, at_client.ack, at_client.window),
            (self.client.ack, self.client.seq, 4000)
        );
        assert_eq!(clock(&at_client).echo, 101);
        assert!((1..100).contains(&clock(&at_client).value.wrapping_sub(clock(&self.client).echo)));

        let mut ack =
            SegmentHeader { options: options(102, clock(&at_client).value), ..self.client };
        ack.options.sack.push((ack.ack + 2, ack.ack + 5));
        let (at_backend, _) = self.only_reply(&ack, &[]);
        assert_eq!(
            (at_backend.seq, at_backend.ack, at_backend.window),
            (response.ack, response.seq, 500)
        );
        assert_eq!(&at_backend.options.sack[..], [(SeqNumber(3), SeqNumber(6))]);
        assert_eq!(clock(&at_backend).echo, BACKEND_CLOCK + 1);
    }
}

#[test]
fn packets_are_translated_before_and_after_a_takeover() {
    let mut scene = Scene::bound(1);
    assert_eq!((usage(&mut scene.world, 0), usage(&mut scene.world, 1)), ((1, 0), (1, 0)));
    scene.assert_translation();

    scene.world.fail_over();
    scene.node = 1;
    scene.world.inject(Location::Lan(1), arp_request(VIP));
    scene.world.run_for(5_000);
    scene.assert_translation();
}

#[test]
fn nothing_is_forwarded_until_the_backup_has_the_binding() {
    let mut scene = Scene::connecting(2);
    scene.world.pause(1, 10_000);
    scene.inject(&scene.syn_ack(), &[]);
    assert_eq!(scene.receive_for(2_000), []);
    scene.inject(&scene.client.clone(), b"again");
    assert_eq!(scene.receive_for(2_000), []);

    let received = scene.receive_for(20_000);
    let stream: Vec<_> =
        received.iter().map(|(header, payload)| (header.seq, &payload[..])).collect();
    assert_eq!(stream, [(scene.backend.ack, REQUEST), (scene.backend.ack + 5, b"again")]);
}

#[test]
fn retransmitted_header_is_acknowledged_and_the_rest_forwarded() {
    let mut scene = Scene::bound(3);
    let first_byte = scene.client.seq - REQUEST.len() as u32;
    let again = SegmentHeader { seq: first_byte - HEADER.len() as u32, ..scene.client.clone() };
    let (ack, _) = scene.only_reply(&again, &[HEADER, REQUEST].concat());
    assert_eq!((ack.flow, ack.seq, ack.ack), (again.flow, again.ack, first_byte));

    // A backend with a SYN cookie needs the exact timestamp of its SYN-ACK.
    let (rest, payload) = scene.only_reply(&SegmentHeader { seq: first_byte, ..again }, REQUEST);
    assert_eq!(
        (rest.seq, &payload[..], clock(&rest).echo),
        (scene.backend.ack, REQUEST, BACKEND_CLOCK)
    );
}

#[test]
fn repeated_syn_ack_makes_the_client_complete_the_handshake() {
    let mut scene = Scene::bound(4);
    let (probe, _) = scene.only_reply(&scene.syn_ack(), &[]);
    assert_eq!(
        (probe.flow, probe.flags, probe.seq),
        (scene.client.flow, Flags::ACK, scene.client.ack - 1)
    );

    let (ack, _) = scene.only_reply(&scene.client.clone(), &[]);
    assert_eq!(
        (ack.flow, ack.seq, ack.ack),
        (scene.backend.flow, scene.backend.ack, scene.backend.seq)
    );
}

#[test]
fn silent_endpoints_are_reset_with_their_own_numbers() {
    let mut scene = Scene::bound(5);
    let received = scene.receive_for(5_000_000);
    let resets = received.iter().filter(|(header, _)| header.flags.rst());
    let resets: Vec<(Flow, SeqNumber)> =
        resets.map(|(header, _)| (header.flow, header.seq)).collect();
    assert!(resets.contains(&(scene.client.flow, scene.client.ack)), "{resets:?}");
    assert!(resets.contains(&(scene.backend.flow, scene.backend.ack)), "{resets:?}");
}
