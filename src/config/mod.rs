//! `node.toml`: read, checked, and turned into what the parts run with.
//!
//! [`schema`] is the file as written, [`validate`] makes a [`NodeConfig`] of it, [`parts`] builds
//! from that what engine, worker and member run with, and the manifest that two nodes compare.

mod addresses;
mod backend_address;
mod checker;
mod checks;
mod clients;
mod counts;
mod direct;
mod error;
mod etcd;
mod groups;
mod hints;
mod keys;
mod limits;
mod older;
mod parts;
mod pools;
mod profiles;
mod reachable;
mod register;
pub mod reload;
mod replay;
mod schema;
mod services;
#[cfg(test)]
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

use engine::config::{PoolConfig, ServiceConfig, SourceLimits, TcpConfig};
use hw_profiles::strict::{self, Lines};
use replication::KeyRing;
use serde::{Serialize, de::DeserializeOwned};
use worker::checks::PoolCheck;

pub use backend_address::InvalidBackend;
pub use error::{ConfigError, Problem};
pub use etcd::Etcd;
pub use groups::GroupBy;
pub use keys::KeySource;
pub use parts::content_manifest;
pub use profiles::Profiles;
pub use register::{Fence, Raft, Register};
pub use services::format_listeners;
pub use types::{Cidr, Encryption, MacAddress, Secret};

/// A checked `node.toml`.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    pub cluster: Cluster,
    /// Folders of the `http` services. Each node's own: the contents must match, not the paths.
    pub content_roots: Vec<ContentRoot>,
    pub node: Node,
    /// The other nodes, in the order of the file.
    pub peers: Vec<Peer>,
    pub register: Register,
    pub admin_socket: PathBuf,
    /// Where metrics and the status page are.
    pub metrics: Option<SocketAddr>,
    pub log: Log,
    pub profiles: Profiles,
    /// What the node shared with its peers when the file was read.
    pub keys: KeyRing,
    pub key_source: KeySource,
    /// What the release before takes for settings that the file leaves out.
    pub older_defaults: older::Defaults,
    /// What a node starts with, although it can't work.
    pub nonfatal: Vec<Problem>,
}

/// What all nodes must agree on. Its serialized form is what they compare.
#[derive(Debug, Clone, Serialize)]
pub struct Cluster {
    pub name: String,
    pub secret: Secret,
    /// Of the log on the link; control messages are always encrypted.
    pub encryption: Encryption,
    #[serde(rename = "vip")]
    pub vips: Vec<Cidr>,
    pub vmac: MacAddress,
    pub ingress: IngressSettings,
    pub detection_timeout_ms: u32,
    pub heartbeat_ms: u32,
    /// A primary whose service LAN fails gives the service to a node whose LAN works.
    pub lan_watch: bool,
    /// Parts of the connections, each with a primary of its own.
    #[serde(skip_serializing_if = "is_one")]
    pub groups: u8,
    /// `None` with one group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_by: Option<GroupBy>,
    /// Nodes that hold each group. `None`: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u8>,
    /// Of each group.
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
    pub services: Vec<ServiceConfig>,
    /// Servers behind `relay` services.
    #[serde(rename = "pool", skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolConfig>,
    /// By pool name, where they are not the defaults.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pool_options: BTreeMap<String, engine::config::PoolOptions>,
    /// How these are checked, where they are.
    #[serde(rename = "check", skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<PoolCheck>,
    /// `http` services that serve files whose names begin with a dot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dotfiles: Vec<String>,
}

fn is_one(groups: &u8) -> bool {
    *groups == 1
}

/// When packets leave, and when backups confirm the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct CommitSettings {
    pub rule: Rule,
    pub confirm_bytes: u32,
    pub confirm_delay_us: u32,
}

/// Whose confirmation a packet waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Rule {
    /// All nodes in sync.
    Swmu,
    /// A majority of them, where a service does not say otherwise.
    Quorum,
    /// Nobody's.
    None,
}

/// How client frames reach the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum IngressSettings {
    /// The switch learns where the virtual MAC is.
    Switch,
    /// The switch floods what is sent to the virtual MAC.
    Flood {
        /// How long a backup keeps client frames for replay.
        keep_ms: u32,
        /// How many frames each of its workers keeps at most.
        keep_frames: u32,
    },
}

/// A folder that an `http` service serves.
#[derive(Debug, Clone, Serialize)]
pub struct ContentRoot {
    /// The service's name; the engine's configuration knows the root by it.
    pub name: String,
    pub folder: PathBuf,
    /// Whether folders answer with lists of their files.
    pub directory_index: bool,
    /// Whether files have a URL whose names begin with a dot.
    pub dotfiles: bool,
}

