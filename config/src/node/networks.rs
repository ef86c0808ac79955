//! Further networks and static routes.

use std::net::IpAddr;

use serde::Serialize;
use worker_config::{AddressConfig, Attachment, LAN, StaticRoute, Topology};

use super::ports::{self, LINK_NAMES};
use crate::addresses::{self, ADDRESS};
use crate::checker::Checker;
use crate::parts::on_network;
use crate::schema::{NetworkSection, StaticRouteSection};
use crate::{Bond, Cidr, Lan, Node, NodeConfig};

/// Each packet searches the routes linearly.
pub(crate) const MAX_ROUTES: usize = 64;

/// A network other than the service LAN.
#[derive(Debug, Clone, Serialize)]
pub struct Network {
    pub name: String,
    /// See [`PortSettings::device`](crate::PortSettings::device).
    pub device: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bond: Option<Bond>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    #[serde(rename = "address")]
    pub addresses: Vec<Cidr>,
    #[serde(rename = "gateway", skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct Route {
    /// The prefix length may be 0.
    pub to: Cidr,
    pub via: IpAddr,
}

impl Node {
    /// Returns the node's addresses on the service LAN and the further networks.
    pub fn own_addresses(&self) -> impl Iterator<Item = &Cidr> {
        let further = self.networks.iter().flat_map(|network| &network.addresses);
        self.lan.addresses.iter().chain(further)
    }

    /// Returns the name of a network of the [topology](Self::topology).
    pub fn network_name(&self, index: usize) -> &str {
        if index == LAN { "lan" } else { &self.networks[index - 1].name }
    }

    pub fn topology(&self, vips: &[Cidr]) -> Topology {
        let lan = &self.lan;
        let mut all = vec![worker_config::Network {
            attachment: Attachment { nic: 0, vlan: lan.vlan },
            addresses: lan.address_configs().collect(),
            is_bonded: lan.bond.is_some(),
        }];

        let mut devices = vec![&lan.device];
        for network in &self.networks {
            let nic = devices.iter().take_while(|device| ***device != network.device).count();
            if nic == devices.len() {
                devices.push(&network.device);
            }
            all.push(worker_config::Network {
                attachment: Attachment { nic, vlan: network.vlan },
                addresses: address_configs(&network.addresses, &network.gateways).collect(),
                is_bonded: network.bond.is_some(),
            });
        }

        let routes = self.routes.iter().map(|Route { to, via }| StaticRoute {
            to: to.address.into(),
            prefix_len: to.prefix,
            via: (*via).into(),
        });
        let vips = Vec::from_iter(vips.iter().map(|vip| vip.address.into()));
        Topology::new(all, &Vec::from_iter(routes), &vips)
    }
}

impl Lan {
    pub(crate) fn address_configs(&self) -> impl Iterator<Item = AddressConfig> {
        address_configs(&self.addresses, &self.gateways)
    }

    pub(crate) fn gateway_for(&self, address: IpAddr) -> Option<IpAddr> {
        gateway_for(&self.gateways, address)
    }
}

fn address_configs(addresses: &[Cidr], gateways: &[IpAddr]) -> impl Iterator<Item = AddressConfig> {
    addresses.iter().map(|own| on_network(own, gateway_for(gateways, own.address)))
}

fn gateway_for(gateways: &[IpAddr], address: IpAddr) -> Option<IpAddr> {
    gateways.iter().copied().find(|gateway| gateway.is_ipv4() == address.is_ipv4())
}

pub(crate) fn networks(
    sections: &[NetworkSection],
    lan: &Lan,
    check: &mut Checker,
) -> Option<Vec<Network>> {
    let mut networks: Vec<Network> = Vec::new();
    for (index, section) in sections.iter().enumerate() {
        let key = format!("node.network[{index}]");
        let name = section.name.clone().unwrap_or_else(|| format!("lan{}", index + 2));
        let name = check.name(&format!("{key}.name"), &name);
        let is_taken = name == "lan"
            || LINK_NAMES.contains(&name.as_str())
            || networks.iter().any(|other| other.name == name);
        let message = format!("\"{name}\" is the name of another network or a link");
        check.require(!is_taken, &format!("{key}.name"), message, "choose another name");

        let devices = section.device.as_ref().map(|devices| &devices.0[..]);
        let device = devices.map_or(lan.device.clone(), |list| ports::device(list, &key, check));
        let earlier = networks.iter().map(|other| (&other.device, &other.bond));
        let shared = earlier.chain([(&lan.device, &lan.bond)]).find(|(other, _)| **other == device);
        let bond = match shared {
            Some((_, bond)) => {
                reject_port_keys(section, &key, check);
                bond.clone()
            }
            None => ports::bond(devices.unwrap_or_default(), section.bond.as_deref(), &key, check),
        };

        let vlan = ports::vlan(section.vlan, &device, &key, check);
        let addresses = addresses::own_addresses(&key, &section.address.0, check)?;
        networks.push(Network {
            name,
            device,
            bond,
            bridge: section.bridge.clone(),
            vlan,
            addresses,
            gateways: addresses::gateways(&key, &section.gateway, check)?,
        });
    }
    Some(networks)
}

