//! Queries from the control thread, which a worker handles between iterations of its poll loop. Long listings are
//! returned in chunks, so that they do not noticeably delay any iteration.

use std::sync::Arc;

use crossbeam::channel::{Receiver, Sender, bounded};
use engine::addr::Endpoint;
use engine::counters::Counters as ShardCounters;
use engine::guard::GuardCounters;
use engine::pool::{BackendCounts, PoolCounts};
use engine::shard::{ConnectionInfo, Coverage, ForwardedInfo, MemoryUse, ReplayCause, ServerOrder};
use engine::tcp::State;
use replication::{Directive, GateCounters, KeyRing, PeerIndex, SessionCounters};

use crate::capture::Tap;
use crate::checks::Finding;
use crate::counters::Counters;
use crate::io::conflict::ConflictingHost;
use crate::latency::Latency;
use crate::settings::Settings;

/// Capacity of a worker's query channel.
const CAPACITY: usize = 16;
/// Maximum number of connections in one chunk of a listing.
pub const CONNECTIONS_PER_CHUNK: usize = 256;

/// A query to a worker, with the channel for the response.
#[derive(Debug)]
pub enum Query {
    /// Requests the worker's status.
    Summary(Sender<Summary>),
    /// Requests up to [`CONNECTIONS_PER_CHUNK`] connections, starting at the given cursor.
    Connections(ListCursor, Sender<ConnectionsChunk>),
    /// Requests the worker's latency histograms.
    Latency(AfterReading, Sender<LatencySummary>),
    /// Replaces the log's encryption keys. An unencrypted log remains unencrypted.
    Keys(KeyRing, Sender<()>),
    /// Registers settings that later log records may refer to.
    Settings(Arc<Settings>, Sender<()>),
    /// An operator command for a relay backend. The response is true if the worker is active and will execute it.
    Backend(ServerOrder, Sender<bool>),
    /// Starts or stops capturing frames on the service LAN. The response is the previous tap, because the worker must
    /// not free it.
    Capture(Option<Box<Tap>>, Sender<Option<Box<Tap>>>),
}

/// Selects whether histograms are reset after they have been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterReading {
    /// Keep the recorded samples.
    Keep,
    /// Discard the recorded samples.
    Reset,
}

/// A worker's latency histograms.
#[derive(Clone, Debug)]
pub struct LatencySummary {
    /// The worker's index.
    pub worker: u16,
    /// Start of the recording period on the node's clock, in microseconds; 0 means since the node started.
    pub since_us: u64,
    /// The samples recorded since `since_us`.
    pub latency: Latency,
}

/// The position at which a connection listing resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListCursor {
    /// Index of the shard among the worker's shards.
    pub shard: usize,
    /// The connection ID to resume from.
    pub from: u32,
    /// The cursor is in the shard's forwarded connections, which are listed after its other connections.
    pub forwarded: bool,
}

/// One chunk of a connection listing.
#[derive(Clone, Debug)]
pub struct ConnectionsChunk {
    /// The connections, each with its shard number.
    pub connections: Vec<(u16, ListedConnection)>,
    /// The forwarded connections, each with its shard number.
    pub forwarded: Vec<(u16, ListedForwarded)>,
    /// The start of the next chunk, or `None` if this is the last chunk.
    pub next: Option<ListCursor>,
}

/// A connection in a listing.
#[derive(Clone, Debug)]
pub struct ListedConnection {
    /// The connection, or the client leg of a relay.
    pub client: ConnectionInfo,
    /// The original client endpoint, if an upstream proxy has reported it.
    pub original_client: Option<Endpoint>,
    /// The backend leg of a relay.
    pub backend: Option<ConnectionInfo>,
    /// The index of the backend's pool, and of the backend within that pool.
    pub backend_index: Option<(u16, u16)>,
    /// Whether the connection would survive a backend failure; `None` if replay is disabled.
    pub coverage: Option<Coverage>,
    /// The reason why the connection would not survive a backend failure.
    pub replay_cause: Option<ReplayCause>,
}

