//! Parses and validates `node.toml`, and derives each component's configuration from it.
//!
//! [`schema`] describes the file, and [`validate`] turns it into a [`NodeConfig`]. Each table of the file has a
//! directory: `cluster`, `services`, `pools`, `node` and `register`. [`conflicts`] lists the features that exclude each
//! other. From the result, [`parts`] builds the components' settings and the manifest that nodes compare.

mod addresses;
pub mod changes;
mod checker;
mod cluster;
pub mod conflicts;
mod counts;
pub mod edits;
mod effective;
mod error;
mod hints;
pub mod local;
mod node;
mod parts;
mod pools;
mod register;
mod schema;
mod services;
mod source;
// A feature for this module would make the tests rebuild every dependent crate.
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
mod types;
mod validate;
pub mod versions;
pub mod witness;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use contract::{Credential, KeyRing};
use engine::settings::{PoolSettings, ServiceSettings, SourceLimits, TcpConfig};
use serde::{Serialize, de::DeserializeOwned};
use strict_toml::{EncodingError, Lines};
use worker_config::PoolCheck;

pub use cluster::groups::GroupBy;
pub use cluster::size::Size;
pub use error::{ConfigError, Problem, printable};
pub use node::cores::shards_for_cores;
pub use node::host::Host;
pub use node::keys::KeySource;
pub use node::networks::{Network, Route};
pub use node::ports::{Bond, BondMode, PortRole, PortSettings};
pub use node::profiles::Profiles;
pub use parts::content_manifest;
pub use pools::backend_address::{InvalidBackend, is_srv_name};
pub use pools::mode::ModeReason;
pub use register::etcd::Etcd;
pub use register::{Fence, Raft, Register};
pub use services::tls::{ServiceTls, TlsFiles};
pub use services::{content_loader, format_listeners};
pub use source::Source;
pub use types::{Cidr, Encryption, MacAddress, Secret};

/// A validated `node.toml`.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    pub cluster: Cluster,
    /// Directories of the `http` services. Their contents must match on all nodes, but their paths may differ.
    pub content_roots: Vec<ContentRoot>,
    /// The PEM files of each service that terminates TLS, by name.
    pub tls_files: BTreeMap<String, TlsFiles>,
    pub node: Node,
    /// The other nodes, in file order.
    pub peers: Vec<Peer>,
    pub register: Register,
    pub admin_socket: PathBuf,
    /// Listen address for metrics and the status page.
    pub metrics: Option<SocketAddr>,
    pub log: Log,
    pub profiles: Profiles,
    /// The shared keys at the time the configuration was loaded.
    pub keys: KeyRing,
    pub key_source: KeySource,
    /// Problems that break part of the configuration but do not prevent the node from starting.
    pub nonfatal: Vec<Problem>,
    pub source: Source,
    /// Whether the file omits `cluster.vmac`.
    pub has_default_vmac: bool,
    /// Whether the node may get TLS sessions although this configuration has no TLS service.
    pub expects_tls: bool,
}

/// Settings that must be identical on all nodes. Nodes compare the serialized form.
#[derive(Debug, Clone, Serialize)]
pub struct Cluster {
    pub name: String,
    pub secret: Secret,
    /// Encryption of the replication log. Control messages are always encrypted.
    pub encryption: Encryption,
    #[serde(rename = "vip")]
    pub vips: Vec<Cidr>,
    pub vmac: MacAddress,
    pub ingress: IngressSettings,
    pub detection_timeout_ms: u32,
    pub heartbeat_ms: u32,
    /// Whether a primary that loses its service LAN switches over to a node whose LAN works.
    pub lan_watch: bool,
    /// Number of groups. Each group handles a share of the connections and has its own primary.
    #[serde(skip_serializing_if = "is_one")]
    pub groups: u8,
    /// How connections are assigned to groups, or `None` if there is only one group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_by: Option<GroupBy>,
    /// Number of nodes that hold each group, or `None` for all nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u8>,
    /// The defaults that the other fields already include.
    #[serde(skip)]
    pub size: Size,
    /// Number of shards per group.
    pub shards: u16,
    pub max_connections: u32,
    pub buffer_mib: u32,
    pub control_port: u16,
    pub mtu: u16,
    pub tcp: TcpConfig,
    pub commit: CommitSettings,
    #[serde(rename = "per_source")]
    pub sources: SourceLimits,
    #[serde(rename = "service")]
    pub services: Vec<ServiceSettings>,
    /// The backend pools of `relay` services.
    #[serde(flatten, serialize_with = "engine::settings::stored::serialize_pools")]
    pub pools: Vec<PoolSettings>,
    /// Why each of the pools has its mode.
    #[serde(skip)]
    pub mode_reasons: Vec<ModeReason>,
    /// The backends' host names that end with a dot in the file, so that no search domain applies.
    #[serde(skip)]
    pub absolute_names: Vec<String>,
    /// The name servers of the pools that do not use the system's, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub name_servers: BTreeMap<String, Vec<SocketAddr>>,
    #[serde(rename = "check", skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<PoolCheck>,
    /// Names of the `http` services that serve dotfiles.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dotfiles: Vec<String>,
    /// The settings of each service that terminates TLS, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tls: BTreeMap<String, ServiceTls>,
    /// Whether the features that need a single primary are allowed although a split brain is possible. The manifest must
    /// equal that of 0.7.0, which has another name for it.
    #[serde(rename = "tls_without_fence", skip_serializing_if = "std::ops::Not::not")]
    pub allow_split_brain: bool,
}

