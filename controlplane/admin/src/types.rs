//! Response types of the admin API.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Bucket;

use controlplane::Outcome;
use controlplane::status::{MemberStatus, Versions};

/// Counters by name. Any release may add new ones.
pub type Counters = BTreeMap<String, u64>;

/// The complete status of a node at one point in time.
///
/// Many fields have defaults, because `drain` and `upgrade-check` must also read the status of another release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    /// How the program was compiled: `debug`, `release`, or `pgo` for profile-guided optimization.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<String>,
    /// The detection timeout that the node was started with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detection_timeout_ms: Option<u32>,
    /// The protocol and format versions that this node supports.
    #[serde(default)]
    pub versions: Versions,
    pub cluster: String,
    pub pid: u32,
    /// Current time on the node's monotonic clock, which all other timestamps in the status also use.
    pub now_us: u64,
    pub uptime_us: u64,
    /// The node's membership status. With multiple groups, this is a summary of all groups.
    pub member: MemberStatus,
    /// Per-group status. Empty if there is only one group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    pub vips: Vec<VipStatus>,
    pub connections: ConnectionCounts,
    pub memory: MemoryStatus,
    /// The resources that have been scarce within the last 15 s.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overloads: Vec<OverloadStatus>,
    /// The services, in configuration order.
    #[serde(default)]
    pub services: Vec<ServiceStatus>,
    /// The backend pools, in configuration order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolStatus>,
    /// Present only if a service terminates TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsStatus>,
    pub link: LinkStatus,
    #[serde(default)]
    pub handover: StateTransferStatus,
    /// The register status as seen by this node. `None` for a pair without an external register.
    #[serde(default)]
    pub register: Option<RegisterStatus>,
    /// The service LAN port, followed by the link ports and any further ports.
    #[serde(default)]
    pub ports: Vec<PortStatus>,
    /// The networks other than the service LAN.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkStatus>,
    /// Present only in host mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_path: Option<FastPathStatus>,
    pub workers: Vec<WorkerStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverloadStatus {
    /// `input` if segments wait for a worker, or `buffers`.
    pub resource: String,
    /// The service that uses the most of the resource, and is therefore slowed down.
    pub service: String,
}

impl OverloadStatus {
    pub const RESOURCES: [&str; 2] = ["input", "buffers"];
}

/// The state of the kernel's fast path. The workers' counters `offloaded` and `forwarded` give its share of the packets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastPathStatus {
    /// Why the fast path is off, or `None` while it is on.
    pub off_reason: Option<String>,
    /// The number of connections in its table.
    pub connections: u64,
}

impl Status {
    /// Returns whether the node serves clients in any group.
    pub fn is_serving(&self) -> bool {
        self.vips.iter().any(|vip| vip.owned) || self.groups.iter().any(|group| group.serving)
    }

    /// Returns whether the node holds the state of a group. Otherwise, all of its counts are 0, whatever the cluster's are.
    pub fn knows_counts(&self) -> bool {
        self.members().any(|member| member.state.holds_service())
    }

    /// Returns whether any group [is transferring](MemberStatus::is_transferring) its state to a successor.
    pub fn is_transferring(&self) -> bool {
        self.members().any(MemberStatus::is_transferring)
    }

    /// Returns the node's membership status in each group, including when there is only one group.
    pub fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        let single = self.groups.is_empty().then_some(&self.member);
        self.groups.iter().map(|group| &group.member).chain(single)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    pub group: u8,
    /// Whether this node serves the group's clients.
    pub serving: bool,
    pub connections: u64,
    pub member: MemberStatus,
    pub services: Vec<ServiceStatus>,
    pub pools: Vec<PoolStatus>,
    /// The group's TLS counters, without the certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsStatus>,
    /// Per-worker status, with only the TCP counters.
    pub workers: Vec<WorkerStatus>,
}

impl GroupStatus {
    /// Returns whether the group is in sync, or has enough copies without this node.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.member.pair_in_sync || self.member.standby
    }
}

