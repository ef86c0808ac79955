//! Queries about [forwarded connections](crate::forwarded), including the lookups of the packet path.

use super::ForwardedRef;
use crate::addr::{Addr, Endpoint, Flow};
use crate::forwarded::{ForwardReport, Forwarded, NewlyBound, Origin, max_segment, origin};
use crate::hash::flow_hash;
use crate::settings::Keepalive;
use crate::shard::{BackendUpdate, Shard};
use crate::time::Instant;
use crate::wire::plain::Plain;
use crate::wire::segment::Segment;

const DEFAULT_KEEPALIVE: Keepalive =
    Keepalive { idle_us: 300_000_000, interval_us: 60_000_000, probes: 5 };

const _: () =
    assert!(size_of::<Option<Forwarded>>() <= 100 && crate::connections::NONE == u32::MAX);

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
    /// The client that a downstream proxy has named.
    pub behind: Option<Endpoint>,
    pub is_late_bound: bool,
    pub half_open: bool,
    /// Whether the connection is closed and is kept only to forward late packets.
    pub closed: bool,
    /// The traffic totals as of the last report.
    pub reported: ForwardReport,
    /// Time since the SYN, in microseconds.
    pub age_us: u64,
}

/// A shard's forwarded connections.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedView<'a> {
    pub(super) shard: &'a Shard,
}

