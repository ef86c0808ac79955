//! The schema of `node.toml`: key names and types, before validation.
//!
//! Strings are not parsed here, so that [`super::validate`] can report all invalid values together, each with its key.
//! Units are part of the key names.

mod pool;
mod service;

use std::collections::BTreeMap;

use serde::Deserialize;
use strict_toml::OneOrMore;

pub use pool::{BackendSection, PoolSection};
pub use service::{LogConnections, Ports, RouteSection, ServiceSection};

/// The contents of `node.toml`.
#[derive(Debug, Clone, Deserialize)]
pub struct NodeFile {
    /// Settings that must be identical on all nodes.
    pub cluster: ClusterSection,
    /// Settings of this node.
    pub node: NodeSection,
    /// The other nodes: one `[peer]` table, or a `[[peer]]` table for each if there are several.
    pub peer: OneOrMore<PeerSection>,
    /// How the cluster decides which node is primary.
    #[serde(default)]
    pub register: RegisterSection,
    /// The admin socket used by `holdfast status` and other commands.
    #[serde(default)]
    pub admin: AdminSection,
    /// Log level and format.
    #[serde(default)]
    pub log: LogSection,
    /// The HTTP endpoint for Prometheus metrics and the status page.
    #[serde(default)]
    pub metrics: MetricsSection,
}

/// `[cluster]`: settings that must be identical on all nodes. Nodes compare them and reject a peer that differs.
#[derive(Debug, Clone, Deserialize)]
pub struct ClusterSection {
    pub name: String,
    /// Shared secret of 64 hexadecimal digits. It keys TCP initial sequence numbers and, unless `node.key_file` is set,
    /// the traffic between nodes. Make the file readable only by root.
    pub secret: String,
    /// Encryption of the replication log: `aes-256-gcm` (default), or `none` (checksum only, for benchmarks).
    #[serde(default = "default::encryption")]
    pub encryption: String,
    /// Virtual IP addresses (VIPs) that clients connect to, each with a prefix length. Up to 16, IPv4 or IPv6.
    pub vip: Vec<String>,
    /// Virtual MAC address that moves with the VIPs. By default, it is derived from `name` and `vip`.
    pub vmac: Option<String>,
    /// How client frames reach the primary: `switch` (default) if the switch learns the virtual MAC address, or `flood`
    /// if it floods those frames to all nodes.
    #[serde(default = "default::ingress")]
    pub ingress: String,
    /// How long a backup buffers client frames for use after a takeover, in milliseconds. At least two detection
    /// timeouts; the default is four. Applies to `ingress = "flood"` only.
    pub flood_keep_ms: Option<u32>,
    /// Maximum number of client frames buffered per worker, 64 to 1048576 (default 8192). Each takes about 2.3 KB,
    /// allocated at startup. Applies to `ingress = "flood"` only.
    pub flood_keep_frames: Option<u32>,
    /// Number of groups, each with its own primary and a share of the connections. From 1 (default) to the number of
    /// nodes.
    pub groups: Option<u8>,
    /// How connections are assigned to groups: by VIP (`address`) or by flow hash (`hash`). The default is `address` if
    /// each IP version in `vip` has an address for every group, and `hash` otherwise.
    pub group_by: Option<String>,
    /// Number of nodes that hold each group's state, including its primary. At least 2; the default is all nodes.
    pub copies: Option<u8>,
    #[serde(default = "default::shards")]
    pub shards: u16,
    /// Maximum number of concurrent connections across all shards (default 20000). A relayed connection counts twice.
    #[serde(default = "default::max_connections")]
    pub max_connections: u32,
    /// Total memory for send and receive buffers across all shards, in MiB (default 256).
    #[serde(default = "default::buffer_mib")]
    pub buffer_mib: u32,
    /// Time without a heartbeat on any path after which a peer is considered dead, in milliseconds, 5 to 60000. The
    /// default comes from the hardware profile.
    pub detection_timeout_ms: Option<u32>,
    /// Interval between heartbeats in milliseconds, at most a quarter of `detection_timeout_ms`. The default comes from
    /// the hardware profile.
    pub heartbeat_ms: Option<u32>,
    /// Whether a primary that loses its service LAN switches over to a node whose LAN works (default true).
    #[serde(default = "default::lan_watch")]
    pub lan_watch: bool,
    /// UDP port for heartbeats (default 7400). The replication log uses the ports that follow it.
    #[serde(default = "default::control_port")]
    pub control_port: u16,
    /// MTU of the service LAN in bytes, 576 to 9216 (default 1500). At least 1280 with an IPv6 VIP.
    #[serde(default = "default::mtu")]
    pub mtu: u16,
    #[serde(default)]
    pub tcp: TcpSection,
    #[serde(default)]
    pub commit: CommitSection,
    #[serde(default)]
    pub per_source: PerSourceSection,
    #[serde(default, rename = "service")]
    pub services: Vec<ServiceSection>,
    #[serde(default, rename = "pool")]
    pub pools: Vec<PoolSection>,
}

