//! What a shard reports about its clients: entries for the connection log, and the
//! [statistics](crate::backend_stats) of their backends.

mod pauses;
mod record;
mod setup;

pub use record::{ConnectionRecord, PathQuality, Rejection, Stage};
pub(crate) use setup::{Setup, milliseconds};

use std::sync::Arc;

use crate::addr::Flow;
use crate::backend_stats::{BackendStats, StatsTable};
use crate::service::relay::EndReason;
use crate::settings::Clients;
pub(crate) use pauses::Pauses;

/// Maximum number of buffered entries. Further entries are dropped and counted.
const CAPACITY: usize = 1024;
/// An end within this time cannot be a timeout.
const PROMPT_US: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) struct ConnectionLog {
    /// The entries that have not been collected yet.
    pub entries: Vec<ConnectionRecord>,
    pub dropped: u64,
    /// Present while this node is the primary. Its indices are those of the shard's settings.
    pub stats: Option<Arc<StatsTable>>,
    pub pauses: Pauses,
}

/// The facts that decide whether the end of a connection is logged.
#[derive(Clone, Copy)]
pub(crate) struct Ending {
    pub reason: EndReason,
    pub has_request: bool,
    pub has_response: bool,
    pub lasted_us: u64,
    pub has_tls_failure: bool,
    /// Whether the client gave up while it was waiting for a backend.
    pub was_waiting: bool,
}

impl Ending {
    /// A client that ends an unused connection in any way is usually a health check or a port scan.
    #[inline]
    fn is_probe(self) -> bool {
        use EndReason::{ClientClosed, ClientReset, Closed};
        !self.has_request
            && !self.has_response
            && matches!(self.reason, Closed | ClientClosed | ClientReset)
    }

    /// Returns whether the backend has ended the connection instead of responding. One that only
    /// receives data may close it later, when it is idle.
    #[inline]
    pub fn is_dropped(self) -> bool {
        !self.has_response
            && match self.reason {
                EndReason::BackendClosed => self.lasted_us < PROMPT_US,
                reason => matches!(reason, EndReason::BackendReset | EndReason::BackendSilent),
            }
    }

    /// Returns whether the client has sent data, and then has given up or timed out without a response.
    #[inline]
    pub fn is_ignored(self) -> bool {
        use EndReason::{ClientClosed, ClientReset, Limit};
        !self.has_response
            && self.has_request
            && self.lasted_us >= PROMPT_US
            && matches!(self.reason, ClientClosed | ClientReset | Limit)
    }

    #[inline]
    pub fn is_requested(self, clients: &Clients) -> bool {
        clients.log && !(clients.log_skips_empty && self.is_probe())
    }

    #[inline]
    pub fn is_logged(self, clients: &Clients) -> bool {
        self.is_requested(clients)
            || self.was_waiting
            || self.is_dropped()
            || (self.reason.is_fault() || self.has_tls_failure) && !self.is_probe()
    }
}

impl ConnectionLog {
    pub fn new() -> ConnectionLog {
        let entries = Vec::with_capacity(CAPACITY);
        ConnectionLog { entries, dropped: 0, stats: None, pauses: Pauses::default() }
    }

    pub fn push(&mut self, record: ConnectionRecord) {
        if self.entries.len() < CAPACITY {
            self.entries.push(record);
        } else {
            self.dropped += 1;
        }
    }

    #[cold]
    pub fn refuse(&mut self, flow: &Flow, service: u16, rejection: Rejection) {
        self.push(ConnectionRecord::new(Stage::Refused(rejection), *flow, service));
    }

    #[inline]
    pub fn backend(&self, pool: usize, backend: u16) -> Option<&BackendStats> {
        self.stats.as_ref()?.get(pool, backend)
    }
}