fn reject_port_keys(section: &NetworkSection, key: &str, check: &mut Checker) {
    for (name, value) in [
        ("bond", &section.bond),
        ("bridge", &section.bridge),
        ("profile", &section.profile),
        ("profile_file", &section.profile_file),
    ] {
        let message = "this network shares the port of node.lan or of an earlier network";
        let hint = "set the key only there, or give this network its own device";
        check.require(value.is_none(), &format!("{key}.{name}"), message, hint);
    }
}

pub(crate) fn routes(sections: &[StaticRouteSection], check: &mut Checker) -> Option<Vec<Route>> {
    let expected = "a network with prefix length, e.g. \"10.20.0.0/16\" or \"0.0.0.0/0\"";
    let mut routes = Vec::new();
    for (index, section) in sections.iter().enumerate() {
        let key = format!("node.route[{index}]");
        let default = section.to.strip_suffix("/0").and_then(|address| address.parse().ok());
        let to = match default.filter(IpAddr::is_unspecified) {
            Some(address) => Some(Cidr { address, prefix: 0 }),
            None => check.parse(&format!("{key}.to"), &section.to, expected),
        };

        let via = check.parse(&format!("{key}.via"), &section.via, ADDRESS);
        routes.push(to.zip(via).map(|(to, via)| Route { to, via }));
    }
    routes.into_iter().collect()
}

pub(crate) fn cross_check(config: &NodeConfig, check: &mut Checker) {
    check_subnets(&config.node, check);
    check_gateways(config, check);
    for index in 0..config.node.routes.len() {
        check_route(config, index, check);
    }
}

/// Checks that every address belongs to only one network.
fn check_subnets(node: &Node, check: &mut Checker) {
    let mut subnets = node.lan.addresses.clone();
    subnets.extend(node.links.iter().map(|link| link.address));

    for (index, network) in node.networks.iter().enumerate() {
        let key = format!("node.network[{index}].address");
        for own in &network.addresses {
            addresses::check_host_address(&key, own.address, check);
            if let Some(other) = subnets.iter().find(|other| other.overlaps(own)) {
                check.fail(
                    &key,
                    format!("{own} overlaps {other}"),
                    "give each network its own subnet",
                );
            }
            subnets.push(*own);
        }
    }
}

fn check_gateways(config: &NodeConfig, check: &mut Checker) {
    for (index, network) in config.node.networks.iter().enumerate() {
        let key = format!("node.network[{index}].gateway");
        for &gateway in &network.gateways {
            let is_on_link = network.addresses.iter().any(|own| own.contains(gateway));
            let message = format!("{gateway} is not in the subnet of network {}", network.name);
            let hint = "expected a router in that subnet; only the LAN's may be link-local";
            check.require(is_on_link, &key, message, hint);
            check_is_foreign(config, &key, gateway, check);
        }
    }
}

fn check_is_foreign(config: &NodeConfig, key: &str, router: IpAddr, check: &mut Checker) {
    let mut local = config.node.own_addresses().chain(&config.cluster.vips);
    let is_ours = local.any(|own| own.address == router);
    let message = format!("{router} is a VIP or this node's own address");
    check.require(!is_ours, key, message, "expected the address of a router");
}

fn check_route(config: &NodeConfig, index: usize, check: &mut Checker) {
    let node = &config.node;
    let Route { to, via } = node.routes[index];

    let key = format!("node.route[{index}].via");
    let is_on_link = addresses::is_on_link(&node.lan.addresses, via)
        || node.own_addresses().any(|own| own.contains(via));
    let message = format!("{via} is not in any of the node's networks");
    check.require(is_on_link, &key, message, "expected a router on the LAN or in a node.network");
    check_is_foreign(config, &key, via, check);
    let message = format!("{via} and {to} have different IP versions");
    check.require(
        via.is_ipv4() == to.address.is_ipv4(),
        &key,
        message,
        "use the router's other address",
    );

    let key = format!("node.route[{index}].to");
    if let Some(own) = node.own_addresses().find(|own| own.prefix <= to.prefix && own.overlaps(&to))
    {
        check.fail(
            &key,
            format!("{to} is within the node's own network {own}"),
            "remove the route",
        );
    }
    let is_same = |other: &Route| other.to.prefix == to.prefix && other.to.overlaps(&to);
    let is_repeated = node.routes[..index].iter().any(is_same)
        || to.prefix == 0 && node.lan.gateway_for(to.address).is_some();
    let hint = "expected one route per destination, including node.lan.gateway";
    check.require(!is_repeated, &key, format!("{to} already has a route"), hint);
}