/// A group whose primary did not receive a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreachedGroup {
    pub group: u8,
    pub primary: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VipStatus {
    pub address: String,
    pub mac: String,
    /// Whether this node currently owns the address.
    pub owned: bool,
    /// MAC address of another host that claims this address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionCounts {
    /// Connections that have an entry in the connection table.
    pub open: u64,
    pub half_open: u64,
    /// The [late-bound](ConnMode::LateBound) connections, including those that have just closed.
    #[serde(default)]
    pub late_bound: u64,
    /// The value of `cluster.max_connections`.
    pub limit: u64,
    /// The size of the tables, which have headroom above `limit`.
    #[serde(default)]
    pub capacity: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// Total engine memory for a connection without data in flight.
    pub bytes_per_idle_connection: u64,
    pub pool_blocks: u64,
    pub pool_blocks_used: u64,
    pub block_bytes: u64,
    /// Total engine memory, used or reserved.
    pub engine_bytes: u64,
}

/// The status of a service, aggregated over all shards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    pub name: String,
    /// The first port of the service.
    pub port: u16,
    /// All ports of the service, and its addresses unless it listens on all VIPs.
    #[serde(default)]
    pub listens: String,
    /// Open connections, excluding those in TIME-WAIT.
    pub connections: u64,
    /// Open connections that have not completed the handshake.
    pub half_open: u64,
    pub buffer_bytes: u64,
    /// Whether at least one shard is currently sending SYN cookies.
    pub syn_cookies: bool,
    /// Service counters. Each `refused_*` counter names the limit that caused new connections to be refused.
    pub counters: Counters,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolStatus {
    pub name: String,
    pub backends: Vec<BackendStatus>,
    /// Pool counters. `no_backend` and `no_port` count client connections that were reset. With replay, there is also a
    /// total for each [`Coverage`].
    pub counters: Counters,
    /// Uncovered and diverged client connections, by cause (method, header field or limit).
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub replay_causes: Counters,
    /// Present only if the pool has `standby` enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbyStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStatus {
    /// Open client connections that have a standby.
    pub protected: u64,
    /// Open client connections that have only one backend.
    pub unprotected: u64,
    /// All client connections that have lost their standby or started without one, by cause.
    pub causes: Counters,
}

/// The TLS counters of all services, and the node's certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsStatus {
    /// Completed handshakes, including resumed ones.
    pub handshakes: u64,
    pub resumed: u64,
    pub in_progress: u64,
    /// KeyUpdate messages received.
    pub key_updates: u64,
    /// Failed handshakes and sessions, by reason.
    pub failures: Counters,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_trust: Vec<ClientTrustStatus>,
    /// A message for each client CA whose clients are refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_problems: Vec<String>,
}

/// A client CA or a revocation list that a service uses on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientTrustStatus {
    /// `ca` or `crl`.
    pub kind: String,
    /// The distinguished name of the CA.
    pub name: String,
    #[serde(flatten)]
    pub expiry: CertificateStatus,
}

/// A certificate that a service uses on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    pub service: String,
    pub file: String,
    /// The end of the validity period, in seconds since the Unix epoch.
    pub expires_unix: u64,
    /// Whether the certificate has expired or is overdue for renewal.
    pub expires_soon: bool,
}

/// The status of a backend. Counters start when the pair begins to serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendStatus {
    pub name: String,
    pub address: String,
    /// The backend's share of new connections, from the configuration or an operator's override.
    pub weight: u16,
    /// Whether the backend is used only after the others have failed.
    pub backup: bool,
    /// Current client connections to the backend.
    pub connections: u64,
    /// Connections opened to the backend, including failed attempts.
    pub opened: u64,
    /// Connection attempts that were refused or timed out.
    pub failed: u64,
    /// Bytes relayed from clients to the backend.
    pub bytes_to: u64,
    /// Bytes relayed from the backend to clients.
    pub bytes_from: u64,
    /// The result of this node's health checks. `None` if no check is configured.
    #[serde(default)]
    pub health: Option<BackendHealth>,
    /// If the backend has missed writes and therefore gets no clients, the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// Whether the backend is the single writer of its pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub writer: bool,
    /// Whether the backend has no address, because its host name has fewer addresses than `servers`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unused: bool,
    /// Whether a reload or DNS has removed the backend. It is listed while it has connections, with no other
    /// counters. A configured backend may have the same name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Present on the primary if the backend of a transparent pool seems to lack its return route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unanswered: Option<UnansweredClient>,
    /// Present on the primary if the backend fails real clients, whatever its health: the evidence, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing: Option<String>,
    /// Present once the backend has had a client while this node was the primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<BackendTraffic>,
}

