//! Events that workers send to the control thread for logging. They are passed by value over a bounded channel. If the
//! channel is full, the event is dropped and counted, so the poll loop never blocks.

use contract::{Directive, Epoch, Mismatch};
use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use engine::addr::Addr;
use engine::settings::Settings;
use engine::shard::{ConnectionRecord, InputError, Refusal};
use engine::snapshot::SnapshotError;
use engine::wire::ethernet::Mac;
use replication::snapshot::SnapshotRejected;

use crate::checks::Fault;

/// Capacity of the event channel.
const CAPACITY: usize = 1024;
/// Maximum capacity of the channel for the connection log.
const ENDS_CAPACITY: usize = 16_384;
/// Within this time after a stall, only one that is twice as long is reported.
const STALL_INTERVAL_US: u64 = 5_000_000;

/// An event reported by a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The worker applied a new directive.
    Directive(Directive),
    /// A worker did not run for 100 ms or half the detection timeout, which has delayed its clients. On a backup, it
    /// delays the packets that wait for a confirmation.
    Stalled {
        /// Duration of the stall, in microseconds.
        for_us: u64,
    },
    /// The worker has applied the entire log and is ready to serve.
    LogApplied {
        /// The epoch of the takeover.
        epoch: Epoch,
        /// Number of records that were still unapplied when the takeover began.
        records: u64,
        /// Time taken to apply the records, in microseconds.
        took_us: u64,
    },
    /// The worker has started from the shards that it remembered, because no node with current state is left.
    Resumed {
        /// Number of forwarded connections that continue if their endpoints confirm them.
        forwarded: u64,
        /// Number of connections to clients and backends that are being reset.
        lost: u64,
        /// Time since this node gave up the shards.
        age_us: u64,
    },
    /// This node claimed the VIP.
    Claimed {
        /// The epoch of the claim.
        epoch: Epoch,
    },
    /// This node sent its first packet to a client since it claimed the VIP.
    FirstPacket {
        /// Time since the claim.
        after_us: u64,
    },
    /// The last kick packet of a takeover was sent.
    LastKick {
        /// Time since the claim.
        after_us: u64,
        /// Number of connections that were kicked.
        kicked: u64,
    },
    /// The flood buffer has been drained after a takeover.
    FloodBufferDrained {
        /// Number of buffered frames that were processed.
        frames: u64,
        /// Number of buffered frames that were skipped because the log already contained them.
        logged: u64,
        /// Time since this worker began to serve.
        took_us: u64,
    },
    /// The primary receives client frames but this node does not, so the switch is not flooding them.
    NotFlooded,
    /// Another host claims one of the VIPs. A cold start waits until it stops.
    AddressConflict {
        /// The VIP in conflict.
        address: Addr,
        /// The MAC address of the conflicting host.
        mac: Mac,
    },
    /// Clients were sent a RST because no backend of a pool accepted their connections.
    NoBackend {
        /// Index of the pool in the configuration.
        pool: u16,
        /// Number of clients that were reset since the previous such event for this pool.
        clients: u64,
    },
    /// A limit refused clients. Each limit of a service or pool is logged at most once in 5 s.
    LimitReached {
        /// The limit that was reached.
        limit: Limit,
        /// Index of the service or the pool in the configuration.
        index: u16,
        /// Number of refusals since the previous such event. A retransmitted SYN counts again.
        clients: u64,
    },
    /// A service uses three quarters of its share of a shard's buffers, which slows down its connections that hold the
    /// most. Each worker logs this at most once a minute.
    BuffersLow {
        /// Index of the service that holds the most.
        service: u16,
        /// Whether the service's own limit is the cause.
        is_service_limit: bool,
    },
    /// Segments arrive faster than a worker can process, replicate or send them, so the busiest service's data waits or
    /// is dropped. Each worker logs this at most once a minute.
    Overloaded {
        /// Index of the service with the most waiting input.
        service: u16,
    },
    /// A service ran out of buffers, so connections whose peers had not acknowledged anything for at least 20 s were
    /// reset. Each worker logs this at most once a minute.
    SilentPeersReset {
        /// Number of connections since the previous such event.
        connections: u64,
    },
    /// The active node's health checks marked a backend as up.
    BackendUp {
        /// Index of the pool in the configuration.
        pool: u16,
        /// Index of the backend in the pool.
        backend: u16,
    },
    /// The active node's health checks marked a backend as down.
    BackendDown {
        /// Index of the pool in the configuration.
        pool: u16,
        /// Index of the backend in the pool.
        backend: u16,
        /// The reason for the most recent failed check.
        fault: Fault,
    },
    /// A backend of a standby pool may have missed or lost writes, and gets no clients until an operator enables it.
    BackendStale {
        /// Index of the pool in the configuration.
        pool: u16,
        /// Index of the backend in the pool.
        backend: u16,
        /// The reason for the mark.
        cause: engine::shard::ReplayCause,
    },
    /// All backends of a pool are down while this node is active.
    PoolDown {
        /// Index of the pool in the configuration.
        pool: u16,
    },
    /// This backup cannot reach any backend of a pool, although the primary can.
    BackendsUnreachable {
        /// Index of the pool in the configuration.
        pool: u16,
    },
    /// This node's state has diverged from the primary's.
    DigestMismatch(Mismatch),
    /// A log record could not be applied, and the worker stopped applying the log.
    RecordRefused {
        /// The shard to which the record belongs.
        shard: u16,
        /// The reason why the record was rejected.
        reason: RefusedRecord,
    },
    /// Packets were discarded from the gate after a role change.
    GateDiscarded {
        /// Number of discarded packets.
        packets: usize,
    },
}

