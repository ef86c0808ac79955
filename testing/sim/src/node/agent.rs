//! Host mode's agent: the production [`VipClaim`] at the far end of a socket with a delay. It keeps running while its
//! node is frozen. Times are in microseconds on the node's clock.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use contract::{Directive, Role};
use engine::wire::ethernet::Mac;
use host::claim::{Frame, Message, Neighbor, Site, VipClaim};
use host::{Lease, Peers, Plan, Request, Routes, Status};
use random::Random;

const INTERFACE: u32 = 1;
const GATEWAY: Neighbor = (INTERFACE, address(1));
const NEIGHBOR_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
/// With this many VIPs, one round of their probes takes all of the ARP budget that is available to it.
const MANY_VIPS: u8 = 4;
/// The longest that the probes of a cold start may take, at one round per second and with a test between the rounds.
const MAX_PROBING_US: u64 = 7_000_000;

const fn address(last: u8) -> IpAddr {
    IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, last))
}

/// A host with one interface and a gateway. Its VIPs stand in for the world's, and only their number matters.
#[derive(Debug, Default)]
struct Network {
    solicited: Vec<Neighbor>,
}

impl Site for Network {
    fn interface_of(&self, vip: IpAddr) -> Option<u32> {
        (vip >= address(100)).then_some(INTERFACE)
    }

    fn is_own(&self, _: &Message) -> bool {
        false
    }

    fn assigned_vip(&self) -> Option<(IpAddr, [u8; 6])> {
        None
    }

    fn witnesses(&self, _: &Peers) -> Vec<Neighbor> {
        vec![GATEWAY]
    }

    fn is_relevant(&self, _: Neighbor) -> bool {
        true
    }

    fn note_client(&mut self, _: Neighbor) {}

    fn has_gateway(&self) -> bool {
        true
    }

    fn has_carrier(&self) -> bool {
        true
    }

    fn has_own_address(&self) -> bool {
        true
    }

    fn refresh(&mut self) {}

    fn send(&mut self, frame: Frame) {
        if let Frame::Solicitation(neighbor) = frame {
            self.solicited.push(neighbor);
        }
    }
}

#[derive(Debug)]
pub struct Agent {
    pub lease_us: u64,
    /// The time that a message takes in either direction.
    delay_us: u64,
    claim: VipClaim<Network>,
    /// The time of the claim's last step.
    stepped_us: u64,
    request: Request,
    /// The share of frames that the host's cable loses in each direction, in permille.
    pub loss: [u32; 2],
    reported: Status,
    /// The messages in flight, with their arrival times.
    requests: VecDeque<(u64, Request)>,
    statuses: VecDeque<(u64, Status)>,
    /// When the control plane last decided that the node may serve.
    entitled_us: Option<u64>,
    /// The earliest time at which a peer can take over, unless the node renews its lease.
    takeover_us: Option<u64>,
    /// Since when the node has waited for the probes of a cold start.
    probing_since_us: Option<u64>,
    /// Whether the routes have been installed at some time since the node became the primary.
    has_routed: bool,
    violation: Option<&'static str>,
}

impl Agent {
    pub fn new(lease_us: u64, delay_us: u64, has_many_vips: bool) -> Agent {
        let vips = if has_many_vips { MANY_VIPS } else { 1 };
        let plan = Plan {
            device: String::new(),
            mac: [0; 6],
            mtu: 1500,
            vips: (100..100 + vips).map(address).collect(),
            internal: Vec::new(),
            address: address(11),
            timeout: Duration::from_micros(lease_us),
            detects_conflicts: true,
            port: 0,
            probe_tag: None,
        };

        Agent {
            lease_us,
            delay_us,
            claim: VipClaim::new(plan, Network::default()),
            stepped_us: 0,
            request: Request::default(),
            loss: [0; 2],
            reported: Status::default(),
            requests: VecDeque::new(),
            statuses: VecDeque::new(),
            entitled_us: None,
            takeover_us: None,
            probing_since_us: None,
            has_routed: false,
            violation: None,
        }
    }

    pub fn send(&mut self, now_us: u64, request: Request) {
        self.requests.push_back((now_us + self.delay_us, request));
    }

    fn next_step_us(&self) -> Option<u64> {
        self.requests.front().map(|(at_us, _)| *at_us).into_iter().chain(self.next_timer_us()).min()
    }

    fn next_timer_us(&self) -> Option<u64> {
        self.claim.next_deadline_us().map(|at_us| at_us.max(self.stepped_us))
    }

    /// Returns when the node may next receive a status. A mere renewal does not cause one.
    pub fn next_us(&self) -> Option<u64> {
        let changes = self
            .requests
            .iter()
            .find(|(_, request)| *request != self.request)
            .map(|(at_us, _)| *at_us);
        let step_us = changes.into_iter().chain(self.next_timer_us()).min();
        self.statuses
            .front()
            .map(|(at_us, _)| *at_us)
            .or(step_us.map(|at_us| at_us + self.delay_us))
    }

