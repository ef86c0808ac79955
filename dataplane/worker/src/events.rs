//! Events that a worker sends to the control thread, which logs them: plain values over a bounded
//! channel. A full channel loses the event and counts it; it never blocks the loop.

use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use engine::addr::Addr;
use engine::config::Config;
use engine::shard::EndRecord;
use engine::snapshot::SnapshotError;
use engine::wire::ethernet::Mac;
use replication::snapshot::SnapshotRejected;
use replication::{Directive, Epoch, Mismatch};

use crate::checks::Fault;

/// Events that wait for the control thread.
const CAPACITY: usize = 1024;
/// Ended connections that wait to be logged.
const ENDS_CAPACITY: usize = 16_384;

/// One thing that happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The worker took up a directive that differs from the one before.
    Directive(Directive),
    /// The worker's loop stood still.
    Stalled {
        /// For so long.
        for_us: u64,
    },
    /// The log is applied to its end; this worker is ready to serve.
    LogApplied {
        /// The takeover it was applied for.
        epoch: Epoch,
        /// Records that had been left when the takeover began.
        records: u64,
        /// How long it took.
        took_us: u64,
    },
    /// This node claimed the service address.
    Claimed {
        /// In this epoch.
        epoch: Epoch,
    },
    /// The first packet of the service left after the claim.
    FirstPacket {
        /// Time since the claim.
        after_us: u64,
    },
    /// The last packet of the takeover's kicks left.
    LastKick {
        /// Time since the claim.
        after_us: u64,
        /// Connections that were kicked.
        kicked: u64,
    },
    /// The replay after a takeover is complete.
    FloodBufferDrained {
        /// So many frames were taken in.
        frames: u64,
        /// So many more were not: the log had them.
        logged: u64,
        /// Time since this worker began to serve.
        took_us: u64,
    },
    /// The primary receives client frames and this node does not: the switch does not flood them.
    NotFlooded,
    /// Another host says that it has a service address.
    AddressConflict {
        /// The address.
        address: Addr,
        /// That host's MAC address.
        mac: Mac,
    },
    /// Clients got a RST, since no server of a pool took their connections.
    NoBackend {
        /// Index of the pool in the configuration.
        pool: u16,
        /// How many since the last such event of the pool.
        clients: u64,
    },
    /// The checks of the serving node find that a server serves again.
    BackendUp {
        /// Index of the pool in the configuration.
        pool: u16,
        /// Its index in the pool.
        backend: u16,
    },
    /// They find that it does not.
    BackendDown {
        /// Index of the pool in the configuration.
        pool: u16,
        /// Its index in the pool.
        backend: u16,
        /// What was wrong last.
        fault: Fault,
    },
    /// No server of a pool is up, and this node serves.
    PoolDown {
        /// Index of the pool in the configuration.
        pool: u16,
    },
    /// This backup reaches no server of a pool, though the primary does.
    BackendsUnreachable {
        /// Index of the pool in the configuration.
        pool: u16,
    },
    /// Our state is not the primary's.
    DigestMismatch(Mismatch),
    /// A log record could not be applied; applying stopped.
    RecordRefused {
        /// The shard it was for.
        shard: u16,
        /// What was wrong with it.
        reason: RefusedRecord,
    },
    /// Packets of an ended role were discarded from the gate.
    GateDiscarded {
        /// How many.
        packets: usize,
    },
}

/// Why a log record could not be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusedRecord {
    /// Cut off, or with lengths that do not add up.
    #[error("its body is torn")]
    Malformed,
    /// A segment in it does not parse.
    #[error("a segment in it is malformed")]
    Segment,
    /// More segments than one poll can have.
    #[error("it has more segments than one poll can have")]
    TooMany,
    /// For a shard that this worker does not hold.
    #[error("its shard is not held here: both nodes must have the same number of shards")]
    Shard,
    /// Part of a snapshot that nobody waits for, or of another shard.
    #[error("its snapshot has no place here")]
    Snapshot,
    /// A snapshot that did not come whole.
    #[error("{0}")]
    Transfer(SnapshotRejected),
    /// A snapshot that is no state of a shard here.
    #[error("{0}")]
    State(SnapshotError),
    /// More log than there is room for came behind a snapshot.
    #[error("more log came behind its snapshot than there is room for")]
    BacklogFull,
    /// It names settings that this node has not read.
    #[error("it is about settings that this node has not read: restart this node")]
    Settings,
    /// Its time lies before the shard's.
    #[error("its time runs backwards")]
    Time,
}

/// Where an event happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The worker's number.
    pub worker: u16,
    /// `None`: it concerns the node.
    pub group: Option<u8>,
}

/// An event with its origin and that worker's time in microseconds.
pub type Stamped = (Origin, u64, Event);

/// The worker's ends of the channels.
#[derive(Debug)]
pub(crate) struct Events {
    worker: u16,
    sender: Sender<Stamped>,
    lost: u64,
    /// Connections that have ended: a channel of their own, so that many of them push no event out.
    ends: Sender<EndRecord>,
}

/// The channel from the workers, which all get a clone of one sender, to the control thread.
pub(crate) fn channel() -> (Sender<Stamped>, Receiver<Stamped>) {
    bounded(CAPACITY)
}

/// The same for connections that have ended; small unless a service has them logged.
pub(crate) fn end_record_channel(config: &Config) -> (Sender<EndRecord>, Receiver<EndRecord>) {
    let logs = config.services.iter().any(|service| service.clients.log);
    bounded(if logs { ENDS_CAPACITY } else { 1 })
}

impl Events {
    pub fn new(worker: u16, sender: Sender<Stamped>, ends: Sender<EndRecord>) -> Events {
        Events { worker, sender, lost: 0, ends }
    }

    /// Has a connection's end logged. False: there is no room for it.
    pub fn emit_end(&self, ended: EndRecord) -> bool {
        self.ends.try_send(ended).is_ok()
    }

    /// Emits an event of the node.
    pub fn emit(&mut self, now_us: u64, event: Event) {
        self.emit_for_group(None, now_us, event);
    }

    /// Emits an event of a group.
    pub fn emit_for_group(&mut self, group: impl Into<Option<u8>>, now_us: u64, event: Event) {
        let origin = Origin { worker: self.worker, group: group.into() };
        if let Err(TrySendError::Full(_)) = self.sender.try_send((origin, now_us, event)) {
            self.lost += 1;
        }
    }

    /// Events that found the channel full.
    pub fn lost(&self) -> u64 {
        self.lost
    }
}