/// `[cluster.tcp]`: TCP settings that apply to all connections.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct TcpSection {
    pub min_rto_ms: Option<u32>,
    pub delayed_ack_ms: Option<u32>,
    /// Maximum segment lifetime in milliseconds (default 1000). TIME-WAIT lasts twice as long.
    pub msl_ms: Option<u32>,
    /// Whether to use Explicit Congestion Notification with clients that request it (default true).
    pub ecn: Option<bool>,
    /// IP time to live (hop limit) of outgoing packets, 1 to 255 (default 64).
    pub ttl: Option<u8>,
}

/// `[cluster.commit]`: when outgoing packets are released, and how often backups confirm the log.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct CommitSection {
    /// Default commit rule. Packets wait for confirmation from all in-sync nodes (`swmu`, the default), from a majority
    /// of them (`quorum`), or not at all (`none`). With `none` a crash loses data, so use it only for benchmarks.
    pub rule: Option<String>,
    /// Maximum amount of log that a busy backup receives before it confirms, in bytes, 1 to 1048576 (default 65536).
    pub confirm_bytes: Option<u32>,
    /// Maximum time that a busy backup delays a confirmation, in microseconds, 1 to 10000 (default 200).
    pub confirm_delay_us: Option<u32>,
}

/// `[cluster.per_source]`: limits for each client address or prefix, across all services. By default there are none.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct PerSourceSection {
    /// Length of the IPv4 prefix that counts as one source, in bits, 1 to 32 (default 32).
    pub ipv4_prefix: Option<u8>,
    pub ipv6_prefix: Option<u8>,
    /// Maximum number of concurrent connections per source, excluding TIME-WAIT. Unlimited by default.
    pub max_connections: Option<u32>,
    /// Maximum number of new connections per second from each source. Unlimited by default.
    pub connections_per_s: Option<u32>,
    /// Maximum burst of new connections from each source. Defaults to `connections_per_s`.
    pub connections_burst: Option<u32>,
}

/// `[node]`: settings of this node, which may differ between nodes.
#[derive(Debug, Clone, Deserialize)]
pub struct NodeSection {
    pub name: String,
    /// Priority, 0 to 65535 (default 100). When the nodes start together, the one with the highest becomes primary.
    #[serde(default = "default::priority")]
    pub priority: u16,
    /// How long a starting node waits for a peer before it becomes primary without a backup, in milliseconds (default
    /// 10000). At least ten detection timeouts.
    #[serde(default = "default::lone_start_ms")]
    pub lone_start_ms: u32,
    /// Maximum link bandwidth for state transfer to a joining node, in Mbit/s (default 800). Groups share it equally.
    #[serde(default = "default::handover_mbit")]
    pub handover_mbit: u32,
    /// How long a group's home node must be in sync before this node switches the group back to it, in seconds, up to
    /// 86400 (default 60). 0 disables this.
    pub home_after_s: Option<u32>,
    /// How long packets wait for an unresponsive backup, in milliseconds. At least two heartbeat intervals, and less
    /// than the detection timeout, which applies by default. Requires a `raft` or `etcd` register.
    pub backup_timeout_ms: Option<u32>,
    /// Name of the built-in hardware profile for the node's ports. `holdfast profiles` lists them.
    pub profile: String,
    /// Path of a TOML file that overrides individual keys of the profile.
    pub profile_file: Option<String>,
    /// Path of a file with one to four keys that encrypt the traffic between nodes, each 64 hexadecimal digits on its
    /// own line. By default, `cluster.secret` is used.
    pub key_file: Option<String>,
    /// Command that makes the network route the VIPs to this node, as needed in a cloud: an absolute program path and
    /// its arguments. It runs when the node claims the VIPs.
    #[serde(default)]
    pub claim: Vec<String>,
    /// CPU cores to use, with one worker thread on each (default `[0]`). There must be no more cores than shards.
    #[serde(default = "default::cores")]
    pub cores: Vec<u16>,
    pub lan: LanSection,
    /// The replication link: one `[node.link]` table, or two `[[node.link]]` tables.
    pub link: OneOrMore<LinkSection>,
}

