//! Sends and receives ARP and neighbor discovery messages on the host's interfaces, with their own MAC addresses.
//!
//! The kernel's proxy entries would outlive a killed agent, and with IPv6 they work only on a router.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd;

use engine::wire::ethernet::{self, ETHERTYPE_ARP, ETHERTYPE_IPV6, Mac};
use engine::wire::ndp::{self, Advertisement, Solicitation};
use engine::wire::{Checksums, arp, icmpv6, ipv6};
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use socket2::{Domain, SockFilter, Socket, Type};

use crate::Interface;
use crate::claim::Message;

/// The maximum number of frames read from each socket at a time, so that a flood cannot delay the lease.
const BURST: usize = 64;

#[derive(Debug)]
pub struct Neighbors {
    pub sockets: [Socket; 2],
}

impl Neighbors {
    pub fn open() -> io::Result<Neighbors> {
        use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
        let open = |ethertype: u16| {
            Socket::new(
                Domain::PACKET,
                Type::RAW.nonblocking(),
                Some(i32::from(ethertype.to_be()).into()),
            )
        };
        let sockets = [open(ETHERTYPE_ARP)?, open(ETHERTYPE_IPV6)?];
        let load = |at: usize| {
            SockFilter::new(
                (BPF_LD | BPF_B | BPF_ABS) as u16,
                0,
                0,
                (ethernet::HEADER_LEN + at) as u32,
            )
        };
        let skip = |value: u8, if_equal, otherwise| {
            SockFilter::new((BPF_JMP | BPF_JEQ) as u16, if_equal, otherwise, value.into())
        };
        let accept = |bytes| SockFilter::new(BPF_RET as u16, 0, 0, bytes);
        sockets[1].attach_filter(&[
            load(6),
            skip(ipv6::PROTOCOL_ICMPV6, 0, 4),
            load(ipv6::HEADER_LEN),
            skip(icmpv6::NEIGHBOR_SOLICITATION, 1, 0),
            skip(icmpv6::NEIGHBOR_ADVERTISEMENT, 0, 1),
            accept(u32::MAX),
            accept(0),
        ])?;
        Ok(Neighbors { sockets })
    }

    pub fn receive(&self) -> Vec<Message> {
        let (mut messages, mut frame) = (Vec::new(), [0; 1514]);
        for socket in &self.sockets {
            for _ in 0..BURST {
                let Ok((len, from)) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) else {
                    break;
                };
                // This excludes the frames of other hosts and of unknown VLANs.
                let from = from.filter(|from| from.pkttype() <= libc::PACKET_MULTICAST);
                messages.extend(from.and_then(|from| parse(from.ifindex() as u32, &frame[..len])));
            }
        }
        messages
    }

    /// Requests the MAC address of `target`.
    pub fn solicit(&self, on: &Interface, target: IpAddr) {
        self.request(on, on.source_for(target), target, None);
    }

    /// Finds out whether any host, or the one at `to`, uses `target` (RFC 5227 2.1.1, RFC 4862 5.4.2).
    pub fn probe(&self, on: &Interface, target: IpAddr, to: Option<Mac>) {
        let unspecified =
            if target.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
        self.request(on, Some(unspecified), target, to);
    }

    pub fn request(&self, on: &Interface, source: Option<IpAddr>, target: IpAddr, to: Option<Mac>) {
        let Some(mac) = on.mac().map(Mac) else { return };
        match (source, target) {
            (Some(IpAddr::V4(source)), IpAddr::V4(target)) => {
                self.send(
                    on,
                    to.unwrap_or(Mac::BROADCAST),
                    ETHERTYPE_ARP,
                    &arp::Packet::request(mac, source, target).to_bytes(),
                );
            }
            (Some(IpAddr::V6(source)), IpAddr::V6(target)) => {
                let (request, group) = (
                    Solicitation {
                        source,
                        target,
                        source_mac: (!source.is_unspecified()).then_some(mac),
                    },
                    ipv6::solicited_node(target.into()),
                );
                self.send(
                    on,
                    to.unwrap_or(Mac::of_group(group)),
                    ETHERTYPE_IPV6,
                    &request.to_bytes(group),
                );
            }
            _ => {}
        }
    }

    /// Advertises that `vip` is on this host, in reply to a request or else to all hosts.
    pub fn advertise(&self, on: &Interface, vip: IpAddr, request: Option<&Message>) {
        let Some(mac) = on.mac().map(Mac) else { return };
        match (vip, request.map(|it| (it.sender, it.mac))) {
            (IpAddr::V4(vip), Some((IpAddr::V4(sender), to))) => {
                self.send(
                    on,
                    to,
                    ETHERTYPE_ARP,
                    &arp::Packet::request(to, sender, vip).reply(mac).to_bytes(),
                );
            }
            (IpAddr::V4(vip), _) => self.send(
                on,
                Mac::BROADCAST,
                ETHERTYPE_ARP,
                &arp::Packet::announcement(mac, vip).to_bytes(),
            ),
            (IpAddr::V6(target), request) => {
                // The reply to duplicate address detection goes to all nodes (RFC 4861 7.2.4).
                let (destination, to) = match request {
                    Some((IpAddr::V6(sender), to)) if !sender.is_unspecified() => (sender, to),
                    _ => (ipv6::ALL_NODES, Mac::of_group(ipv6::ALL_NODES)),
                };
                let advert = Advertisement {
                    target,
                    target_mac: Some(mac),
                    solicited: to.is_unicast(),
                    replaces: true,
                };
                self.send(on, to, ETHERTYPE_IPV6, &advert.to_bytes(destination));
            }
        }
    }

    fn send(&self, on: &Interface, destination: Mac, ethertype: u16, packet: &[u8]) {
        let Some((link, source)) = on.link.zip(on.mac().map(Mac)) else { return };
        let frame =
            [&ethernet::Header { destination, source, ethertype }.to_bytes(), packet].concat();
        // The interface may be down, and all messages are repeated.
        let _lost = sendto(self.sockets[0].as_raw_fd(), &frame, &link, MsgFlags::empty());
    }
}

/// Makes the NIC and snooping switches deliver the solicitations for `vip`, until the socket is dropped.
pub fn join_solicited_group(on: &Interface, vip: Ipv6Addr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.join_multicast_v6(&ipv6::solicited_node(vip.into()), on.index)?;
    Ok(socket)
}

fn parse(interface: u32, frame: &[u8]) -> Option<Message> {
    let (link, packet) = ethernet::Header::parse(frame).ok()?;
    let (sender, mac, target) = if link.ethertype == ETHERTYPE_ARP {
        let arp = arp::Packet::parse(packet).ok()?;
        (
            arp.sender_ip.into(),
            Some(arp.sender_mac),
            (arp.operation == arp::Operation::Request).then_some(arp.target_ip.into()),
        )
    } else {
        match ndp::Message::parse(&ipv6::Packet::parse(packet).ok()?, Checksums::Verify).ok()? {
            ndp::Message::Solicitation(it) => {
                (it.source.into(), it.source_mac, Some(it.target.into()))
            }
            ndp::Message::Advertisement(it) => (it.target.into(), it.target_mac, None),
        }
    };
    let (mac, is_unicast) = (mac.unwrap_or(link.source), link.destination.is_unicast());
    mac.is_unicast().then_some(Message { interface, sender, mac, target, is_unicast })
}
