//! Path probes: they show whether the host would pass the service's traffic if its node were the primary.
//!
//! Each flow is tested with one packet in each direction (`wire.rs`). The results feed the node's
//! [fitness](controlplane::fitness), which compares them with those of the other nodes.

mod echo;
mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use contract::Outcomes;
use controlplane::fitness::PathResults;
use rustix::net::sockopt;

use crate::netlink::{self, gateways};
use crate::topology::remote_for;
use crate::{Attachment, Plan, Topology};
use wire::{Probe, Wire};

/// An item fails only if it has failed in this many rounds, so that a firewall reload goes unnoticed.
const ROUNDS: usize = 3;
/// The most services and the most backends that are tested.
const MAX_ITEMS: usize = 64;
/// The port of the end that opens a connection. A real connection may have it too, so the
/// firewall rules and the fast path recognize a probe only by its [tag](Plan::probe_tag).
const PORT: u16 = 61_999;
const MIN_MTU: u32 = 1280;

/// What to test. The services and backends must be in the same order on all nodes.
#[derive(Debug, Default)]
pub struct Targets {
    pub service_ports: Vec<u16>,
    pub backends: Vec<SocketAddr>,
    /// For some open connections, the service's endpoint and the client's address.
    pub clients: Vec<(SocketAddr, IpAddr)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Item {
    Service(usize),
    Backend(usize),
    Client,
}

#[derive(Debug)]
struct Flow {
    item: Item,
    vip: SocketAddr,
    remote: SocketAddr,
}

/// Whether each gateway is usable, by interface and address. A round queries each one only once.
type GatewayStates = BTreeMap<(u32, IpAddr), bool>;

#[derive(Debug)]
pub struct PathProber {
    plan: Plan,
    device: u32,
    wire: Wire,
    /// The results of the last rounds, newest first.
    rounds: VecDeque<PathResults>,
}

impl PathProber {
    /// Returns whether the host can capture the probes of the node that uses this control port.
    #[must_use]
    pub fn is_supported(port: u16) -> bool {
        netlink::capture::Capture::open(port).is_ok()
    }

    /// # Errors
    /// Fails if the kernel lacks a required feature.
    pub fn new(attachment: &Attachment) -> anyhow::Result<PathProber> {
        let plan = attachment.plan().clone();
        Ok(PathProber {
            wire: Wire::open(attachment)?,
            plan,
            device: attachment.device(),
            rounds: VecDeque::new(),
        })
    }

    /// Runs a round of probes, and returns the results that have lasted.
    ///
    /// # Errors
    /// Fails if the probes cannot be sent, which says nothing about the paths.
    pub fn run(&mut self, targets: &Targets) -> anyhow::Result<PathResults> {
        let round = self.round(targets)?;
        self.rounds.truncate(ROUNDS - 1);
        self.rounds.push_front(round);
        let has_lasted = self.rounds.len() == ROUNDS;
        let lasting = |test: fn(&PathResults) -> Outcomes| Outcomes {
            failed: self
                .rounds
                .iter()
                .fold(if has_lasted { u32::MAX } else { 0 }, |all, round| all & test(round).failed),
            passed: test(&round).passed & !test(&round).failed,
        };
        Ok(PathResults {
            is_blocked: has_lasted && self.rounds.iter().all(|round| round.is_blocked),
            services: lasting(|round| round.services),
            backends: lasting(|round| round.backends),
            mtu: lasting(|round| round.mtu),
            clients: lasting(|round| round.clients),
        })
    }

