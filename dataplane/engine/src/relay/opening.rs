//! Selects a backend for a relay's client and opens the backend leg.
//!
//! The PROXY header or TLS server name is read first. If nothing arrives within [`FIRST_BYTES_TIMEOUT_US`], a client
//! gets the default pool and a downstream proxy is reset. While all backends are full, clients wait in the pool's
//! queue. `pool/retries.rs` decides what follows a failed connection.
//! A client that is failing over to another backend bypasses the queue if a backend has capacity.

use crate::group::Priority;
use crate::pool::{Choice, MAX_TRIES, Pool};
use crate::relay::clients::Routing;
use crate::relay::{ProxyStatus, RelayContext, ReplayCause};
use crate::service::relay::{Phase, Relay, Side, Why};
use crate::settings::{PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, Settings};
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{State, context};
use crate::time::Instant;
use crate::wire::proxy;

/// Time limit for a client to send the bytes that select its pool.
const FIRST_BYTES_TIMEOUT_US: u64 = 5_000_000;

/// A client that sends its FIN this soon after it began to wait has merely finished sending.
const HALF_CLOSE_US: u64 = 250_000;

/// Returns whether a waiting client has given up. Its FIN does not reveal whether it still reads, so this applies only
/// to a client that has sent no data and has waited before closing.
fn has_given_up(client: &Tcb, relay: &Relay, queue_us: u64) -> bool {
    let closed_after_us = match relay.phase {
        Phase::Queued => client.progress_at.plus_us(queue_us).since_us(client.deadlines.service),
        Phase::Pausing => client.progress_at.since_us(first_attempt_at(client, relay)),
        _ => return false,
    };
    client.has(TcbFlags::INPUT_ENDED) && client.recv.is_empty() && closed_after_us > HALF_CLOSE_US
}

fn first_attempt_at(client: &Tcb, relay: &Relay) -> Instant {
    client.opened_at.plus_us(u64::from(relay.waited_ms) * 1000)
}

/// Returns the time since a client's SYN, in milliseconds.
pub(super) fn age_ms(client: &Tcb, now: Instant) -> u32 {
    (now.since_us(client.opened_at) / 1000).try_into().unwrap_or(u32::MAX)
}

