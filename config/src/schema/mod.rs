//! The schema of `node.toml`: key names and types, before validation.
//!
//! Strings are not parsed here, so that [`super::validate`] can report all invalid values together, each with its key.
//! `docs/configuration.md` is generated from the doc comments. Each key's comment ends with `Default: ` or `Required`.

mod network;
mod pool;
mod service;

use std::collections::BTreeMap;

use serde::Deserialize;
use strict_toml::OneOrMore;

pub use network::{LanSection, NetworkSection, StaticRouteSection};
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

/// `[cluster]`: settings that must be identical on all nodes, including subtables and defaults.
#[derive(Debug, Clone, Deserialize)]
pub struct ClusterSection {
    /// Cluster name. Required.
    pub name: String,
    /// Shared secret of 64 hexadecimal digits, used to derive the keys for TCP sequence numbers and for traffic between
    /// nodes. Required.
    pub secret: String,
    /// Replication log encryption: `aes-256-gcm`, or `none` (checksum only, for benchmarks). Default: `aes-256-gcm`.
    #[serde(default = "default::encryption")]
    pub encryption: String,
    /// Up to 16 virtual IPv4 or IPv6 addresses (VIPs), with prefix lengths. Required.
    pub vip: Vec<String>,
    /// Virtual MAC address of the VIPs. Default: derived from `name` and `vip`.
    pub vmac: Option<String>,
    /// Ingress mode: `switch` (the switch learns the virtual MAC), [`flood`](flood-mode.md) or
    /// [`routed`](scale-out.md). Default: `switch`.
    #[serde(default = "default::ingress")]
    pub ingress: String,
    /// How long a backup buffers flooded frames, from two detection timeouts to 240000 ms. Default: four detection
    /// timeouts.
    pub flood_keep_ms: Option<u32>,
    /// Flood buffer size per worker, 64 to 1048576 frames. About 2.3 KB is preallocated per frame. Default: 8192.
    pub flood_keep_frames: Option<u32>,
    /// Number of [groups](scale-out.md#groups), from 1 to the number of nodes. Default: 1.
    pub groups: Option<u8>,
    /// Assigns connections to groups by `address` or by flow `hash`. Default: `address` if each IP version has a VIP
    /// per group.
    pub group_by: Option<String>,
    /// Number of nodes that hold each group, including its primary; at least 2. Default: all.
    pub copies: Option<u8>,
    /// [Set of defaults](sizing.md): `small`, or `large` for 100,000 clients. A change also changes `shards`, which
    /// needs a full stop, and `max_connections`, unless the file sets them. Default: `small`.
    pub size: Option<String>,
    /// Number of shards per group: at least one per core, and at most 4096 across all groups. Default: 4, or 16 if
    /// `size` is `large`.
    pub shards: Option<u16>,
    /// Concurrent connections that the [tables are sized for](sizing.md#connections), 1 to 16000000. A relayed
    /// connection counts twice. Default: 20000, or 150000 if `size` is `large`.
    pub max_connections: Option<u32>,
    /// Total send and receive buffer memory, 1 to 1048576 MiB (32 KiB to 128 GiB per shard). Default: 256.
    #[serde(default = "default::buffer_mib")]
    pub buffer_mib: u32,
    /// How long heartbeats must be missing on all paths before a peer is considered dead, 5 to 60000 ms. The timeout
    /// can double if heartbeats arrive irregularly. Default: 20 or 50, by profile; 500 in host mode.
    pub detection_timeout_ms: Option<u32>,
    /// Heartbeat interval, 1 to 10000 ms and at most a quarter of the detection timeout. Default: 5 or 10, by profile;
    /// a tenth of the timeout in host mode.
    pub heartbeat_ms: Option<u32>,
    /// Whether an [unfit](fitness.md) primary switches over, and whether nodes react to
    /// [isolation](host-internals.md#isolation). Default: true.
    #[serde(default = "default::lan_watch")]
    pub lan_watch: bool,
    /// UDP port for heartbeats, 1 to 65000. The replication log uses the port numbers directly above it, over both UDP
    /// and TCP, or only the next UDP port in host mode. Default: 7400.
    #[serde(default = "default::control_port")]
    pub control_port: u16,
    /// MTU of the service LAN, 576 (1280 with IPv6) to 9216 bytes. Default: 1500.
    #[serde(default = "default::mtu")]
    pub mtu: u16,
    /// Whether a pair without a witness, etcd or a fence may terminate TLS, or have a single writer or a stateful
    /// standby, despite the [risk](high-availability.md). It is also accepted as
    /// `tls_without_fence`. Default: false.
    #[serde(default, alias = "tls_without_fence")]
    pub allow_split_brain: bool,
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

/// `[cluster.tcp]`: TCP settings for all connections.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct TcpSection {
    /// Minimum amount by which the retransmission timeout exceeds the round-trip time, 1 to 10000 ms. Default: 200.
    pub min_rto_ms: Option<u32>,
    /// Maximum ACK delay, 0 to 499 ms. Default: 40.
    pub delayed_ack_ms: Option<u32>,
    /// Maximum segment lifetime, 1 to 240000 ms. TIME-WAIT lasts twice as long. Default: 1000.
    pub msl_ms: Option<u32>,
    /// Whether clients can negotiate Explicit Congestion Notification. Default: true.
    pub ecn: Option<bool>,
    /// TTL or hop limit of outgoing packets, 1 to 255. Default: 64.
    pub ttl: Option<u8>,
}