/// `[node.lan]`: the port on the service LAN, which carries client traffic.
#[derive(Debug, Clone, Deserialize)]
pub struct LanSection {
    /// Interface name, PCI address or socket path of the port, depending on the profile.
    pub device: String,
    /// VLAN ID, 1 to 4094, if the port is a trunk. By default, frames are untagged.
    pub vlan: Option<u16>,
    /// The node's own address with prefix length, one for each IP version in `cluster.vip`. Do not configure it in the
    /// kernel.
    pub address: OneOrMore<String>,
    /// Router for clients and backends in other networks, at most one per IP version.
    #[serde(default)]
    pub gateway: OneOrMore<String>,
}

/// `[node.link]`: the port of a dedicated replication link.
#[derive(Debug, Clone, Deserialize)]
pub struct LinkSection {
    /// Hardware profile of this port. Defaults to `node.profile` with its override file.
    pub profile: Option<String>,
    /// Path of a TOML file that overrides individual keys of this port's profile.
    pub profile_file: Option<String>,
    pub device: String,
    /// VLAN ID, 1 to 4094, if the port is a trunk. By default, frames are untagged.
    pub vlan: Option<u16>,
    pub address: String,
    #[serde(default = "default::mtu")]
    pub mtu: u16,
}

/// `[peer]`: the name and addresses of another node.
#[derive(Debug, Clone, Deserialize)]
pub struct PeerSection {
    pub name: String,
    pub lan: String,
    /// The peer's IP address on each replication link, in the order of `node.link`.
    pub link: OneOrMore<String>,
}

/// The contents of `witness.toml`. Its `[cluster]` and `[register]` keys are the same as in `node.toml`.
#[derive(Debug, Clone, Deserialize)]
pub struct WitnessFile {
    pub cluster: WitnessClusterSection,
    pub register: RegisterSection,
    pub witness: WitnessSection,
    #[serde(default)]
    pub log: LogSection,
}

/// `[cluster]` in `witness.toml`: the cluster's name and secret, which must match those of the nodes.
#[derive(Debug, Clone, Deserialize)]
pub struct WitnessClusterSection {
    pub name: String,
    pub secret: String,
}

/// `[witness]`: settings of the witness itself.
#[derive(Debug, Clone, Deserialize)]
pub struct WitnessSection {
    /// Name of the witness, as listed in `register.voters`.
    pub name: String,
}