/// What this node has measured on a backend's connections while it was the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendTraffic {
    /// A histogram of the time from the SYN to the SYN-ACK. Empty buckets are omitted.
    pub connect_us: Vec<Bucket>,
    pub connect_sum_us: u64,
    /// The number of round-trip times that were sampled on relayed connections.
    pub rtt_samples: u64,
    pub rtt_sum_us: u64,
    /// Segments that relays have sent to the backend again.
    pub retransmissions: u64,
    /// The connections that have ended, by their reason in the connection log.
    pub ends: Counters,
}

impl BackendTraffic {
    /// Returns whether a relay has measured the path to the backend.
    #[must_use]
    pub fn has_relayed(&self) -> bool {
        self.rtt_samples > 0 || self.retransmissions > 0
    }

    #[must_use]
    pub fn connects(&self) -> u64 {
        self.connect_us.iter().map(|bucket| bucket.count).sum()
    }
}

/// The latest connection from a client's address that timed out, although the backend is not down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnansweredClient {
    pub client: IpAddr,
    pub age_us: u64,
    /// The VIP through which the backend must route its replies, if its network has one.
    pub gateway: Option<IpAddr>,
    /// The problem and its remedy, in words.
    pub problem: String,
}

/// The result of a node's health checks of a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendHealth {
    /// `up`, `down`, or `unknown` until the first check completes.
    pub state: String,
    /// The reason why the backend is down.
    pub reason: Option<String>,
    /// Time spent in the current state.
    pub for_us: Option<u64>,
    /// How long the last check took to pass or fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_us: Option<u64>,
}

/// An operator command that changes the weight of a backend or resets its connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCommand {
    pub pool: String,
    pub backend: String,
    /// The backend's share of new connections, from 0 to 256. `None` restores the configured weight.
    pub weight: Option<u16>,
    /// Whether to reset the backend's connections.
    #[serde(default)]
    pub reset: bool,
    /// Whether the backend has been resynchronized, so that it is no longer stale.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clear_stale: bool,
    /// Whether the backend is no longer configured. The node that receives the command sets this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// The groups that the command did not reach. Set only in responses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<UnreachedGroup>,
}

/// Replication link status, aggregated over all workers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatus {
    pub sessions: u64,
    pub sessions_open: u64,
    /// Packets held in the gate until their log is confirmed.
    pub gate_waiting: u64,
    /// Age of the oldest unconfirmed batch.
    pub unconfirmed_us: Option<u64>,
    /// Link counters. The gauges are repeated here, because scripts may read them from either field.
    pub counters: Counters,
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub gauges: Counters,
}

/// State transfers to and from this node since startup, aggregated over all workers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateTransferStatus {
    pub shards_given: u64,
    pub shards_taken: u64,
    /// The longest time for which a connection was paused while its shard was saved.
    pub longest_pause_us: u64,
}

/// The register status as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum RegisterStatus {
    Raft(VotingStatus),
    Etcd(EtcdStatus),
}

