//! Queries network devices through the JSON output of `ip`, `bridge` and `ethtool`.

use std::collections::BTreeMap;

use serde::{Deserialize, de::DeserializeOwned};

use crate::machine::system::System;

/// Runs a command, in a named network namespace if one is given, and parses its JSON output.
pub fn query<T: DeserializeOwned>(
    system: &System,
    namespace: Option<&str>,
    command: &[&str],
) -> Result<T, String> {
    let output = match namespace {
        Some(name) => system.run("ip", &[&["netns", "exec", name], command].concat()),
        None => system.run(command[0], &command[1..]),
    };
    serde_json::from_str(&output?)
        .map_err(|error| format!("cannot parse the output of `{}`: {error}", command.join(" ")))
}

/// An interface in the output of `ip -j -d link show`.
#[derive(Debug, Deserialize)]
pub struct Link {
    pub flags: Vec<String>,
    pub mtu: u32,
    /// The parent or peer interface, if it is in the same namespace.
    #[serde(rename = "link")]
    pub parent: Option<String>,
    pub gro_max_size: Option<u32>,
    pub gro_ipv4_max_size: Option<u32>,
    #[serde(default, rename = "linkinfo")]
    pub info: LinkInfo,
}

#[derive(Debug, Default, Deserialize)]
pub struct LinkInfo {
    #[serde(rename = "info_kind")]
    pub kind: Option<String>,
    #[serde(default, rename = "info_slave_data")]
    pub port: BridgePort,
}

/// The flooding flags of a bridge port. Both are `None` for other interfaces.
#[derive(Debug, Default, Deserialize)]
pub struct BridgePort {
    pub flood: Option<bool>,
    pub mcast_flood: Option<bool>,
}

pub fn link(system: &System, namespace: Option<&str>, name: &str) -> Result<Link, String> {
    let [link] = query(system, namespace, &["ip", "-j", "-d", "link", "show", "dev", name])?;
    Ok(link)
}

/// The offload features of an interface, by name.
pub type Features = BTreeMap<String, Feature>;

#[derive(Debug, Deserialize)]
pub struct Feature {
    pub active: bool,
    /// `None` for a group of features, such as `tx-checksumming`.
    pub fixed: Option<bool>,
}

pub fn features(system: &System, namespace: Option<&str>, name: &str) -> Result<Features, String> {
    #[derive(Deserialize)]
    struct Device {
        /// The only key that is not a feature.
        #[serde(rename = "ifname")]
        _name: String,
        #[serde(flatten)]
        features: Features,
    }
    let [Device { features, .. }] = query(system, namespace, &["ethtool", "--json", "-k", name])?;
    Ok(features)
}
