//! The tables that describe the networks of an appliance.

use serde::Deserialize;
use strict_toml::OneOrMore;

/// `[node.lan]`: the port on the service LAN.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct LanSection {
    /// Interface name, PCI address or socket path, depending on the profile. A bond has a list of them. Required.
    #[serde(default)]
    pub device: OneOrMore<String>,
    /// [Bond](networks.md#bonds) mode: `lacp` or `active-backup`. Required with several devices.
    pub bond: Option<String>,
    /// Existing Linux bridge that the TAP device joins. Only for the `net_tap` profile. Default: none.
    pub bridge: Option<String>,
    /// VLAN ID, 1 to 4094. Captures omit the tag. Default: untagged.
    pub vlan: Option<u16>,
    /// The node's address with prefix length, one per IP version of this network's VIPs. Required.
    #[serde(default)]
    pub address: OneOrMore<String>,
    /// Default gateway, one per IP version; may be link-local. Without a gateway, replies go to the sender's MAC
    /// address, which a new primary does not know. Default: none.
    #[serde(default)]
    pub gateway: Vec<String>,
}

/// `[[node.network]]`: a [further network](networks.md), as a VLAN or on another port. A node can have seven. If
/// several share a port, the first one sets its `bond`, `bridge` and profile.
#[derive(Debug, Clone, Deserialize)]
pub struct NetworkSection {
    /// Name in the status, the metrics and captures. Default: `lan2`, `lan3` and so on.
    pub name: Option<String>,
    /// The port's device, or a bond's list of devices. Default: the LAN's port.
    pub device: Option<OneOrMore<String>>,
    /// Bond mode: `lacp` or `active-backup`. Required with several devices.
    pub bond: Option<String>,
    /// Existing Linux bridge that the TAP device joins. Only for the `net_tap` profile. Default: none.
    pub bridge: Option<String>,
    /// Hardware profile of this port. Default: the node's, with its overrides.
    pub profile: Option<String>,
    /// TOML file that overrides keys of this port's profile. Default: none.
    pub profile_file: Option<String>,
    /// VLAN ID, 1 to 4094. Default: untagged.
    pub vlan: Option<u16>,
    /// The node's address with prefix length, at most one per IP version. Required.
    pub address: OneOrMore<String>,
    /// [Router](networks.md#gateways-and-routes) for the replies of this network's VIPs to other networks, one per IP
    /// version. Default: none.
    #[serde(default)]
    pub gateway: Vec<String>,
}

/// `[[node.route]]`: a [static route](networks.md#gateways-and-routes). A node can have 64.
#[derive(Debug, Clone, Deserialize)]
pub struct StaticRouteSection {
    /// Destination network, such as `10.20.0.0/16` or `::/0`. The longest prefix applies. Required.
    pub to: String,
    /// Address of a router on the LAN or on a further network. A link-local address refers to the LAN. Required.
    pub via: String,
}
