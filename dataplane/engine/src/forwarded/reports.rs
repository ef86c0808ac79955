//! What forwarded connections contribute to the connection log and to the statistics of their backends.

use super::{Account, ForwardChange, ForwardContext, Forwarded, REMOVED};
use crate::addr::Flow;
use crate::connection_log::{ConnectionRecord, Ending, Stage};
use crate::service::relay::EndReason;
use crate::settings::Clients;
use crate::time::Instant;

impl ForwardContext<'_> {
    /// Returns the logging rules of a connection's service, unless a reload has removed it without a trace.
    #[inline]
    fn clients_of(&self, connection: &Forwarded) -> Option<&Clients> {
        Some(&self.base.config.services.get(usize::from(connection.service))?.clients)
    }

    /// Logs a client that is refused at its SYN, because its pool cannot take it.
    #[cold]
    pub(super) fn log_unserved(&mut self, client: &Flow, service: u16, reason: EndReason) {
        let is_requested = self.base.config.services[usize::from(service)].clients.log;
        let record = ConnectionRecord::new(Stage::Ended, *client, service);
        self.base.log.push(ConnectionRecord { reason, is_requested, ..record });
    }

    /// Logs a connection that has just been established, if its service requests that.
    #[inline]
    pub(super) fn log_start(&mut self, id: u32) {
        let Some(connection) = self.table.get(id) else { return };
        if self.clients_of(connection).is_some_and(|clients| clients.log_starts) {
            let record = self.describe(id, connection, Stage::Opened);
            self.base.log.push(ConnectionRecord { is_requested: true, ..record });
        }
    }

    /// Reports the end of a connection, unless its client abandoned the handshake.
    pub(super) fn log_end(&mut self, id: u32, old: &Forwarded, change: ForwardChange) {
        let Account { sum, opened_us, .. } = *self.table.account_mut(id);
        let reason = match change {
            ForwardChange::Ended | ForwardChange::Closed if old.half_open => return,
            ForwardChange::Ended | ForwardChange::Closed => sum.reason,
            ForwardChange::PortInUse => EndReason::NoPort,
            _ => EndReason::NoBackend,
        };
        let ending = Ending {
            reason,
            has_request: sum.bytes_in > 0,
            has_response: sum.bytes_out > 0,
            lasted_us: self.base.now.as_micros().saturating_sub(opened_us),
            has_tls_failure: false,
            was_waiting: false,
        };
        // No other limit ends a forwarded connection.
        let is_idle = reason == EndReason::Limit;

        if !old.half_open
            && let Some(stats) = self.base.log.backend(old.pool.into(), old.index)
        {
            stats.record_end(ending, is_idle);
        }

        if let Some(clients) = self.clients_of(old).filter(|clients| ending.is_logged(clients)) {
            let is_requested = ending.is_requested(clients);
            let record = self.describe(id, old, Stage::Ended);
            self.base.log.push(ConnectionRecord { reason, is_idle, is_requested, ..record });
        }
    }

    #[inline(never)]
    fn describe(&self, id: u32, connection: &Forwarded, stage: Stage) -> ConnectionRecord {
        let Account { opened_us, waited_ms, sum, active_at, setup } = self.table.account(id);
        let ended_at = if connection.closed { active_at } else { self.base.now };
        let service = self.base.files.current_version(connection.service);
        let mut record = ConnectionRecord {
            behind: self.table.client_behind(connection),
            backend: Some((connection.pool, connection.index)).filter(|(_, at)| *at != REMOVED),
            backend_flow: Some(connection.backend),
            bytes_in: sum.bytes_in,
            bytes_out: sum.bytes_out,
            lasted_us: self.base.log.pauses.real_us(Instant::from_micros(opened_us), ended_at),
            waited_ms,
            ..ConnectionRecord::new(stage, connection.client, service)
        };
        setup.describe(&mut record);

        // A direct backend's SYN-ACK bypasses the node.
        record.connect_ms = record.connect_ms.filter(|_| !connection.direct);
        record
    }
}