/// A forwarded connection in a listing.
#[derive(Clone, Debug)]
pub struct ListedForwarded {
    /// The connection, with the latest byte counts available on this node.
    pub info: ForwardedInfo,
    /// The TCP state. An inactive node can only distinguish half-open from established connections.
    pub state: State,
    /// Time since data last passed, in microseconds. Available only on the active node.
    pub idle_us: Option<u64>,
}

/// The status of one of a worker's shards.
#[derive(Clone, Debug)]
pub struct ShardSummary {
    /// The shard number.
    pub index: u16,
    /// The digest of the shard's state.
    pub digest: u64,
    /// The number of the settings that the shard uses; 0 means the node's initial settings.
    pub settings: u64,
    /// The shard time in microseconds.
    pub now_us: u64,
    /// The shard's counters.
    pub counters: ShardCounters,
    pub extra_counters: engine::counters::ExtraCounters,
    /// The shard's memory usage.
    pub memory: MemoryUse,
    /// The shard's services, in configuration order.
    pub services: Vec<ServiceSummary>,
    /// The counters of each pool and its backends, in configuration order.
    pub pools: Vec<(PoolCounts, Vec<BackendCounts>)>,
    /// For each pool, the number of clients that lost replay coverage or diverged, by cause.
    pub replay_causes: Vec<Vec<(ReplayCause, u64)>>,
}

/// The status of one service in one shard.
#[derive(Clone, Debug)]
pub struct ServiceSummary {
    /// Number of connections, excluding those in TIME-WAIT.
    pub connections: u32,
    /// Number of those connections that are half-open.
    pub half_open: u32,
    /// Number of buffer blocks that the connections use.
    pub blocks: u32,
    /// Whether SYN cookies are currently in use.
    pub cookies: bool,
    /// The guard's counters, including the connections that the shard itself rejected.
    pub guard: GuardCounters,
}

/// The status of one of a worker's session channels.
#[derive(Clone, Copy, Debug)]
pub struct SessionSummary {
    /// The peer node.
    pub peer: PeerIndex,
    /// Index of the primary's worker whose log the channel carries.
    pub channel: u16,
    /// The session's counters.
    pub counters: SessionCounters,
}

/// A worker's status.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The group described. Only the first group's summary has the worker's `counters`, `events_lost` and `findings`.
    pub group: u8,
    /// The worker's index.
    pub worker: u16,
    /// The current directive.
    pub directive: Directive,
    /// The number of the settings that the node uses; 0 means its initial settings.
    pub settings: u64,
    /// Whether the worker is serving clients.
    pub serving: bool,
    /// The worker's counters.
    pub counters: Counters,
    /// Number of packets held in the gate.
    pub gate_len: usize,
    /// The gate's counters.
    pub gate: GateCounters,
    /// The status of each session channel.
    pub sessions: Vec<SessionSummary>,
    /// Number of open session channels.
    pub sessions_open: usize,
    /// The time since which the oldest unconfirmed batch has been waiting for a peer's confirmation.
    pub unconfirmed_since_us: Option<u64>,
    /// The worker's shards.
    pub shards: Vec<ShardSummary>,
    /// Number of known neighbors on the service LAN.
    pub neighbors: usize,
    /// Duration in nanoseconds of the longest iteration that took a snapshot for a joining node. This is the maximum
    /// delay that a state transfer has caused for a connection.
    pub transfer_pause_ns: u64,
    /// Number of dropped events.
    pub events_lost: u64,
    /// A conflicting host that uses a service address.
    pub conflict: Option<ConflictingHost>,
    /// The results of the main worker's backend health checks.
    pub findings: Vec<Finding>,
}

/// Creates the query channel for one worker.
pub(crate) fn channel() -> (Sender<Query>, Receiver<Query>) {
    bounded(CAPACITY)
}
