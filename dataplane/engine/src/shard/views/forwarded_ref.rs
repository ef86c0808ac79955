//! What the code that forwards a connection's packets needs to know about it.

use std::ops::Deref;

use arrayvec::ArrayVec;

use crate::forwarded::{Binding, ForwardChange, ForwardReport, Forwarded};
use crate::group::view;
use crate::pool::RetryRules;
use crate::settings::{CommitRule, Keepalive};
use crate::shard::Shard;
use crate::time::Instant;
use crate::wire::offsets::Offsets;
use crate::wire::proxy;

/// A forwarded connection, together with the settings and limits that apply to it.
#[derive(Clone, Copy)]
pub struct ForwardedRef<'a> {
    pub(super) shard: &'a Shard,
    pub(super) id: u32,
    pub(super) connection: &'a Forwarded,
}

impl<'a> ForwardedRef<'a> {
    #[inline(always)]
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    #[inline(always)]
    #[must_use]
    pub fn binding(&self) -> Option<&'a Binding> {
        self.shard.forwarding.binding(self.connection)
    }

    #[inline(always)]
    #[must_use]
    pub fn offsets(&self) -> Option<&'a Offsets> {
        Some(&self.binding()?.offsets)
    }

    /// Returns the unacknowledged PROXY header, or an empty vector if there is none.
    #[must_use]
    pub fn header(&self) -> ArrayVec<u8, { proxy::MAX_LEN }> {
        proxy::header(self.header, self.shard.forwarding.original(self.connection))
    }

    /// Returns whether a majority of the nodes suffices to confirm the connection's steps.
    #[must_use]
    pub fn commits_by_majority(&self) -> bool {
        let service = self.shard.config.services.get(usize::from(self.service));
        service.is_some_and(|service| service.commit == CommitRule::Majority)
    }

    /// Returns whether the connection's backend may receive new clients.
    #[must_use]
    pub fn has_available_backend(&self) -> bool {
        self.connection.has_available_backend(&self.shard.pools)
    }

    /// Returns whether the pool is sticky, so that a new connection would get the same backend.
    #[must_use]
    pub fn is_sticky(&self) -> bool {
        let pool = self.shard.config.pools.get(usize::from(self.connection.pool));
        pool.is_some_and(|pool| pool.is_sticky())
    }

    /// Returns whether the pool has a single writer, which another node may have replaced.
    #[inline]
    #[must_use]
    pub fn has_single_writer(&self) -> bool {
        let pool = self.shard.config.pools.get(usize::from(self.connection.pool));
        pool.is_some_and(|pool| pool.has_single_writer())
    }

    /// Returns whether [`ForwardChange::Reopened`] applies to this connection once it has been closed.
    #[must_use]
    pub fn can_reopen(&self) -> bool {
        self.connection.can_reopen(&self.shard.pools)
    }

    /// Returns the sum of all traffic reports.
    #[inline]
    #[must_use]
    pub fn reported(&self) -> ForwardReport {
        self.shard.forwarded().total(self.id)
    }

    /// Returns the shard time of the client's SYN.
    #[must_use]
    pub fn opened_at(&self) -> Instant {
        Instant::from_micros(self.shard.forwarding.account(self.id).opened_us)
    }

    /// Adds the backend's SYN-ACK, which has arrived at the shard time `now`, to its statistics.
    /// Returns whether the caller must report [`ForwardChange::AcceptedSlowly`].
    #[inline]
    #[must_use]
    pub fn record_syn_ack(&self, now: Instant) -> bool {
        let account = self.shard.forwarding.account(self.id);
        let time_us = account.setup.attempt_us(now.as_micros().saturating_sub(account.opened_us));
        if let Some(stats) = self.shard.log.backend(self.pool.into(), self.index) {
            stats.record_connect_time(time_us);
        }
        time_us >= 1000
    }

    #[must_use]
    pub fn idle_timeout_us(&self) -> Option<u64> {
        self.shard.forwarded().timeouts(self.id).0
    }

    #[must_use]
    pub fn keepalive(&self) -> Keepalive {
        self.shard.forwarded().timeouts(self.id).1
    }

    /// Returns how long a backend may take to respond to the SYN, or 0 if the pool no longer exists.
    #[must_use]
    pub fn connect_timeout_us(&self) -> u64 {
        self.rules().map_or(0, |rules| rules.connect_timeout_us)
    }

    /// Returns the change that reports that the current backend has failed.
    #[must_use]
    pub fn after_failure(&self) -> ForwardChange {
        let can_retry = self
            .rules()
            .is_some_and(|rules| !self.direct || self.has_next_backend(&self.shard.pools, rules));
        if can_retry { ForwardChange::Refused } else { ForwardChange::Unanswered }
    }

    /// Like [`after_failure`](Self::after_failure), if the backend has not responded by the shard time `now`.
    #[must_use]
    pub fn after_timeout(&self, now: Instant) -> ForwardChange {
        let elapsed_us = now.since_us(self.opened_at());
        if self.rules().is_some_and(|rules| self.attempt.repeats_after_timeout(rules, elapsed_us)) {
            return ForwardChange::NextRound;
        }
        self.after_failure()
    }

    /// If the connection is between two rounds of attempts, returns the time after which the caller
    /// must report [`ForwardChange::NextRound`]. Until then, the shard drops the client's SYN.
    #[inline]
    #[must_use]
    pub fn pause_us(&self) -> Option<u64> {
        self.is_paused.then(|| self.rules().unwrap_or_default().pause_us())
    }

    /// Returns whether a command has terminated the connection. The caller must stop forwarding its
    /// packets, reset its endpoints, and then report [`ForwardChange::Ended`].
    #[must_use]
    pub fn is_aborted(&self) -> bool {
        self.shard.forwarding.is_aborted(self.id)
    }

    /// Returns whether the connection's service or backend has reached half of its limit.
    #[must_use]
    pub fn is_near_a_limit(&self) -> bool {
        self.limits().any(|(used, max)| used >= max / 2)
    }

    /// Returns whether the connection's service or backend has no room for another client.
    #[must_use]
    pub fn is_at_a_limit(&self) -> bool {
        self.limits().any(|(used, max)| used >= max)
    }

    /// Returns the usage and the maximum of each connection limit.
    fn limits(&self) -> impl Iterator<Item = (u32, u32)> {
        let shard = self.shard;
        let limits = [
            shard.group.service_usage(&view!(shard, shard.relays.queues()), self.service),
            shard.group.backend_usage(&shard.pools, self.pool.into(), self.index),
        ];
        limits.into_iter().flatten()
    }

    fn rules(&self) -> Option<RetryRules> {
        self.retry_rules(&self.shard.config, &self.shard.files)
    }
}

impl Deref for ForwardedRef<'_> {
    type Target = Forwarded;

    #[inline(always)]
    fn deref(&self) -> &Forwarded {
        self.connection
    }
}

impl std::fmt::Debug for ForwardedRef<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ForwardedRef").field(&self.id).field(self.connection).finish()
    }
}