/// `[register]`: how the cluster decides which node is primary. All nodes must use the same kind.
#[derive(Debug, Clone, Deserialize)]
pub struct RegisterSection {
    /// Type of register: `pair` (default) for two nodes that decide between themselves, `raft` for a majority vote
    /// among the nodes and any witness, or `etcd` for a key in an existing etcd cluster.
    #[serde(default = "default::register")]
    pub kind: String,
    /// Name, IP address and UDP port of each of the three or five voters: all nodes, plus a witness if the number of
    /// nodes is even. Applies to `raft` only.
    #[serde(default)]
    pub voters: BTreeMap<String, String>,
    /// Directory for this voter's persistent state (default `/var/lib/holdfast/<name>`). Applies to `raft` only.
    pub folder: Option<String>,
    /// URLs of the etcd members, tried in turn. Either all use `https` or all use `http`. Applies to `etcd` only.
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// Key prefix (default `/holdfast`). The cluster's key is `<prefix>/<cluster.name>/view`. Applies to `etcd` only.
    pub prefix: Option<String>,
    /// User name, if etcd requires authentication. The password is read from `password_file`. Applies to `etcd` only.
    pub user: Option<String>,
    pub password_file: Option<String>,
    /// PEM file with the CA certificate for etcd, required with `https`. If etcd requires a client certificate, also
    /// set `cert_file` and `key_file`. Applies to `etcd` only.
    pub ca_file: Option<String>,
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    /// Request timeout before the next endpoint is tried, in milliseconds, 50 to 60000 (default 1000). Applies to
    /// `etcd` only.
    pub timeout_ms: Option<u32>,
    /// Command that powers off an unresponsive peer before this node continues without it: an absolute program path and
    /// its arguments. Exit code 0 must mean that the peer is off. Applies to `pair` only.
    #[serde(default)]
    pub fence: Vec<String>,
    /// Timeout for the fence command, in milliseconds, 100 to 600000 (default 10000).
    #[serde(default = "default::fence_timeout_ms")]
    pub fence_timeout_ms: u32,
    /// Delay before the fence command runs, in milliseconds, 0 to 600000. The default is 0 on the higher-ranked node
    /// (by priority, then name) and 2000 on the other, so that the nodes do not fence each other.
    pub fence_delay_ms: Option<u32>,
    /// Time after startup during which this node does not fence a peer that it has not yet seen, so that the peer can
    /// finish booting. In milliseconds, 0 (default) to 3600000.
    #[serde(default)]
    pub fence_boot_ms: u32,
}

impl Default for RegisterSection {
    fn default() -> Self {
        Self {
            kind: default::register(),
            voters: BTreeMap::new(),
            folder: None,
            endpoints: Vec::new(),
            prefix: None,
            user: None,
            password_file: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
            timeout_ms: None,
            fence: Vec::new(),
            fence_timeout_ms: default::fence_timeout_ms(),
            fence_delay_ms: None,
            fence_boot_ms: 0,
        }
    }
}

/// `[admin]`: the admin socket used by `holdfast status` and other commands.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct AdminSection {
    /// Path of the Unix socket, which is created with mode 0600 (default `/run/holdfast/<node name>.sock`).
    pub socket: Option<String>,
}

/// `[metrics]`: the HTTP endpoint for monitoring.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct MetricsSection {
    /// Address and port for Prometheus metrics and the status page, such as `127.0.0.1:9464`. Disabled by default.
    pub listen: Option<String>,
}

/// `[log]`: settings of the log, which is written to standard error.
#[derive(Debug, Clone, Deserialize)]
pub struct LogSection {
    /// Log level, from `error` to `trace` (default `info`), or filter directives such as `info,worker=debug`.
    #[serde(default = "default::log_level")]
    pub level: String,
    /// Log format: `text` (default) or `json`.
    #[serde(default = "default::log_format")]
    pub format: String,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { level: default::log_level(), format: default::log_format() }
    }
}

mod default {
    pub(super) fn encryption() -> String {
        "aes-256-gcm".into()
    }
    pub(super) fn ingress() -> String {
        "switch".into()
    }
    pub(super) fn shards() -> u16 {
        4
    }
    pub(super) fn max_connections() -> u32 {
        20_000
    }
    pub(super) fn buffer_mib() -> u32 {
        256
    }
    pub(super) fn lan_watch() -> bool {
        true
    }
    pub(super) fn control_port() -> u16 {
        7400
    }
    pub(super) fn mtu() -> u16 {
        1500
    }
    pub(super) fn priority() -> u16 {
        100
    }
    pub(super) fn handover_mbit() -> u32 {
        800
    }
    pub(super) fn lone_start_ms() -> u32 {
        10_000
    }
    pub(super) fn fence_timeout_ms() -> u32 {
        10_000
    }
    pub(super) fn register() -> String {
        "pair".into()
    }
    pub(super) fn cores() -> Vec<u16> {
        vec![0]
    }
    pub(super) fn log_level() -> String {
        "info".into()
    }
    pub(super) fn log_format() -> String {
        "text".into()
    }
}
