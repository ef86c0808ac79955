//! The answers of the admin API.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use controlplane::status::{MemberStatus, Versions};

/// Counters by name. New ones may appear in any release.
pub type Counters = BTreeMap<String, u64>;

/// Everything about a node at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Version of the program.
    pub version: String,
    /// What it understands of other nodes.
    #[serde(default)]
    pub versions: Versions,
    pub cluster: String,
    pub pid: u32,
    /// The node's monotonic clock; every other time of it is on this clock.
    pub now_us: u64,
    pub uptime_us: u64,
    /// With several groups it sums them up.
    pub member: MemberStatus,
    /// Empty with one group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    pub vips: Vec<VipStatus>,
    pub connections: ConnectionCounts,
    pub memory: MemoryStatus,
    /// In the order of the configuration.
    #[serde(default)]
    pub services: Vec<ServiceStatus>,
    /// Servers behind relays, in the order of the configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolStatus>,
    pub link: LinkStatus,
    #[serde(default)]
    pub handover: StateTransferStatus,
    /// How the register fares, as this node sees it; `None`: the pair keeps it alone.
    #[serde(default)]
    pub register: Option<RegisterStatus>,
    /// That on the service LAN, then those of the links. Older nodes leave them out.
    #[serde(default)]
    pub ports: Vec<PortStatus>,
    pub workers: Vec<WorkerStatus>,
}

impl Status {
    /// The node's role in each group, also if there is only one.
    pub fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        let single = self.groups.is_empty().then_some(&self.member);
        self.groups.iter().map(|group| &group.member).chain(single)
    }
}

/// A node's part in one of several groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    pub group: u8,
    /// This node answers the group's clients.
    pub serving: bool,
    pub connections: u64,
    pub member: MemberStatus,
    pub services: Vec<ServiceStatus>,
    pub pools: Vec<PoolStatus>,
    /// Only with the counters of TCP.
    pub workers: Vec<WorkerStatus>,
}

impl GroupStatus {
    /// The group is in sync, or has all its copies without this node.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.member.pair_in_sync || self.member.standby
    }
}

/// A group whose primary a command did not reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreachedGroup {
    pub group: u8,
    pub primary: Option<String>,
}

/// A service address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VipStatus {
    pub address: String,
    pub mac: String,
    /// This node owns it now.
    pub owned: bool,
    /// MAC address of another host that claims this address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionCounts {
    /// All that have a place in the connection table.
    pub open: u64,
    /// Of these, those whose handshake is not complete.
    pub half_open: u64,
    pub limit: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// What the engine keeps for a connection without data in flight, everything included.
    pub bytes_per_idle_connection: u64,
    pub pool_blocks: u64,
    pub pool_blocks_used: u64,
    pub block_bytes: u64,
    /// All memory of the engine, used or reserved.
    pub engine_bytes: u64,
}

/// One service, all shards together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceStatus {
    pub name: String,
    /// The first of its ports.
    pub port: u16,
    /// All of them, and its addresses if it does not have all. Older nodes leave it out.
    #[serde(default)]
    pub listens: String,
    /// TIME-WAIT not counted.
    pub connections: u64,
    /// Of these, those whose handshake is not complete.
    pub half_open: u64,
    /// What their buffers take.
    pub buffer_bytes: u64,
    /// SYNs are answered with cookies now, in one shard at least.
    pub syn_cookies: bool,
    /// `refused_*` says which limit a new connection met.
    pub counters: Counters,
}

/// A pool of servers behind relays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolStatus {
    pub name: String,
    pub backends: Vec<BackendStatus>,
    /// `no_backend` and `no_port` count clients that were reset. With replay there is also a total
    /// for each [`Coverage`].
    pub counters: Counters,
    /// Uncovered and diverged clients, by the method, header field or limit that was the cause.
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub replay_causes: Counters,
}

/// One server. Counts are since the pair began to serve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendStatus {
    pub name: String,
    pub address: String,
    /// Its share of new clients: that of the configuration, or an operator's.
    pub weight: u16,
    /// It is tried only when others have failed.
    pub backup: bool,
    /// Clients that are connected to it now.
    pub connections: u64,
    /// Connections opened to it, also those that failed.
    pub opened: u64,
    /// Connections that it refused or did not answer.
    pub failed: u64,
    /// From clients.
    pub bytes_to: u64,
    /// To clients.
    pub bytes_from: u64,
    /// What this node's checks find; absent without a check.
    #[serde(default)]
    pub health: Option<BackendHealth>,
}

