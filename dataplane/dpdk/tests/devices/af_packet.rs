//! Tests the packet socket port on one end of a veth pair against the kernel's UDP stack on the other.

use std::net::UdpSocket;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use arrayvec::ArrayVec;
use dpdk::Mbuf;

use crate::isolate::{self, TestProcess};
use crate::netns::Namespace;
use crate::{echo, node};

const CLIENT: &str = "10.99.0.1/24";
const TIMEOUT: Duration = Duration::from_secs(10);
const SERVER: &str = "10.99.0.2";
const SERVER_AND_PORT: &str = "10.99.0.2:7";

struct Lab {
    server: Namespace,
    client: Namespace,
}

impl Lab {
    fn new(mtu: &str) -> Self {
        let lab = Self { server: Namespace::new("srv"), client: Namespace::new("cli") };
        lab.connect(mtu);
        lab
    }

    fn connect(&self, mtu: &str) {
        const MAC: &str = "02:00:00:00:00:02";
        self.server.connect("srv0", &self.client, "cli0", mtu);
        self.server.run(&["ip", "link", "set", "srv0", "address", MAC]);
        self.client.run(&["ip", "address", "add", CLIENT, "dev", "cli0"]);
        self.client.run(&["ip", "neigh", "add", SERVER, "lladdr", MAC, "dev", "cli0"]);
    }

    /// Runs the client and the server in separate processes, and stops the server when the client has finished.
    fn run_test(&self) {
        let _server = TestProcess::start("server", &self.server.exec());
        TestProcess::start("client", &self.client.exec()).expect_success();
    }
}

fn serve(mtu: u16) {
    let mut node = node::node("af_packet", "srv0", mtu);
    assert_eq!(node.port.mac().unwrap(), [2, 0, 0, 0, 0, 2]);
    // The parent stops this process when the client has finished.
    echo::serve(&node.eal, &mut node.queues, &AtomicBool::new(false));
}

#[test]
#[ignore = "requires root"]
fn echoes_datagrams_of_a_kernel_client() {
    isolate::assert_root();
    match isolate::role().as_deref() {
        None => Lab::new("1500").run_test(),
        Some("server") => serve(1500),
        Some(_) => echo::assert_echoes(SERVER_AND_PORT, &[1, 64, 500, 1472, 10, 1472]),
    }
}

#[test]
#[ignore = "requires root"]
fn each_worker_serves_the_flows_of_its_own_queue() {
    isolate::assert_root();
    match isolate::role().as_deref() {
        None => Lab::new("1500").run_test(),
        Some("server") => {
            let mut node = node::node_with_workers("af_packet", "srv0", 2, 1500);
            let (eal, never) = (&node.eal, &AtomicBool::new(false));
            std::thread::scope(|scope| {
                scope.spawn(move || echo::serve(eal, &mut node.extra_queues[0], never));
                scope.spawn(move || echo::serve(eal, &mut node.queues, never));
            });
        }
        Some(_) => (0..16).for_each(|_flow| echo::assert_echoes(SERVER_AND_PORT, &[100])),
    }
}

#[test]
#[ignore = "requires root"]
fn queues_do_not_receive_what_the_host_sends() {
    isolate::assert_root();
    if isolate::role().is_none() {
        let lab = Lab::new("1500");
        lab.server.run(&["ip", "address", "add", "10.99.0.3/24", "dev", "srv0"]);
        return TestProcess::start("server", &lab.server.exec()).expect_success();
    }
    let mut node = node::node_with_workers("af_packet", "srv0", 2, 1500);
    // This makes the host send an ARP request for the client, which triggers an incoming reply.
    UdpSocket::bind("10.99.0.3:0").unwrap().send_to(b"hello", "10.99.0.1:9").unwrap();
    let (mut frames, deadline) = (ArrayVec::<Mbuf, 32>::new(), Instant::now() + TIMEOUT);
    while !frames.iter().any(|frame| frame.data()[12..14] == [0x08, 0x06]) {
        assert!(Instant::now() < deadline, "no ARP frame was received");
        node.queues.rx.receive(&mut frames);
        node.extra_queues[0].rx.receive(&mut frames);
    }
    let own = node.port.mac().unwrap();
    assert!(frames.iter().all(|frame| frame.data()[6..12] != own));
}

