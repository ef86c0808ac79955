//! The logged events that establish and end a forwarded connection.

use super::{Account, ForwardContext, ForwardReport, Forwarded};
use crate::connection_log::milliseconds;
use crate::pool::Pool;
use crate::service::relay::EndReason;
use crate::settings::ProxyHeader;
use crate::sticky::Holder;

/// An event on a forwarded connection, observed by the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ForwardChange {
    /// The connection is removed, because it closed some time ago or its endpoints are gone.
    Ended = 0,
    /// The backend refused the connection or timed out, and there is no other backend to try.
    Unanswered = 1,
    /// The backend refused the connection or timed out. The next backend is tried.
    Refused = 2,
    /// The backend still has an old connection on this source port. Another port is tried.
    PortInUse = 3,
    /// The backend has acknowledged the PROXY header.
    HeaderTaken = 4,
    /// The client has acknowledged the backend's SYN-ACK, which completes the handshake.
    Established = 5,
    /// The connection was closed or reset, or a direct connection's client sent a FIN. Limits no longer apply to it.
    Closed = 6,
    /// All backends tried have refused the connection. One may be restarting, so a new round of attempts begins.
    NextRound = 7,
    /// Both endpoints have confirmed an [unproven](Forwarded::is_unproven) connection.
    Proven = 8,
    /// The backend of a closed direct connection has accepted a new one in its place.
    Reopened = 9,
    /// The backend's SYN-ACK has arrived after a millisecond or more, which the connection log shows.
    AcceptedSlowly = 10,
}

impl ForwardChange {
    /// Returns whether the client's SYN must be resent, to another backend or from another port.
    #[must_use]
    pub fn is_retry(self) -> bool {
        matches!(self, Self::Refused | Self::PortInUse | Self::NextRound)
    }

    /// Returns whether the change reports that both endpoints have the connection.
    #[must_use]
    pub fn is_confirmation(self) -> bool {
        matches!(self, Self::Established | Self::Proven | Self::Reopened)
    }

    #[must_use]
    pub fn from_number(number: u8) -> Option<ForwardChange> {
        use ForwardChange::*;
        let all = [
            Ended,
            Unanswered,
            Refused,
            PortInUse,
            HeaderTaken,
            Established,
            Closed,
            NextRound,
            Proven,
            Reopened,
            AcceptedSlowly,
        ];
        all.get(usize::from(number)).copied()
    }
}

impl Forwarded {
    pub(crate) fn has_available_backend(&self, pools: &[Pool]) -> bool {
        pools.get(usize::from(self.pool)).is_some_and(|pool| pool.is_available(self.index))
    }

    pub(crate) fn can_reopen(&self, pools: &[Pool]) -> bool {
        self.direct && self.has_available_backend(pools)
    }
}