fn is_one(groups: &u8) -> bool {
    *groups == 1
}

/// The default commit rule, and how often backups confirm the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct CommitSettings {
    pub rule: Rule,
    pub confirm_bytes: u32,
    pub confirm_delay_us: u32,
}

/// The confirmations that a packet waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Rule {
    /// The *all* commit rule: wait for all in-sync nodes.
    Swmu,
    /// The *majority* commit rule: wait for a majority of the in-sync nodes, unless the service overrides it.
    Quorum,
    /// Do not wait for any confirmation.
    None,
}

/// How client frames reach the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum IngressSettings {
    /// The switch learns the port of the virtual MAC address.
    Switch,
    /// A router spreads the packets over all nodes.
    Routed,
    /// The switch floods frames for the virtual MAC address to all nodes.
    Flood {
        /// How long a backup keeps client frames in its flood buffer, in milliseconds.
        keep_ms: u32,
        /// Maximum number of frames in each worker's flood buffer.
        keep_frames: u32,
    },
}

#[derive(Debug, Clone, Serialize)]
pub struct ContentRoot {
    /// The service name, which also identifies this root in the engine's configuration.
    pub name: String,
    pub folder: PathBuf,
    pub directory_index: bool,
    pub dotfiles: bool,
}

#[derive(Debug, Clone, Serialize)]
pub struct Node {
    pub name: String,
    pub priority: u16,
    pub lone_start_ms: u32,
    /// `None` is unlimited.
    pub holder_timeout_s: Option<u32>,
    pub handover_mbit: u32,
    /// Seconds before a group is returned to its home node, or 0 to never return it.
    #[serde(skip_serializing_if = "is_default_home_after")]
    pub home_after_s: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_timeout_ms: Option<u32>,
    /// Whether the link has forward secrecy even if no service terminates TLS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forward_secrecy: bool,
    /// The program and arguments that make the network route the VIP to this node.
    pub claim: Option<Credential<Vec<String>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip_probe: Option<bool>,
    pub check_directory: PathBuf,
    pub check_run_as: String,
    /// Present in host mode, where `lan`, `links` and the peers have only internal addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<Host>,
    pub cores: Vec<u16>,
    /// `None` leaves it to the profile.
    #[serde(skip)]
    pub burst_size: Option<u16>,
    pub lan: Lan,
    #[serde(rename = "network", skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Network>,
    #[serde(rename = "route", skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// The replication links, of which there are one or two.
    #[serde(rename = "link")]
    pub links: Vec<LinkSettings>,
}

fn is_default_home_after(seconds: &u32) -> bool {
    *seconds == cluster::groups::HOME_AFTER_S
}

/// The settings of the client-facing port.
#[derive(Debug, Clone, Serialize)]
pub struct Lan {
    /// See [`PortSettings::device`].
    pub device: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bond: Option<Bond>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    /// The VLAN ID, or `None` if the port is untagged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// The node's own addresses: at least one, and at most one per IP version.
    #[serde(rename = "address")]
    pub addresses: Vec<Cidr>,
    /// The default gateways, at most one per IP version.
    #[serde(rename = "gateway")]
    pub gateways: Vec<IpAddr>,
}

