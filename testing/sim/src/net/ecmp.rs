//! The router of routed mode. It has the virtual MAC address, and spreads its frames over the nodes that have a route.

use std::collections::VecDeque;

use random::Random;

use super::{Frame, Station};
use crate::plan::routed::RoutedPlan;
use crate::plan::{MAX_NODES, VMAC};
use crate::wire::{Header, ICMPV6, Packet};

/// For each node, whether it announces the VIPs and has a BFD session.
pub type NextHops = [bool; MAX_NODES];

#[derive(Debug)]
pub struct Ecmp {
    plan: RoutedPlan,
    next_hops: NextHops,
    /// The changes that the router has yet to notice, and when it will.
    updates: VecDeque<(u64, NextHops)>,
}

impl Ecmp {
    #[must_use]
    pub fn new(plan: RoutedPlan) -> Ecmp {
        Ecmp { plan, next_hops: NextHops::default(), updates: VecDeque::new() }
    }

    pub fn update(&mut self, now_ns: u64, next_hops: NextHops) {
        while let Some((_, noticed)) = self.updates.pop_front_if(|(at_ns, _)| *at_ns <= now_ns) {
            self.next_hops = noticed;
        }
        if next_hops != self.updates.back().map_or(self.next_hops, |(_, latest)| *latest) {
            self.updates.push_back((now_ns + self.plan.convergence_ns, next_hops));
        }
    }

    /// Returns the receivers of a frame, or `None` if it is not routed. The primary responds to ARP and NDP.
    pub(super) fn route(&self, now_ns: u64, frame: &Frame) -> Option<Vec<Station>> {
        let packet =
            Packet::parse(&frame.bytes).ok()?.filter(|_| frame.bytes.starts_with(&VMAC.0))?;
        // The types below 128 are errors (RFC 4443 2.1).
        if packet.protocol == ICMPV6 && *packet.payload.first()? >= 128 {
            return None;
        }
        let ports = Header::read(&frame.bytes)
            .map_or(0, |header| u64::from(header.source.1) << 16 | u64::from(header.destination.1));
        let nodes = Vec::from_iter((0..MAX_NODES).filter(|node| self.next_hops[*node]));
        let hash = &mut Random::new(now_ns / self.plan.rehash_ns, ports);
        Some(Vec::from_iter((!nodes.is_empty()).then(|| Station::Lan(hash.pick(&nodes)))))
    }
}
