//! Tests waiting for frames with `RxQueue::arm`.

use std::os::fd::AsRawFd;
use std::time::Duration;

use arrayvec::ArrayVec;
use dpdk::{LongFrames, Mbuf, Mempool, Port, PortConfig, RxQueue};
use libc::{POLLERR, POLLIN};

use crate::isolate::{self, TestProcess};
use crate::node;
use crate::veth::{self, End, assert_receives, in_namespace, run};

const TIMEOUT_MS: i32 = 5000;

/// Arms the queue, runs `action` and waits. Returns the events, or `None` if the queue cannot notify.
fn wait(rx: &mut RxQueue, timeout_ms: i32, action: impl FnOnce()) -> Option<i16> {
    let events = rx.arm().map(|fd| {
        action();
        let mut entry = libc::pollfd { fd: fd.as_raw_fd(), events: POLLIN, revents: 0 };
        // SAFETY: the call accesses one valid entry.
        #[allow(unsafe_code)]
        let result = unsafe { libc::poll(&mut entry, 1, timeout_ms) };
        assert!(result >= 0);
        entry.revents
    });
    rx.disarm(events.is_some_and(|events| events & !POLLIN != 0));
    events
}

fn assert_notifies(rx: &mut RxQueue, mut send: impl FnMut(u8)) {
    for _ in 0..2 {
        assert_eq!(wait(rx, 20, || ()), Some(0), "an empty queue must block");
        assert_eq!(wait(rx, TIMEOUT_MS, || send(2)), Some(POLLIN), "frame after arming");
        assert_receives(rx, &[vec![2; 60]]);
        for byte in [4, 6] {
            send(byte);
            std::thread::sleep(Duration::from_millis(100));
            assert_ne!(wait(rx, TIMEOUT_MS, || ()), Some(0), "frame before arming");
        }
        assert_receives(rx, &[vec![4; 60], vec![6; 60]]);
    }
}

#[test]
#[ignore = "requires root"]
fn packet_socket_notifies_across_interface_changes() {
    in_namespace(|eal| {
        let [mut a, mut b] = ["a0", "b0"].map(|name| End::open(eal, "af_packet", name, None));
        let rx = &mut b.queues.rx;
        for command in ["ip link set b0 down", "ip link delete b0"] {
            veth::set_up("b0");
            assert_notifies(rx, |byte| drop(a.send(a.small(byte))));
            assert_eq!(wait(rx, TIMEOUT_MS, || run(command)), Some(POLLERR));
            assert_eq!(wait(rx, 20, || ()), Some(0), "the error must be reported only once");
        }
        veth::create();
        assert!(a.port.reattach().unwrap() && b.port.reattach().unwrap());
        assert_eq!(wait(rx, 20, || ()), None, "the old socket must not be used");
        assert_receives(rx, &[]);
        assert_notifies(rx, |byte| drop(a.send(a.small(byte))));
    });
}

#[test]
#[ignore = "requires root"]
fn net_af_packet_notifies_again_after_its_interface_was_down() {
    in_namespace(|eal| {
        let mut peer = End::open(eal, "af_packet", "a0", None);
        let mut end = End::open(eal, "af_packet_dpdk", "b0", None);
        let rx = &mut end.queues.rx;
        for command in ["ip link set b0 down", "ip link delete b0"] {
            veth::set_up("b0");
            assert_notifies(rx, |byte| drop(peer.send(peer.small(byte))));
            assert_eq!(wait(rx, TIMEOUT_MS, || run(command)), Some(POLLERR));
            assert_eq!(wait(rx, 20, || ()), Some(0), "the error must be reported only once");
        }
    });
}

#[test]
#[ignore = "requires root"]
fn tap_notifies_until_it_is_deleted() {
    in_namespace(|eal| {
        let [mut tap, mut peer] = ["tap", "af_packet"].map(|it| End::open(eal, it, "hft0", None));
        let rx = &mut tap.queues.rx;
        assert_notifies(rx, |byte| drop(peer.send(peer.small(byte))));
        assert_eq!(wait(rx, TIMEOUT_MS, || run("ip link delete hft0")), Some(POLLERR));
        assert_eq!(wait(rx, 20, || ()), None);
    });
}

#[test]
#[ignore = "requires root"]
fn device_does_not_notify_unless_requested_and_supported() {
    in_namespace(|eal| {
        let mut memif = End::open(eal, "memif", &format!("role=server,socket={}", socket()), None);
        assert_eq!(wait(&mut memif.queues.rx, 20, || ()), None);
        let profile = hw_profiles::load("tap", None).unwrap();
        let config = PortConfig::from_profile(&profile, 0, "hft0", 1, 1500).unwrap();
        let mut tap = Port::open(eal, &config, &memif.pool).unwrap();
        assert_eq!(wait(&mut tap.take_queues()[0].rx, 20, || ()), None);
    });
}

fn socket() -> String {
    format!("/tmp/hf-t-waiting-{}.sock", std::process::id())
}

#[test]
#[ignore = "requires root"]
fn virtio_notifies() {
    isolate::assert_root();
    let Some(device) = isolate::role() else {
        let path = socket();
        let host = TestProcess::start(&format!("net_vhost0,iface={path}"), &[]);
        isolate::wait_for("the host's socket", || std::fs::metadata(&path).ok());
        TestProcess::start(&format!("net_virtio_user0,path={path},cq=1"), &[]).expect_success();
        drop(host);
        let _ = std::fs::remove_file(path);
        return;
    };
    let is_guest = device.starts_with("net_virtio");
    let mut profile = hw_profiles::load("virtio", None).unwrap();
    profile.eal.hugepages = false;
    let eal = node::eal(&profile);
    let mut config = PortConfig::from_profile(&profile, 0, &device, 1, 1500).unwrap();
    config.device_limits_mtu = is_guest;
    let pool = Mempool::new(&eal, "frames", &config.mempool(&profile).unwrap()).unwrap();
    let open = if is_guest { Port::open_with_interrupts } else { Port::open_steered };
    let mut port = open(&eal, &config, &pool, LongFrames::default(), None).unwrap();
    let (mut queues, mut frames) = (port.take_queues().remove(0), ArrayVec::<Mbuf, 32>::new());
    if is_guest {
        return assert_notifies(&mut queues.rx, |byte| {
            frames.push(pool.allocate().unwrap());
            frames[0].append(60).unwrap().fill(byte);
            assert_eq!(queues.tx.transmit(&mut frames), 1);
        });
    }
    loop {
        queues.rx.receive(&mut frames);
        queues.tx.transmit(&mut frames);
        std::thread::sleep(Duration::from_millis(1));
    }
}
