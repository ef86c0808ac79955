//! Queries from the control thread, which a worker handles between iterations of its poll loop. Long listings are
//! returned in chunks, so that they do not noticeably delay any iteration.

use std::net::IpAddr;
use std::sync::Arc;

use arrayvec::ArrayVec;
use contract::{Directive, KeyRing, MAX_LINKS, MAX_PEERS, PeerIndex};
use crossbeam::channel::{Receiver, Sender, bounded};
use engine::addr::{Addr, Endpoint, Flow};
use engine::counters::Stats;
use engine::guard::GuardCounters;
use engine::network::Network;
use engine::pool::{BackendCounts, PoolCounts};
use engine::settings::BackendConfig;
use engine::shard::{
    BackendUpdate, ConnectionInfo, Coverage, ForwardedInfo, MemoryUse, Misfit, OpenClient,
    Protection, ReplayCause, Staleness, StandbyCounts,
};
use engine::tcp::State;
use engine::tls::{Details, TlsCounts};
use replication::{GateCounters, SessionCounters};

use crate::capture::Tap;
use crate::checks::Finding;
use crate::counters::Counters;
use crate::io::conflict::ConflictingHost;
pub use crate::io::syns::ReceivedSyn;
use crate::latency::Latency;
use crate::loaded_settings::LoadedSettings;

const CAPACITY: usize = 16;
pub const CONNECTIONS_PER_CHUNK: usize = 256;
pub const CLIENTS_PER_DISCONNECT: usize = 32;

/// A query to a worker, with the channel for the response.
#[derive(Debug)]
pub enum Query {
    Summary(Sender<Summary>),
    /// Requests up to [`CONNECTIONS_PER_CHUNK`] connections, starting at the given cursor.
    Connections(ListCursor, Sender<ConnectionsChunk>),
    /// Like [`Query::Connections`], but requests only the flows of the connected clients.
    Clients(ListCursor, Sender<ClientsChunk>),
    /// Like [`Query::Connections`], but requests only the backends that see their clients' addresses.
    Backends(ListCursor, Sender<BackendsChunk>),
    /// Requests the sample of all groups' new connections, and starts the next one.
    Traffic(Sender<TrafficSample>),
    /// Lists or clears some sticky clients. The response is `None` if they must be cleared but the worker is not active.
    Sticky(Arc<StickyRequest>, ListCursor, Sender<Option<StickyChunk>>),
    /// See [`Ledger::set_node_addresses`](engine::ledger::Ledger::set_node_addresses). It applies to all workers.
    NodeAddresses(Arc<[Addr]>, Sender<()>),
    Latency(Sender<LatencySummary>),
    /// Replaces the log's encryption keys. An unencrypted log remains unencrypted.
    Keys(KeyRing, Sender<()>),
    /// Replaces the peers' addresses on the worker's ports.
    PeerAddresses(Box<PeerAddresses>, Sender<()>),
    /// Requests the times for the LAN port, and then for each link. Only the main worker records them.
    PeersSeen(Sender<ArrayVec<PeersSeen, { 1 + MAX_LINKS }>>),
    /// Registers settings that later log records may refer to.
    Settings(Arc<LoadedSettings>, Sender<()>),
    /// Checks whether the connections could continue with these settings after a switchover.
    Misfit(Arc<LoadedSettings>, Sender<Option<Misfit>>),
    /// An operator command for a relay backend. The response is true if the worker is active and will execute it.
    Backend(BackendUpdate, Sender<bool>),
    /// Asks the main worker to check the address that a backend, given by pool and index, gets next. The response is the
    /// result so far.
    Candidate((u16, u16), Endpoint, Sender<Option<bool>>),
    /// Like [`Query::Backend`], for a backend that a reload has removed.
    RemovedBackend(Arc<RemovedCommand>, Sender<bool>),
    /// Declares a backend, given by pool and index, up to date. The response is the value that the shards will reach,
    /// or `None` if the worker is not active.
    ClearStaleness((u16, u16), Sender<Option<Staleness>>),
    /// Ends the hold of a pool, with the backend at this index as the one that has the data. The response is false if
    /// the worker is not active. Only the main worker handles this.
    Choose((u16, u16), Sender<bool>),
    /// Starts or stops capturing frames on the service LAN. The response is the previous tap, because the worker must
    /// not free it.
    Capture(Option<Box<Tap>>, Sender<Option<Box<Tap>>>),
    /// Shows some connections to the running capture, so that it can select both of their sides. The response is the
    /// start of the next chunk.
    ShowToCapture(ListCursor, Sender<Option<ListCursor>>),
    Disconnect(Box<DisconnectBatch>, Sender<DisconnectOutcome>),
}