    fn round(&mut self, targets: &Targets) -> anyhow::Result<PathResults> {
        let topology = Topology::read()?;
        let flows = self.flows(targets, &topology);
        let probes = Vec::from_iter(flows.iter().flat_map(|flow| self.probes(flow, &topology)));

        // Without the node's nftables table, the probes would reach the network. This one tests the
        // table, and cannot leave the host.
        let own = SocketAddr::new(self.plan.internal[0], 0);
        let test = Probe { source: own, destination: own, is_syn: false, ingress: None };
        if self.wire.send(&[test], &topology)? == [None] {
            return Ok(PathResults { is_blocked: true, ..PathResults::default() });
        }

        let exits = self.wire.send(&probes, &topology)?;
        let mut gateways = GatewayStates::new();
        let mut results =
            PathResults { mtu: self.mtu_scale(targets, &topology), ..PathResults::default() };
        for (flow, &[inbound, outbound]) in flows.iter().zip(exits.as_chunks().0) {
            let can_leave =
                outbound.is_some_and(|exit| self.can_leave(flow, exit, &topology, &mut gateways));
            let passes = inbound == Some(self.device) && can_leave;
            match flow.item {
                Item::Service(index) => results.services.add(index, passes),
                Item::Backend(index) => results.backends.add(index, passes),
                Item::Client => results.clients.add(0, passes),
            }

            // A reply that leaves through another network, such as a VPN, is suspect unless the
            // peers' replies do too.
            if passes
                && flow.item == Item::Client
                && let Some(expected) = topology.facing(flow.vip.ip())
            {
                results.clients.add(1, outbound == Some(expected.index));
            }
        }

        // A firewall that admits only certain clients blocks just the inbound probes of the
        // stand-ins, so these failures do not prove that the host is blocked.
        let PathResults { services, backends, clients, .. } = results;
        let none_passed = services.passed | backends.passed | clients.passed == 0;
        let is_conclusive =
            backends.failed | clients.failed != 0 || exits.iter().all(Option::is_none);
        results.is_blocked = !flows.is_empty() && none_passed && is_conclusive;
        Ok(results)
    }

    /// Returns whether a flow's outbound packets can reach the network through the interface `exit`.
    fn can_leave(
        &self,
        flow: &Flow,
        exit: u32,
        topology: &Topology,
        gateways: &mut GatewayStates,
    ) -> bool {
        let has_carrier = topology.at(exit).is_some_and(|uplink| uplink.has_carrier);
        if exit == self.device || !has_carrier {
            return false;
        }

        let route = netlink::look_up_forwarded(flow.remote.ip(), flow.vip.ip(), self.device);
        let Some(route) = route else { return true };
        let Some(gateway) = route.gateway else { return true };
        *gateways
            .entry((route.interface, gateway))
            .or_insert_with(|| gateways::responds(route.interface, gateway) != Some(false))
    }

    /// Returns the flows to test. The host's own addresses are left out, since their traffic is not forwarded.
    fn flows(&self, targets: &Targets, topology: &Topology) -> Vec<Flow> {
        let vips = &self.plan.vips;
        let endpoints = targets
            .service_ports
            .iter()
            .flat_map(|port| vips.iter().map(|vip| SocketAddr::new(*vip, *port)));
        let services = endpoints
            .flat_map(|vip| self.stand_ins(vip.ip(), topology).map(|client| (vip, client)));
        let services = services.take(MAX_ITEMS).enumerate().filter_map(|(index, (vip, client))| {
            Some(Flow { item: Item::Service(index), vip, remote: SocketAddr::new(client?, PORT) })
        });
        let backends =
            targets.backends.iter().take(MAX_ITEMS).enumerate().filter_map(|(index, remote)| {
                let network = |address| topology.facing(address).map(|interface| interface.index);
                let candidates = vips.iter().filter(|vip| vip.is_ipv4() == remote.is_ipv4());
                let vip = candidates.min_by_key(|vip| network(**vip) != network(remote.ip()))?;
                Some(Flow {
                    item: Item::Backend(index),
                    vip: SocketAddr::new(*vip, PORT),
                    remote: *remote,
                })
            });
        let clients = targets.clients.iter().map(|&(vip, client)| Flow {
            item: Item::Client,
            vip,
            remote: SocketAddr::new(client, PORT),
        });
        let masqueraded = crate::forwarding::recorded().masqueraded;
        let is_forwarded = |flow: &Flow| {
            let remote = flow.remote.ip();
            // The host may translate a container's address.
            let is_container = masqueraded.iter().any(|network| network.sources.contains(&remote));
            topology.owner_of(remote).is_none()
                && !is_container
                && !remote.is_loopback()
                && !vips.contains(&remote)
        };
        services.chain(backends).chain(clients).filter(is_forwarded).collect()
    }

