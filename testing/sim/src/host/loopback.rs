//! The VIP on the loopback interface of a direct backend.
//!
//! smoltcp would respond to ARP requests for every address that it owns. It is therefore configured with only the
//! backend's own address, and client segments are translated between that address and the VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::exchange::{BACKEND_PORT, RELAY_PORT};
use crate::check::segment::AddrPort;
use crate::plan::is_vip;
use crate::wire::{Header, readdress};

/// The VIP to which each client has connected.
#[derive(Debug, Default)]
pub(super) struct Loopback(BTreeMap<AddrPort, AddrPort>);

impl Loopback {
    /// Translates an incoming frame to the address `local`. A corrupt frame keeps the VIP, so smoltcp drops it.
    pub fn receive(&mut self, frame: &mut [u8], local: IpAddr) {
        let Some(header) = Header::verified(frame) else { return };
        if is_vip(header.destination.0) && header.destination.1 == RELAY_PORT {
            self.0.insert(header.source, header.destination);
            readdress(frame, &header, [header.source, (local, BACKEND_PORT)]);
        }
    }

    /// Translates an outgoing frame so that it comes from the VIP.
    pub fn send(&self, frame: &mut [u8]) {
        let Some(header) = Header::read(frame) else { return };
        if let Some(vip) = self.0.get(&header.destination) {
            readdress(frame, &header, [*vip, header.destination]);
        }
    }
}
