//! The reassembly of host mode's tunnel, which runs before any authentication. The input is a series of datagrams, each
//! of which has a length of two bytes.

use std::net::{Ipv4Addr, UdpSocket};

use arrayvec::ArrayVec;
use engine::wire::{Checksums, ethernet, ipv4};
use worker::nic::memory::MemoryFrame;
use worker::nic::tunnel::{self, Tunnel};

const OWN: Ipv4Addr = Ipv4Addr::new(241, 0, 0, 1);
const PEER: Ipv4Addr = Ipv4Addr::new(241, 0, 0, 2);

pub fn run(input: &[u8]) {
    let socket = tunnel::bind((Ipv4Addr::LOCALHOST, 0).into(), 1)
        .expect("cannot bind to the loopback address")
        .remove(0);
    let address = socket.local_addr().expect("the socket is bound");
    let sender =
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("cannot bind to the loopback address");
    let (mut tunnel, mut sent) = (Tunnel::new(0, socket, OWN, [(PEER, address)]), 0);
    for datagram in crate::input::records(input) {
        sent += sender.send_to(datagram, address).unwrap_or(0);
        let mut frames = ArrayVec::new();
        tunnel.receive(&mut frames, |len| Some(MemoryFrame::new(Vec::new(), len, ())));
        for frame in frames {
            let packet =
                ipv4::Packet::parse(&frame.bytes[ethernet::HEADER_LEN..], Checksums::Verify);
            let packet = packet.expect("the tunnel built an invalid header");
            assert_eq!((packet.header.source, packet.header.destination), (PEER, OWN));
            assert!([ipv4::PROTOCOL_TCP, ipv4::PROTOCOL_UDP].contains(&packet.header.protocol));
            sent = sent
                .checked_sub(packet.payload.len())
                .expect("more bytes were delivered than sent");
        }
    }
}
