//! Forwarded connections, for pools with `forward`. Client and server run TCP with each other, and
//! Holdfast only translates addresses and ports.
//!
//! The shard stores only its decision: the server and the source port. A step decides on the
//! client's SYN, which then waits in the gate like any packet. The primary forwards all other
//! packets without log or step (the worker's `replica/forwarder.rs`).
//!
//! Only the primary sees these packets. It logs what the shard needs as [`ForwardChange`]s.
//!
//! Some clients of such a pool are relayed instead:
//!
//! | client | why |
//! |---|---|
//! | has proved a SYN cookie, or comes while `backlog` handshakes wait | a flood must not reach the servers |
//! | finds all servers full, or others waiting for one | it can wait here |
//! | of a pool with a server of the other IP version | packets keep their version |
//! | of a service with routes, or a proxy in front | its first bytes have to be read |
//!
//! Servers of a pool with `direct` have the VIP on a loopback and answer clients directly.
//!
//! To make room for a PROXY header, the SYN's sequence number is lowered by the header's length.
//! All later sequence numbers are the client's own.

mod account;
mod connection;
mod lookup;
mod syn;
mod table;

use std::sync::Arc;

use super::opening::{MAX_TRIES, port_stride};
use super::{Refusal, ServerOrder, Shard};
use crate::addr::{Addr, Endpoint, Flow};
use crate::config::{Config, Keepalive, ProxyHeader};
use crate::egress::Egress;
use crate::pool::{Choice, Pool};
use crate::service::relay::Why;
use crate::tcp::validate::is_initial_syn;
use crate::time::Instant;
use crate::wire::segment::Segment;
pub use account::ForwardedInfo;
pub use connection::{ForwardReport, Forwarded, Origin};
pub(super) use table::ForwardTable;

/// The keepalive for services that set none.
const DEFAULT_KEEPALIVE: Keepalive =
    Keepalive { idle_us: 300_000_000, interval_us: 60_000_000, probes: 5 };

/// An event on a forwarded connection, observed by the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ForwardChange {
    /// It is removed: it was closed a while ago, or its ends are gone.
    Ended = 0,
    /// Its server refused or timed out, and no other is left.
    Unanswered = 1,
    /// Its server refused or timed out; try the next one.
    Refused = 2,
    /// Its server still has an old connection on this port; try another port.
    PortInUse = 3,
    /// Its server has acknowledged the PROXY header.
    HeaderTaken = 4,
    /// The client has answered its server: the handshake is done.
    Established = 5,
    /// It was closed or reset, or it is direct and its client has sent a FIN. It counts against no limit.
    Closed = 6,
    /// All servers tried have refused. One may be restarting, so start over.
    NextRound = 7,
}

impl ForwardChange {
    /// Whether the client's SYN must be sent again, to another server or from another port.
    #[must_use]
    pub fn is_retry(self) -> bool {
        matches!(self, Self::Refused | Self::PortInUse | Self::NextRound)
    }

    /// Inverse of the cast to a number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<ForwardChange> {
        use ForwardChange::*;
        let all =
            [Ended, Unanswered, Refused, PortInUse, HeaderTaken, Established, Closed, NextRound];
        all.get(usize::from(number)).copied()
    }
}

/// Why a client's connection is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotForwarded {
    /// A limit is reached.
    Limit,
    /// No server takes it, or no port is left.
    NoBackend,
    /// It has to be relayed.
    Relayed,
}

impl Shard {
    /// The idle timeout in microseconds, if any, and the keepalive of a forwarded connection.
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

    /// How many closed connections may linger without using up entries and ports.
    #[must_use]
    pub fn most_closed(&self) -> usize {
        let ports = usize::from(u16::MAX / self.config.shards);
        (self.forwarding.capacity() - self.forwarded_count()).min(ports / 8)
    }

    /// The connect timeout in microseconds, and whether another server is left to try.
    #[must_use]
    pub fn prospects(&self, id: u32) -> Option<(u64, bool)> {
        let connection = self.forwarded(id)?;
        let config = self.config.pools.get(usize::from(connection.pool))?;
        let next = self.next_backend(connection);
        Some((config.connect_timeout_us, next.is_some()))
    }

