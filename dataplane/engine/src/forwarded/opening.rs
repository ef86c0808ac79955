//! The choice of a backend and a source port for a forwarded client.

use super::{ForwardChange, ForwardContext, Forwarded};
use crate::addr::{Addr, Endpoint, Flow};
use crate::egress::Egress;
use crate::group::Priority;
use crate::pool::{Choice, Pool};
use crate::relay::port_stride;
use crate::tcp::validate::is_initial_syn;
use crate::wire::segment::Segment;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotForwarded {
    Limit,
    /// No backend or source port is available.
    NoBackend,
    /// The connection must be relayed instead.
    Relayed,
}

impl ForwardContext<'_> {
    /// Selects a backend from `pool` for a new client, and forwards the client's SYN to it.
    pub fn forward<E: Egress>(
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
            let refusal = self.table.refusal(
                self.base.config,
                self.base.files,
                self.base.usage,
                service,
                client,
            );
            self.base.admit_client(service, client, refusal).map_err(|_| NotForwarded::Limit)?;
            let opened = self.insert(syn, service, pool);
            let connection = opened.inspect_err(|_| {
                self.base.group.release_client(self.base.config, service, Some(client))
            })?;
            *budget -= 1;
            self.send_syn(syn, &connection, egress);
        }
        Ok(())
    }

    /// Handles a segment that the forwarder passed to the step. Forwards a client's SYN again and drops anything else.
    pub fn forward_again<E: Egress>(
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
            self.base.shared.counters.strays_dropped += 1;
        }
    }

    fn insert(
        &mut self,
        syn: &Segment<'_>,
        service: u16,
        pool: u16,
    ) -> Result<Forwarded, NotForwarded> {
        let (config, client) = (self.base.config, syn.flow);
        let (pool_index, client_addr) = (usize::from(pool), client.remote.addr);
        let backlog_full = self.base.usage.services()[usize::from(service)].half_open
            >= config.services[usize::from(service)].backlog;
        let needs_relay = backlog_full
            || self.relays.has_queue(pool_index)
            || !self.has_ip_version_of(pool_index, &client_addr);
        if needs_relay && config.pools[pool_index].can_relay() {
            return Err(NotForwarded::Relayed);
        }
        let now = self.base.now;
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
        let Some(backend) = self.flow_to_backend(&client, pool_index, backend_index) else {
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
        let id = self.table.insert(connection, self.base.now).ok_or(NotForwarded::Limit)?;
        self.base.usage.add_connection(config, service, Some(client_addr), true);
        self.record_backend(id, &connection);
        Ok(connection)
    }

    /// Returns whether all backends of a pool whose addresses are known use the client's IP version.
    fn has_ip_version_of(&self, pool: usize, client: &Addr) -> bool {
        let mut known = self.pools[pool].backends().filter_map(|backend| backend.addr);
        known.all(|backend| backend.is_same_version(client))
    }

    /// Returns an unused flow to a backend for the given client.
    fn flow_to_backend(&mut self, client: &Flow, pool: usize, index: u16) -> Option<Flow> {
        let settings = &self.base.config.pools[pool];
        let flow = if settings.is_direct() {
            let backend = self.pools[pool].endpoint(settings, index.into())?;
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
        self.base.shared.digest.fold_all(&[id.into(), packed]);
    }

    /// Moves a half-open connection to another backend or source port. Returns `None` if none is available.
    pub(super) fn retry(&mut self, id: u32, change: ForwardChange) -> Option<()> {
        let old = *self.table.get(id).filter(|entry| !entry.closed)?;
        let (config, pool_index) = (self.base.config, usize::from(old.pool));
        let (client, now) = (old.client.remote.addr, self.base.now);
        let retries = config.pools.get(pool_index).and_then(|pool| pool.counted_retries());
        // If all backends are full, the connection can stay on its current one, where it is still counted.
        let or_current = |choice: Choice| {
            if choice == Choice::Full { Some(old.index) } else { choice.backend() }
        };
        let (backend_index, first, tries) = match change {
            ForwardChange::Refused => {
                old.next_backend(self.pools, retries)?;
                let next =
                    |backends: &mut Pool| backends.next_in_round(retries, old.first, old.tries);
                let choice = self.relays().select_backend(pool_index, Priority::Immediate, next);
                (or_current(choice)?, old.first, old.tries + 1)
            }
            ForwardChange::NextRound => {
                let choice =
                    self.relays().select_backend(pool_index, Priority::Immediate, |backends| {
                        backends.stay_with(Some(old.index)).unwrap_or_else(|| {
                            backends.choose(&config.pools[pool_index], &config.isn_key, client, now)
                        })
                    });
                let backend_index = or_current(choice)?;
                (backend_index, backend_index, retries.map_or(1, |_| old.tries.saturating_add(1)))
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
        let backend = self.flow_to_backend(&old.client, pool_index, backend_index)?;
        let connection = Forwarded { server: backend, index: backend_index, first, tries, ..old };
        self.leave_backend(&old, change);
        self.table.replace(id, connection);
        let counts = &mut self.pools[usize::from(old.pool)].counts;
        counts.opened += 1;
        counts.retried += 1;
        self.record_backend(id, &connection);
        Some(())
    }
}
