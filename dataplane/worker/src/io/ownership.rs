//! A group's VIP ownership on the service LAN: its MAC addresses, and whether this worker may send for it.

use arrayvec::ArrayVec;
use contract::Announcer;
use engine::addr::Addr;
use engine::wire::ethernet::Mac;

use crate::events::Event;
use crate::networks::LAN;
use crate::nic::Nic;

use super::conflict::Conflict;
use super::rings::Handoff;
use super::{Io, MAIN_WORKER, Ports};
use crate::MAX_VIPS;

/// Period after a claim in which announcements correct a switch that has learned the VMAC instead of flooding.
const RELEARN_PERIOD_US: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(crate) struct Ownership {
    pub group: u8,
    /// The VIPs that the group announces.
    pub vips: ArrayVec<Addr, MAX_VIPS>,
    /// The virtual MAC address to which clients send.
    pub vmac: Mac,
    /// The source MAC address of the group's frames. With `ingress = "flood"` this is the node's own address, so that
    /// the switch never learns the VMAC.
    pub source: Mac,
    /// Whether this worker holds its shards and the node has claimed the VIP.
    pub in_service: bool,
    /// Whether the control plane has silenced the group.
    pub muted: bool,
    /// Whether the group is muted, except for its established forwarded connections.
    pub keeps_forwarding: bool,
    /// Whether the role has been confirmed since this worker's last stall.
    pub trusted: bool,
    /// The claim, present on the main worker while this node owns the VIP.
    pub claim: Option<Claim>,
    /// The address conflict detection state, present on the main worker only.
    pub conflict: Option<Conflict>,
}

/// This node's claim on the VIP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub since_us: u64,
    pub announcer: Announcer,
    /// Whether the switch has learned a port for the VMAC although it was expected to flood.
    pub learned: bool,
}

impl Ownership {
    pub fn new<N: Nic>(group: u8, io: &Io<N>) -> Ownership {
        let local = &io.ports.lan.local;
        let vips: ArrayVec<_, _> = local
            .vips
            .iter()
            .copied()
            .filter(|vip| local.group_of_address(*vip) == Some(group))
            .collect();
        let vmac = local.layout.vmac(local.vmac, group);
        // A group without VIPs must not attract the first group's frames to this node.
        let source = if io.node.ingress.flood_limits().is_some() || vips.is_empty() {
            local.mac
        } else {
            vmac
        };
        let conflict = (io.index == MAIN_WORKER).then(Conflict::default);
        Ownership { group, vips, vmac, source, conflict, ..Ownership::default() }
    }

    /// Returns the source MAC address for an announcement. A flooding switch must not learn the VMAC. If it already
    /// has, the VMAC is used briefly to move the entry to this node, and the entry can then age out.
    pub fn announcement_source(&self, now_us: u64) -> Mac {
        let relearning = self.claim.is_some_and(|claim| {
            claim.learned && now_us.saturating_sub(claim.since_us) <= RELEARN_PERIOD_US
        });
        let vmac = self.vmac;
        if relearning && vmac.is_unicast() { vmac } else { self.source }
    }

    /// Returns whether this worker may currently send service traffic.
    pub fn serves(&self) -> bool {
        self.in_service && !self.is_silent()
    }

    /// Returns whether this worker may send the packets of established forwarded connections.
    pub fn forwards(&self) -> bool {
        self.serves() || self.only_forwards()
    }

    /// Returns whether those packets are the only service traffic that it may send.
    pub fn only_forwards(&self) -> bool {
        self.keeps_forwarding && self.in_service && self.trusted
    }

    /// Returns whether the group must not send, because its role may be stale until the peers confirm it.
    pub fn is_silent(&self) -> bool {
        self.muted || !self.trusted
    }
}

impl<N: Nic> Io<N> {
    /// Periodically probes for the VIPs from the node's own address. The active node replies to its peers' probes.
    pub fn probe_for_conflicts(&mut self, ownership: &mut Ownership, now_us: u64) {
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        let (serves, silent) = (ownership.serves(), ownership.is_silent());
        // If each node serves from its own MAC address, the network moves the VIP and replies to probes itself.
        let moved = ownership.vmac == lan.local.mac || lan.net.router.is_some();
        let Some(conflict) = &mut ownership.conflict else { return };
        if now_us < conflict.next_deadline_us(serves) || silent {
            return;
        }
        // The deadline must advance even without a probe, or else the worker would never sleep.
        conflict.record_probe(now_us);
        if moved {
            return;
        }
        for &vip in &ownership.vips {
            lan.solicit(vip, false, counters);
        }
    }

    /// Returns whether to reply to a host that requests a VIP's MAC address. A node that only forwards ignores probes,
    /// because its reply would keep a peer with a majority from starting.
    pub(super) fn resolves_vips_for(&self, ownership: &Ownership, sender: Addr, mac: Mac) -> bool {
        // A peer probes from one address per IP version, of which this node knows only one.
        let lan = &self.ports.lan;
        let is_sender =
            |peer: &Addr| *peer == sender || lan.neighbors.known_mac(*peer) == Some(mac);

        ownership.serves()
            || ownership.only_forwards() && sender.is_host() && !lan.net.peers.iter().any(is_sender)
    }

    /// Returns whether only an announcement would show that a peer serves `vip`. A peer that only forwards cannot
    /// recognize this node's probes on a further network, and a switch may reply on behalf of this node while it serves.
    pub(super) fn is_inconclusive(&self, ownership: &Ownership, vip: Addr, mac: Mac) -> bool {
        mac == ownership.vmac && (ownership.serves() || self.ports.lan.net.locate(vip) != LAN)
    }

    /// Handles a claim by another host on the service LAN that the VIP `address` is at `mac`.
    pub fn handle_claim(
        &mut self,
        ownership: &mut Ownership,
        now_us: u64,
        address: Addr,
        mac: Mac,
    ) {
        let Some(conflict) = &mut ownership.conflict else {
            // If the ring is full, the main worker is busy. Dropping is safe, because the claim will be repeated.
            return drop(self.rings.send(MAIN_WORKER, Handoff::Claimed(address, mac)));
        };
        if mac == ownership.vmac {
            conflict.served_elsewhere_us = Some(now_us);
        } else if conflict.record(now_us, address, mac) {
            self.events.emit(now_us, Event::AddressConflict { address, mac });
        }
    }
}