    fn next_backend(&self, connection: &Forwarded) -> Option<u16> {
        let pool = self.pools.get(usize::from(connection.pool))?;
        match pool.next_after(connection.first, connection.tries) {
            Choice::Backend(backend) if connection.tries < MAX_TRIES => Some(backend),
            _ => None,
        }
    }

    /// Finds a server of `pool` for a new client, and sends its SYN there.
    pub(super) fn forward<E: Egress>(
        &mut self,
        syn: &Segment<'_>,
        service: u16,
        pool: u16,
        egress: &mut E,
        budget: &mut u32,
    ) -> Result<(), NotForwarded> {
        // Without budget the SYN is dropped, and the client retransmits it.
        if *budget > 0 {
            let connection = self.open_forwarded(syn, service, pool)?;
            *budget -= 1;
            self.send_syn(syn, &connection, egress);
        }
        Ok(())
    }

    /// Handles a segment that the forwarder passed to the step. Resends a client's SYN.
    pub(super) fn forward_again<E: Egress>(
        &mut self,
        segment: &Segment<'_>,
        connection: &Forwarded,
        egress: &mut E,
        budget: &mut u32,
    ) {
        let is_syn = is_initial_syn(segment) && segment.flow == connection.client;
        // Any other SYN would open a connection at the backend that this entry does not describe.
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
        if let Some(refusal) = self.refusal_to_forward(service, client_addr) {
            self.usage.count_refusal(service, refusal);
            return Err(NotForwarded::Limit);
        }
        let backlog_full = self.usage.services()[usize::from(service)].half_open
            >= config.services[usize::from(service)].backlog;
        let needs_relay = backlog_full
            || self.clients.first(pool_index).is_some()
            || !self.has_ip_version_of(pool_index, &client_addr);
        if needs_relay && config.pools[pool_index].can_relay() {
            return Err(NotForwarded::Relayed);
        }
        let choice = self.pools[pool_index].choose(
            &config.pools[pool_index],
            &config.isn_key,
            client_addr,
            self.now,
        );
        let backend_index = match choice {
            Choice::Backend(backend_index) => backend_index,
            Choice::Full if !config.pools[pool_index].can_relay() => {
                // It cannot wait, like a relayed client of a pool without a queue.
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
            direct: config.pools[pool_index].direct,
            header: config.pools[pool_index].proxy_header,
            first_byte: syn.seq + 1,
        };
        let id = self.forwarding.insert(connection, self.now).ok_or(NotForwarded::Limit)?;
        self.usage.add_connection(&config, service, client_addr, true);
        self.record_backend(id, &connection);
        Ok(connection)
    }

    /// Whether all servers of a pool have the client's IP version, as far as their addresses are
    /// known.
    fn has_ip_version_of(&self, pool: usize, client: &Addr) -> bool {
        let mut known = self.pools[pool].backends().filter_map(|backend| backend.addr);
        known.all(|backend| backend.is_same_version(client))
    }

    /// A free flow to a server for a client.
    fn flow_to_backend(
        &mut self,
        config: &Config,
        client: &Flow,
        pool: usize,
        index: u16,
    ) -> Option<Flow> {
        let flow = if config.pools[pool].direct {
            let backend = self.pools[pool].endpoint(&config.pools[pool], index.into())?;
            Flow { local: client.remote, remote: Endpoint::new(backend.addr, client.local.port) }
        } else {
            self.free_flow(config, client.local, pool, index)?.0
        };
        Some(flow).filter(|flow| flow.remote.addr.is_same_version(&client.remote.addr))
    }

    /// Counts a connection at its server, and folds the decision into the digest.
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

    /// Applies events that the primary observed. Replicated like a step, but sends nothing.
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

    /// Removes a connection that has found no backend or no port.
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

    /// Stops counting a connection at its server.
    fn leave_backend(&mut self, old: &Forwarded, change: ForwardChange) {
        use ForwardChange::{NextRound, Refused, Unanswered};
        let Some(pool) = self.pools.get_mut(usize::from(old.pool)) else { return };
        if let Some(counts) = pool.backend(old.index) {
            counts.connections -= 1;
        }
        if matches!(change, Refused | Unanswered | NextRound) {
            pool.refused(old.index, self.now);
        }
        self.wake_first(old.pool.into());
    }

    /// Frees a connection's share of all limits, and notes its end for the log of connections.
    fn close_forwarded(&mut self, id: u32, change: ForwardChange) {
        let Some(connection) = self.forwarding.get_mut(id).filter(|entry| !entry.closed) else {
            return;
        };
        let old = *connection;
        (connection.closed, connection.half_open) = (true, false);
        self.leave_backend(&old, change);
        self.forwarding.account_mut(id).active_at = self.now;
        // A direct connection can go on receiving, so its end is logged when it is removed.
        if !(old.direct && change == ForwardChange::Closed) {
            self.log_forwarded_end(id, &old, change);
        }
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

    /// Moves a half-open connection to another server or port. `None` if there is none.
    fn move_forwarded(&mut self, id: u32, change: ForwardChange) -> Option<()> {
        let old = *self.forwarded(id).filter(|entry| !entry.closed)?;
        let (config, pool_index) = (Arc::clone(&self.config), usize::from(old.pool));
        let (backend_index, first, tries) = match change {
            ForwardChange::Refused => (self.next_backend(&old)?, old.first, old.tries + 1),
            ForwardChange::NextRound => {
                let (pool, client) = (self.pools.get_mut(pool_index)?, old.client.remote.addr);
                let backend_index =
                    match pool.choose(&config.pools[pool_index], &config.isn_key, client, self.now)
                    {
                        Choice::Backend(backend_index) => backend_index,
                        // The client still has its place there.
                        Choice::Full => old.index,
                        Choice::Unavailable => return None,
                    };
                (backend_index, backend_index, 1)
            }
            _ => (old.index, old.first, old.tries),
        };
        let pool = self.pools.get_mut(pool_index)?;
        if change == ForwardChange::PortInUse {
            // Ports are used in turn, so the next ones are probably in the same state.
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

    /// Whether an order ends this connection.
    #[must_use]
    pub fn is_forwarded_to(&self, id: u32, command: &ServerOrder) -> bool {
        let connection = self.forwarded(id);
        let may_be_open = |entry: &&Forwarded| !entry.closed || entry.direct;
        connection
            .filter(may_be_open)
            .is_some_and(|entry| self.command_terminates(command, entry.pool.into(), entry.index))
    }

    /// Whether a connection's service or backend has reached half of its connection limit.
    #[must_use]
    pub fn is_forwarded_near_a_limit(&self, id: u32) -> bool {
        let Some(&Forwarded { service, pool, index, .. }) = self.forwarded(id) else {
            return false;
        };
        let service = self.config.services.iter().zip(self.usage.services()).nth(service.into());
        let service_is_near = service.is_some_and(|(config, usage)| {
            config.limits.max_connections.is_some_and(|max| usage.connections >= max / 2)
        });
        service_is_near
            || self.pools.get(usize::from(pool)).is_some_and(|pool| pool.is_half_full(index))
    }

    /// Ends the connections that an order ends.
    pub(super) fn end_forwarded(&mut self, command: &ServerOrder) {
        for id in 0..self.forwarded_places().0 as u32 {
            if self.is_forwarded_to(id, command) {
                self.shared.digest.fold(u64::from(id) << 8 | ForwardChange::Ended as u64);
                if self.forwarded(id).is_some_and(|entry| !entry.closed) {
                    let sum = &mut self.forwarding.account_mut(id).sum;
                    sum.why = sum.why.or(Why::Ordered);
                }
                self.remove_forwarded(id, ForwardChange::Ended);
            }
        }
    }

    /// The limit that a new forwarded connection would exceed, if any.
    pub(crate) fn refusal_to_forward(&self, service: u16, client: Addr) -> Option<Refusal> {
        self.usage
            .service_refusal(&self.config, &self.files, service)
            .or_else(|| self.usage.source_refusal(&self.config, client))
            .or_else(|| (!self.forwarding.has_capacity()).then_some(Refusal::Full))
    }
}

const _: () = assert!(size_of::<Option<Forwarded>>() <= 100 && super::NONE == u32::MAX);