#[derive(Debug, Clone, Serialize)]
pub struct LinkSettings {
    pub device: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    /// The VLAN ID, or `None` if the port is untagged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    pub address: Cidr,
    pub mtu: u16,
}

impl LinkSettings {
    pub fn name(index: usize) -> &'static str {
        if index == 0 { "link" } else { "second link" }
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct Peer {
    pub name: String,
    pub lan: IpAddr,
    /// The peer's address on each of this node's links.
    #[serde(rename = "link")]
    pub links: Vec<IpAddr>,
}

#[derive(Debug, Clone)]
pub struct Log {
    /// A log level or filter directives, in the syntax of [`tracing_subscriber::filter::Targets`].
    pub level: String,
    pub format: LogFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

/// Reads and validates the file at `path`. Appends a message to `warnings` for each valid setting that is
/// probably a mistake.
///
/// # Errors
/// Fails if the file cannot be read, is not valid TOML, has unknown or missing keys, or contains invalid values. All
/// invalid values are reported together.
pub fn load(path: &Path, warnings: &mut Vec<String>) -> Result<NodeConfig, ConfigError> {
    parse(&read_file(path)?, path, warnings)
}

/// Like [`load`], but also rejects settings that cannot work even though a node would start with them.
///
/// # Errors
/// Fails if [`load`] fails or [`NodeConfig::nonfatal`] is not empty.
pub fn load_strict(path: &Path, warnings: &mut Vec<String>) -> Result<NodeConfig, ConfigError> {
    let config = load(path, warnings)?;
    match config.nonfatal.is_empty() {
        true => Ok(config),
        false => Err(ConfigError::Invalid { path: path.into(), problems: config.nonfatal }),
    }
}

/// Like [`load`], but parses `text`. `path` is used in messages and to resolve relative paths.
pub fn parse(
    text: &str,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<NodeConfig, ConfigError> {
    parse_replacement(text, path, path, warnings)
}

/// Parses the file at `path` as if it had replaced the one at `installed`, which determines its relative paths.
pub fn parse_replacement(
    text: &str,
    path: &Path,
    installed: &Path,
    warnings: &mut Vec<String>,
) -> Result<NodeConfig, ConfigError> {
    let (mut file, lines) = deserialize::<schema::NodeFile>(text, path)?;
    let invalid = |problems| ConfigError::invalid(path, &lines, problems);
    counts::validate(&file).map_err(invalid)?;
    let host = node::host::expand(&mut file).map_err(invalid)?;
    let base = installed.parent().unwrap_or(Path::new(""));
    let mut profiles = Profiles::load(&file.node, base).map_err(invalid)?;
    if host.is_some() {
        node::host::lift_send_limit(&mut profiles.lan);
    }
    let config = validate::validate(&file, host, base, profiles).map_err(invalid)?;
    let found = pools::standby::warnings(&config.cluster.pools)
        .chain(pools::warnings(&config.cluster.pools))
        .chain(counts::reload_warning(&config.cluster))
        .chain(node::cores::idle_warning(config.node.cores.len(), config.cluster.shards));
    warnings.extend(found.map(|warning| format!("{}: {warning}", path.display())));
    let nonfatal = config.nonfatal.into_iter().map(|problem| problem.located(&lines)).collect();
    Ok(NodeConfig { nonfatal, source: Source::new(installed, text), ..config })
}

/// Reads the text of a configuration file.
pub fn read_file(path: &Path) -> Result<String, ConfigError> {
    strict_toml::read_text(path).map_err(|error| match error.downcast::<EncodingError>() {
        Ok(error) => ConfigError::Encoding { path: path.into(), error },
        Err(source) if source.kind() == io::ErrorKind::FileTooLarge => {
            ConfigError::TooLarge { path: path.into(), source }
        }
        Err(source) => ConfigError::Read { path: path.into(), source },
    })
}

fn deserialize<T: DeserializeOwned>(text: &str, path: &Path) -> Result<(T, Lines), ConfigError> {
    Ok(strict_toml::from_toml_with(text, &path.display().to_string(), hints::for_key)?)
}