/// `[cluster.commit]`: controls when packets are released. An idle backup confirms the log immediately.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct CommitSection {
    /// Default [commit rule](more-nodes.md#commit-rules): `all` (alias `swmu`), `majority` (`quorum`), or
    /// `none`, which loses data in a crash and is only for benchmarks. A change to or from `none` needs a `stop`.
    /// Default: `all`.
    pub rule: Option<String>,
    /// Amount of log data a busy backup receives before sending a confirmation, 1 to 1048576 bytes. Default: 65536.
    pub confirm_bytes: Option<u32>,
    /// How long a busy backup may delay a confirmation, 1 to 10000 µs. Default: 200.
    pub confirm_delay_us: Option<u32>,
}

/// `[cluster.per_source]`: limits for each client address or prefix, across all services.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct PerSourceSection {
    /// Prefix length used to group IPv4 clients into one source, 1 to 32 bits. Default: 32.
    pub ipv4_prefix: Option<u8>,
    /// Prefix length used to group IPv6 clients into one source, 1 to 128 bits. Default: 64.
    pub ipv6_prefix: Option<u8>,
    /// Maximum concurrent connections, excluding TIME-WAIT, 1 to 16777216. Default: unlimited.
    pub max_connections: Option<u32>,
    /// Maximum new connections per second, 1 to 1000000. Default: unlimited.
    pub connections_per_s: Option<u32>,
    /// Burst size for new connections, 1 to 16777216. Default: `connections_per_s`.
    pub connections_burst: Option<u32>,
}