#[test]
#[ignore = "requires root"]
fn queues_follow_an_interface_that_is_recreated() {
    isolate::assert_root();
    match isolate::role().as_deref() {
        None => {
            let lab = Lab::new("1500");
            let _server = TestProcess::start("server", &lab.server.exec());
            TestProcess::start("client", &lab.client.exec()).expect_success();
            lab.server.run(&["ip", "link", "delete", "srv0"]);
            lab.connect("1500");
            TestProcess::start("client", &lab.client.exec()).expect_success();
        }
        Some("server") => {
            let mut node = node::node_with_workers("af_packet", "srv0", 2, 1500);
            let (eal, never) = (&node.eal, &AtomicBool::new(false));
            std::thread::scope(|scope| {
                scope.spawn(move || echo::serve(eal, &mut node.extra_queues[0], never));
                scope.spawn(move || echo::serve(eal, &mut node.queues, never));
                loop {
                    // This can fail while the parent is still setting up the interface.
                    let _retried = node.port.reattach();
                    std::thread::sleep(Duration::from_millis(20));
                }
            });
        }
        Some(_) => (0..16).for_each(|_flow| echo::assert_echoes(SERVER_AND_PORT, &[100])),
    }
}

#[test]
#[ignore = "requires root"]
fn carries_jumbo_frames() {
    isolate::assert_root();
    match isolate::role().as_deref() {
        None => Lab::new("9000").run_test(),
        Some("server") => serve(9000),
        Some(_) => echo::assert_echoes(SERVER_AND_PORT, &[1, 1472, 4000, 8972, 8972, 3]),
    }
}

/// The lab's packet loss injection relies on this behavior. With the options of a jumbo link, transmitted frames pass
/// through nftables. A frame that nftables drops returns to the ring and blocks it until it is sent again, whereas a
/// frame that is forwarded to a sink is permanently lost.
#[test]
#[ignore = "requires root"]
fn loses_frames_that_nftables_diverts_at_egress() {
    isolate::assert_root();
    match isolate::role().as_deref() {
        None => {
            let lab = Lab::new("9000");
            lab.server.run(&["ip", "link", "add", "sink0", "type", "veth", "peer", "sink1"]);
            lab.server.run(&["ip", "link", "set", "sink0", "up"]);
            lab.server.run(&["ip", "link", "set", "sink1", "up"]);
            lab.server.run(&["sysctl", "-q", "net.ipv6.conf.srv0.disable_ipv6=1"]);
            lab.server.run(&[
                "nft",
                "add table netdev loss; \
                 add chain netdev loss out { type filter hook egress device srv0 priority 0; }; \
                 add rule netdev loss out numgen inc mod 3 < 1 fwd to sink0",
            ]);
            lab.run_test();
        }
        Some("server") => serve(9000),
        Some(_) => expect_one_third_lost(),
    }
}

fn expect_one_third_lost() {
    let socket = echo::connect(SERVER_AND_PORT);
    assert!(echo::round_trip(&socket, b"is anybody there?"));
    let rounds = 60u8;
    let echoed = (0..rounds)
        .filter(|round| {
            socket.send(&[*round]).unwrap();
            // Skip any late replies to the initial datagram.
            let mut response = [0; 64];
            std::iter::from_fn(|| {
                socket.recv(&mut response).ok().map(|len| response[..len].to_vec())
            })
            .any(|response| response == [*round])
        })
        .count();
    assert_eq!(echoed, usize::from(rounds) * 2 / 3);
}

#[test]
#[ignore = "requires root"]
fn frames_return_to_the_pool_when_the_port_is_closed() {
    isolate::assert_root();
    if isolate::role().is_none() {
        let lab = Lab::new("1500");
        return TestProcess::start("server", &lab.server.exec()).expect_success();
    }
    let mut node = node::node("af_packet", "srv0", 1500);
    let mut frames = ArrayVec::<Mbuf, 32>::new();
    assert!(node.pool.allocate_burst(&mut frames));
    for frame in &mut frames {
        frame.append(60).unwrap().fill(0xff);
    }
    while !frames.is_empty() {
        node.queues.tx.transmit(&mut frames);
    }
    assert_eq!(node.port.stats().unwrap().tx_packets, 32);
    drop((node.port, node.queues));
    assert_eq!(node.pool.in_use(), 0);
}
