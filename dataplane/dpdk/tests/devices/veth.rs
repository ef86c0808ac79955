//! Ports on both ends of a veth pair, in one process and without any other traffic.

use arrayvec::ArrayVec;
use dpdk::{Eal, LongFrames, Mbuf, Mempool, Port, PortConfig, QueuePair, RxQueue};

use crate::isolate::{self, TestProcess};
use crate::netns::{self, Namespace};
use crate::node;

/// Runs `body` in a child process whose namespace has the veth pair `a0` and `b0`.
pub fn in_namespace(body: impl FnOnce(&Eal)) {
    isolate::assert_root();
    if isolate::role().is_none() {
        let namespace = Namespace::new("veth");
        return TestProcess::start("node", &namespace.exec()).expect_success();
    }
    run("sysctl -q net.ipv6.conf.default.disable_ipv6=1");
    create();
    body(&node::eal(&hw_profiles::load("af_packet", None).unwrap()));
}

pub fn create() {
    run("ip link add a0 type veth peer b0");
    run("ip link set a0 up");
    set_up("b0");
}

/// Brings up one end, and waits until both can transmit.
pub fn set_up(name: &str) {
    run(&format!("ip link set {name} up"));
    for end in ["a0", "b0"] {
        let state = || std::fs::read_to_string(format!("/sys/class/net/{end}/operstate")).unwrap();
        isolate::wait_for("the link", || (state() == "up\n").then_some(()));
    }
}

pub fn run(command: &str) {
    netns::run(&command.split(' ').collect::<Vec<_>>());
}

pub struct End {
    pub port: Port,
    pub queues: QueuePair,
    pub pool: Mempool,
}

impl End {
    /// Opens a port with receive interrupts and the profile's GSO pools.
    pub fn open(eal: &Eal, profile: &str, device: &str, vlan: Option<u16>) -> End {
        let name = format!("{profile}{}", &device[..1]);
        let profile = hw_profiles::load(profile, None).unwrap();
        let config = PortConfig::from_profile(&profile, 0, device, 1, 1500).unwrap();
        let pool = Mempool::new(eal, &name, &config.mempool(&profile).unwrap()).unwrap();
        let long = LongFrames::small(eal, &name, &profile, device, 1).unwrap();
        let mut port = Port::open_with_interrupts(eal, &config, &pool, long, None).unwrap();
        if let Some(vlan) = vlan {
            port.set_vlan(vlan);
        }
        End { queues: port.take_queues().remove(0), port, pool }
    }

    /// Returns a frame of 60 equal bytes.
    pub fn small(&self, byte: u8) -> Mbuf {
        let mut frame = self.pool.allocate().unwrap();
        frame.append(60).unwrap().fill(byte);
        frame
    }

    /// Sends a frame and returns its bytes.
    pub fn send(&mut self, frame: Mbuf) -> Vec<u8> {
        let bytes = frame.data().to_vec();
        assert_eq!(self.queues.tx.transmit(&mut ArrayVec::from([frame])), 1);
        bytes
    }
}

/// Asserts that the next frames are exactly `expected`.
#[track_caller]
pub fn assert_receives(rx: &mut RxQueue, expected: &[Vec<u8>]) {
    let (mut burst, mut frames) = (ArrayVec::<Mbuf, 8>::new(), Vec::new());
    isolate::wait_for("frames", || {
        rx.receive(&mut burst);
        frames.extend(burst.drain(..).map(|frame| frame.data().to_vec()));
        (!expected.starts_with(&frames) || frames.len() == expected.len()).then_some(())
    });
    let lengths: Vec<_> = frames.iter().map(Vec::len).collect();
    assert!(frames == expected, "received unexpected frames with the lengths {lengths:?}");
}