impl ForwardContext<'_> {
    pub fn apply_reports(&mut self, reports: &[(u32, ForwardReport)]) {
        for &(id, report) in reports {
            let ForwardReport { bytes_in, bytes_out, acked, reason } = report;
            let acks = u64::from(acked[0].0) << 32 | u64::from(acked[1].0);
            self.base.shared.digest.fold_all(&[
                id.into(),
                bytes_in,
                bytes_out,
                acks,
                reason as u64,
            ]);
            let Some(&Forwarded { pool, index, .. }) = self.table.get(id) else { continue };
            let Account { sum, active_at, .. } = self.table.account_mut(id);
            if bytes_in > 0 || bytes_out > 0 {
                *active_at = self.base.now;
            }
            *sum = ForwardReport {
                bytes_in: sum.bytes_in.saturating_add(bytes_in),
                bytes_out: sum.bytes_out.saturating_add(bytes_out),
                acked,
                reason: sum.reason.or(reason),
            };

            // The end of a connection counts by itself.
            if bytes_out > 0
                && reason == EndReason::Unknown
                && let Some(stats) = self.base.log.backend(pool.into(), index)
            {
                stats.record_response();
            }
            let pool = self.pools.get_mut(usize::from(pool));
            if let Some(backend) = pool.and_then(|pool| pool.backend(index)) {
                backend.bytes_to = backend.bytes_to.saturating_add(bytes_in);
                backend.bytes_from = backend.bytes_from.saturating_add(bytes_out);
            }
        }
    }

    pub fn apply_changes(&mut self, changes: &[(u32, ForwardChange)]) {
        for &(id, change) in changes {
            self.apply(id, change);
        }
    }

    fn apply(&mut self, id: u32, change: ForwardChange) {
        self.base.shared.digest.fold(u64::from(id) << 8 | change as u64);
        match change {
            ForwardChange::HeaderTaken => {
                self.mark_established(id);
                if let Some(connection) = self.table.get_mut(id) {
                    connection.header = ProxyHeader::None;
                }
            }
            ForwardChange::Established => self.mark_established(id),
            ForwardChange::Proven => {
                if let Some(connection) = self.table.get_mut(id) {
                    connection.is_unproven = false;
                }
            }
            ForwardChange::AcceptedSlowly => {
                if self.table.get(id).is_some() {
                    let Account { setup, opened_us, .. } = self.table.account_mut(id);
                    let age_us = self.base.now.as_micros().saturating_sub(*opened_us);
                    setup.set_connect_time(setup.attempt_us(age_us));
                }
            }
            ForwardChange::Reopened => self.reopen(id),
            ForwardChange::Closed => self.close(id, change),
            ForwardChange::Ended => self.remove(id, change),
            ForwardChange::Unanswered => self.fail(id, change),
            ForwardChange::Refused | ForwardChange::PortInUse | ForwardChange::NextRound => {
                if let Err(reason) = self.retry(id, change) {
                    self.fail(id, reason);
                }
            }
        }
    }

    /// Removes a connection for which no backend or source port was found.
    fn fail(&mut self, id: u32, change: ForwardChange) {
        let pool =
            self.table.get(id).filter(|entry| !entry.closed).map(|entry| usize::from(entry.pool));
        if let Some(Pool { counts, .. }) = pool.and_then(|pool| self.pools.get_mut(pool)) {
            let is_port = change == ForwardChange::PortInUse;
            *if is_port { &mut counts.no_port } else { &mut counts.no_backend } += 1;
        }
        self.remove(id, change);
    }

    fn mark_established(&mut self, id: u32) {
        let Some(connection) = self.table.get_mut(id).filter(|entry| entry.half_open) else {
            return;
        };

        connection.half_open = false;
        connection.is_paused = false;
        let Forwarded { service, pool, index, attempt, .. } = *connection;
        let digest = &mut self.base.shared.digest;
        self.base.group.complete_detour(digest, Holder::Forwarded(id), attempt.first, index);

        self.base.usage.establish_forwarded(service);
        let account = self.table.account_mut(id);
        account.waited_ms =
            milliseconds(self.base.now.as_micros().saturating_sub(account.opened_us));
        account.setup.complete();
        if usize::from(pool) < self.pools.len() {
            self.relays().record_success(pool.into(), index);
        }
        self.log_start(id);
    }

    /// Reverses [`close`](Self::close) if the connection still qualifies.
    fn reopen(&mut self, id: u32) {
        let applies = |entry: &&Forwarded| entry.closed && entry.can_reopen(self.pools);
        let Some(&old) = self.table.get(id).filter(applies) else { return };
        if self.table.is_aborted(id) {
            return;
        }

        self.table.get_mut(id).into_iter().for_each(|connection| connection.closed = false);
        self.table.account_mut(id).sum.reason = EndReason::default();
        self.record_backend(id, &old);
        self.base.group.touch(old.pool.into());
        self.base.group.resume_hold(Holder::Forwarded(id), old.pool.into(), old.client.remote.addr);

        let source = Some(old.client.remote.addr);
        let service = self.base.files.current_version(old.service);
        self.base.group.readmit_client(self.base.config, service, source);
        self.base.usage.add_connection(self.base.config, old.service, source, false);
    }

    /// Removes a connection from its backend's counters.
    pub(super) fn leave_backend(&mut self, old: &Forwarded, change: ForwardChange) {
        use ForwardChange::{NextRound, Refused, Unanswered};
        let Some(pool) = self.pools.get_mut(usize::from(old.pool)) else { return };
        if let Some(counts) = pool.backend(old.index) {
            counts.connections -= 1;
        }
        // The failure that led to a pause has already been counted.
        if matches!(change, Refused | Unanswered | NextRound) && !old.is_paused {
            self.relays().record_failure(old.pool.into(), old.index);
        }
        self.relays().wake_first(old.pool.into());
    }

    /// Releases the connection's sticky entry, if it has one.
    #[inline]
    pub(super) fn end_hold(&mut self, id: u32, is_established: bool) {
        let base = &mut self.base;
        base.group.end_hold(base.shared, Holder::Forwarded(id), is_established, base.now);
    }

    /// Stops counting a connection against all limits, and records its end in the connection log.
    fn close(&mut self, id: u32, change: ForwardChange) {
        let Some(connection) = self.table.get_mut(id).filter(|entry| !entry.closed) else {
            return;
        };
        let old = *connection;
        connection.closed = true;
        connection.half_open = false;
        connection.is_paused = false;
        self.leave_backend(&old, change);
        self.end_hold(id, !old.half_open);
        self.table.account_mut(id).active_at = self.base.now;

        if change != ForwardChange::Closed || !self.logs_end_on_removal(id) {
            self.log_end(id, &old, change);
        }

        let service = self.base.files.current_version(old.service);
        let source = Some(self.table.original(&old).remote.addr);
        self.base.group.release_client(self.base.config, service, source);
        self.base.usage.remove_connection(self.base.config, old.service, source, old.half_open);
    }

    pub(super) fn remove(&mut self, id: u32, change: ForwardChange) {
        match self.table.get(id).copied() {
            Some(old) if self.logs_end_on_removal(id) => {
                self.log_end(id, &old, ForwardChange::Ended)
            }
            _ => self.close(id, change),
        }
        self.table.remove(id);
    }

    /// Returns whether a closed connection has not been logged yet, because its last report may
    /// still arrive. The client of a direct connection may even be receiving data.
    fn logs_end_on_removal(&self, id: u32) -> bool {
        self.table.get(id).is_some_and(|entry| entry.closed && entry.direct)
            || self.table.is_aborted(id)
    }

    /// [Aborts](Self::abort) the connections that a backend command `ends`.
    pub fn end_matching(&mut self, ends: impl Fn(&Forwarded, &[Pool]) -> bool) {
        for id in 0..self.table.all().len() as u32 {
            if self.table.get(id).is_some_and(|entry| ends(entry, self.pools)) {
                self.abort(id, EndReason::BackendDisabled);
            }
        }
    }

    /// Terminates a connection. It remains in the table until the primary has reset its endpoints,
    /// so that a takeover loses no RST.
    pub fn abort(&mut self, id: u32, reason: EndReason) {
        self.table.account_mut(id).sum.reason = reason;
        self.apply(id, ForwardChange::Closed);
    }
}
