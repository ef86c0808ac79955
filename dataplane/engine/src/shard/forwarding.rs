//! Forwarded connections, used by pools with `forward`. The TCP connection runs end to end between the client and the
//! backend, and Holdfast only translates addresses and ports.
//!
//! The shard stores only the chosen backend and source port. They are chosen in the step that processes the client's
//! SYN, which then waits in the gate like any other packet. The primary forwards all other packets without logging them
//! or running a step (see `replica/forwarder.rs` in the worker).
//!
//! Only the primary sees those packets. It logs the events that the shard needs as [`ForwardChange`]s.
//!
//! In the following cases a client of such a pool is relayed instead:
//!
//! | case | reason |
//! |---|---|
//! | the client returned a valid SYN cookie, or `backlog` handshakes are pending | floods must not reach backends |
//! | all backends are full, or other clients are queued | only a relayed client can be queued |
//! | the pool has a backend of the other IP version | forwarding cannot change the IP version |
//! | the service has routes, or the client is a downstream proxy | the initial bytes must be read |
//!
//! The backends of a pool with `direct` have the VIP on a loopback interface and respond directly to clients.
//!
//! To make space for a PROXY header, the SYN's sequence number is decreased by the length of the header. All later
//! sequence numbers of the client are unchanged.

mod account;
mod lookup;
mod syn;

use std::sync::Arc;

pub use account::ForwardedInfo;

use super::{Refusal, ServerOrder, Shard};
use crate::addr::{Addr, Endpoint, Flow};
use crate::egress::Egress;
use crate::forwarded::Forwarded;
use crate::group::Priority;
use crate::pool::{Choice, Pool};
use crate::relay::{MAX_TRIES, port_stride};
use crate::service::relay::Why;
use crate::settings::{Keepalive, ProxyHeader, Settings};
use crate::tcp::validate::is_initial_syn;
use crate::time::Instant;
use crate::wire::segment::Segment;

const DEFAULT_KEEPALIVE: Keepalive =
    Keepalive { idle_us: 300_000_000, interval_us: 60_000_000, probes: 5 };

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
}

impl ForwardChange {
    /// Returns whether the client's SYN must be resent, to another backend or from another port.
    #[must_use]
    pub fn is_retry(self) -> bool {
        matches!(self, Self::Refused | Self::PortInUse | Self::NextRound)
    }

