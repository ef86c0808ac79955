//! Steers each frame to its group. Nothing is verified here, because the group validates the frame. The first group
//! also receives the node's own frames and those that match no group.

use engine::addr::Addr;
use engine::hash::flow_hash;
use engine::wire::icmp_error::IcmpError;
use engine::wire::plain::Plain;
use engine::wire::segment::Segment;
use engine::wire::{Checksums, ethernet, ndp};

use crate::Split;
use crate::nic::RxChecksum;

use super::classify::{Class, Local, classify};

impl Local {
    #[inline]
    pub fn group_of(&self, frame: &[u8]) -> u8 {
        let packet = frame.get(ethernet::HEADER_LEN..).unwrap_or_default();
        let group = match Plain::read(packet) {
            Some(segment) => self.group_of_flow(segment.flow().local.addr, segment.hash()),
            None => self.group_of_other(frame, packet),
        };
        group.unwrap_or(0)
    }

    #[inline(never)]
    fn group_of_other(&self, frame: &[u8], ip: &[u8]) -> Option<u8> {
        match classify(frame, RxChecksum::Good, self) {
            Class::Control { group, .. } | Class::Session { group, .. } => Some(group),
            Class::Segment { hash, .. } => self.group_of_flow(destination_of(ip)?, hash),
            Class::IcmpError { packet } => {
                let flow = IcmpError::parse(&frame[packet]).ok()?.flow;
                self.group_of_flow(flow.local.addr, flow_hash(&flow))
            }
            Class::Icmp { .. } => self.group_of_address(destination_of(ip)?),
            Class::Arp(arp) => self
                .group_of_address(arp.sender_ip.into())
                .or(self.group_of_address(arp.target_ip.into())),
            Class::Neighbor { message: ndp::Message::Solicitation(message), .. } => {
                self.group_of_address(message.target.into())
            }
            Class::Neighbor { message: ndp::Message::Advertisement(message), .. } => {
                self.group_of_address(message.target.into())
            }
            Class::ListenerQuery | Class::ToNode { .. } | Class::Passed { .. } | Class::Drop(_) => {
                None
            }
        }
    }

    /// Returns the group that sends this frame from `vip`.
    pub fn sending_group(&self, frame: &[u8], vip: Addr) -> Option<u8> {
        match Segment::parse(frame.get(ethernet::HEADER_LEN..)?, Checksums::Trusted) {
            // The source may also be the client of a transparent pool.
            Ok(_) if self.layout.groups == 1 => (!self.own.contains(&vip)).then_some(0),
            Ok(segment) => self.group_of_flow(vip, segment.hash),
            Err(_) => self.group_of_address(vip),
        }
    }

    /// Returns the group that announces `vip`.
    pub fn group_of_address(&self, vip: Addr) -> Option<u8> {
        self.layout.group_of_address(&self.vips, vip)
    }

    #[inline]
    fn group_of_flow(&self, vip: Addr, hash: u32) -> Option<u8> {
        match self.layout.split {
            Split::Address => self.group_of_address(vip),
            Split::Hash => self.vips.contains(&vip).then(|| self.layout.group_of_hash(hash)),
        }
    }
}

pub(crate) fn destination_of(packet: &[u8]) -> Option<Addr> {
    match packet.first()? >> 4 {
        6 => packet.get(24..40)?.try_into().ok().map(Addr::from_octets),
        _ => packet.get(16..20)?.try_into().ok().map(Addr::from_ipv4_octets),
    }
}
