//! Decides when a host announces its node's VIPs, responds for them, and probes its network.
//!
//! This module does no I/O, so the [agent](crate::agent) and the simulator both run it. Times are in microseconds.

mod connectivity;
mod loss;
mod schedule;

use std::collections::BTreeMap;
use std::net::IpAddr;

use contract::{Announcer, ArpBudget};
use engine::wire::ethernet::Mac;

use crate::lease::LeaseServer;
use crate::{Lease, Peers, Plan, Request, Routes, Status};
use connectivity::ConnectivityTest;
use loss::LossProbe;

/// The previous primary's last announcement may arrive this long after a takeover.
const OVERLAP_US: u64 = 1_000_000;
/// A conflict is proven by a broadcast and a unicast probe, whose replies are read before the third round.
const COLD_PROBE_ROUNDS: u8 = 3;
const ACTIVE_PROBE_INTERVAL_US: u64 = 10_000_000;
/// Three rounds of the connectivity test must fit the budget.
const MAX_WITNESSES: usize = 4;

/// A neighbor's interface index and address.
pub type Neighbor = (u32, IpAddr);

/// A received message, which states that `sender` is at `mac`.
#[derive(Clone, Copy, Debug)]
pub struct Message {
    pub interface: u32,
    pub sender: IpAddr,
    pub mac: Mac,
    /// The address that a request queries.
    pub target: Option<IpAddr>,
    pub is_unicast: bool,
}

/// An ARP or NDP message to send.
#[derive(Clone, Copy, Debug)]
pub enum Frame {
    /// Requests a neighbor's MAC address.
    Solicitation(Neighbor),
    /// Finds out whether any host, or the one with this MAC address, uses a VIP.
    Probe(IpAddr, Option<Mac>),
    /// States that a VIP is at this host, to all hosts or in reply to a request.
    Advertisement(IpAddr, Option<Message>),
}

/// The host's interfaces and neighbors.
pub trait Site {
    /// Returns the index of the interface on which a VIP is announced.
    fn interface_of(&self, vip: IpAddr) -> Option<u32>;
    /// Returns whether the host itself has sent a message.
    fn is_own(&self, message: &Message) -> bool;
    /// Returns a VIP that is assigned to one of the host's interfaces, and that interface's MAC address.
    fn assigned_vip(&self) -> Option<(IpAddr, [u8; 6])>;

    /// Returns the neighbors whose reply would prove that the network works, starting with the best.
    fn witnesses(&self, peers: &Peers) -> Vec<Neighbor>;
    /// Returns whether a neighbor's reply says anything about the path of the heartbeats.
    fn is_relevant(&self, neighbor: Neighbor) -> bool;
    /// Records a neighbor that has requested a VIP's MAC address.
    fn note_client(&mut self, neighbor: Neighbor);

    fn has_gateway(&self) -> bool;
    /// Returns whether the interfaces of all VIPs have a carrier.
    fn has_carrier(&self) -> bool;
    fn has_own_address(&self) -> bool;

    /// Brings the other answers up to date.
    fn refresh(&mut self);
    fn send(&mut self, frame: Frame);
}

#[derive(Debug)]
pub struct VipClaim<S> {
    pub site: S,
    plan: Plan,
    request: Request,
    lease: LeaseServer,
    /// Replies are not limited, and do not count.
    budget: ArpBudget,
    /// Present while this host responds for the VIPs.
    holding: Option<Holding>,
    test: Option<ConnectivityTest>,
    loss_test: Option<LossProbe>,
    /// The host that has replied for each VIP, and whether it has also replied to the last unicast probe. Only that
    /// proves a conflict, because a bridge that suppresses ARP and NDP replies to broadcasts from its cache (RFC 9161 3.3).
    responders: BTreeMap<IpAddr, (Mac, bool)>,
    conflict: Option<(IpAddr, [u8; 6])>,
    /// The rounds of probes since the node requested them, or since the last conflict.
    quiet_rounds: u8,
    saw_announcement: bool,
    next_probe_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct Holding {
    since_us: u64,
    announcer: Announcer,
}

impl<S: Site> VipClaim<S> {
    pub fn new(plan: Plan, site: S) -> VipClaim<S> {
        VipClaim {
            site,
            lease: LeaseServer::new(plan.timeout.as_micros() as u64),
            plan,
            request: Request::default(),
            budget: ArpBudget::default(),
            holding: None,
            test: None,
            loss_test: None,
            responders: BTreeMap::new(),
            conflict: None,
            quiet_rounds: 0,
            saw_announcement: false,
            next_probe_us: 0,
        }
    }

    /// Applies the request that has just arrived, if any, and the lease's timers. The host's routes must match
    /// [`Self::routes`] before the next call of [`Self::send_due`].
    pub fn update(&mut self, now_us: u64, request: Option<Request>) {
        if let Some(request) = request {
            self.start_and_stop_tests(now_us, request);
            self.request = request;
        }
        self.lease.poll(now_us, request);

        if !self.lease.is_held() {
            self.holding = None;
        } else if self.holding.is_none() {
            self.holding =
                Some(Holding { since_us: now_us, announcer: Announcer::claimed_at(now_us) });
            self.next_probe_us = now_us + ACTIVE_PROBE_INTERVAL_US;
        }
    }

