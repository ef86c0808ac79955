//! One worker without a backup, whose input and iterations the test controls.

use std::net::Ipv4Addr;

use contract::Incarnation;
use engine::addr::Flow;
use engine::seq::SeqNumber;
use engine::wire::ethernet::ETHERTYPE_IPV4;
use worker::{At, MemoryNic, Shares, Wire, Workers, build};

use crate::OPEN;
use crate::cluster::directive;
use crate::manual::{AnyControl, Manual};
use crate::packets::{TEST_HOST, TEST_HOST_MAC, arp_request_from, frame, tcp_segments};
use crate::world::{VIP, VMAC, config_of, mac, relay_config};

pub struct SingleNode {
    pub built: Workers<MemoryNic, AnyControl>,
    pub wire: Wire,
    now_us: u64,
    pub iteration_us: u64,
}

impl SingleNode {
    pub fn start() -> SingleNode {
        let (lan, wire) = MemoryNic::new(mac(0, 1), 1500);
        let links = [MemoryNic::new(mac(0, 2), 1500).0].into_iter().collect();
        let shares = vec![Shares { lan, further: Vec::new(), links }];
        let config = config_of(0, Incarnation(1), relay_config("backends", &[50], 80));
        let built = build(config, shares, Manual::new(directive(OPEN)).plane()).unwrap();

        let mut node = SingleNode { built, wire, now_us: 1_000_000, iteration_us: 100 };
        node.run(100);
        for host in [TEST_HOST, Ipv4Addr::new(10, 77, 0, 50)] {
            node.wire.deliver(arp_request_from(TEST_HOST_MAC, host, VIP));
        }
        node
    }

    pub fn deliver(&self, packet: &[u8]) {
        self.wire.deliver(frame(VMAC, ETHERTYPE_IPV4, packet));
    }

    pub fn run(&mut self, iterations: usize) -> Vec<Vec<u8>> {
        for _ in 0..iterations {
            self.now_us += self.iteration_us;
            self.built.workers[0].run_once(&mut At(self.now_us));
        }
        std::iter::from_fn(|| self.wire.take()).collect()
    }

    /// Returns the flow of the next SYN as its receiver sees it, and the number that acknowledges it.
    pub fn await_syn(&mut self) -> (Flow, SeqNumber) {
        let frames = self.run(5);
        let syn = tcp_segments(&frames).find(|segment| segment.flags.syn()).unwrap();
        (syn.flow, syn.seq + 1)
    }
}