impl RegisterStatus {
    /// Returns the problem and its remedy, if Raft has lost its majority and cannot recover by itself.
    #[must_use]
    pub fn lost_majority(&self) -> Option<&str> {
        match self {
            Self::Raft(voting) => voting.problem.as_deref(),
            Self::Etcd(_) => None,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdStatus {
    pub key: String,
    /// The most recently used endpoint.
    pub endpoint: String,
    /// The reason why the register cannot be changed, or `None` if it is healthy.
    pub problem: Option<String>,
    /// Time since the last response, or `None` if etcd has never responded.
    pub answered_us_ago: Option<u64>,
    /// Whether a watch is active, so that changes are reported immediately.
    pub watches: bool,
    /// The latest view known to this node, encoded as the key's value.
    pub view: String,
    pub requests: u64,
    /// Requests that failed or timed out.
    pub failures: u64,
}

/// The status of this node's Raft voter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VotingStatus {
    /// `leader`, `follower` or `candidate`.
    pub role: String,
    pub leader: Option<String>,
    pub term: u64,
    pub others: Vec<VoterStatus>,
    pub datagrams_refused: u64,
    /// The format version of the voter's `register.state`.
    #[serde(default)]
    pub state_version: u16,
    /// Why the register cannot recover by itself, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatus {
    pub name: String,
    /// Whether a datagram was received from the voter within the last second.
    pub heard: bool,
    /// Why the voter does not vote together with this node, although it is reachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The status of a physical or virtual NIC. Counters start at node startup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortStatus {
    /// `lan`, `link`, `link2`, or the name of the first network on a further port.
    pub name: String,
    pub device: String,
    pub carrier: bool,
    /// Link speed in Mbit/s, or `None` if unknown.
    pub speed_mbit: Option<u32>,
    /// Received frames that were dropped because the receive queue was not polled in time.
    pub missed: u64,
    /// Received frames that were dropped because the buffer pool was empty.
    pub no_buffer: u64,
    pub receive_errors: u64,
    pub send_errors: u64,
    /// Driver-specific counters, under the driver's names. Zero values are omitted.
    pub counters: Counters,
    /// The DPDK driver, or `packet_socket`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub driver: String,
    /// The members of a bond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<BondMemberStatus>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BondMemberStatus {
    pub device: String,
    pub carrier: bool,
    /// Whether the member has a carrier and, with LACP, belongs to the aggregate.
    pub up: bool,
    /// Whether the member carries traffic.
    pub active: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkStatus {
    pub name: String,
    /// The name of the network's port.
    pub port: String,
    pub vlan: Option<u16>,
    /// Whether the port has a carrier and a neighbor replies, or `None` if that is not known yet.
    pub up: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    pub index: u16,
    pub core: Option<u32>,
    pub shards: Vec<u16>,
    pub connections: u64,
    /// Worker counters. The TCP counters are replicated, so a backup reports the primary's values. The gauges are
    /// repeated here, because scripts may read them from either field.
    pub counters: Counters,
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub gauges: Counters,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// Sequence number, which increases by one with each event of an incarnation.
    pub seq: u64,
    pub unix_ms: u64,
    /// The event's group. Omitted for node-wide events, and if there is only one group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u8>,
    /// `info`, `warning` or `error`.
    pub severity: String,
    pub name: String,
    pub text: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadReport {
    pub outcome: Outcome,
    /// Whether the loaded configuration is in effect.
    pub holds: bool,
    /// A diff in which `- ` marks lines of the old configuration and `+ ` marks lines of the new one.
    pub changes: String,
    /// The same diff with the keys and units of the file, and without defaults.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub edits: String,
    /// The nodes that have yet to load the same configuration.
    pub waits_for: Vec<String>,
    /// Nodes that have loaded a different configuration.
    pub differs: Vec<ReloadMismatch>,
    /// The services whose certificates this node has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renewed: Vec<String>,
    /// Warnings about the configuration, such as a pool without backends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The changed keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<KeyChange>,
    /// Descriptions of the other parts that have taken effect on this node, such as the log level.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub applied: Vec<String>,
    /// The value that the status's `configuration` has once the change is in effect.
    pub configuration: String,
    /// Whether the file is older than the configuration in effect, so that it waits for all nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outdated: bool,
}

/// What a reload would do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadPreview {
    pub outcome: Outcome,
    pub keys: Vec<KeyChange>,
    /// Why a reload would be refused.
    pub refusal: Option<String>,
    /// Whether the files of the `http` services have changed.
    pub has_new_files: bool,
    /// The services whose certificates would be replaced.
    #[serde(default)]
    pub renewed: Vec<String>,
    /// Whether the key file has changed.
    #[serde(default)]
    pub has_new_keys: bool,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The key's path in the file, such as `cluster.service[web].port`.
    pub key: String,
    /// `reload`, `switchover`, `restart` or `stop`.
    pub effect: String,
    /// The effect on connections, in words.
    pub description: String,
    /// `added`, `removed`, `changed`, `reordered`, or `indirect` if another key or file causes the change.
    #[serde(default)]
    pub edit: String,
    /// The values in the syntax of the file, without credentials. A missing key has its default, if that is known.
    pub old: Option<String>,
    pub new: Option<String>,
    /// The edit and its values, in words.
    pub edit_description: Option<String>,
}

/// A configuration file that is not installed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The name of the file in messages.
    pub name: String,
    pub text: String,
}

/// How the configuration loaded by another node differs from this node's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadMismatch {
    pub node: String,
    /// A diff in which `- ` marks lines only on this node and `+ ` marks lines only on the other node.
    pub diff: String,
}

/// The names of a node's shared keys. The first key is used for encryption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyNames {
    pub keys: Vec<String>,
}
