//! Tests whether an appliance reaches the gateways of its VIPs, by ARP or neighbor discovery.
//!
//! The control plane compares the outcomes with the peers', so a gateway that is down for all nodes makes none unfit.

use arrayvec::ArrayVec;
use contract::Outcomes;
use engine::addr::Addr;

use super::LAN;
use crate::{MAX_VIPS, NetworkConfig};

/// Each gateway is probed at this interval, unless that would exceed one probe per `MIN_GAP_US`.
const INTERVAL_US: u64 = 1_000_000;
const MIN_GAP_US: u64 = 250_000;
const FAILED_AFTER_MISSES: u32 = 3;
/// When a gateway returns, every peer has probed it once before any node has this many replies.
const PASSED_AFTER_REPLIES: u32 = 2;

#[derive(Debug, Default)]
pub(crate) struct GatewayProbes {
    gateways: ArrayVec<Gateway, MAX_VIPS>,
    /// The VIPs of further networks that have no gateway. The node could not serve the remote clients of its peers.
    missing: Outcomes,
    turn: usize,
    next_us: u64,
}

#[derive(Debug)]
struct Gateway {
    address: Addr,
    /// The indices of the VIPs whose remote clients depend on it, as a mask.
    items: u32,
    /// Whether the latest probe is unanswered so far.
    is_awaited: bool,
    misses: u32,
    replies: u32,
}

impl GatewayProbes {
    pub fn new(net: &NetworkConfig, vips: &[Addr]) -> GatewayProbes {
        let mut probes = GatewayProbes::default();
        for (item, &vip) in vips.iter().enumerate() {
            let network = net.locate(vip);
            let gateway = match &net.topology {
                Some(topology) => topology.gateway_of(network, vip),
                None => {
                    let own = net.addresses.iter().find(|own| own.address.is_same_version(&vip));
                    own.and_then(|own| own.gateway)
                }
            };
            match gateway {
                Some(address) => probes.add(address, item),
                None if network != LAN => probes.missing.add(item, false),
                None => {}
            }
        }
        probes
    }

    fn add(&mut self, address: Addr, item: usize) {
        let items = 1 << (item % 32);
        match self.gateways.iter_mut().find(|gateway| gateway.address == address) {
            Some(gateway) => gateway.items |= items,
            None => self.gateways.push(Gateway {
                address,
                items,
                is_awaited: false,
                misses: 0,
                replies: 0,
            }),
        }
    }

    /// Returns the gateway whose probe is due, and whether it has replied to the last one.
    pub fn next_probe(&mut self, now_us: u64) -> Option<(Addr, bool)> {
        if now_us < self.next_us || self.gateways.is_empty() {
            return None;
        }
        self.next_us = now_us + MIN_GAP_US.max(INTERVAL_US / self.gateways.len() as u64);
        self.turn = (self.turn + 1) % self.gateways.len();

        let gateway = &mut self.gateways[self.turn];
        if std::mem::replace(&mut gateway.is_awaited, true) {
            gateway.misses = gateway.misses.saturating_add(1);
            gateway.replies = 0;
        }
        Some((gateway.address, gateway.replies > 0))
    }

    pub fn record_reply(&mut self, from: Addr) {
        let gateway = self.gateways.iter_mut().find(|gateway| gateway.address == from);
        if let Some(gateway) = gateway.filter(|gateway| gateway.is_awaited) {
            gateway.is_awaited = false;
            gateway.misses = 0;
            gateway.replies = gateway.replies.saturating_add(1);
        }
    }

    pub fn outcomes(&self) -> Outcomes {
        let mut outcomes = self.missing;
        for gateway in &self.gateways {
            if gateway.misses >= FAILED_AFTER_MISSES {
                outcomes.failed |= gateway.items;
            } else if gateway.replies >= PASSED_AFTER_REPLIES {
                outcomes.passed |= gateway.items;
            }
        }
        outcomes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY: Addr = Addr::from_ipv4_octets([10, 77, 0, 254]);

    /// Returns the outcome after one probe for each character, of which `+` gets a reply.
    fn outcome_after(replies: &str) -> (u32, u32) {
        let mut probes = GatewayProbes::default();
        probes.add(GATEWAY, 0);
        probes.add(GATEWAY, 2);

        for (second, reply) in (0..).zip(replies.chars()) {
            assert!(probes.next_probe(second * INTERVAL_US).is_some());
            assert_eq!(probes.next_probe(second * INTERVAL_US + MIN_GAP_US), None);
            if reply == '+' {
                probes.record_reply(GATEWAY);
            }
        }
        (probes.outcomes().passed, probes.outcomes().failed)
    }

    #[test]
    fn gateway_passes_after_two_replies_and_fails_after_three_misses() {
        assert_eq!(outcome_after("+"), (0, 0));
        assert_eq!(outcome_after("++-"), (0b101, 0));
        assert_eq!(outcome_after("++---"), (0, 0));
        assert_eq!(outcome_after("++----"), (0, 0b101));
        assert_eq!(outcome_after("----+"), (0, 0));
    }
}