/// What a node's checks find of a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendHealth {
    /// `up`, `down`, or `unknown` before the first check has ended.
    pub state: String,
    /// What was wrong with a server that is down.
    pub reason: Option<String>,
    /// How long it has been so.
    pub for_us: Option<u64>,
}

/// What an operator wants of a server behind a relay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendCommand {
    pub pool: String,
    pub backend: String,
    /// Its share of new clients, 0 to 256; absent: that of the configuration.
    pub weight: Option<u16>,
    /// Its connections are reset.
    #[serde(default)]
    pub reset: bool,
    /// In a response: the groups that the command did not reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<UnreachedGroup>,
}

/// Replication over the link, all workers together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatus {
    pub sessions: u64,
    pub sessions_open: u64,
    /// Packets that wait for a confirmation.
    pub gate_waiting: u64,
    /// Age of the oldest batch that is not confirmed.
    pub unconfirmed_us: Option<u64>,
    /// `window_high_water` is among them for programs that look for it there.
    pub counters: Counters,
    /// What also falls.
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub gauges: Counters,
}

/// State that went to a node that joined, or came from one while this node joined; all workers
/// together, since start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateTransferStatus {
    pub shards_given: u64,
    pub shards_taken: u64,
    /// The longest that a connection waited because its shard was saved.
    pub longest_pause_us: u64,
}

/// The register, as this node's part in it sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum RegisterStatus {
    Raft(VotingStatus),
    Etcd(EtcdStatus),
}

/// A key in etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdStatus {
    pub key: String,
    /// The endpoint used last.
    pub endpoint: String,
    /// Why nothing can change; `None`: all is well.
    pub problem: Option<String>,
    /// `None`: never.
    pub answered_us_ago: Option<u64>,
    /// A watch reports changes at once.
    pub watches: bool,
    /// The newest view that this node knows, as the key's value.
    pub view: String,
    pub requests: u64,
    /// Of these, those without an answer.
    pub failures: u64,
}

/// A vote among others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VotingStatus {
    /// `leader`, `follower` or `candidate`.
    pub role: String,
    /// Whom this node knows to lead the voters.
    pub leader: Option<String>,
    pub term: u64,
    /// The other voters.
    pub others: Vec<VoterStatus>,
    pub datagrams_refused: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatus {
    pub name: String,
    /// Within the last second.
    pub heard: bool,
}

/// A network card, real or virtual. Counts are since the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortStatus {
    /// `lan`, `link` or `link2`.
    pub name: String,
    /// As in the configuration.
    pub device: String,
    /// The cable is in, and the other end is up.
    pub carrier: bool,
    /// `None`: not known.
    pub speed_mbit: Option<u32>,
    /// Received frames that were lost because nobody fetched them in time.
    pub missed: u64,
    /// Received frames that were lost because the pool was empty.
    pub no_buffer: u64,
    pub receive_errors: u64,
    pub send_errors: u64,
    /// The driver's own, by its names; those that are 0 are left out.
    pub counters: Counters,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    pub index: u16,
    pub core: Option<u32>,
    pub shards: Vec<u16>,
    pub connections: u64,
    /// Those of TCP are part of the replicated state: a backup has the primary's. `neighbours` is among them
    /// for programs that look for it there.
    pub counters: Counters,
    /// What also falls.
    #[serde(default, skip_serializing_if = "Counters::is_empty")]
    pub gauges: Counters,
}

/// State of a connection (RFC 9293 3.3.2), written like `ss` writes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcpState {
    Closed,
    SynSent,
    SynRecv,
    Established,
    #[serde(rename = "fin-wait-1")]
    FinWait1,
    #[serde(rename = "fin-wait-2")]
    FinWait2,
    CloseWait,
    Closing,
    LastAck,
    TimeWait,
}