    /// Returns addresses that stand in for the clients on a VIP's network, and for those behind its gateway.
    fn stand_ins(&self, vip: IpAddr, topology: &Topology) -> [Option<IpAddr>; 2] {
        let interface = topology.interface_for(vip, self.plan.address);
        let is_usable = |address: &IpAddr| {
            topology.owner_of(*address).is_none()
                && !self.plan.vips.contains(address)
                && interface.is_none_or(|interface| {
                    interface.subnet_of(vip) == interface.subnet_of(*address)
                })
        };
        // The host bits 0 and 7 could be those of a network or a broadcast address.
        let mut neighbors = (1_u8..7).map(|bits| match vip {
            IpAddr::V4(vip) => IpAddr::V4((vip.to_bits() & !7 | u32::from(bits)).into()),
            IpAddr::V6(vip) => IpAddr::V6((vip.to_bits() & !7 | u128::from(bits)).into()),
        });
        [neighbors.find(is_usable), Some(remote_for(vip))]
    }

    /// Returns a flow's inbound and outbound probe. A real client's address is never used for a SYN, which could count
    /// toward its rate limit.
    fn probes(&self, flow: &Flow, topology: &Topology) -> [Probe; 2] {
        let Flow { item, vip, remote } = *flow;
        let own =
            topology.interface_for(vip.ip(), self.plan.address).map(|interface| interface.index);
        // Distant hosts arrive through the gateway on the VIP's network, or else the way that the replies take.
        let by_route = || {
            let route = netlink::look_up_forwarded(remote.ip(), vip.ip(), self.device);
            route
                .filter(|_| topology.gateways(&[vip.ip()], self.plan.address).is_empty())
                .map(|route| route.interface)
        };
        let ingress =
            topology.facing(remote.ip()).map(|interface| interface.index).or_else(by_route).or(own);
        [
            Probe {
                source: remote,
                destination: vip,
                is_syn: matches!(item, Item::Service(_)),
                ingress,
            },
            Probe {
                source: vip,
                destination: remote,
                is_syn: matches!(item, Item::Backend(_)),
                ingress: None,
            },
        ]
    }

    /// Tests 32 packet sizes, up to the cluster's MTU, against the routes to the stand-ins. A switch port can have a
    /// smaller MTU than the host, so the largest size must also reach a neighbor.
    fn mtu_scale(&self, targets: &Targets, topology: &Topology) -> Outcomes {
        let all = self.plan.vips.iter().flat_map(|vip| self.stand_ins(*vip, topology)).flatten();
        let mut outcomes = Outcomes::default();
        if let Some(mtu) = all.filter_map(path_mtu).min() {
            let span = u32::from(self.plan.mtu).saturating_sub(MIN_MTU);
            (0..32).for_each(|step| {
                outcomes.add(step as usize, mtu >= u32::from(self.plan.mtu) - span * step / 31)
            });
        }
        let gateways = topology
            .gateways(&self.plan.vips, self.plan.address)
            .into_iter()
            .map(|(_, gateway)| gateway);
        let mut neighbors = gateways
            .chain(targets.backends.iter().map(SocketAddr::ip))
            .filter(|address| topology.facing(*address).is_some());
        if let Some((neighbor, mtu)) =
            neighbors.find_map(|address| Some((address, path_mtu(address)?)))
            && echo::drops_only_large(neighbor, mtu.min(self.plan.mtu.into()) as usize)
                .unwrap_or(false)
        {
            outcomes.add(0, false);
        }
        outcomes
    }
}

fn path_mtu(remote: IpAddr) -> Option<u32> {
    let any = if remote.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((remote, PORT)).ok()?;
    if remote.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }.ok()
}
