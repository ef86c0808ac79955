//! The choice of a backend and a source port for a forwarded client.

use super::{ForwardContext, Forwarded};
use crate::addr::{Addr, Endpoint, Flow};
use crate::buffer::NONE;
use crate::egress::Egress;
use crate::group::Priority;
use crate::pool::{Attempt, Decision, RetryRules, Situation, Trigger};
use crate::relay::Applicant;
use crate::service::relay::EndReason;
use crate::sticky::Holder;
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
            self.base.admit_client(service, &syn.flow, refusal).map_err(|_| NotForwarded::Limit)?;
            let opened = self.insert(syn, service, pool);
            let connection = opened.inspect_err(|_| {
                self.end_hold(self.table.next_id(), false);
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
        let is_pending = connection.half_open
            && !connection.is_late_bound()
            && segment.seq + 1 == connection.first_byte;
        if is_syn && is_pending && !connection.is_paused && *budget > 0 {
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
        let config = self.base.config;
        let client = syn.flow;
        let pool_index = usize::from(pool);
        let settings = &config.pools[pool_index];

        let is_backlog_full = self.base.usage.services()[usize::from(service)].half_open
            >= config.services[usize::from(service)].backlog;
        // The queued clients of a sticky pool may be waiting for another backend.
        let needs_relay = is_backlog_full
            || self.relays.has_queue(pool_index) && !settings.is_sticky()
            || !self.has_ip_version_of(pool_index, &client.remote.addr);
        if needs_relay && settings.can_relay() {
            return Err(NotForwarded::Relayed);
        }

        let (selected, attempt) = self.first_backend(pool_index, &client, service)?;
        self.pools[pool_index].counts.opened += 1;
        let Some((index, backend)) = self.flow_to_backend(&client, pool_index, selected) else {
            self.pools[pool_index].counts.no_port += 1;
            self.log_unserved(&client, service, EndReason::NoPort);
            return Err(NotForwarded::NoBackend);
        };

        let connection = Forwarded {
            client,
            backend,
            service,
            pool,
            index,
            attempt,
            is_paused: false,
            is_unproven: false,
            half_open: true,
            closed: false,
            direct: settings.is_direct(),
            header: settings.proxy_header,
            first_byte: syn.seq + 1,
            binding: NONE,
        };
        let id = self.table.insert(connection, self.base.now).ok_or(NotForwarded::Limit)?;
        self.table.account_mut(id).setup.begin_attempt(0, false);
        self.base.usage.add_connection(config, service, Some(client.remote.addr), true);
        self.record_backend(id, &connection);
        Ok(connection)
    }

    fn first_backend(
        &mut self,
        pool: usize,
        client: &Flow,
        service: u16,
    ) -> Result<(u16, Attempt), NotForwarded> {
        let settings = &self.base.config.pools[pool];
        let applicant = Applicant {
            connection: Holder::Forwarded(self.table.next_id()),
            pool,
            addr: client.remote.addr,
            last_backend: None,
            priority: if settings.is_sticky() { Priority::Immediate } else { Priority::InTurn },
            is_stateful: false,
        };
        let situation = Situation {
            trigger: Trigger::NeedsBackend,
            rules: RetryRules::of(settings),
            elapsed_us: 0,
            is_failing_over: false,
        };
        let decision = Attempt::default()
            .decide(situation, |selection| self.relays().select_for(&applicant, selection));

        let counts = &mut self.pools[pool].counts;
        match decision {
            Decision::Connect { backend, attempt, .. } => Ok((backend, attempt)),
            Decision::Queue if settings.can_relay() => Err(NotForwarded::Relayed),
            Decision::Queue => {
                // This is counted like a relayed client of a pool without a queue.
                counts.queued += 1;
                counts.queue_timeouts += 1;
                self.log_unserved(client, service, EndReason::QueueTimeout);
                Err(NotForwarded::Limit)
            }
            Decision::Pause { .. } | Decision::Fail => {
                counts.no_backend += 1;
                self.log_unserved(client, service, EndReason::NoBackend);
                Err(NotForwarded::NoBackend)
            }
        }
    }

    /// Returns whether all backends of a pool whose addresses are known use the client's IP version.
    fn has_ip_version_of(&self, pool: usize, client: &Addr) -> bool {
        let mut known = self.pools[pool].backends().filter_map(|backend| backend.addr);
        known.all(|backend| backend.is_same_version(client))
    }

    /// Returns the `selected` backend or a substitute, and an unused flow to it.
    pub(super) fn flow_to_backend(
        &mut self,
        client: &Flow,
        pool: usize,
        selected: u16,
    ) -> Option<(u16, Flow)> {
        let settings = &self.base.config.pools[pool];
        let (index, flow) = if settings.is_direct() {
            let backend = self.pools[pool].endpoint(settings, selected.into())?;
            let remote = Endpoint::new(backend.addr, client.local.port);
            (selected, Flow { local: client.remote, remote })
        } else {
            self.relays().open_or_substitute(pool, selected, |relays, backend| {
                Some(relays.free_flow(client, pool, backend)?.0)
            })?
        };
        flow.remote.addr.is_same_version(&client.remote.addr).then_some((index, flow))
    }

    /// Adds a connection to its backend's counters, and folds the choice of backend and port into the digest.
    pub(super) fn record_backend(&mut self, id: u32, connection: &Forwarded) {
        if let Some(counts) = self.pools[usize::from(connection.pool)].backend(connection.index) {
            counts.opened += 1;
            counts.connections += 1;
        }
        let Endpoint { addr, port } = connection.backend.remote;
        let [.., a, b, c, d] = addr.octets();
        let ports = u32::from(connection.backend.local.port) << 16 | u32::from(port);
        let addr = u32::from_be_bytes([a, b, c, d]);
        let packed = u64::from(addr) << 32 | u64::from(ports);
        self.base.shared.digest.fold_all(&[id.into(), packed]);
    }
}