/// Clients of one shard whose connections are to be reset.
#[derive(Clone, Debug)]
pub struct DisconnectBatch {
    pub shard: u16,
    pub clients: ArrayVec<OpenClient, CLIENTS_PER_DISCONNECT>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisconnectOutcome {
    /// The connections have ended, but the backups may not know that yet.
    Logged,
    /// The shard cannot take any input now, so the query must be repeated.
    Blocked,
    /// The worker does not serve the shard.
    Inactive,
}

/// Drains a removed backend. Its indices differ between shards, so each shard looks them up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedCommand {
    pub pool: String,
    pub config: BackendConfig,
    /// Whether to reset the backend's connections too.
    pub ends: bool,
}

/// The peers' addresses, ordered by [`PeerIndex`]. Their number and IP versions must not change.
#[derive(Clone, Debug)]
pub struct PeerAddresses {
    pub lan: ArrayVec<Addr, MAX_PEERS>,
    pub links: ArrayVec<ArrayVec<Addr, MAX_PEERS>, MAX_LINKS>,
    /// The outer addresses, if the link is a [tunnel](crate::nic::tunnel).
    pub hosts: ArrayVec<IpAddr, MAX_PEERS>,
}

/// When a port last received a control message from each peer's configured address, in microseconds.
pub type PeersSeen = [Option<u64>; MAX_PEERS];

