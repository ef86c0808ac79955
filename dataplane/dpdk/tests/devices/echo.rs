//! A UDP echo server on a port, and a client for it that uses kernel sockets.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arrayvec::ArrayVec;
use dpdk::{Eal, Mbuf, QueuePair, ThreadRegistration};

const ETHERNET: usize = 14;
const UDP: usize = ETHERNET + 20;

/// Echoes every IPv4 UDP frame by swapping its addresses and ports in place, which keeps the checksums valid. Registers
/// the thread with DPDK and runs until `stop` is set.
pub fn serve(eal: &Eal, queues: &mut QueuePair, stop: &AtomicBool) {
    let _registration = ThreadRegistration::new(eal).unwrap();
    let mut received = ArrayVec::<Mbuf, 32>::new();
    let mut responses = ArrayVec::<Mbuf, 32>::new();
    while !stop.load(Ordering::Relaxed) {
        if queues.rx.receive(&mut received) == 0 {
            std::thread::yield_now();
        }
        for mut frame in received.drain(..) {
            if swap(frame.data_mut()) {
                responses.push(frame);
            }
        }
        while !responses.is_empty() {
            queues.tx.transmit(&mut responses);
        }
    }
}

fn swap(frame: &mut [u8]) -> bool {
    let is_udp = frame.len() >= UDP + 8 && frame[12..15] == [8, 0, 0x45] && frame[23] == 17;
    if is_udp {
        swap_halves(&mut frame[..12]);
        swap_halves(&mut frame[ETHERNET + 12..UDP]);
        swap_halves(&mut frame[UDP..UDP + 4]);
    }
    is_udp
}

fn swap_halves(bytes: &mut [u8]) {
    let (left, right) = bytes.split_at_mut(bytes.len() / 2);
    left.swap_with_slice(right);
}

/// Sends one datagram of each of the given sizes to `to`, and asserts that each is echoed.
pub fn assert_echoes(to: &str, sizes: &[usize]) {
    let socket = connect(to);
    for (number, size) in sizes.iter().enumerate() {
        let sent: Vec<u8> = (0..*size).map(|index| (index + number) as u8).collect();
        assert!(round_trip(&socket, &sent), "no echo of a {size}-byte datagram");
    }
}

pub fn connect(to: &str) -> UdpSocket {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket.connect(to).unwrap();
    socket
}

/// Sends a datagram and returns whether it is echoed. Retries a few times, because a new link may lose its first
/// frames.
pub fn round_trip(socket: &UdpSocket, sent: &[u8]) -> bool {
    let mut response = vec![0; sent.len() + 1];
    (0..10).any(|_| {
        socket.send(sent).unwrap();
        matches!(socket.recv(&mut response), Ok(len) if response[..len] == *sent)
    })
}