impl TcpState {
    pub const ALL: [TcpState; 10] = [
        TcpState::Closed,
        TcpState::SynSent,
        TcpState::SynRecv,
        TcpState::Established,
        TcpState::FinWait1,
        TcpState::FinWait2,
        TcpState::CloseWait,
        TcpState::Closing,
        TcpState::LastAck,
        TcpState::TimeWait,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            TcpState::Closed => "closed",
            TcpState::SynSent => "syn-sent",
            TcpState::SynRecv => "syn-recv",
            TcpState::Established => "established",
            TcpState::FinWait1 => "fin-wait-1",
            TcpState::FinWait2 => "fin-wait-2",
            TcpState::CloseWait => "close-wait",
            TcpState::Closing => "closing",
            TcpState::LastAck => "last-ack",
            TcpState::TimeWait => "time-wait",
        }
    }
}

impl fmt::Display for TcpState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// One connection; if a relay passes it on, the client's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnRow {
    /// Absent with one group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u8>,
    pub shard: u16,
    pub state: TcpState,
    /// The appliance's side.
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// Name of the service in the configuration.
    pub service: String,
    #[serde(flatten)]
    pub stats: ConnStats,
    /// The client, if `remote` is a proxy that named it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<SocketAddr>,
    /// The connection to the server behind the relay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<Box<BackendLeg>>,
    /// The connection does not end here, so its queues, timers and window are zero or null.
    #[serde(default, skip_serializing_if = "is_false")]
    pub forwarded: bool,
}

fn is_false(value: &bool) -> bool {
    !value
}

/// A relay's connection to a server. Its fields mean what those of a [`ConnRow`] mean.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendLeg {
    /// The server's name in the configuration.
    pub name: String,
    pub state: TcpState,
    pub local: SocketAddr,
    /// The server's address.
    pub remote: SocketAddr,
    #[serde(flatten)]
    pub stats: ConnStats,
}

/// Queues, timers and counters of one TCP connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnStats {
    /// Bytes received in order that the service has not taken.
    pub recv_queue: u64,
    /// Bytes queued for sending or in flight.
    pub send_queue: u64,
    /// Smoothed round-trip time and its variation (RFC 6298), once measured.
    pub rtt_us: Option<u64>,
    pub rtt_var_us: Option<u64>,
    pub rto_us: u64,
    /// In bytes.
    pub cwnd: u64,
    pub mss: u32,
    /// Segments sent again since the connection was opened.
    pub retransmissions: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Since the last segment of either direction.
    pub idle_us: Option<u64>,
    /// Only of a client whose pool has replay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay: Option<Coverage>,
    /// The method, header field or limit that has made it uncovered or diverged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay_cause: Option<String>,
}

/// Whether a client's connection would outlive its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// It would.
    Covered,
    /// It has, and would again.
    Replayed,
    /// It has become an ordinary relay.
    Uncovered,
    /// It ends, because another server's answer differed.
    Diverged,
}

/// Connections that a filter selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnPage {
    pub rows: Vec<ConnRow>,
    /// How many the filter selects; more than `rows` if the limit cut them.
    pub matched: u64,
    /// How many there are.
    pub total: u64,
}

/// Something that was worth a log line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRecord {
    /// Grows by one with each event of a run.
    pub seq: u64,
    pub unix_ms: u64,
    /// Absent with one group, and if it concerns the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u8>,
    /// `info`, `warning` or `error`.
    pub severity: String,
    pub name: String,
    pub text: String,
}

/// What came of reading a node's files again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadReport {
    /// The node goes by what it has read.
    pub holds: bool,
    /// Lines: `- ` what held before, `+ ` what was read.
    pub changes: String,
    /// Nodes in sync that have not read their files again.
    pub waits_for: Vec<String>,
    /// Nodes in sync that have read something else.
    pub differs: Vec<ReloadMismatch>,
    /// Warnings about the configuration, such as ignored lines. Each starts with the file and line.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// What another node has read instead.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadMismatch {
    pub node: String,
    /// Lines: `- ` only here, `+ ` only there.
    pub diff: String,
}

/// Names of the shared keys that a node has, the one that it seals with first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyNames {
    pub keys: Vec<String>,
}

/// Why a request was not answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiError {
    pub error: String,
    /// Where in the filter expression, counted from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub column: Option<usize>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_names_match_json() {
        for state in TcpState::ALL {
            assert_eq!(serde_json::to_value(state).unwrap(), state.name());
        }
    }
}