/// `[node]`: settings specific to this node.
#[derive(Debug, Clone, Deserialize)]
pub struct NodeSection {
    /// Node name, unique in the cluster. Required.
    pub name: String,
    /// An IP address of this host, without a prefix length. It selects [host mode](host-mode.md), which replaces
    /// `profile`, `[node.lan]` and `[node.link]`. Default: none.
    pub address: Option<String>,
    /// Node priority, 0 to 65535. When nodes start together, the one with the highest value, and then the first name,
    /// becomes primary. Default: 100.
    #[serde(default = "default::priority")]
    pub priority: u16,
    /// How long a starting node waits for a peer before serving alone, 100 to 3600000 ms and at least ten detection
    /// timeouts. An appliance first waits up to 30 s for its LAN's carrier. Default: 10000, or ten detection timeouts if
    /// that is longer.
    pub lone_start_ms: Option<u32>,
    /// How long a node that is out of sync [waits for a missing primary](recovery.md#when-the-survivor-is-out-of-sync),
    /// 3 to 86400 s, or 0 for no limit. Default: 3.
    pub holder_timeout_s: Option<u32>,
    /// Rate limit for state transfer, shared equally by the groups, 1 to 1000000 Mbit/s. Default: 800.
    #[serde(default = "default::handover_mbit")]
    pub handover_mbit: u32,
    /// How long a group's home node must be in sync before the group moves back to it, 0 (never) to 86400 s. Default:
    /// 60.
    pub home_after_s: Option<u32>,
    /// How long packets wait for an unresponsive backup, in ms: at least two heartbeats, and below the detection
    /// timeout. Needs `raft` or `etcd`. Default: off.
    pub backup_timeout_ms: Option<u32>,
    /// [Hardware profile](nics.md) of the ports, or the name of its DPDK driver. Required except in host mode.
    #[serde(default)]
    pub profile: String,
    /// TOML file that overrides keys of the profile. Default: none.
    pub profile_file: Option<String>,
    /// Maximum number of received frames that a worker processes and replicates as one [batch](measuring.md#batch-size),
    /// 1 to 32. Default: the profile's, which is 32.
    pub burst_size: Option<u16>,
    /// File with one to four [link keys](operations.md#rotate-the-link-key), one per line, each 64 hexadecimal digits.
    /// `#` starts a comment. Default: uses `cluster.secret`.
    pub key_file: Option<String>,
    /// Whether the link has [forward secrecy](security.md#tls) even if no service terminates TLS. Default: false.
    #[serde(default)]
    pub forward_secrecy: bool,
    /// Absolute path and arguments of a [command that routes the VIPs to this node](clouds.md).
    /// Default: none.
    #[serde(default)]
    pub claim: Vec<String>,
    /// Whether a cold start waits while another host responds for a VIP. Default: true, except with `claim` or a VIP
    /// outside the LAN's subnets.
    pub vip_probe: Option<bool>,
    /// Whether established connections use the [kernel's fast path](host-mode.md#the-kernel-fast-path), which bypasses the
    /// host's firewall. Only for host mode. Default: true.
    pub fast_path: Option<bool>,
    /// Whether the node sends [test packets](host-internals.md#path-probes) through its host's routing and firewall. Only for
    /// host mode. Default: true.
    pub path_probe: Option<bool>,
    /// Directory of the programs that [checks by a command](health-checks.md#checks-by-a-command) may run. Default:
    /// `/usr/local/libexec/holdfast`.
    pub check_directory: Option<String>,
    /// Unprivileged user that runs those programs. Default: `nobody`.
    pub check_run_as: Option<String>,
    /// [CPU cores](sizing.md#cores) to use, with one worker per core. Default: `[0]`.
    #[serde(default = "default::cores")]
    pub cores: Vec<u16>,
    pub lan: Option<LanSection>,
    #[serde(default)]
    pub network: Vec<NetworkSection>,
    #[serde(default)]
    pub route: Vec<StaticRouteSection>,
    /// The replication link: one `[node.link]` table, or two `[[node.link]]` tables.
    #[serde(default)]
    pub link: OneOrMore<LinkSection>,
}

/// `[node.link]`: the replication link. For [two links](networks.md#two-links), use two `[[node.link]]`
/// tables.
#[derive(Debug, Clone, Deserialize)]
pub struct LinkSection {
    /// Hardware profile of this port. Default: the node's, with its overrides.
    pub profile: Option<String>,
    /// TOML file that overrides keys of this port's profile. Default: none.
    pub profile_file: Option<String>,
    /// Interface name, PCI address or socket path of a separate port. Required.
    pub device: String,
    /// Existing Linux bridge that the TAP device joins. Only for the `net_tap` profile. Default: none.
    pub bridge: Option<String>,
    /// VLAN ID, 1 to 4094. Default: untagged.
    pub vlan: Option<u16>,
    /// The node's address with prefix length, in a dedicated network. Required.
    pub address: String,
    /// Link MTU, 1280 to 9600 bytes; must match on all nodes. An MTU of 9000 reduces CPU load. Default: 1500.
    #[serde(default = "default::mtu")]
    pub mtu: u16,
}

/// `[peer]`: another node. With three or four nodes, add a `[[peer]]` table for each of the others.
#[derive(Debug, Clone, Deserialize)]
pub struct PeerSection {
    /// The peer's `node.name`. Required.
    pub name: String,
    /// The peer's `node.address`. Required in host mode.
    pub address: Option<String>,
    /// The peer's LAN address, which also selects the IP version for LAN heartbeats. Required except in host mode.
    #[serde(default)]
    pub lan: String,
    /// The peer's address on each link, in the order of `node.link`. Required except in host mode.
    #[serde(default)]
    pub link: OneOrMore<String>,
}

