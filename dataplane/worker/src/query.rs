//! Queries of the control thread, answered between two loops. Long listings come in pieces, so that
//! no loop takes noticeably longer for them.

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

/// Questions that wait for one worker.
const CAPACITY: usize = 16;
/// Connections in one piece of a listing.
pub const CONNECTIONS_PER_CHUNK: usize = 256;

/// A question, with the channel for its answer.
#[derive(Debug)]
pub enum Query {
    /// The worker's status.
    Summary(Sender<Summary>),
    /// Its connections from a place on, [`CONNECTIONS_PER_CHUNK`] at most.
    Connections(ListCursor, Sender<ConnectionsChunk>),
    /// Its latency histograms.
    Latency(AfterReading, Sender<LatencySummary>),
    /// Other keys for the log, from now on. A log that is not sealed stays so.
    Keys(KeyRing, Sender<()>),
    /// Settings that may come in the log from now on.
    Settings(Arc<Settings>, Sender<()>),
    /// An operator's order about a server behind a relay. The answer says whether the worker serves and will follow it.
    Backend(ServerOrder, Sender<bool>),
    /// Copy frames of the service LAN from now on, or no more. The answer is what did so until now: the
    /// worker must not free it.
    Capture(Option<Box<Tap>>, Sender<Option<Box<Tap>>>),
}

/// What becomes of histograms that were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterReading {
    /// They go on.
    Keep,
    /// They begin anew.
    Reset,
}

/// A worker's latency histograms.
#[derive(Clone, Debug)]
pub struct LatencySummary {
    /// The worker's number.
    pub worker: u16,
    /// When they began, on the node's clock; 0 for the start of the node.
    pub since_us: u64,
    /// What was recorded since.
    pub latency: Latency,
}

/// Where a listing goes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListCursor {
    /// Index among the shards that the worker holds.
    pub shard: usize,
    /// The connection number to go on from.
    pub from: u32,
    /// It is about forwarded connections, which come behind the others of their shard.
    pub forwarded: bool,
}

/// A piece of a listing.
#[derive(Clone, Debug)]
pub struct ConnectionsChunk {
    /// Each connection with its shard.
    pub connections: Vec<(u16, ListedConnection)>,
    /// The same of forwarded ones.
    pub forwarded: Vec<(u16, ListedForwarded)>,
    /// Where the next piece begins; nothing after the last one.
    pub next: Option<ListCursor>,
}

/// A connection in a listing.
#[derive(Clone, Debug)]
pub struct ListedConnection {
    /// The connection; the client's, if it is relayed.
    pub client: ConnectionInfo,
    /// The client, if a proxy in front has told of it.
    pub original_client: Option<Endpoint>,
    /// The one to a server that a relay has for it.
    pub backend: Option<ConnectionInfo>,
    /// Places of that server's pool, and of the server in it.
    pub backend_index: Option<(u16, u16)>,
    /// Whether it would outlive its server; `None` without replay.
    pub coverage: Option<Coverage>,
    /// Why it would not.
    pub replay_cause: Option<ReplayCause>,
}

/// A forwarded connection in a listing.
#[derive(Clone, Debug)]
pub struct ListedForwarded {
    /// The connection, with all bytes that this node knows of.
    pub info: ForwardedInfo,
    /// Its TCP state. A node that does not serve knows only whether it is half-open.
    pub state: State,
    /// Since data came last, in microseconds; only the node that serves knows it.
    pub idle_us: Option<u64>,
}

/// One shard of a worker.
#[derive(Clone, Debug)]
pub struct ShardSummary {
    /// Its number.
    pub index: u16,
    /// Its digest.
    pub digest: u64,
    /// The number of the settings that it goes by; 0: what the node began with.
    pub settings: u64,
    /// Its shard time in microseconds.
    pub now_us: u64,
    /// What it counted.
    pub counters: ShardCounters,
    /// What it uses.
    pub memory: MemoryUse,
    /// Its services, in the order of the configuration.
    pub services: Vec<ServiceSummary>,
    /// Its pools, in the same order, with their servers.
    pub pools: Vec<(PoolCounts, Vec<BackendCounts>)>,
    /// For each pool, how many clients were uncovered or diverged for each cause.
    pub replay_causes: Vec<Vec<(ReplayCause, u64)>>,
}

/// One service of one shard.
#[derive(Clone, Debug)]
pub struct ServiceSummary {
    /// Connections, TIME-WAIT not counted.
    pub connections: u32,
    /// Of these, the half-open ones.
    pub half_open: u32,
    /// Buffer blocks that they hold.
    pub blocks: u32,
    /// SYNs are answered with cookies at the moment.
    pub cookies: bool,
    /// What the guard did, with the refusals of the shard itself.
    pub guard: GuardCounters,
}

/// One session channel of a worker.
#[derive(Clone, Copy, Debug)]
pub struct SessionSummary {
    /// The other node.
    pub peer: PeerIndex,
    /// Which of the primary's workers logs.
    pub channel: u16,
    /// What it did.
    pub counters: SessionCounters,
}

/// A worker's status.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The group that it is about. Only the first one has the worker's `counters`, `events_lost` and `findings`.
    pub group: u8,
    /// The worker's number.
    pub worker: u16,
    /// The directive it follows.
    pub directive: Directive,
    /// The number of the settings that the node goes by; 0: what it began with.
    pub settings: u64,
    /// Whether it serves.
    pub serving: bool,
    /// What it counted.
    pub counters: Counters,
    /// Packets that wait in the gate.
    pub gate_len: usize,
    /// What went through the gate.
    pub gate: GateCounters,
    /// What its session channels did.
    pub sessions: Vec<SessionSummary>,
    /// How many of these are open.
    pub sessions_open: usize,
    /// Since when its oldest batch waits for another node to confirm it.
    pub unconfirmed_since_us: Option<u64>,
    /// The shards that it holds.
    pub shards: Vec<ShardSummary>,
    /// Neighbours known on the service LAN.
    pub neighbors: usize,
    /// The longest loop in which a shard was saved for a node that joins, in nanoseconds: what a
    /// connection waited at most.
    pub transfer_pause_ns: u64,
    /// Events that were lost.
    pub events_lost: u64,
    /// Another host that has a service address.
    pub conflict: Option<ConflictingHost>,
    /// What the lead's checks found of the servers behind relays.
    pub findings: Vec<Finding>,
}

/// The channel to one worker.
pub(crate) fn channel() -> (Sender<Query>, Receiver<Query>) {
    bounded(CAPACITY)
}
