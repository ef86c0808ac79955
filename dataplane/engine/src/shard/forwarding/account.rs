//! Byte counts and end reasons of forwarded connections.
//!
//! The primary periodically logs these statistics as [`ForwardReport`]s, so that they survive a takeover.

use super::super::Shard;
use crate::addr::Flow;
use crate::forwarded::{Account, ForwardReport, Forwarded};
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
    /// Applies traffic reports. Replicated like a step, but sends no packets.
    pub fn apply_forward_reports(
        &mut self,
        now: Instant,
        reports: impl Iterator<Item = (u32, ForwardReport)>,
    ) {
        self.now = self.now.max(now);
        for (id, report) in reports {
            let ForwardReport { bytes_in, bytes_out, acked, why: reason } = report;
            let acks = u64::from(acked[0].0) << 32 | u64::from(acked[1].0);
            self.shared.digest.fold_all(&[id.into(), bytes_in, bytes_out, acks, reason as u64]);
            let Some(&Forwarded { pool, index, .. }) = self.forwarded(id) else { continue };
            let Account { sum, active_at, .. } = self.forwarding.account_mut(id);
            if bytes_in > 0 || bytes_out > 0 {
                *active_at = self.now;
            }
            *sum = ForwardReport {
                bytes_in: sum.bytes_in.saturating_add(bytes_in),
                bytes_out: sum.bytes_out.saturating_add(bytes_out),
                acked,
                why: sum.why.or(reason),
            };
            let pool = self.pools.get_mut(usize::from(pool));
            if let Some(backend) = pool.and_then(|pool| pool.backend(index)) {
                backend.bytes_to = backend.bytes_to.saturating_add(bytes_in);
                backend.bytes_from = backend.bytes_from.saturating_add(bytes_out);
            }
        }
    }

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