/// The `[register]` and `[log]` tables of a [witness](high-availability.md#witness) are the same as in `node.toml`, and
/// `register.kind` must be `raft`.
#[derive(Debug, Clone, Deserialize)]
pub struct WitnessFile {
    pub cluster: WitnessClusterSection,
    pub register: RegisterSection,
    pub witness: WitnessSection,
    #[serde(default)]
    pub log: LogSection,
}

/// `[cluster]` in `witness.toml`.
#[derive(Debug, Clone, Deserialize)]
pub struct WitnessClusterSection {
    /// The nodes' `cluster.name`. Required.
    pub name: String,
    /// The nodes' `cluster.secret`. Required.
    pub secret: String,
}

/// `[witness]`: settings of the witness itself.
#[derive(Debug, Clone, Deserialize)]
pub struct WitnessSection {
    /// The witness's name in `register.voters`. Required.
    pub name: String,
}

/// `[register]`: [How the primary is chosen](high-availability.md). All nodes need the same
/// `kind`, voters and `prefix`.
#[derive(Debug, Clone, Deserialize)]
pub struct RegisterSection {
    /// Register type: `pair`, `raft` or `etcd`. Default: `pair`.
    #[serde(default = "default::register")]
    pub kind: String,
    /// Table of three or five voter names, each with a UDP `address:port`. List every node, plus a witness if the
    /// number of nodes is even. A node that is [added later](operations.md#add-or-remove-a-node) needs no entry. Required for `raft`.
    #[serde(default)]
    pub voters: BTreeMap<String, String>,
    /// Directory for the Raft voter's state. Default: `/var/lib/holdfast/<name>`.
    pub folder: Option<String>,
    /// URLs of the etcd members, tried in turn. They must all use `https` or all use `http`. Required for `etcd`.
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// Prefix of the etcd key `<prefix>/<cluster.name>/view`. Default: `/holdfast`.
    pub prefix: Option<String>,
    /// etcd user name. Default: none.
    pub user: Option<String>,
    /// File that contains only the etcd password. Required with `user`.
    pub password_file: Option<String>,
    /// PEM file with etcd's CA certificate. The system's CAs are not used. Required with `https`.
    pub ca_file: Option<String>,
    /// PEM file with a client certificate for etcd. Default: none.
    pub cert_file: Option<String>,
    /// PEM file with that certificate's private key. Required with `cert_file`.
    pub key_file: Option<String>,
    /// Request timeout per etcd endpoint, 50 to 60000 ms. Default: 1000.
    pub timeout_ms: Option<u32>,
    /// For a `pair`, the absolute path and arguments of a [command](high-availability.md#fence) that powers off the
    /// peer named in `HOLDFAST_FENCE_NODE`. Default: none.
    #[serde(default)]
    pub fence: Vec<String>,
    /// Timeout for the fence command, 100 to 600000 ms. Default: 10000.
    #[serde(default = "default::fence_timeout_ms")]
    pub fence_timeout_ms: u32,
    /// Delay before fencing, 0 to 600000 ms. A peer that responds during the delay is not fenced. Default: 0; 2000 on
    /// the node that ranks lower by priority, then name.
    pub fence_delay_ms: Option<u32>,
    /// Startup grace period, 0 to 3600000 ms. During this period, a peer is fenced only if it has already been seen.
    /// Default: 0.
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

/// `[admin]`: the [admin API](admin-api.md).
#[derive(Debug, Clone, Default, Deserialize)]
pub struct AdminSection {
    /// Path of the Unix socket. Default: `/run/holdfast/<name>.sock`.
    pub socket: Option<String>,
}

/// `[metrics]`: [Prometheus metrics](metrics.md) and the status page.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct MetricsSection {
    /// Address and port, such as `127.0.0.1:9464`. Default: off.
    pub listen: Option<String>,
}

/// `[log]`: logging to standard error. If output blocks, up to 10,000 lines are buffered; the rest are dropped and
/// counted.
#[derive(Debug, Clone, Deserialize)]
pub struct LogSection {
    /// A level from `error` to `trace`, or directives such as `info,worker=debug`. Default: `info`.
    #[serde(default = "default::log_level")]
    pub level: String,
    /// Log format: `text` or `json`. Default: `text`.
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