    #[must_use]
    pub fn from_number(number: u8) -> Option<ForwardChange> {
        use ForwardChange::*;
        let all =
            [Ended, Unanswered, Refused, PortInUse, HeaderTaken, Established, Closed, NextRound];
        all.get(usize::from(number)).copied()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotForwarded {
    Limit,
    /// No backend or source port is available.
    NoBackend,
    /// The connection must be relayed instead.
    Relayed,
}

impl Shard {
    /// Returns a forwarded connection's idle timeout in microseconds, if any, and its keepalive settings.
    #[must_use]
    pub fn forwarded_patience(&self, id: u32) -> (Option<u64>, Keepalive) {
        let service = self.forwarded(id).map(|connection| usize::from(connection.service));
        let service = service.and_then(|service| self.config.services.get(service));
        let keepalive = service.and_then(|service| service.keepalive);
        (
            service.and_then(|service| service.idle_timeout_us),
            keepalive.unwrap_or(DEFAULT_KEEPALIVE),
        )
    }

    /// Returns how many closed connections may linger without exhausting table entries or ports.
    #[must_use]
    pub fn most_closed(&self) -> usize {
        let ports = usize::from(u16::MAX / self.config.shards);
        (self.forwarding.capacity() - self.forwarded_count()).min(ports / 8)
    }

    /// Returns the connect timeout in microseconds, and whether there is another backend to try.
    #[must_use]
    pub fn prospects(&self, id: u32) -> Option<(u64, bool)> {
        let connection = self.forwarded(id)?;
        let config = self.config.pools.get(usize::from(connection.pool))?;
        let next = self.next_backend(connection);
        Some((config.connect_timeout_us, next.is_some()))
    }

    fn next_backend(&self, connection: &Forwarded) -> Option<u16> {
        let pool = self.pools.get(usize::from(connection.pool)).filter(|it| it.writer.is_none())?;
        match pool.next_after(connection.first, connection.tries) {
            Choice::Backend(backend) if connection.tries < MAX_TRIES => Some(backend),
            _ => None,
        }
    }

    /// Selects a backend from `pool` for a new client, and forwards the client's SYN to it.
    pub(super) fn forward<E: Egress>(
        &mut self,
        syn: &Segment<'_>,
        service: u16,
        pool: u16,
        egress: &mut E,
        budget: &mut u32,
    ) -> Result<(), NotForwarded> {
        // If the packet budget is exhausted, drop the SYN. The client will retransmit it.
        if *budget > 0 {
            let client = syn.flow.remote.addr;
            let refusal = self.refusal_to_forward(service, client);
            self.admit_client(service, client, refusal).map_err(|_| NotForwarded::Limit)?;
            let opened = self.open_forwarded(syn, service, pool);
            let connection =
                opened.inspect_err(|_| self.group.release_client(&self.config, service, client))?;
            *budget -= 1;
            self.send_syn(syn, &connection, egress);
        }
        Ok(())
    }

    /// Handles a segment that the forwarder passed to the step. Forwards a client's SYN again and drops anything else.
    pub(super) fn forward_again<E: Egress>(
        &mut self,
        segment: &Segment<'_>,
        connection: &Forwarded,
        egress: &mut E,
        budget: &mut u32,
    ) {
        let is_syn = is_initial_syn(segment) && segment.flow == connection.client;
        // Any other SYN would open a connection on the backend that does not match this entry.
        let is_pending = connection.half_open && segment.seq + 1 == connection.first_byte;
        if is_syn && is_pending && *budget > 0 {
            *budget -= 1;
            self.send_syn(segment, connection, egress);
        } else {
            self.shared.counters.strays_dropped += 1;
        }
    }

    fn open_forwarded(
        &mut self,
        syn: &Segment<'_>,
        service: u16,
        pool: u16,
    ) -> Result<Forwarded, NotForwarded> {
        let (config, client) = (Arc::clone(&self.config), syn.flow);
        let (pool_index, client_addr) = (usize::from(pool), client.remote.addr);
        let backlog_full = self.usage.services()[usize::from(service)].half_open
            >= config.services[usize::from(service)].backlog;
        let needs_relay = backlog_full
            || self.relays.has_queue(pool_index)
            || !self.has_ip_version_of(pool_index, &client_addr);
        if needs_relay && config.pools[pool_index].can_relay() {
            return Err(NotForwarded::Relayed);
        }
        let now = self.now;
        let choice = self.relays().select_backend(pool_index, Priority::InTurn, |backends| {
            backends.choose(&config.pools[pool_index], &config.isn_key, client_addr, now)
        });
        let backend_index = match choice {
            Choice::Backend(backend_index) => backend_index,
            Choice::Full if !config.pools[pool_index].can_relay() => {
                // The client cannot be queued, so count it like a relayed client of a pool without a queue.
                self.pools[pool_index].counts.queued += 1;
                self.pools[pool_index].counts.queue_timeouts += 1;
                return Err(NotForwarded::Limit);
            }
            Choice::Full => return Err(NotForwarded::Relayed),
            Choice::Unavailable => {
                self.pools[pool_index].counts.no_backend += 1;
                return Err(NotForwarded::NoBackend);
            }
        };
        self.pools[pool_index].counts.opened += 1;
        let Some(backend) = self.flow_to_backend(&config, &client, pool_index, backend_index)
        else {
            self.pools[pool_index].counts.no_port += 1;
            return Err(NotForwarded::NoBackend);
        };
        let connection = Forwarded {
            client,
            server: backend,
            service,
            pool,
            index: backend_index,
            first: backend_index,
            tries: 1,
            half_open: true,
            closed: false,
            direct: config.pools[pool_index].is_direct(),
            header: config.pools[pool_index].proxy_header,
            first_byte: syn.seq + 1,
        };
        let id = self.forwarding.insert(connection, self.now).ok_or(NotForwarded::Limit)?;
        self.usage.add_connection(&config, service, client_addr, true);
        self.record_backend(id, &connection);
        Ok(connection)
    }

    /// Returns whether all backends of a pool whose addresses are known use the client's IP version.
    fn has_ip_version_of(&self, pool: usize, client: &Addr) -> bool {
        let mut known = self.pools[pool].backends().filter_map(|backend| backend.addr);
        known.all(|backend| backend.is_same_version(client))
    }

    /// Returns an unused flow to a backend for the given client.
    fn flow_to_backend(
        &mut self,
        config: &Settings,
        client: &Flow,
        pool: usize,
        index: u16,
    ) -> Option<Flow> {
        let flow = if config.pools[pool].is_direct() {
            let backend = self.pools[pool].endpoint(&config.pools[pool], index.into())?;
            Flow { local: client.remote, remote: Endpoint::new(backend.addr, client.local.port) }
        } else {
            self.relays().free_flow(client.local, pool, index)?.0
        };
        Some(flow).filter(|flow| flow.remote.addr.is_same_version(&client.remote.addr))
    }

    /// Adds a connection to its backend's counters, and folds the choice of backend and port into the digest.
    fn record_backend(&mut self, id: u32, connection: &Forwarded) {
        if let Some(counts) = self.pools[usize::from(connection.pool)].backend(connection.index) {
            counts.opened += 1;
            counts.connections += 1;
        }
        let Endpoint { addr, port } = connection.server.remote;
        let [.., a, b, c, d] = addr.octets();
        let ports = u32::from(connection.server.local.port) << 16 | u32::from(port);
        let addr = u32::from_be_bytes([a, b, c, d]);
        let packed = u64::from(addr) << 32 | u64::from(ports);
        self.shared.digest.fold_all(&[id.into(), packed]);
    }

    /// Applies events observed by the primary. Replicated like a step, but sends no packets.
    pub fn take_forward_changes(
        &mut self,
        now: Instant,
        changes: impl Iterator<Item = (u32, ForwardChange)>,
    ) {
        self.now = self.now.max(now);
        for (id, change) in changes {
            self.shared.digest.fold(u64::from(id) << 8 | change as u64);
            match change {
                ForwardChange::HeaderTaken => {
                    self.mark_established(id);
                    if let Some(connection) = self.forwarding.get_mut(id) {
                        connection.header = ProxyHeader::None;
                    }
                }
                ForwardChange::Established => self.mark_established(id),
                ForwardChange::Closed => self.close_forwarded(id, change),
                ForwardChange::Ended => self.remove_forwarded(id, change),
                ForwardChange::Unanswered => self.fail_forwarded(id, change),
                ForwardChange::Refused | ForwardChange::PortInUse | ForwardChange::NextRound => {
                    if self.move_forwarded(id, change).is_none() {
                        self.fail_forwarded(id, change);
                    }
                }
            }
        }
    }

    /// Removes a connection for which no backend or source port was found.
    fn fail_forwarded(&mut self, id: u32, change: ForwardChange) {
        let pool =
            self.forwarded(id).filter(|entry| !entry.closed).map(|entry| usize::from(entry.pool));
        if let Some(Pool { counts, .. }) = pool.and_then(|pool| self.pools.get_mut(pool)) {
            let is_port = change == ForwardChange::PortInUse;
            *if is_port { &mut counts.no_port } else { &mut counts.no_backend } += 1;
        }
        self.remove_forwarded(id, change);
    }

    fn mark_established(&mut self, id: u32) {
        let Some(connection) = self.forwarding.get_mut(id).filter(|entry| entry.half_open) else {
            return;
        };
        connection.half_open = false;
        let Forwarded { service, pool, index, .. } = *connection;
        self.usage.establish_forwarded(service);
        let account = self.forwarding.account_mut(id);
        let waited_ms = self.now.as_micros().saturating_sub(account.opened_us) / 1000;
        account.waited_ms = u32::try_from(waited_ms).unwrap_or(u32::MAX);
        if let Some(pool) = self.pools.get_mut(usize::from(pool)) {
            pool.taken(index);
        }
    }

    /// Removes a connection from its backend's counters.
    fn leave_backend(&mut self, old: &Forwarded, change: ForwardChange) {
        use ForwardChange::{NextRound, Refused, Unanswered};
        let Some(pool) = self.pools.get_mut(usize::from(old.pool)) else { return };
        if let Some(counts) = pool.backend(old.index) {
            counts.connections -= 1;
        }
        if matches!(change, Refused | Unanswered | NextRound) {
            pool.refused(old.index, self.now);
        }
        self.relays().wake_first(old.pool.into());
    }

    /// Stops counting a connection against all limits, and records its end in the connection log.
    fn close_forwarded(&mut self, id: u32, change: ForwardChange) {
        let Some(connection) = self.forwarding.get_mut(id).filter(|entry| !entry.closed) else {
            return;
        };
        let old = *connection;
        (connection.closed, connection.half_open) = (true, false);
        self.leave_backend(&old, change);
        self.forwarding.account_mut(id).active_at = self.now;
        // The client of a direct connection may still be receiving data, so the end is logged only on removal.
        if !(old.direct && change == ForwardChange::Closed) {
            self.log_forwarded_end(id, &old, change);
        }
        let service = self.files.current_version(old.service);
        self.group.release_client(&self.config, service, old.client.remote.addr);
        self.usage.remove_connection(
            &self.config,
            old.service,
            old.client.remote.addr,
            old.half_open,
        );
    }

    fn remove_forwarded(&mut self, id: u32, change: ForwardChange) {
        match self.forwarded(id).copied() {
            Some(old) if old.closed && old.direct => {
                self.log_forwarded_end(id, &old, ForwardChange::Ended)
            }
            _ => self.close_forwarded(id, change),
        }
        self.forwarding.remove(id);
    }

    /// Moves a half-open connection to another backend or source port. Returns `None` if none is available.
    fn move_forwarded(&mut self, id: u32, change: ForwardChange) -> Option<()> {
        let old = *self.forwarded(id).filter(|entry| !entry.closed)?;
        let (config, pool_index) = (Arc::clone(&self.config), usize::from(old.pool));
        let (client, now) = (old.client.remote.addr, self.now);
        // If all backends are full, the connection can stay on its current one, where it is still counted.
        let or_current = |choice: Choice| {
            if choice == Choice::Full { Some(old.index) } else { choice.backend() }
        };
        let (backend_index, first, tries) = match change {
            ForwardChange::Refused => {
                self.next_backend(&old)?;
                let next = |backends: &mut Pool| backends.next_after(old.first, old.tries);
                let choice = self.relays().select_backend(pool_index, Priority::Immediate, next);
                (or_current(choice)?, old.first, old.tries + 1)
            }
            ForwardChange::NextRound => {
                let choice =
                    self.relays().select_backend(pool_index, Priority::Immediate, |backends| {
                        backends.choose(&config.pools[pool_index], &config.isn_key, client, now)
                    });
                let backend_index = or_current(choice)?;
                (backend_index, backend_index, 1)
            }
            _ => (old.index, old.first, old.tries),
        };
        let pool = self.pools.get_mut(pool_index)?;
        if change == ForwardChange::PortInUse {
            // Ports are allocated sequentially, so the following ports are probably in the same state.
            let ports = self.division.halves_of(self.index, config.shards).count;
            pool.backend(backend_index)?;
            pool.next_port(backend_index, ports, port_stride(ports));
        }
        let backend = self.flow_to_backend(&config, &old.client, pool_index, backend_index)?;
        let connection = Forwarded { server: backend, index: backend_index, first, tries, ..old };
        self.leave_backend(&old, change);
        self.forwarding.replace(id, connection);
        let counts = &mut self.pools[usize::from(old.pool)].counts;
        counts.opened += 1;
        counts.retried += 1;
        self.record_backend(id, &connection);
        Some(())
    }

    /// Returns whether `command` terminates this forwarded connection.
    #[must_use]
    pub fn is_forwarded_to(&self, id: u32, command: &ServerOrder) -> bool {
        let connection = self.forwarded(id);
        connection
            .filter(|entry| entry.may_be_open())
            .is_some_and(|entry| command.terminates(&self.pools, entry.pool.into(), entry.index))
    }

    /// Returns whether a connection's service or backend has reached half of its connection limit.
    #[must_use]
    pub fn is_forwarded_near_a_limit(&self, id: u32) -> bool {
        let Some(&Forwarded { service, pool, index, .. }) = self.forwarded(id) else {
            return false;
        };
        let limits = [
            self.group.service_usage(&self.view(), service),
            self.group.backend_usage(&self.pools, pool.into(), index),
        ];
        limits.into_iter().flatten().any(|(used, max)| used >= max / 2)
    }

    /// Removes the forwarded connections that match `ends`.
    pub(super) fn end_forwarded(&mut self, ends: impl Fn(&Shard, u32) -> bool) {
        for id in 0..self.forwarded_places().0 as u32 {
            if ends(self, id) {
                self.shared.digest.fold(u64::from(id) << 8 | ForwardChange::Ended as u64);
                if self.forwarded(id).is_some_and(|entry| !entry.closed) {
                    let sum = &mut self.forwarding.account_mut(id).sum;
                    sum.why = sum.why.or(Why::Ordered);
                }
                self.remove_forwarded(id, ForwardChange::Ended);
            }
        }
    }

    /// Returns the limit that a new forwarded connection would exceed, if any.
    pub(crate) fn refusal_to_forward(&self, service: u16, client: Addr) -> Option<Refusal> {
        self.usage
            .service_refusal(&self.config, &self.files, service)
            .or_else(|| self.usage.source_refusal(&self.config, client))
            .or_else(|| (!self.forwarding.has_capacity()).then_some(Refusal::Full))
    }
}

const _: () = assert!(size_of::<Option<Forwarded>>() <= 100 && super::NONE == u32::MAX);