    fn start_and_stop_tests(&mut self, now_us: u64, request: Request) {
        if !request.tests_connectivity {
            self.test = None;
        } else if self.test.is_none() {
            self.test = Some(ConnectivityTest::new(now_us, self.plan.timeout.as_micros() as u64));
        }
        self.loss_test = request.tests_loss.then(|| self.loss_test.take().unwrap_or_default());

        if request.probes_vips && !self.request.probes_vips {
            self.next_probe_us = now_us;
        }
    }

    pub fn routes(&self) -> Routes {
        self.lease.routes()
    }

    /// Returns whether neighbors may be sending the VIPs' packets to this host.
    pub fn attracts_traffic(&self) -> bool {
        self.lease.is_held() || self.lease.forwards()
    }

    pub fn receive(&mut self, now_us: u64, message: &Message) {
        let is_vip = |address: &IpAddr| self.site.interface_of(*address) == Some(message.interface);
        let neighbor = (message.interface, message.sender);

        if is_vip(&message.sender) {
            self.receive_claim(now_us, message);
        } else if let Some(vip) = message.target.filter(is_vip) {
            if self.resolves_vips_for(message.sender) {
                self.site.send(Frame::Advertisement(vip, Some(*message)));
            }
            self.site.note_client(neighbor);
        } else if message.target.is_none() && message.is_unicast {
            self.test.iter_mut().for_each(|test| test.record_reply(neighbor));
            if self.site.is_relevant(neighbor) {
                self.loss_test.iter_mut().for_each(LossProbe::record_reply);
            }
        }
    }

    /// Handles a message from a host that uses a VIP.
    fn receive_claim(&mut self, now_us: u64, message: &Message) {
        let vip = message.sender;
        self.lease.note_successor();
        // This reveals a primary whose heartbeats do not arrive.
        let is_announcement = !message.is_unicast && message.target.is_none_or(|it| it == vip);
        self.saw_announcement |= is_announcement && !self.site.is_own(message);

        let is_unexpected = self.request.probes_vips || self.is_sole_holder(now_us);
        if !is_unexpected || self.site.is_own(message) {
            return;
        }

        let is_proven = message.target.is_some() || self.responders.contains_key(&vip);
        self.responders.insert(vip, (message.mac, is_proven));
        if is_proven {
            self.conflict = Some((vip, message.mac.0));
        } else {
            self.site.send(Frame::Probe(vip, Some(message.mac)));
            self.budget.record(now_us, arp_frames([vip]));
        }
    }

    /// Returns whether to reply to a host that requests a VIP's MAC address.
    fn resolves_vips_for(&self, sender: IpAddr) -> bool {
        // A reply to a probe would keep a peer with a majority from starting.
        let may_be_peer = sender.is_unspecified() || self.request.peers.contains(&Some(sender));
        match self.request.lease {
            Lease::Renew => self.holding.is_some(),
            Lease::Forward => self.lease.forwards() && !may_be_peer,
            Lease::Lapse | Lease::Release => false,
        }
    }

    /// Returns whether no peer has a reason to announce the VIPs. The leases of two nodes can overlap in a takeover.
    fn is_sole_holder(&self, now_us: u64) -> bool {
        self.holding.is_some_and(|it| now_us - it.since_us > OVERLAP_US)
            && self.lease.is_fresh(now_us)
    }

    /// No probe finds this host itself, where keepalived may still have a VIP.
    pub fn find_local_conflict(&mut self) {
        self.conflict = self.conflict.or(self.site.assigned_vip());
    }

    pub fn take_status(&mut self) -> Status {
        if self.conflict.is_some() || !self.request.probes_vips {
            self.quiet_rounds = 0;
        }

        let has_carrier = self.site.has_carrier();
        let result = |test: &ConnectivityTest| {
            test.result(self.site.has_gateway(), has_carrier && self.site.has_own_address())
        };
        Status {
            serial: self.request.serial,
            holds_vips: self.holding.is_some(),
            can_redirect: self.lease.can_redirect(),
            has_carrier,
            is_connected: self.test.as_ref().and_then(result),
            loss_probes: self.loss_test.as_ref().map(LossProbe::totals).unwrap_or_default(),
            conflict: self.conflict.take(),
            are_vips_unused: self.quiet_rounds >= COLD_PROBE_ROUNDS,
            saw_announcement: std::mem::take(&mut self.saw_announcement),
        }
    }
}

/// Returns the number of frames that count against the [`ArpBudget`].
fn arp_frames(addresses: impl IntoIterator<Item = IpAddr>) -> usize {
    addresses.into_iter().filter(IpAddr::is_ipv4).count()
}