/// A limit that refuses clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Admission(Refusal),
    Backlog,
    TlsHandshakes,
    SourcePorts,
    /// All backends were full for as long as a client may wait.
    Queue,
}

impl Limit {
    /// Returns whether the limit is reported for a pool rather than a service.
    #[must_use]
    pub fn is_of_pool(self) -> bool {
        matches!(self, Limit::SourcePorts | Limit::Queue)
    }
}

/// The reason why a log record could not be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusedRecord {
    /// The record is truncated, or its fields are inconsistent.
    #[error("the record body is truncated or malformed")]
    Malformed,
    /// A segment in the record cannot be parsed.
    #[error("the record contains a malformed segment")]
    Segment,
    /// The record exceeds the maximum number of segments per poll.
    #[error("the record exceeds the maximum number of segments per poll")]
    TooMany,
    /// The record is for a shard that this worker does not own.
    #[error("the record is for an unknown shard: both nodes must have the same number of shards")]
    Shard,
    /// The record is part of a snapshot that is not expected, or that is for another shard.
    #[error("the record contains unexpected snapshot data")]
    Snapshot,
    /// The snapshot did not arrive intact.
    #[error("{0}")]
    Transfer(SnapshotRejected),
    /// The snapshot does not hold a valid shard state for this node.
    #[error("{0}")]
    State(SnapshotError),
    /// The log that follows a snapshot exceeded the available buffer space.
    #[error("the log that follows the snapshot exceeds the buffer space")]
    BacklogFull,
    /// The record refers to a configuration that this node has not loaded.
    #[error(
        "the record refers to a configuration that this node has not loaded: restart this node"
    )]
    Settings,
    /// The record's timestamp is earlier than the shard's time.
    #[error("the record's timestamp is earlier than the shard's time")]
    Time,
}

impl From<InputError> for RefusedRecord {
    fn from(error: InputError) -> RefusedRecord {
        match error {
            InputError::Segment(_) => RefusedRecord::Segment,
            InputError::Settings(_) => RefusedRecord::Settings,
        }
    }
}

/// The source of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Index of the worker.
    pub worker: u16,
    /// The group, or `None` if the event concerns the whole node.
    pub group: Option<u8>,
}

/// An event with its origin and the worker's timestamp in microseconds.
pub type Stamped = (Origin, u64, Event);

/// A worker's sending side of the event channels.
#[derive(Debug)]
pub(crate) struct Events {
    worker: u16,
    sender: Sender<Stamped>,
    lost: u64,
    /// The time and the duration of the last reported stall.
    last_stall_us: (u64, u64),
    /// The connection log has a separate channel, so that it cannot crowd out events.
    ends: Sender<ConnectionRecord>,
}

/// Creates the event channel to the control thread. Each worker gets a clone of the sender.
pub(crate) fn channel() -> (Sender<Stamped>, Receiver<Stamped>) {
    bounded(CAPACITY)
}

/// Creates the channel for the connection log. It holds no more entries than there can be connections.
pub(crate) fn connection_channel(
    config: &Settings,
) -> (Sender<ConnectionRecord>, Receiver<ConnectionRecord>) {
    let connections = config.max_connections as usize * usize::from(config.shards);
    bounded(connections.clamp(CAPACITY, ENDS_CAPACITY))
}

impl Events {
    pub fn new(worker: u16, sender: Sender<Stamped>, ends: Sender<ConnectionRecord>) -> Events {
        Events { worker, sender, lost: 0, last_stall_us: (0, 0), ends }
    }

    /// Queues an entry for the connection log. Returns `false` if the channel is full.
    pub fn emit_connection(&self, ended: ConnectionRecord) -> bool {
        self.ends.try_send(ended).is_ok()
    }

    /// Returns whether the connection log has fallen behind, so that it may soon lose records.
    pub fn has_log_backlog(&self) -> bool {
        self.ends.len() > ENDS_CAPACITY / 8
    }

    #[cold]
    pub fn emit_stall(&mut self, now_us: u64, for_us: u64) {
        let (last_at_us, last_for_us) = self.last_stall_us;
        if now_us >= last_at_us + STALL_INTERVAL_US || for_us >= 2 * last_for_us {
            self.last_stall_us = (now_us, for_us);
            self.emit(now_us, Event::Stalled { for_us });
        }
    }

    /// Emits an event that concerns the whole node.
    pub fn emit(&mut self, now_us: u64, event: Event) {
        self.emit_for_group(None, now_us, event);
    }

    /// Emits an event that concerns `group`.
    pub fn emit_for_group(&mut self, group: impl Into<Option<u8>>, now_us: u64, event: Event) {
        let origin = Origin { worker: self.worker, group: group.into() };
        if let Err(TrySendError::Full(_)) = self.sender.try_send((origin, now_us, event)) {
            self.lost += 1;
        }
    }

    /// Returns the number of events dropped because the channel was full.
    pub fn lost(&self) -> u64 {
        self.lost
    }
}