impl<'a> ForwardedView<'a> {
    #[inline(always)]
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.shard.forwarding.flows().is_empty()
    }

    #[must_use]
    pub fn count(self) -> usize {
        self.shard.forwarding.count()
    }

    /// Returns how many of the entries are late-bound, including closed ones.
    #[must_use]
    pub fn late_bound_count(self) -> u32 {
        self.shard.forwarding.late_bound_count()
    }

    /// Returns the connections that the last step with segments has bound. They may have ended since.
    #[inline]
    #[must_use]
    pub fn newly_bound(self) -> &'a [NewlyBound] {
        &self.shard.forwarding.newly_bound
    }

    /// Returns the number of table entries that have ever been used, and the table's capacity.
    #[must_use]
    pub fn entries(self) -> (usize, usize) {
        (self.shard.forwarding.all().len(), self.shard.forwarding.capacity())
    }

    #[inline(always)]
    #[must_use]
    pub fn get(self, id: u32) -> Option<&'a Forwarded> {
        self.shard.forwarding.get(id)
    }

    #[inline(always)]
    #[must_use]
    pub fn connection(self, id: u32) -> Option<ForwardedRef<'a>> {
        Some(ForwardedRef { shard: self.shard, id, connection: self.get(id)? })
    }

    /// Returns the forwarded connections in ID order, starting at `from`.
    pub fn list(self, from: u32) -> impl Iterator<Item = ForwardedInfo> {
        let entries = self.shard.forwarding.all().get(from as usize..).unwrap_or_default();
        (from..).zip(entries).filter_map(|(id, connection)| {
            let connection = connection.as_ref()?;
            let account = self.shard.forwarding.account(id);
            let service = self.shard.config.services.get(usize::from(connection.service));
            Some(ForwardedInfo {
                id,
                client: connection.client,
                backend: connection.backend,
                service_name: service.map(|service| service.name.clone()).unwrap_or_default(),
                backend_indices: (connection.pool, connection.index),
                behind: self.shard.forwarding.client_behind(connection),
                is_late_bound: connection.is_late_bound(),
                half_open: connection.half_open,
                closed: connection.closed,
                reported: account.sum,
                age_us: self.shard.now.as_micros().saturating_sub(account.opened_us),
            })
        })
    }

    #[must_use]
    pub fn find(self, segment: &Segment<'_>) -> Option<Origin> {
        self.shard.forwarding.find(segment.hash, &segment.flow)
    }

    /// Looks up the forwarded connection of a flow whose `local` endpoint is an address of this node.
    #[must_use]
    pub fn find_flow(self, flow: &Flow) -> Option<Origin> {
        self.shard.forwarding.find(flow_hash(flow), flow)
    }

    /// Prefetches the flow table bucket for a segment, and returns its key.
    #[inline(always)]
    #[must_use]
    pub fn seek(self, segment: &Plain<'_>, prefetch: impl Fn(*const u8)) -> u32 {
        self.shard.forwarding.flows().prefetch_bucket(segment, prefetch)
    }

    /// Prefetches the connection most likely to match a key from [`seek`](Self::seek). Different flows can have the same
    /// key, so the caller must compare the connection's flow with the segment.
    #[inline(always)]
    pub fn likely(self, key: u32, prefetch: impl Fn(*const u8)) -> Option<Origin> {
        let origin = origin(self.shard.forwarding.flows().likely_id(key)?);
        let first =
            std::ptr::from_ref(self.shard.forwarding.all().get(origin.id as usize)?).cast::<u8>();
        prefetch(first);
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() / 2));
        prefetch(first.wrapping_add(size_of::<Option<Forwarded>>() - 1));
        Some(origin)
    }

    /// Returns the flow on which to forward an ICMP error to the sender of the segment that caused it.
    #[must_use]
    pub fn return_flow(self, flow: &Flow) -> Option<&'a Flow> {
        let Origin { id, from_backend } = self.find_flow(flow)?;
        let connection = self.get(id)?;
        Some(if from_backend { &connection.client } else { &connection.backend })
    }

    /// Returns the sum of all traffic reports for a connection.
    #[must_use]
    pub fn total(self, id: u32) -> ForwardReport {
        self.shard.forwarding.account(id).sum
    }

    /// Returns when a connection was last reported to carry data. After a restore, this starts at the snapshot's time.
    #[must_use]
    pub fn active_at(self, id: u32) -> Instant {
        self.shard.forwarding.account(id).active_at
    }

    /// Returns a forwarded connection's idle timeout in microseconds, if any, and its keepalive settings.
    #[must_use]
    pub(super) fn timeouts(self, id: u32) -> (Option<u64>, Keepalive) {
        let service = self.get(id).map(|connection| usize::from(connection.service));
        let service = service.and_then(|service| self.shard.config.services.get(service));
        let keepalive = service.and_then(|service| service.keepalive);
        (
            service.and_then(|service| service.idle_timeout_us),
            keepalive.unwrap_or(DEFAULT_KEEPALIVE),
        )
    }

    /// Returns how many closed connections may linger without exhausting table entries or ports.
    #[must_use]
    pub fn max_lingering(self) -> usize {
        let ports = usize::from(u16::MAX / self.shard.config.shards);
        (self.shard.forwarding.capacity() - self.count()).min(ports / 8)
    }

    /// Returns whether `command` terminates this forwarded connection.
    #[must_use]
    pub fn is_ended_by(self, id: u32, command: &BackendUpdate) -> bool {
        self.get(id).is_some_and(|entry| entry.is_ended_by(command, &self.shard.pools))
    }

    /// Returns the maximum segment size that can be forwarded to or from `addr`.
    #[must_use]
    pub fn max_segment(self, addr: &Addr) -> u16 {
        max_segment(&self.shard.config, *addr)
    }

    /// Returns whether a retry has removed this connection so that its next SYN can join a queue.
    #[must_use]
    pub fn is_queued(self, removed: &Forwarded) -> bool {
        self.shard.forwarding.queued.position(&removed.client, removed.first_byte).is_some()
    }

    /// Returns whether a connection's backend has been replaced as the single writer. Only a closed one outlasts that.
    #[must_use]
    pub fn outlasts_its_writer(self, connection: &Forwarded) -> bool {
        let writer = || self.shard.pools.get(usize::from(connection.pool))?.writer;
        !connection.may_be_open()
            && writer().is_some_and(|writer| writer != connection.backend.remote)
    }
}
