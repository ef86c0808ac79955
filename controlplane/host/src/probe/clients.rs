//! Describes the host's paths to the connected clients, for the [comparison](controlplane::fitness::clients).

use std::collections::BTreeMap;
use std::net::IpAddr;

use controlplane::fitness::clients::{
    Client, ClientPath, PathKind, Probed, gateway_bits, hash_address, network_of,
};

use super::flows::Tested;
use super::{PathProber, Targets, stand_ins};
use crate::netlink::gateways::{self, MatchedRoute};

impl PathProber {
    pub(super) fn describe_clients(
        &self,
        targets: &Targets<'_>,
        clients: &[Tested],
        newcomers: &[Tested],
    ) -> BTreeMap<Client, Probed> {
        // If the firewall drops the probes for a client whose connections it admits, it limits their rate.
        let is_limited =
            !targets.accepting.is_empty() && newcomers.iter().any(|real| !real.arrives);

        let mut results = BTreeMap::new();
        for tested in clients.iter().filter(|tested| !is_limited || tested.crosses()) {
            let flow = tested.flow;
            let client =
                Client { address: flow.remote.ip(), vip: flow.item as u8, port: flow.vip.port() };
            let mut probed = self.describe(tested, targets.peers);

            // Soliciting every client would exceed the limits of ARP inspection.
            let ClientPath { kind, is_diverted, .. } = probed.path;
            if let Some(exit) = tested.exit.filter(|_| kind == PathKind::Attached && is_diverted)
                && targets.clients.compared.contains(&client)
                && gateways::responds(exit, client.address) != Some(true)
            {
                probed.path.kind = PathKind::Absent;
            }
            results.insert(client, probed);
        }
        results
    }

    fn describe(&self, tested: &Tested, peers: &[IpAddr]) -> Probed {
        if tested.passes() == Some(false) {
            let path = ClientPath { kind: PathKind::Blocked, ..ClientPath::default() };
            return Probed { path, prefix: 0 };
        }
        let (Some(exit), Some(route)) = (tested.exit, &tested.route) else {
            return Probed::default();
        };

        let vip = tested.flow.vip.ip();
        let is_on_link = self.topology.facing(vip).is_some();
        let is_home = |index| {
            self.topology.at(index).is_some_and(|interface| interface.subnet_of(vip).is_some())
        };
        // A firewall mark can select another route than the lookup has found.
        let exits = || route.hops.iter().map(|hop| hop.interface);
        let stays_home = is_home(exit) || exits().any(|hop| hop == exit) && exits().any(is_home);
        // A routed VIP has no network of its own, so any router will do.
        let reaches_router = route.gateways().next().is_some() || self.is_own(exit);

        let path = ClientPath {
            kind: self.kind_of(tested, route, peers),
            home: if is_on_link { 0 } else { self.own_subnet() },
            is_diverted: if is_on_link { !stays_home } else { !reaches_router },
            is_confirmed: tested.leaves == Some(true),
            gateways: route.gateways().fold(0, |all, gateway| all | gateway_bits(gateway)),
        };
        Probed { path, prefix: route.prefix }
    }

    fn kind_of(&self, tested: &Tested, route: &MatchedRoute, peers: &[IpAddr]) -> PathKind {
        let (vip, client) = (tested.flow.vip.ip(), tested.flow.remote.ip());
        let exit = tested.exit.and_then(|exit| self.topology.at(exit));
        let has_default_hops = || {
            let distant = stand_ins::distant(vip, &self.topology);
            let default = distant.and_then(|to| gateways::matched_route(to, vip, self.device));
            default.is_some_and(|default| route.hops.iter().all(|hop| default.hops.contains(hop)))
        };

        if route.gateways().any(|gateway| peers.contains(&gateway)) {
            // The client is behind a peer's host, whose own route must be different.
            PathKind::Unknown
        } else if route.gateways().next().is_none()
            && exit.is_some_and(|exit| exit.subnet_of(client).is_some())
        {
            PathKind::Attached
        } else if route.prefix == 0 || has_default_hops() {
            PathKind::Default
        } else if route.is_learned || self.topology.facing(vip).is_none() {
            // If the VIP is routed, each host may have its own router.
            PathKind::Learned
        } else {
            PathKind::Static
        }
    }

    /// Returns whether an interface has the node's address.
    fn is_own(&self, index: u32) -> bool {
        self.topology.owner_of(self.plan.address).is_some_and(|interface| interface.index == index)
    }

    /// Returns a hash of the subnet of the node's address.
    fn own_subnet(&self) -> u16 {
        let own = self.plan.address;
        let mut all = self.topology.interfaces.iter().flat_map(|interface| &interface.addresses);
        let prefix = all.find(|(address, _)| *address == own).map_or(128, |(_, prefix)| *prefix);
        hash_address(network_of(own, prefix), 0) as u16
    }
}
