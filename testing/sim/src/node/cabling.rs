//! Connects a node with two networks to the simulated switch, which has only one.
//!
//! A frame must cross on the second network if either of its addresses is there, except between a
//! backend and a client's address. One client can be behind that network's gateway. The node then
//! sees the gateway's addresses in place of the client's, in the Ethernet header and in ARP.

use std::net::IpAddr;

use worker::networks::Attachment;

use crate::host::Address;
use crate::plan::networks::{self, SecondNetwork};
use crate::plan::{LAN, Version, is_backend, is_node, is_vip};
use crate::wire::Header;

const TAG_AT: usize = 12;
/// The offsets of an end's MAC address in the Ethernet header, and of its addresses in ARP.
const SOURCE: (usize, usize) = (6, 22);
const DESTINATION: (usize, usize) = (0, 32);
const TPID: [u8; 2] = [0x81, 0x00];

#[derive(Debug)]
pub(super) struct Cabling {
    network: SecondNetwork,
    /// Whether the second network loses all frames.
    pub is_cut: bool,
    /// Whether a second NIC accepts no frames.
    pub is_stuck: bool,
}

impl Cabling {
    pub fn new(network: SecondNetwork) -> Cabling {
        Cabling { network, is_cut: false, is_stuck: false }
    }

    fn attachment_of(&self, address: Option<IpAddr>) -> Attachment {
        if address.is_some_and(networks::contains) {
            self.network.attachment
        } else {
            Attachment { nic: 0, vlan: self.network.lan_vlan }
        }
    }

    fn is_lost(&self, attachment: Attachment) -> bool {
        self.is_cut && attachment == self.network.attachment
    }

    /// Returns the network of a frame from or to `remote`, whose other address is `local`.
    fn attachment_between(&self, remote: IpAddr, local: IpAddr) -> Attachment {
        let is_routed = self.is_routed(remote, local);
        self.attachment_of(Some(if is_routed { local } else { remote }))
    }

    fn arrival_of(&self, frame: &[u8]) -> Attachment {
        match addresses(frame) {
            Some([source, destination]) => self.attachment_between(source, destination),
            None => self.attachment_of(None),
        }
    }

    fn routed_client(&self) -> Option<Address> {
        self.network.routed_client.map(|host| Address::of(host, Version::V4))
    }

    fn is_routed(&self, remote: IpAddr, local: IpAddr) -> bool {
        let is_local = networks::contains(local) && (is_vip(local) || is_node(local));
        is_local && self.routed_client().is_some_and(|client| client.ip == remote)
    }

    /// Returns the NIC that receives a frame, or `None` if the frame is lost.
    pub fn receiver(&self, frame: &[u8]) -> Option<usize> {
        let attachment = self.arrival_of(frame);
        (!self.is_lost(attachment)).then_some(attachment.nic)
    }

    pub fn tag(&self, frame: &mut Vec<u8>) {
        let attachment = self.arrival_of(frame);
        if let Some(client) = self.routed_client()
            && addresses(frame).is_some_and(|[source, local]| self.is_routed(source, local))
        {
            replace_address(frame, SOURCE, client, gateway());
        }

        if let Some(vlan) = attachment.vlan.filter(|_| frame.len() >= TAG_AT) {
            frame.splice(TAG_AT..TAG_AT, [TPID, vlan.to_be_bytes()].concat());
        }
    }

    /// Removes the tag of a frame that `nic` sends. Returns false if the frame is lost.
    ///
    /// # Panics
    /// Panics if the frame's destination is on the other network.
    pub fn carry(&self, nic: usize, frame: &mut Vec<u8>) -> bool {
        let mut used = Attachment { nic, vlan: None };
        if frame[TAG_AT..].starts_with(&TPID) {
            used.vlan = Some(u16::from_be_bytes([frame[TAG_AT + 2], frame[TAG_AT + 3]]));
            frame.drain(TAG_AT..TAG_AT + 4);
        }

        let goes_to_gateway = frame.starts_with(&gateway().mac.0);
        if let Some(client) = self.routed_client() {
            replace_address(frame, DESTINATION, gateway(), client);
        }
        let Some([source, destination]) = addresses(frame) else { return !self.is_lost(used) };

        // A backend's reply that is passed on to a peer stays on its network, even if it has a client's address.
        let header = Header::read(frame);
        let is_reply = header.is_some_and(|header| is_backend(header.source));
        let [remote, local] = if is_reply { [source, destination] } else { [destination, source] };
        if !remote.is_multicast() {
            assert_eq!(used, self.attachment_between(remote, local), "wrong network for {remote}");
        }
        if header.is_some() && self.is_routed(remote, local) {
            assert!(goes_to_gateway, "a reply to {remote} bypasses the gateway");
        }
        !self.is_lost(used)
    }
}

fn gateway() -> Address {
    let ip = Version::V4.address(LAN, networks::GATEWAY);
    Address { mac: Address::mac_of(networks::GATEWAY), ip }
}

/// Replaces one host by another at one end of a frame. An IP header remains unchanged.
fn replace_address(frame: &mut [u8], (mac_at, arp_at): (usize, usize), old: Address, new: Address) {
    let octets = |address: Address| match address.ip {
        IpAddr::V4(ip) => ip.octets(),
        IpAddr::V6(_) => unreachable!("the gateway routes only IPv4"),
    };
    let is_arp = frame[TAG_AT..].starts_with(&[0x08, 0x06]);
    let mut replace = |at: usize, old: &[u8], new: &[u8]| {
        if frame[at..].starts_with(old) {
            frame[at..at + new.len()].copy_from_slice(new);
        }
    };

    replace(mac_at, &old.mac.0, &new.mac.0);
    if is_arp {
        replace(arp_at, &old.mac.0, &new.mac.0);
        replace(arp_at + 6, &octets(old), &octets(new));
    }
}

/// Returns the source and the destination of an IP or ARP packet.
fn addresses(frame: &[u8]) -> Option<[IpAddr; 2]> {
    let v4 = |at: usize| Some(IpAddr::from(*frame.get(at..)?.first_chunk::<4>()?));
    let v6 = |at: usize| Some(IpAddr::from(*frame.get(at..)?.first_chunk::<16>()?));
    match frame.get(TAG_AT..TAG_AT + 2)? {
        [0x08, 0x00] => Some([v4(26)?, v4(30)?]),
        [0x08, 0x06] => Some([v4(28)?, v4(38)?]),
        [0x86, 0xdd] => Some([v6(22)?, v6(38)?]),
        _ => None,
    }
}
