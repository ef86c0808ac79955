//! A group on the service LAN: its MAC addresses, and whether this worker may send for it.

use arrayvec::ArrayVec;
use engine::addr::Addr;
use engine::wire::ethernet::Mac;

use crate::events::Event;
use crate::nic::Nic;

use super::announce::Announcer;
use super::classify::MAX_VIPS;
use super::conflict::Conflict;
use super::rings::Handoff;
use super::{Io, MAIN_WORKER, Ports};

/// How long after the claim the node corrects a switch that has learned the service's address.
const RELEARN_PERIOD_US: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(crate) struct Ownership {
    pub group: u8,
    /// The addresses that it announces.
    pub vips: ArrayVec<Addr, MAX_VIPS>,
    /// Clients send to this address.
    pub vmac: Mac,
    /// The source of its frames. With `ingress = "flood"` that is the node's own address, so that the switch never
    /// learns the VMAC.
    pub source: Mac,
    /// This worker holds its shards, and the node has claimed the service address.
    pub in_service: bool,
    /// The control plane wants silence.
    pub muted: bool,
    /// The role is no older than this worker's last stall.
    pub trusted: bool,
    /// At the lead, while its node has the service address.
    pub claim: Option<Claim>,
    /// At the lead.
    pub conflict: Option<Conflict>,
}

/// The service address is this node's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub since_us: u64,
    pub announcer: Announcer,
    /// The switch was to flood the service's frames, and has learned a port instead.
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
        // A group without addresses must not draw the first group's frames here.
        let source = if io.node.ingress.flood_limits().is_some() || vips.is_empty() {
            local.mac
        } else {
            vmac
        };
        let conflict = (io.index == MAIN_WORKER).then(Conflict::default);
        Ownership { group, vips, vmac, source, conflict, ..Ownership::default() }
    }

    /// The source of an announcement. Where the switch is to flood it must not learn the service's
    /// address, unless it did already: then it has to learn where that is now, and may forget it in time.
    pub fn announcement_source(&self, now_us: u64) -> Mac {
        let relearning = self.claim.is_some_and(|claim| {
            claim.learned && now_us.saturating_sub(claim.since_us) <= RELEARN_PERIOD_US
        });
        let vmac = self.vmac;
        if relearning && vmac.is_unicast() { vmac } else { self.source }
    }

    /// Whether this worker may send for the service now.
    pub fn serves(&self) -> bool {
        self.in_service && !self.is_silent()
    }

    /// Whether the role may be out of date. Only the peers can tell.
    pub fn is_silent(&self) -> bool {
        self.muted || !self.trusted
    }
}

impl<N: Nic> Io<N> {
    /// Asks in the node's own name who has the service addresses, now and then. Whoever serves answers other nodes.
    pub fn probe_for_conflicts(&mut self, ownership: &mut Ownership, now_us: u64) {
        let Io { ports: Ports { lan, .. }, counters, .. } = self;
        let (serves, silent) = (ownership.serves(), ownership.is_silent());
        // Where each node serves from its own address the network moves the service, and answers itself.
        let moved = ownership.vmac == lan.local.mac;
        let Some(conflict) = &mut ownership.conflict else { return };
        if now_us < conflict.next_deadline_us(serves) || moved || silent {
            return;
        }
        conflict.record_probe(now_us);
        for &vip in &ownership.vips {
            lan.solicit(vip, false, counters);
        }
    }

    /// Somebody on the service LAN says that `address`, one of the service's, is at `mac`.
    pub fn handle_claim(
        &mut self,
        ownership: &mut Ownership,
        now_us: u64,
        address: Addr,
        mac: Mac,
    ) {
        let Some(conflict) = &mut ownership.conflict else {
            // A full ring means a busy lead. The claim will be repeated.
            return drop(self.rings.send(MAIN_WORKER, Handoff::Claimed(address, mac)));
        };
        if mac == ownership.vmac {
            conflict.served_elsewhere_us = Some(now_us);
        } else if conflict.record(now_us, address, mac) {
            self.events.emit(now_us, Event::AddressConflict { address, mac });
        }
    }
}