    fn advance(&mut self, now_us: u64, is_unplugged: bool) {
        while let Some(at_us) = self.next_step_us().filter(|at_us| *at_us <= now_us) {
            let request = self
                .requests
                .pop_front_if(|(due_us, _)| *due_us == at_us)
                .map(|(_, request)| request);
            self.step(at_us, request, is_unplugged);
        }

        let is_entitled = |at_us| now_us <= at_us + self.delay_us + self.lease_us;
        if self.reported.holds_vips && !self.entitled_us.is_some_and(is_entitled) {
            self.violation = Some("the host attracts the VIPs' traffic after its node's lease");
        }
    }

    fn step(&mut self, now_us: u64, request: Option<Request>, is_unplugged: bool) {
        self.announce_successor(now_us);
        self.stepped_us = now_us;
        if let Some(request) = request {
            self.check_cold_start(now_us, request);
            self.request = request;
        }
        if request.is_some_and(|request| request.lease == Lease::Renew) {
            // The last heartbeat can precede the last renewal by a quarter of the lease.
            self.takeover_us = Some(now_us + self.lease_us * 3 / 4);
        }

        self.claim.update(now_us, request);
        self.claim.send_due(now_us);
        self.reply_to_solicitations(now_us, is_unplugged);

        // The world's own frames tell the node of a real successor.
        let status = Status { saw_announcement: false, ..self.claim.take_status() };
        self.has_routed |= status.holds_vips;
        if status.conflict.is_some() {
            self.violation = Some("the host reports its node's successor as a conflict");
        }
        if std::mem::replace(&mut self.reported, status) != status {
            self.statuses.push_back((now_us + self.delay_us, status));
        }
    }

    /// Shows the host the earliest announcement that a successor could have sent while the lease still runs.
    fn announce_successor(&mut self, now_us: u64) {
        let Some(at_us) = self.takeover_us.take_if(|at_us| *at_us <= now_us) else { return };
        if self.reported.holds_vips && !self.request.probes_vips {
            let vip = address(100);
            let announcement = Message {
                interface: INTERFACE,
                sender: vip,
                mac: NEIGHBOR_MAC,
                target: Some(vip),
                is_unicast: false,
            };
            self.claim.receive(at_us, &announcement);
        }
    }

    fn reply_to_solicitations(&mut self, now_us: u64, is_unplugged: bool) {
        // A total loss stands for a partition beyond the gateway, which the connectivity test does not detect.
        let spares = |permille| permille == 1000 && self.request.tests_connectivity;
        let loss = self.loss.map(|permille| if spares(permille) { 0 } else { permille });

        let random = &mut Random::new(now_us, 3191);
        for (interface, sender) in std::mem::take(&mut self.claim.site.solicited) {
            if !is_unplugged && !loss.iter().any(|permille| random.permille(*permille)) {
                let reply = Message {
                    interface,
                    sender,
                    mac: NEIGHBOR_MAC,
                    target: None,
                    is_unicast: true,
                };
                self.claim.receive(now_us, &reply);
            }
        }
    }

    /// Checks that the probes of the VIPs finish, and that the node waits for them.
    fn check_cold_start(&mut self, now_us: u64, next: Request) {
        let is_waiting = self.request.probes_vips && !self.reported.are_vips_unused;
        let since_us = self.probing_since_us.unwrap_or(now_us);
        self.probing_since_us = is_waiting.then_some(since_us);

        if is_waiting && next.lease == Lease::Renew {
            self.violation = Some("the node claims the VIPs before its host has probed them");
        } else if is_waiting && now_us > since_us + MAX_PROBING_US {
            self.violation = Some("the host never finishes probing the VIPs");
        }
    }

    pub fn take_status(&mut self, now_us: u64, is_unplugged: bool) -> Option<Status> {
        self.advance(now_us, is_unplugged);
        Some(self.statuses.pop_front_if(|(at_us, _)| *at_us <= now_us)?.1)
    }

    pub fn routes(&mut self, now_us: u64, is_unplugged: bool) -> Routes {
        self.advance(now_us, is_unplugged);
        self.claim.routes()
    }

    /// Checks the directive that the workers get, given the one that the control plane has `decided` on.
    pub fn observe(&mut self, now_us: u64, decided: &Directive, applied: &Directive) {
        let serves =
            |directive: &Directive| matches!(directive.role, Role::Primary(_)) && !directive.silent;
        self.entitled_us = serves(decided).then_some(now_us).or(self.entitled_us);
        self.has_routed &= self.reported.holds_vips || matches!(applied.role, Role::Primary(_));
        if serves(applied) && !self.has_routed {
            self.violation = Some("the node serves before its host has the routes");
        } else if applied.forward_to.is_some()
            && applied.routed.is_none()
            && self.reported.holds_vips
        {
            self.violation = Some("the host routes segments for the successor back to the node");
        }
    }

    pub fn check(&self) -> Result<(), String> {
        self.violation.map_or(Ok(()), |violation| Err(violation.into()))
    }
}
