//! The route through a VIP that a backend of a transparent pool has for its clients.
//!
//! smoltcp cannot route some hosts of its own subnet through a gateway. Each client therefore appears
//! to it as a port of the VIP below 1024, which no node uses.

use std::net::IpAddr;

use crate::check::segment::AddrPort;
use crate::plan::{is_node, is_vip};
use crate::wire::{Header, readdress};

#[derive(Debug)]
pub(super) struct ReturnRoute {
    gateway: IpAddr,
    /// The client for each port, from port 1 on.
    clients: Vec<AddrPort>,
}

impl ReturnRoute {
    pub fn new(gateway: IpAddr) -> ReturnRoute {
        ReturnRoute { gateway, clients: Vec::new() }
    }

    /// Returns the client that smoltcp knows as `alias`, if there is one.
    pub fn client(&self, alias: AddrPort) -> Option<AddrPort> {
        let index = usize::from(alias.1).checked_sub(1).filter(|_| alias.0 == self.gateway)?;
        self.clients.get(index).copied()
    }

    pub fn receive(&mut self, frame: &mut [u8]) {
        let Some(header) = Header::verified(frame) else { return };
        if is_vip(header.source.0) || is_node(header.source.0) {
            return;
        }

        let known = self.clients.iter().position(|client| *client == header.source);
        let index = known.unwrap_or(self.clients.len());
        if known.is_none() {
            self.clients.push(header.source);
        }
        readdress(frame, &header, [(self.gateway, index as u16 + 1), header.destination]);
    }

    pub fn send(&self, frame: &mut [u8]) {
        if let Some(header) = Header::read(frame)
            && let Some(client) = self.client(header.destination)
        {
            readdress(frame, &header, [header.source, client]);
        }
    }
}