/// This node.
#[derive(Debug, Clone, Serialize)]
pub struct Node {
    pub name: String,
    pub priority: u16,
    pub lone_start_ms: u32,
    pub handover_mbit: u32,
    /// 0: groups stay where they are.
    #[serde(skip_serializing_if = "is_default_home_after")]
    pub home_after_s: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_timeout_ms: Option<u32>,
    /// The program and its arguments that have the network deliver the service address here.
    pub claim: Option<Vec<String>>,
    pub cores: Vec<u16>,
    pub lan: Lan,
    /// One, or two.
    #[serde(rename = "link")]
    pub links: Vec<LinkSettings>,
}

fn is_default_home_after(seconds: &u32) -> bool {
    *seconds == groups::HOME_AFTER_S
}

/// The port that clients reach.
#[derive(Debug, Clone, Serialize)]
pub struct Lan {
    pub device: String,
    /// The tagged VLAN of the device, if it is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// One of each IP version that the node speaks there, at least one in all.
    #[serde(rename = "address")]
    pub addresses: Vec<Cidr>,
    /// One of each IP version at most.
    #[serde(rename = "gateway")]
    pub gateways: Vec<IpAddr>,
}

/// The port of a replication link.
#[derive(Debug, Clone, Serialize)]
pub struct LinkSettings {
    pub device: String,
    /// As that of [`Lan`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    pub address: Cidr,
    pub mtu: u16,
}

impl LinkSettings {
    /// What the link at this place of [`Node::links`] is called.
    pub fn name(index: usize) -> &'static str {
        if index == 0 { "link" } else { "second link" }
    }
}

/// The other node.
#[derive(Debug, Clone, Serialize)]
pub struct Peer {
    pub name: String,
    pub lan: IpAddr,
    /// On each of the node's links.
    #[serde(rename = "link")]
    pub links: Vec<IpAddr>,
}

/// What is logged, and how.
#[derive(Debug, Clone)]
pub struct Log {
    /// A level or directives, as [`tracing_subscriber::filter::Targets`] reads them.
    pub level: String,
    pub format: LogFormat,
}

/// How a log line looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

/// Reads and checks the file at `path`. Appends a message to `warnings` for each ignored line of the
/// file and its profile files, even if it returns an error.
///
/// # Errors
/// The file can't be read, is no TOML, has unknown or missing keys, or holds wrong values; all
/// wrong values of a file are reported at once.
pub fn load(path: &Path, warnings: &mut Vec<String>) -> Result<NodeConfig, ConfigError> {
    parse(&read_file(path)?, path, warnings)
}

/// [`load`] for checking a file: settings with which a node would start but not work are errors, too.
///
/// # Errors
/// As [`load`], and [`NodeConfig::nonfatal`].
pub fn load_strict(path: &Path, warnings: &mut Vec<String>) -> Result<NodeConfig, ConfigError> {
    let config = load(path, warnings)?;
    match config.nonfatal.is_empty() {
        true => Ok(config),
        false => Err(ConfigError::Invalid { path: path.into(), problems: config.nonfatal }),
    }
}

/// [`load`] for text at hand; `path` names it in messages and anchors relative paths.
///
/// # Errors
/// As [`load`].
pub fn parse(
    text: &str,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<NodeConfig, ConfigError> {
    let (file, lines) = deserialize::<schema::NodeFile>(text, path, warnings)?;
    counts::validate(&file).map_err(|problems| ConfigError::invalid(path, &lines, problems))?;
    let base = path.parent().unwrap_or(Path::new(""));
    let profiles = Profiles::load(&file.node, base, warnings)
        .map_err(|problems| ConfigError::invalid(path, &lines, problems))?;
    let config = validate::validate(&file, base, profiles)
        .map_err(|problems| ConfigError::invalid(path, &lines, problems))?;
    let nonfatal = config.nonfatal.into_iter().map(|problem| problem.located(&lines)).collect();
    Ok(NodeConfig { nonfatal, ..config })
}

fn read_file(path: &Path) -> Result<String, ConfigError> {
    strict::read_text(path).map_err(|source| match source.kind() {
        io::ErrorKind::FileTooLarge => ConfigError::TooLarge { path: path.into(), source },
        _ => ConfigError::Read { path: path.into(), source },
    })
}

fn deserialize<T: DeserializeOwned>(
    text: &str,
    path: &Path,
    warnings: &mut Vec<String>,
) -> Result<(T, Lines), ConfigError> {
    let name = path.display().to_string();
    warnings.extend(strict::warnings::<T>(text, &name, hints::for_key));
    Ok(strict::from_toml_with(text, &name, hints::for_key)?)
}
