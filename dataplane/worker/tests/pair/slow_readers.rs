//! A worker resumes slow readers one at a time, and prefers its input to them.

use std::net::Ipv4Addr;

use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::wire::ethernet::ETHERTYPE_IPV4;
use engine::wire::segment::SegmentHeader;
use engine::wire::tcp::{Flags, Options};
use replication::Incarnation;
use worker::{At, MemoryNic, Shares, Wire, Workers, build};

use crate::OPEN;
use crate::cluster::directive;
use crate::manual::{AnyControl, Manual};
use crate::packets::{
    TEST_HOST, TEST_HOST_MAC, arp_request_from, emit_segment, frame, packet, syn_from, tcp_segments,
};
use crate::world::{VIP, VMAC, config_of, mac, relay_config};

const READERS: usize = 20;

struct Relay {
    built: Workers<MemoryNic, AnyControl>,
    wire: Wire,
    now_us: u64,
}

impl Relay {
    fn start() -> Relay {
        let (lan, wire) = MemoryNic::new(mac(0, 1), 1500);
        let links = [MemoryNic::new(mac(0, 2), 1500).0].into_iter().collect();
        let shares = vec![Shares { lan, further: Vec::new(), links }];
        let config = config_of(0, Incarnation(1), relay_config("backends", &[50], 80));
        let built = build(config, shares, Manual::new(directive(OPEN)).plane()).unwrap();

        let mut relay = Relay { built, wire, now_us: 1_000_000 };
        relay.run(100);
        for host in [TEST_HOST, Ipv4Addr::new(10, 77, 0, 50)] {
            relay.wire.deliver(arp_request_from(TEST_HOST_MAC, host, VIP));
        }
        relay
    }

    fn deliver(&self, packet: &[u8]) {
        self.wire.deliver(frame(VMAC, ETHERTYPE_IPV4, packet));
    }

    fn run(&mut self, iterations: usize) -> Vec<Vec<u8>> {
        for _ in 0..iterations {
            self.now_us += 100;
            self.built.workers[0].run_once(&mut At(self.now_us));
        }
        std::iter::from_fn(|| self.wire.take()).collect()
    }

    /// Returns the flow of the next SYN as its receiver sees it, and the number that acknowledges it.
    fn await_syn(&mut self) -> (Flow, SeqNumber) {
        let frames = self.run(5);
        let syn = tcp_segments(&frames).find(|segment| segment.flags.syn()).unwrap();
        (syn.flow, syn.seq + 1)
    }

    /// Connects a client whose response waits for its window. Returns the update that opens it.
    fn connect_reader(&mut self, port: u16) -> Vec<u8> {
        self.deliver(&syn_from(port, 443));
        let (flow, ack) = self.await_syn();
        let seq = SeqNumber(2);
        let options = Options::default();
        let closed = SegmentHeader { flow, seq, ack, flags: Flags::ACK, window: 0, options };
        self.deliver(&emit_segment(&closed, &[]));

        let (flow, ack) = self.await_syn();
        self.deliver(&packet(flow, Flags::SYN | Flags::ACK, (SeqNumber(1), ack), &[]));
        self.deliver(&packet(flow, Flags::ACK, (seq, ack), b"response"));
        emit_segment(&SegmentHeader { window: 1000, ..closed }, &[])
    }

    /// Delivers the window updates of all readers in one burst, after a pause.
    fn wake_readers(&mut self) {
        let updates: Vec<_> =
            (4000..4000 + READERS as u16).map(|port| self.connect_reader(port)).collect();
        assert_eq!(self.count_responses(1_500), 0);
        updates.iter().for_each(|update| self.deliver(update));
    }

    fn count_responses(&mut self, iterations: usize) -> usize {
        tcp_segments(&self.run(iterations)).filter(|segment| segment.payload == b"response").count()
    }
}

#[test]
fn each_iteration_resumes_one_reader() {
    let mut relay = Relay::start();
    relay.wake_readers();

    let responses: Vec<_> = (0..READERS).map(|_| relay.count_responses(1)).collect();
    assert_eq!(responses, [1; READERS]);
}

#[test]
fn input_delays_the_readers_but_does_not_starve_them() {
    let mut relay = Relay::start();
    relay.wake_readers();
    for _ in 0..1_000 {
        relay.deliver(&syn_from(5000, 1));
    }

    assert_eq!(relay.count_responses(15), 5);
    assert!(relay.wire.has_input());
}
