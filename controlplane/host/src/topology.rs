//! A snapshot of the host's interfaces, addresses and default routes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};

use crate::Plan;
use crate::netlink::{self, Route};

/// Addresses for documentation (RFC 5737, RFC 9637), whose lookup finds the default routes without a dump of the table.
const REMOTE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254)),
    IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1)),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    /// The addresses with their prefix lengths.
    pub addresses: Vec<(IpAddr, u32)>,
    pub(crate) has_carrier: bool,
    /// The link-layer address, if this is an Ethernet interface that uses ARP.
    pub(crate) link: Option<LinkAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    pub(crate) interfaces: Vec<Interface>,
    pub(crate) default_routes: Vec<Route>,
}

impl Interface {
    /// Returns the address, with its prefix length, whose subnet contains `other`.
    #[must_use]
    pub fn subnet_of(&self, other: IpAddr) -> Option<(IpAddr, u32)> {
        let contains = |(own, prefix): &(IpAddr, u32)| {
            own.is_ipv4() == other.is_ipv4()
                && (bits(*own) ^ bits(other)).leading_zeros() >= *prefix
        };
        self.addresses.iter().copied().filter(|(own, _)| *own != other).find(contains)
    }

    /// Returns the address from which this interface sends to `other`.
    pub(crate) fn source_for(&self, other: IpAddr) -> Option<IpAddr> {
        let any =
            || self.addresses.iter().copied().find(|(own, _)| own.is_ipv4() == other.is_ipv4());
        self.subnet_of(other).or_else(any).map(|(own, _)| own)
    }

    pub(crate) fn is_bridge(&self) -> bool {
        std::fs::exists(format!("/sys/class/net/{}/bridge", self.name)).unwrap_or(false)
    }

    /// Returns whether this is a bridge of Docker or Podman, which masquerade their containers.
    pub(crate) fn is_container_bridge(&self) -> bool {
        let has = |prefix, digits| {
            let id = self.name.strip_prefix(prefix);
            id.is_some_and(|id| {
                id.len() >= digits && id.bytes().all(|byte| byte.is_ascii_hexdigit())
            })
        };
        has("docker", 1) || has("podman", 1) || has("br-", 12)
    }

    #[must_use]
    pub fn mac(&self) -> Option<[u8; 6]> {
        self.link?.addr()
    }
}

impl Topology {
    /// # Errors
    /// Fails if the kernel does not list its interfaces.
    pub fn read() -> io::Result<Topology> {
        let mut interfaces: Vec<Interface> = Vec::new();
        // All interfaces are listed before the first IP address.
        for entry in nix::ifaddrs::getifaddrs()? {
            if let Some((address, mask)) =
                entry.address.and_then(ip).zip(entry.netmask.and_then(ip))
            {
                // An IPv4 address can have a label, such as `eth0:1`.
                let name = entry.interface_name.split(':').next();
                let owner = interfaces.iter_mut().find(|it| Some(&*it.name) == name);
                owner
                    .into_iter()
                    .for_each(|it| it.addresses.push((address, bits(mask).count_ones())));
                continue;
            }
            let link = entry.address.and_then(|address| address.as_link_addr().copied());
            let by_name = || nix::net::if_::if_nametoindex(&*entry.interface_name).ok();
            let Some(index) = link.map(|link| link.ifindex() as u32).or_else(by_name) else {
                continue;
            };
            interfaces.push(Interface {
                name: entry.interface_name,
                index,
                addresses: Vec::new(),
                has_carrier: entry.flags.contains(InterfaceFlags::IFF_LOWER_UP),
                link: link.filter(|link| {
                    link.hatype() == libc::ARPHRD_ETHER
                        && !entry.flags.contains(InterfaceFlags::IFF_NOARP)
                }),
            });
        }
        Ok(Topology {
            interfaces,
            default_routes: REMOTE
                .into_iter()
                .filter_map(|remote| netlink::look_up(remote, None))
                .collect(),
        })
    }

    /// Returns the interface that has `address`.
    #[must_use]
    pub fn owner_of(&self, address: IpAddr) -> Option<&Interface> {
        self.interfaces.iter().find(|it| it.addresses.iter().any(|(own, _)| *own == address))
    }

    /// Returns the first interface with the smallest subnet that contains `address`.
    #[must_use]
    pub fn facing(&self, address: IpAddr) -> Option<&Interface> {
        let candidates =
            self.interfaces.iter().rev().filter_map(|it| Some((it, it.subnet_of(address)?.1)));
        candidates.max_by_key(|(_, prefix)| *prefix).map(|(interface, _)| interface)
    }

    /// Returns the interface on which a VIP is announced. Outside all subnets, that is the one with the address `own`.
    #[must_use]
    pub fn interface_for(&self, vip: IpAddr, own: IpAddr) -> Option<&Interface> {
        self.facing(vip).or_else(|| self.owner_of(own))
    }

    /// Returns the interfaces that face a node's VIPs or have a default route. An interface can occur more than once.
    pub fn uplinks(&self, plan: &Plan) -> impl Iterator<Item = &Interface> {
        let facing = plan.vips.iter().filter_map(|vip| self.interface_for(*vip, plan.address));
        facing.chain(self.default_routes.iter().filter_map(|route| self.at(route.interface)))
    }

    /// Returns the smallest MTU of the default routes through an interface, if any has its own.
    #[must_use]
    pub fn default_mtu(&self, interface: &Interface) -> Option<u32> {
        let routes = self.default_routes.iter().filter(|route| route.interface == interface.index);
        routes.filter_map(|route| route.mtu).min()
    }

    /// Returns the interface through which the host sends to `address`.
    #[must_use]
    pub fn route_to(&self, address: IpAddr) -> Option<&Interface> {
        self.at(netlink::look_up(address, None)?.interface)
    }

    /// Returns the gateways on the VIPs' interfaces, with the interface indices. One on a management network would prove
    /// nothing about the service.
    #[must_use]
    pub fn gateways(&self, vips: &[IpAddr], own: IpAddr) -> Vec<(u32, IpAddr)> {
        let mut gateways = Vec::new();
        for vip in vips {
            let Some(on) = self.interface_for(*vip, own).filter(|on| on.link.is_some()) else {
                continue;
            };
            // A routing rule may select another default route by the source address.
            let by_source = netlink::look_up(remote_for(*vip), on.source_for(*vip));
            for route in self
                .default_routes
                .iter()
                .chain(&by_source)
                .filter(|route| route.interface == on.index)
            {
                let gateway = route.gateway.map(|gateway| (on.index, gateway));
                gateways.extend(gateway.filter(|gateway| !gateways.contains(gateway)));
            }
        }
        gateways
    }

    pub(crate) fn at(&self, index: u32) -> Option<&Interface> {
        self.interfaces.iter().find(|it| it.index == index)
    }
}

/// Returns an address of the same IP version that only a default route leads to.
pub(crate) fn remote_for(address: IpAddr) -> IpAddr {
    REMOTE[usize::from(address.is_ipv6())]
}

fn ip(address: SockaddrStorage) -> Option<IpAddr> {
    address
        .as_sockaddr_in()
        .map(|it| it.ip().into())
        .or(address.as_sockaddr_in6().map(|it| it.ip().into()))
}

/// Returns an address's bits, starting at the most significant one.
fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}
