//! The packets of backends that see their clients' addresses. These must not be routed by their destination:
//!
//! | packet | destination | goes to |
//! |---|---|---|
//! | a transparent backend's reply | the client | the node |
//! | such a reply, which the node passes on after a switchover | the client | the VIP's new host |
//! | the node's packet for a direct backend | a VIP | that backend |
//!
//! The [nftables table](crate::ruleset) marks them just for the route lookup, and each mark selects a routing table
//! with one next hop. Replies go to the node in every role. If the host forwarded one, the client would reset the
//! connection, because it does not know the backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::netlink::rules::{self, Rule};
use crate::netlink::tables::DefaultRoute;
use crate::{Plan, Topology};

/// How long the rules may outlast a primary, so that no late reply reaches a client untranslated. Must be shorter than
/// a new node's wait for its predecessor.
pub const MAX_LINGER: Duration = Duration::from_secs(5);

/// A backend whose packets need special routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Detour {
    Transparent { address: IpAddr, first_port: u16, last_port: u16 },
    Direct(IpAddr),
}

impl Detour {
    #[must_use]
    pub fn address(&self) -> IpAddr {
        let (Detour::Transparent { address, .. } | Detour::Direct(address)) = *self;
        address
    }

    #[must_use]
    pub fn is_transparent(&self) -> bool {
        matches!(self, Detour::Transparent { .. })
    }
}

impl Plan {
    /// Returns how long backends may still send replies to this host after its node has stopped serving.
    pub(crate) fn linger(&self) -> Duration {
        (2 * self.timeout + Duration::from_secs(1)).min(MAX_LINGER)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Hop {
    interface: u32,
    table: u32,
}

/// The detours of all nodes on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detours {
    by_device: BTreeMap<String, BTreeSet<Detour>>,
    hops: BTreeMap<IpAddr, Hop>,
}

impl Detours {
    pub fn set(&mut self, plan: &Plan, detours: BTreeSet<Detour>) {
        self.by_device.insert(plan.device.clone(), detours);
    }

    pub fn of(&self, plan: &Plan) -> impl Iterator<Item = Detour> {
        self.by_device.get(&plan.device).into_iter().flatten().copied()
    }

    pub fn has_transparent(&self, plan: &Plan) -> bool {
        self.of(plan).any(|detour| detour.is_transparent())
    }

    /// Returns whether a node other than the `running` ones has left transparent backends behind.
    pub fn has_orphans(&self, running: &[Plan]) -> bool {
        self.by_device.iter().any(|(device, detours)| {
            running.iter().all(|plan| plan.device != *device)
                && detours.iter().any(Detour::is_transparent)
        })
    }

    /// Returns the table, and thus the mark, that sends packets to a neighbor.
    pub fn table_via(&self, neighbor: IpAddr) -> Option<u32> {
        self.hops.get(&neighbor).map(|hop| hop.table)
    }

    /// Returns a node's direct backends, and the VIPs if it may pass replies on to them.
    fn neighbors(&self, plan: &Plan) -> Vec<IpAddr> {
        let direct = self.of(plan).filter(|detour| !detour.is_transparent());
        let vips = if self.has_transparent(plan) { &plan.vips[..] } else { &[] };
        direct.map(|detour| detour.address()).chain(vips.iter().copied()).collect()
    }

    /// Forgets the nodes that have ended, and gives each next hop a table. A table is not reused in the same
    /// update, because the old nftables rules still select it.
    pub fn assign_tables(&mut self, plans: &[Plan], topology: &Topology) {
        self.by_device.retain(|device, detours| {
            !detours.is_empty() && plans.iter().any(|plan| plan.device == *device)
        });

        let old = std::mem::take(&mut self.hops);
        let used = BTreeSet::from_iter(old.values().map(|hop| hop.table));
        let mut free = rules::HOP_TABLES.filter(|table| !used.contains(table));
        for neighbor in BTreeSet::from_iter(plans.iter().flat_map(|plan| self.neighbors(plan))) {
            let Some(interface) = topology.facing(neighbor).map(|on| on.index) else { continue };
            let kept = old.get(&neighbor).filter(|hop| hop.interface == interface);
            if let Some(table) = kept.map(|hop| hop.table).or_else(|| free.next()) {
                self.hops.insert(neighbor, Hop { interface, table });
            }
        }
    }

    /// Returns a node's routing rules. They name an input interface, so that they do not apply to the reverse path
    /// filter, which sees the mark if `src_valid_mark` is set.
    pub fn rules(&self, plan: &Plan, topology: &Topology) -> Vec<Rule> {
        let mut rules = Vec::new();
        for is_ipv4 in self.reply_versions(plan) {
            // The host's own ICMP errors count as coming from the loopback interface.
            let inputs = topology.uplinks(plan).map(|uplink| &*uplink.name).chain(["lo"]);
            rules.extend(inputs.map(|input| Rule::detour(is_ipv4, input, plan.reply_table())));
        }
        for neighbor in self.neighbors(plan) {
            let rule = |table| Rule::detour(neighbor.is_ipv4(), &plan.device, table);
            rules.extend(self.table_via(neighbor).map(rule));
        }
        rules
    }

    /// Returns the routes of the tables.
    pub fn routes(&self, plans: &[Plan], topology: &Topology) -> Vec<DefaultRoute> {
        let mut routes = Vec::new();
        for plan in plans {
            let Some(device) = topology.named(&plan.device) else { continue };
            let (table, interface) = (plan.reply_table(), device.index);
            for is_ipv4 in self.reply_versions(plan) {
                routes.push(DefaultRoute { table, is_ipv4, interface, gateway: None });
            }
        }

        for (&neighbor, &Hop { interface, table }) in &self.hops {
            let is_ipv4 = neighbor.is_ipv4();
            routes.push(DefaultRoute { table, is_ipv4, interface, gateway: Some(neighbor) });
        }
        routes
    }

    /// Returns the transparent backends of these nodes.
    pub fn transparent(&self, plans: &[Plan]) -> BTreeSet<Detour> {
        plans.iter().flat_map(|plan| self.of(plan)).filter(Detour::is_transparent).collect()
    }

    /// Returns the IP versions of a node's transparent backends, with `true` for IPv4.
    fn reply_versions(&self, plan: &Plan) -> BTreeSet<bool> {
        let transparent = self.of(plan).filter(Detour::is_transparent);
        transparent.map(|detour| detour.address().is_ipv4()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{plan, topology};

    #[test]
    fn backends_keep_their_tables_and_do_not_inherit_those_of_removed_ones() {
        let topology = topology(&[("lan", "10.0.0.1/24")]);
        let plans = [plan("10.0.0.100", "10.0.0.1")];
        let mut detours = Detours::default();
        let mut tables = |backends: [&str; 2]| {
            let backends = backends.map(|backend| backend.parse().unwrap());
            detours.set(&plans[0], backends.map(Detour::Direct).into());
            detours.assign_tables(&plans, &topology);
            backends.map(|backend| Some(detours.table_via(backend)? & 0xffff))
        };

        assert_eq!(tables(["10.0.0.21", "10.0.0.22"]), [Some(0), Some(1)]);
        assert_eq!(tables(["10.0.0.20", "10.0.0.22"]), [Some(2), Some(1)]);
        assert_eq!(tables(["10.0.0.23", "10.9.0.22"]), [Some(0), None]);
    }
}