impl RelayContext<'_> {
    /// Opens a leg to the next backend. If that is not possible, queues, pauses or resets the client.
    pub(super) fn open_leg(&mut self, client: u32) {
        let failing_over = self.replays.is_failing_over(client);
        if failing_over && !self.needs_backend(client) {
            return;
        }
        let config = self.config;
        let now = self.now;
        let Some(index) = self.select_pool(client, config) else { return };
        // A closed client may have sent nothing but a PROXY header.
        if self.slots.tcb(client).is_some_and(|it| it.state == State::Closed && it.recv.is_empty())
        {
            return;
        }
        let pool = &config.pools[index];
        let (queue_us, retries) = self
            .pool_settings(client)
            .map_or((0, None), |kept| (kept.queue_us, kept.counted_retries()));
        let Some((tcb, relay)) = self.slots.leg(client) else { return };
        // The clients in the queue may be waiting for other backends than a pinned one needs.
        let bypasses_queue = failing_over || pool.pins_clients() && relay.phase != Phase::Queued;
        let first_in_queue = self.clients.first(index).filter(|_| !bypasses_queue);
        if has_given_up(tcb, relay, queue_us) && !failing_over && self.shared.revision > 0 {
            self.leave_queue(client);
            return self.reject(client, Why::ClientClosed);
        }
        let paused = relay.phase == Phase::Pausing;
        if paused {
            if !relay.timer_fired {
                return;
            }
            (relay.phase, relay.timer_fired) = (Phase::Attached, false);
            relay.tries = retries.map_or(0, |_| relay.tries);
        } else if relay.tries == 0 {
            relay.waited_ms = age_ms(tcb, now);
        }
        let mut tried = *relay;
        let starts_round =
            paused || tried.tries == 0 || retries.is_some() && tried.phase == Phase::Queued;
        let remote = tcb.flow.remote.addr;
        let client_addr =
            self.clients.proxied(client).map_or(remote, |proxied| proxied.remote.addr);
        let is_stateful = self.is_stateful(index);
        let priority = if bypasses_queue { Priority::Immediate } else { Priority::InTurn };
        let choice = match first_in_queue {
            Some(first) if first != client => Choice::Full,
            _ => self.select_backend(index, priority, |backends| match starts_round {
                true if is_stateful => backends.choose_active(),
                // Both backends have been tried at once, and they must keep their roles.
                false if is_stateful => Choice::Unavailable,
                true => backends
                    .stay_with(tried.backend)
                    .unwrap_or_else(|| backends.choose(pool, &config.isn_key, client_addr, now)),
                false => backends.next_in_round(retries, tried.first, tried.tries),
            }),
        };
        if choice == Choice::Full && (!failing_over || queue_us > 0) {
            return self.wait_for_capacity(client, index, queue_us);
        }
        self.leave_queue(client);
        // A round without any available backend uses up a retry too.
        if let (true, Some(_), Choice::Unavailable, Some((_, relay))) =
            (paused, retries, choice, self.slots.leg(client))
        {
            relay.tries = relay.tries.saturating_add(1);
        }
        let first_again =
            |backends: &mut Pool| Choice::from(Some(tried.first).filter(|it| backends.takes(*it)));
        let backend = match choice {
            Choice::Backend(backend) => backend,
            Choice::Unavailable if (paused || tried.tries > 0) && self.pause(client) => return,
            // Unresponsive backends have used up the connect timeout, but the failed backend may have recovered.
            Choice::Unavailable
                if failing_over
                    && (1..=MAX_TRIES).contains(&tried.tries)
                    && self.select_backend(index, priority, first_again).backend().is_some() =>
            {
                tried.tries = MAX_TRIES;
                tried.first
            }
            _ => return self.fail_to_open(client, index, Why::NoBackend),
        };
        let counts = &mut self.pools[index].counts;
        counts.opened += 1;
        counts.retried += u64::from(paused || tried.tries > 0);
        if starts_round {
            tried.first = backend;
        }
        tried.tries = tried.tries.saturating_add(1);
        tried.backend = Some(backend);
        let Some(opened) = self.connect_leg(client, index, backend) else {
            return self.fail_to_open(client, index, Why::NoPort);
        };
        if let Some((_, relay)) = self.slots.leg(client) {
            (tried.phase, tried.mode, tried.other) = (Phase::Attached, relay.mode, opened);
            *relay = tried;
        }
        if !self.open_standby(client, index, backend) {
            self.drop_backend(client, opened);
            return self.fail_to_open(client, index, Why::NoPort);
        }
        self.wake_first(index);
    }

    /// Selects the standby for a client of the backend `active`.
    pub(super) fn select_standby(&mut self, pool: usize, active: u16) -> Option<u16> {
        let now = self.now;
        if self.is_stateful(pool) {
            // The standby was reserved together with the active backend.
            return self.pools[pool].standby_for(active, false, now);
        }
        self.select_backend(pool, Priority::Immediate, |it| {
            it.standby_for(active, true, now).into()
        })
        .backend()
    }

    /// Opens a backend leg for a client, and queues the data that the backend must receive first. Returns `None` if no
    /// port, slot or memory is available.
    pub(super) fn connect_leg(&mut self, client: u32, index: usize, backend: u16) -> Option<u32> {
        let config = self.config;
        let tcb = self.slots.tcb(client)?;
        let (current, kept) =
            (&config.pools[index], self.files.kept_pool(tcb.service, index).cloned());
        let pool = kept.as_deref().unwrap_or(current);
        // A backend that a reload has added expects the header that was configured with it.
        let key = current.backends.get(usize::from(backend))?.key();
        let is_added = kept.is_some() && pool.backends.iter().all(|old| old.key() != key);
        let opened = self.connect_from(tcb.flow.local, tcb.service, index, backend)?;
        let has_header =
            self.queue_proxy_header(client, opened, if is_added { current } else { pool });
        let Some(replayed_bytes) =
            has_header.then(|| self.queue_journal(client, opened, pool)).flatten()
        else {
            self.abort_leg(opened);
            return None;
        };
        let until = self.now.plus_us(pool.connect_timeout_us);
        if let Some((tcb, relay)) = self.slots.leg(opened) {
            tcb.deadlines.service = until;
            *relay = Relay::to_backend(index, backend, client);
        }
        if let Some(counts) = self.pools[index].backend(backend) {
            counts.opened += 1;
            counts.connections += 1;
            counts.bytes_to += replayed_bytes;
        }
        Some(opened)
    }

    /// Ends a client connection for which no backend or port is available. During a failover, schedules a retry instead
    /// if the connect timeout allows it.
    fn fail_to_open(&mut self, client: u32, pool: usize, reason: Why) {
        let failing_over = self.replays.is_failing_over(client);
        if failing_over && self.pause(client) {
            return;
        }
        let counts = &mut self.pools[pool].counts;
        let count =
            if reason == Why::NoPort { &mut counts.no_port } else { &mut counts.no_backend };
        *count += 1;
        if failing_over {
            self.give_up(client, reason, ReplayCause::NoBackend)
        } else {
            self.reject(client, reason)
        }
    }

    /// Resets a client that cannot be given a backend.
    pub(super) fn reject(&mut self, client: u32, reason: Why) {
        self.slots.set_end_reason(client, reason);
        self.abort_leg(client);
    }

    /// Schedules another round for a client that no backend accepted. Returns false if the pool allows no more.
    fn pause(&mut self, client: u32) -> bool {
        let Some((tcb, relay)) = self.slots.leg(client) else { return false };
        let (failed, elapsed_us) = (relay.tries, self.now.since_us(first_attempt_at(tcb, relay)));
        let pause_us =
            self.pool_settings(client).and_then(|pool| pool.retry_pause_us(failed, elapsed_us));
        let Some((pause_us, (tcb, relay))) = pause_us.zip(self.slots.leg(client)) else {
            return false;
        };
        (relay.phase, tcb.deadlines.service) = (Phase::Pausing, self.now.plus_us(pause_us));
        true
    }

    /// Selects the pool for a client. Returns `None` if more data is needed or the client was reset.
    fn select_pool(&mut self, client: u32, config: &Settings) -> Option<usize> {
        let (tcb, relay) = self.slots.leg(client)?;
        if relay.pool().is_some() {
            return relay.pool();
        }
        let remote = tcb.flow.remote.addr;
        let service = self.routing_service(client).map(|service| &config.services[service]);
        let Some(ServiceSettings { kind: ServiceKind::Relay { pool }, clients, .. }) = service
        else {
            self.reject_unrouted(client, Why::NoRoute);
            return None;
        };
        let default_pool = *pool;
        let awaits_header = clients.is_proxy(remote) && self.shared.tls.details(client).is_none();
        let header = if awaits_header { self.read_proxy_header(client) } else { ProxyStatus::Done };
        let routing = match header {
            ProxyStatus::Invalid | ProxyStatus::OverLimit => return None,
            ProxyStatus::Wait => Routing::Wait,
            ProxyStatus::Done if clients.routes.is_empty() => Routing::Pool(default_pool),
            ProxyStatus::Done => {
                self.clients.route(self.slots, context!(self), client, clients, default_pool)
            }
        };
        match routing {
            Routing::Pool(pool) => {
                let (tcb, relay) = self.slots.leg(client)?;
                if relay.phase == Phase::Reading {
                    tcb.deadlines.service = NEVER;
                    (relay.phase, relay.timer_fired) = (Phase::Attached, false);
                }
                relay.set_pool(Some(pool.into()));
                return Some(pool.into());
            }
            Routing::Wait => {
                let until = self.now.plus_us(FIRST_BYTES_TIMEOUT_US);
                let (tcb, relay) = self.slots.leg(client)?;
                if relay.is_attached(Side::Client) {
                    relay.phase = Phase::Reading;
                    tcb.deadlines.service = until;
                }
            }
            Routing::NoRoute => self.reject_unrouted(client, Why::NoRoute),
        }
        None
    }

    /// Returns the service whose routes and proxies apply to a client, or `None` if they are unknown.
    fn routing_service(&self, id: u32) -> Option<usize> {
        self.files.rules_of(self.slots.tcb(id)?.service).map(usize::from)
    }

    /// Consumes the PROXY header of a downstream proxy. Resets the connection if the header is invalid, or if its
    /// client exceeds a limit.
    pub fn read_proxy_header(&mut self, id: u32) -> ProxyStatus {
        let Some(service) = self.routing_service(id) else { return ProxyStatus::Done };
        let clients = &self.config.services[service].clients;
        let is_new = self.clients.proxied(id).is_none();
        let status = self.clients.read_proxy_header(self.slots, context!(self), id, clients);
        if status == ProxyStatus::Invalid {
            self.reject_unrouted(id, Why::ProxyRefused);
        } else if is_new && !self.admit_proxied(id) {
            return ProxyStatus::OverLimit;
        }
        status
    }

    /// Resets a client because of its server name or PROXY header. This is counted against the service's default pool.
    pub(super) fn reject_unrouted(&mut self, client: u32, reason: Why) {
        let service = self.slots.tcb(client).map(|tcb| usize::from(tcb.service));
        if let Some(&ServiceKind::Relay { pool }) = service.map(|it| &self.config.services[it].kind)
        {
            let counts = &mut self.pools[usize::from(pool)].counts;
            *if reason == Why::NoRoute {
                &mut counts.no_route
            } else {
                &mut counts.proxy_refused
            } += 1;
        }
        self.reject(client, reason);
    }

    /// Queues a client until a backend has capacity, or resets the client if the pool has no queue.
    fn wait_for_capacity(&mut self, client: u32, pool: usize, queue_us: u64) {
        let until = self.now.plus_us(queue_us);
        if self.slots.relay(client).is_none_or(|relay| relay.phase == Phase::Queued) {
            return;
        }
        let counts = &mut self.pools[pool].counts;
        counts.queued += 1;
        if queue_us == 0 {
            counts.queue_timeouts += 1;
            return self.reject(client, Why::QueueTimeout);
        }
        if let Some((tcb, relay)) = self.slots.leg(client) {
            (relay.phase, tcb.deadlines.service) = (Phase::Queued, until);
        }
        // A connection can be in only one list at a time.
        self.usage.unlist_half_open(self.slots, client);
        self.clients.join_queue(self.slots, pool, client);
        self.group.touch(pool);
    }

    pub(super) fn leave_queue(&mut self, client: u32) {
        let Some((tcb, relay)) =
            self.slots.leg(client).filter(|(_, leg)| leg.phase == Phase::Queued)
        else {
            return;
        };
        let timed_out = std::mem::take(&mut relay.timer_fired);
        relay.phase = Phase::Attached;
        tcb.deadlines.service = NEVER;
        let Some(pool) = relay.pool() else { return };
        self.pools[pool].counts.queue_timeouts += u64::from(timed_out);
        self.clients.leave_queue(self.slots, pool, client);
        self.wake_first(pool);
    }

    /// Queues the PROXY header on the backend leg. Returns false if there is not enough memory.
    fn queue_proxy_header(&mut self, client: u32, backend: u32, pool: &PoolSettings) -> bool {
        let Some((tcb, _)) = self.slots.leg(client) else { return false };
        let own = tcb.flow;
        let header = proxy::header(pool.proxy_header, self.clients.proxied(client).unwrap_or(&own));
        let wants_tls = pool.proxy_header == ProxyHeader::V2 && pool.proxy_tls;
        let details = self.shared.tls.details(client).filter(|_| wants_tls);
        let extended = details.map(|details| proxy::with_tls(&header, details));
        let header = extended.as_deref().unwrap_or(&header);
        let Some(tcb) = self.slots.tcb_mut(backend) else { return false };
        self.shared.buffers.blocks.bill(tcb.service);
        tcb.send.push_bytes(&mut self.shared.buffers, header) == header.len()
    }
}