#[derive(Clone, Debug, Default)]
pub struct LatencySummary {
    pub worker: u16,
    /// The samples recorded since the node started.
    pub latency: Latency,
    /// The packets that the kernel's fast path has forwarded in that time.
    pub untimed_packets: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListCursor {
    /// Index of the shard among the worker's shards.
    pub shard: usize,
    /// The connection ID to resume from.
    pub from: u32,
    /// The cursor is in the shard's forwarded connections, which are listed after its other connections.
    pub forwarded: bool,
}

#[derive(Clone, Debug)]
pub struct ConnectionsChunk {
    /// The connections, each with its shard number.
    pub connections: Vec<(u16, ListedConnection)>,
    /// The forwarded connections, each with its shard number.
    pub forwarded: Vec<(u16, ListedForwarded)>,
    /// The start of the next chunk, or `None` if this is the last chunk.
    pub next: Option<ListCursor>,
}

#[derive(Clone, Debug)]
pub struct ClientsChunk {
    pub flows: Vec<Flow>,
    /// The start of the next chunk, or `None` if this is the last chunk.
    pub next: Option<ListCursor>,
}

/// The backends of transparent and of direct connections. A backend can occur more than once.
#[derive(Clone, Debug, Default)]
pub struct BackendsChunk {
    pub transparent: Vec<Endpoint>,
    pub direct: Vec<Addr>,
    /// The start of the next chunk, or `None` if this is the last chunk.
    pub next: Option<ListCursor>,
}

/// Selects sticky clients. An absent condition matches all of them.
#[derive(Clone, Debug, Default)]
pub struct StickyRequest {
    pub pool: Option<String>,
    pub clients: Option<Network>,
    pub clears: bool,
}

#[derive(Clone, Debug)]
pub struct StickyChunk {
    pub entries: Vec<StickyEntry>,
    /// The start of the next chunk, or `None` if this is the last chunk. It does not advance while the log is full.
    pub next: Option<ListCursor>,
}

/// One shard's entry for a sticky client. Other shards may have one too.
#[derive(Clone, Debug)]
pub struct StickyEntry {
    pub pool: String,
    pub client: Addr,
    /// `None` if the client has no backend, or one that a reload has removed.
    pub backend: Option<String>,
    pub connections: u32,
    /// `None` while the client has connections in this shard.
    pub expires_in_us: Option<u64>,
}

/// A connection from a client's address to which a backend sent no reply within the connect timeout.
#[derive(Clone, Copy, Debug)]
pub struct Unanswered {
    pub client: Addr,
    pub backend: Endpoint,
    pub age_us: u64,
}

#[derive(Clone, Debug, Default)]
pub struct TrafficSample {
    pub syns: Vec<ReceivedSyn>,
    /// The backends of each pool in the worker's first shard.
    pub backends: Vec<Vec<BackendCounts>>,
}

#[derive(Clone, Debug)]
pub struct ListedConnection {
    /// The connection, or the client leg of a relay.
    pub client: ConnectionInfo,
    /// `None` if the connection has ended, or is a backend leg without a client.
    pub open: Option<OpenClient>,
    /// The original client endpoint, if an upstream proxy has reported it.
    pub original_client: Option<Endpoint>,
    /// The backend leg of a relay.
    pub backend: Option<ConnectionInfo>,
    /// The name of the backend's pool.
    pub pool: Option<String>,
    /// The index of the backend's pool, and of the backend within that pool.
    pub backend_index: Option<(u16, u16)>,
    /// The backend's name, if a reload has removed it.
    pub removed_backend: Option<String>,
    /// Whether the connection would survive a backend failure; `None` if replay is disabled.
    pub coverage: Option<Coverage>,
    /// The reason why the connection would not survive a backend failure.
    pub replay_cause: Option<ReplayCause>,
    /// `None` if the pool has no standby.
    pub protection: Option<Protection>,
    /// The index of a protected client's standby within its pool.
    pub standby: Option<u16>,
    pub standby_leg: Option<ConnectionInfo>,
    /// The standby's name, if a reload has removed it.
    pub removed_standby: Option<String>,
    /// The client's TLS session, once its handshake has completed.
    pub tls: Option<Details>,
}

#[derive(Clone, Debug)]
pub struct ListedForwarded {
    /// The connection, with the latest byte counts available on this node.
    pub info: ForwardedInfo,
    /// `None` if the connection has ended.
    pub open: Option<OpenClient>,
    /// The name of the backend's pool.
    pub pool: Option<String>,
    /// Whether the backend replies directly to the client.
    pub is_direct: bool,
    /// The backend's name, if a reload has removed it.
    pub removed_backend: Option<String>,
    /// The TCP state. An inactive node can only distinguish half-open from established connections.
    pub state: State,
    /// Time since data last passed, in microseconds. Available only on the active node.
    pub idle_us: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct ShardSummary {
    pub index: u16,
    pub digest: u64,
    /// The number of the settings that the shard uses; 0 means the node's initial settings.
    pub settings: u64,
    pub now_us: u64,
    pub counters: Stats,
    pub memory: MemoryUse,
    /// The number of late-bound connections, including closed ones.
    pub late_bound: u32,
    /// The shard's services, in configuration order.
    pub services: Vec<ServiceSummary>,
    /// The counters of each pool and its backends, in configuration order.
    pub pools: Vec<(PoolCounts, Vec<BackendCounts>)>,
    /// For each pool, the number of clients that lost replay coverage or their standby, or diverged, by cause.
    pub replay_causes: Vec<Vec<(ReplayCause, u64)>>,
    /// For each pool, its connections with and without a standby, and the staleness of its backends.
    pub standbys: Vec<(StandbyCounts, Vec<Staleness>)>,
    /// For each pool, the index of its single writer, if it has one.
    pub writers: Vec<Option<u16>>,
    pub removed: Vec<RemovedSummary>,
    pub tls: TlsCounts,
    pub handshakes_in_progress: usize,
}

/// A backend that a reload has removed, and to which a shard may still have connections.
#[derive(Clone, Debug)]
pub struct RemovedSummary {
    pub pool: String,
    pub config: BackendConfig,
    pub connections: u32,
}

#[derive(Clone, Debug)]
pub struct ServiceSummary {
    /// Number of connections, excluding those in TIME-WAIT.
    pub connections: u32,
    /// Number of those connections that are half-open.
    pub half_open: u32,
    pub blocks: u32,
    pub cookies: bool,
    /// The guard's counters, including the connections that the shard itself rejected.
    pub guard: GuardCounters,
}

#[derive(Clone, Copy, Debug)]
pub struct SessionSummary {
    pub peer: PeerIndex,
    /// Index of the primary's worker whose log the channel carries.
    pub channel: u16,
    pub counters: SessionCounters,
}

#[derive(Clone, Debug)]
pub struct Summary {
    /// The group described. Only the first group's summary has the worker's `counters`, `events_lost` and `findings`.
    pub group: u8,
    pub worker: u16,
    pub directive: Directive,
    /// The number of the settings that the node uses; 0 means its initial settings.
    pub settings: u64,
    pub serving: bool,
    pub counters: Counters,
    pub gate_len: usize,
    pub gate: GateCounters,
    pub sessions: Vec<SessionSummary>,
    pub sessions_open: usize,
    /// The time since which the oldest unconfirmed batch has been waiting for a peer's confirmation.
    pub unconfirmed_since_us: Option<u64>,
    /// On a primary, the log position that covers the state of `shards`.
    pub logged: u64,
    /// On a primary, the log position up to which no takeover can undo that state.
    pub committed: u64,
    pub shards: Vec<ShardSummary>,
    /// Number of known neighbors on the service LAN.
    pub neighbors: usize,
    /// Duration in nanoseconds of the longest iteration that took a snapshot for a joining node. This is the maximum
    /// delay that a state transfer has caused for a connection.
    pub transfer_pause_ns: u64,
    pub events_lost: u64,
    pub conflict: Option<ConflictingHost>,
    /// The results of the main worker's backend health checks.
    pub findings: Vec<Finding>,
    /// The latest relayed and forwarded one of each shard, while the worker is active.
    pub unanswered: Vec<Unanswered>,
    pub shortages: Shortages,
}

/// For each resource that a worker has recently lacked, the service that used the most of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shortages {
    pub input: Option<u16>,
    pub buffers: Option<u16>,
}

pub(crate) fn channel() -> (Sender<Query>, Receiver<Query>) {
    bounded(CAPACITY)
}
