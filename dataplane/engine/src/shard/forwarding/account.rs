//! Byte counts and end reasons of forwarded connections.
//!
//! The primary periodically logs these statistics as [`ForwardReport`]s, so that they survive a takeover.

use super::super::Shard;
use crate::addr::Flow;
use crate::forwarded::ForwardReport;
use crate::time::Instant;

/// Details of a forwarded connection, for connection listings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedInfo {
    pub id: u32,
    pub client: Flow,
    pub backend: Flow,
    /// The name of the service, or an empty string if a reload removed the service.
    pub service_name: String,
    /// The indices of the pool and the backend.
    pub backend_indices: (u16, u16),
    pub half_open: bool,
    /// Whether the connection is closed and is kept only to forward late packets.
    pub closed: bool,
    /// The traffic totals as of the last report.
    pub reported: ForwardReport,
    /// Time since the SYN, in microseconds.
    pub age_us: u64,
}

impl Shard {
    /// Returns the sum of all traffic reports for a connection.
    #[must_use]
    pub fn forwarded_total(&self, id: u32) -> ForwardReport {
        self.forwarding.account(id).sum
    }

    /// Returns when a connection was last reported to carry data. After a restore, this starts at the snapshot's time.
    #[must_use]
    pub fn forwarded_active_at(&self, id: u32) -> Instant {
        self.forwarding.account(id).active_at
    }

    /// Returns the forwarded connections in ID order, starting at `from`.
    pub fn forwarded_connections(&self, from: u32) -> impl Iterator<Item = ForwardedInfo> {
        let entries = self.forwarding.all().get(from as usize..).unwrap_or_default();
        (from..).zip(entries).filter_map(|(id, connection)| {
            let connection = connection.as_ref()?;
            let account = self.forwarding.account(id);
            let service = self.config.services.get(usize::from(connection.service));
            Some(ForwardedInfo {
                id,
                client: connection.client,
                backend: connection.backend,
                service_name: service.map(|service| service.name.clone()).unwrap_or_default(),
                backend_indices: (connection.pool, connection.index),
                half_open: connection.half_open,
                closed: connection.closed,
                reported: account.sum,
                age_us: self.now.as_micros().saturating_sub(account.opened_us),
            })
        })
    }
}
