//! Selects a backend for a relay's client and opens the backend leg.
//!
//! The PROXY header or TLS server name is read first. If nothing arrives within [`FIRST_BYTES_TIMEOUT_US`], a client
//! gets the default pool and a downstream proxy is reset. While all backends are full, clients wait in the pool's
//! queue. `pool/attempt.rs` decides whether a client connects, waits or fails.
//! A client that is failing over to another backend bypasses the queue if a backend has capacity.

use crate::connection_log::milliseconds;
use crate::group::Priority;
use crate::pool::{Attempt, Choice, Decision, RetryRules, Situation, Trigger, is_removed};
use crate::relay::clients::Routing;
use crate::relay::replay::{self, standby};
use crate::relay::{Applicant, ProxyStatus, RelayContext, ReplayCause};
use crate::service::relay::{EndReason, Phase, Relay, Side};
use crate::settings::{PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, Settings};
use crate::sticky::Holder;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{State, context};
use crate::time::Instant;
use crate::wire::proxy;

/// Time limit for a client to send the bytes that select its pool.
const FIRST_BYTES_TIMEOUT_US: u64 = 5_000_000;

/// A client that sends its FIN this soon after it began to wait has merely finished sending.
/// It stays in the queue, because it may only want to read the backend's greeting.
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
    milliseconds(now.since_us(client.opened_at))
}

impl RelayContext<'_> {
    /// Opens a leg to the next backend. If that is not possible, queues, pauses or resets the client.
    pub(super) fn open_leg(&mut self, client: u32) {
        if self.replays.is_failing_over(client) && !replay::needs_backend(self, client) {
            return;
        }
        let Some(pool) = self.select_pool(client, self.config) else { return };
        let Some(situation) = self.begin_attempt(client) else { return };
        let Some(decision) = self.decide(client, pool, situation) else { return };
        let Some(&relay) = self.slots.relay(client) else { return };

        if decision != Decision::Queue {
            self.leave_queue(client);
        }
        match decision {
            Decision::Queue => self.wait_for_capacity(client, pool, situation.rules.queue_us),
            Decision::Pause { duration_us } => self.pause(client, duration_us),
            Decision::Fail => self.fail_to_open(client, pool, EndReason::NoBackend),
            Decision::Connect { backend, attempt, is_retry } => {
                self.pools[pool].counts.opened += 1;
                self.pools[pool].counts.retried += u64::from(is_retry);

                let mut connecting = relay;
                connecting.attempt = attempt;
                if self.attach_backend(client, pool, backend, connecting).is_none() {
                    self.handle_lack_of_ports(client, pool, situation);
                }
            }
        }
    }

    /// Lets a new relay continue the attempt that its client began as a forwarded connection.
    pub fn continue_attempt(&mut self, client: u32, pool: u16, attempt: Attempt) {
        if let Some((_, relay)) = self.slots.leg(client) {
            relay.set_pool(Some(pool.into()));
            relay.attempt = attempt;
        }
    }

    /// Lets the client's next decision start a new round, if its rules require that after a timeout.
    #[cold]
    pub(super) fn handle_connect_timeout(&mut self, client: u32) {
        let Some(rules) = self.pool_settings(client).map(RetryRules::of) else { return };
        let Some((tcb, relay)) = self.slots.leg(client) else { return };

        let elapsed_us = self.now.since_us(first_attempt_at(tcb, relay));
        if relay.attempt.repeats_after_timeout(rules, elapsed_us) {
            relay.phase = Phase::Pausing;
            relay.timer_fired = true;
        }
    }

    /// Returns the client's situation, or `None` if it is still pausing or wants no backend.
    fn begin_attempt(&mut self, client: u32) -> Option<Situation> {
        let is_failing_over = self.replays.is_failing_over(client);
        let rules = RetryRules::of(self.pool_settings(client)?);
        let (tcb, relay) = self.slots.leg(client)?;

        // A closed client may have sent nothing but a PROXY header.
        if tcb.state == State::Closed && tcb.recv.is_empty() {
            return None;
        }
        if has_given_up(tcb, relay, rules.queue_us) && !is_failing_over {
            self.leave_queue(client);
            self.reject(client, EndReason::ClientClosed);
            return None;
        }

        let trigger = match relay.phase {
            Phase::Pausing if !relay.timer_fired => return None,
            Phase::Pausing => Trigger::PauseEnded,
            Phase::Queued => Trigger::QueueMoved,
            _ => Trigger::NeedsBackend,
        };
        if trigger == Trigger::PauseEnded {
            relay.phase = Phase::Attached;
            relay.timer_fired = false;
        } else if !relay.attempt.has_tried() {
            relay.waited_ms = age_ms(tcb, self.now);
        }

        let elapsed_us = self.now.since_us(first_attempt_at(tcb, relay));
        Some(Situation { trigger, rules, elapsed_us, is_failing_over })
    }

    fn decide(&mut self, client: u32, pool: usize, situation: Situation) -> Option<Decision> {
        // The clients in the queue may be waiting for other backends than a pinned one needs.
        let settings = &self.config.pools[pool];
        let is_pinned = settings.pins_clients() || settings.is_sticky();
        let bypasses_queue = situation.is_failing_over
            || self.clients.overtaker == Some(client)
            || is_pinned && situation.trigger != Trigger::QueueMoved;
        let is_behind_others =
            !bypasses_queue && self.clients.first(pool).is_some_and(|first| first != client);

        let is_stateful = standby::is_stateful(self, pool);
        let (tcb, relay) = self.slots.leg(client)?;
        let applicant = Applicant {
            connection: Holder::Relayed(client),
            pool,
            addr: self.clients.proxied(client).unwrap_or(&tcb.flow).remote.addr,
            last_backend: relay.backend.filter(|&backend| !is_removed(backend)),
            priority: if bypasses_queue { Priority::Immediate } else { Priority::InTurn },
            is_stateful,
        };

        let mut attempt = relay.attempt;
        let decision = attempt.decide(situation, |selection| {
            if is_behind_others { Choice::Full } else { self.select_for(&applicant, selection) }
        });
        self.slots.leg(client)?.1.attempt = attempt;
        Some(decision)
    }

    /// Opens the client's backend legs, and gives it the state `connecting`. Returns `None` if no
    /// port, slot or memory is available.
    fn attach_backend(
        &mut self,
        client: u32,
        pool: usize,
        selected: u16,
        mut connecting: Relay,
    ) -> Option<()> {
        let (backend, leg) = self.open_or_substitute(pool, selected, |relays, backend| {
            relays.connect_leg(client, pool, backend)
        })?;

        self.note_attempt(client, leg);
        if let Some((_, relay)) = self.slots.leg(client) {
            connecting.phase = Phase::Attached;
            connecting.mode = relay.mode;
            connecting.other = leg;
            connecting.backend = Some(backend);
            *relay = connecting;
        }

        if !standby::open_standby(self, client, pool, backend) {
            replay::drop_backend(self, client, leg);
            return None;
        }
        self.wake_first(pool);
        Some(())
    }

    /// Ends the client's connection. One that is failing over has more to lose, and waits instead.
    fn handle_lack_of_ports(&mut self, client: u32, pool: usize, situation: Situation) {
        if self.replays.is_failing_over(client)
            && let Some(relay) = self.slots.relay(client)
            && let Some(duration_us) = relay.attempt.pause_us(situation.rules, situation.elapsed_us)
        {
            return self.pause(client, duration_us);
        }
        self.fail_to_open(client, pool, EndReason::NoPort);
    }

    /// Selects the standby for a client of the backend `active`.
    pub(super) fn select_standby(&mut self, pool: usize, active: u16) -> Option<u16> {
        let now = self.now;
        if standby::is_stateful(self, pool) {
            // The standby was reserved together with the active backend.
            return self.pools[pool].standby_for(active, false, now);
        }
        self.select_backend(pool, Priority::Immediate, |backends| {
            backends.standby_for(active, true, now).into()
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
        let opened = self.connect_from(client, index, backend)?;
        let introducing = if is_added { current } else { pool };
        let has_header = self.queue_proxy_header(client, opened, introducing);
        let Some(replayed_bytes) =
            has_header.then(|| replay::queue_journal(self, client, opened, pool)).flatten()
        else {
            self.abort_leg(opened);
            return None;
        };
        self.offer(client, opened, pool, introducing.proxy_header);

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

    /// Ends a client connection for which no backend or port is available.
    fn fail_to_open(&mut self, client: u32, pool: usize, reason: EndReason) {
        let counts = &mut self.pools[pool].counts;
        let count =
            if reason == EndReason::NoPort { &mut counts.no_port } else { &mut counts.no_backend };
        *count += 1;

        if self.replays.is_failing_over(client) {
            replay::give_up(self, client, reason, ReplayCause::NoBackend)
        } else {
            self.reject(client, reason)
        }
    }

    /// Resets a client that cannot be given a backend.
    pub(super) fn reject(&mut self, client: u32, reason: EndReason) {
        self.slots.set_end_reason(client, reason);
        self.abort_leg(client);
    }

    fn pause(&mut self, client: u32, duration_us: u64) {
        if let Some((tcb, relay)) = self.slots.leg(client) {
            relay.phase = Phase::Pausing;
            tcb.deadlines.service = self.now.plus_us(duration_us);
        }
    }

    /// Selects the pool for a client. Returns `None` if more data is needed or the client was reset.
    fn select_pool(&mut self, client: u32, config: &Settings) -> Option<usize> {
        let (tcb, relay) = self.slots.leg(client)?;
        if relay.pool().is_some() {
            return relay.pool();
        }

        let remote = tcb.flow.remote.addr;
        let index = self.routing_service(client);
        let is_proxy = index.is_some_and(|index| config.is_proxy(index, remote));
        let service = index.map(|index| &config.services[index]);
        let Some(ServiceSettings { kind: ServiceKind::Relay { pool }, clients, .. }) = service
        else {
            self.reject_unrouted(client, EndReason::NoRoute);
            return None;
        };

        let default_pool = *pool;
        let awaits_header = is_proxy && self.shared.tls.details(client).is_none();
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
            Routing::NoRoute => self.reject_unrouted(client, EndReason::NoRoute),
        }
        None
    }

    /// Returns the service whose routes and proxies apply to a client, or `None` if they are unknown.
    pub(super) fn routing_service(&self, id: u32) -> Option<usize> {
        self.files.rules_of(self.slots.tcb(id)?.service).map(usize::from)
    }

    /// Consumes the PROXY header of a downstream proxy. Resets the connection if the header is invalid, or if its
    /// client exceeds a limit.
    pub fn read_proxy_header(&mut self, id: u32) -> ProxyStatus {
        let Some(service) = self.routing_service(id) else { return ProxyStatus::Done };
        let is_new = self.clients.proxied(id).is_none();
        let status = self.clients.read_proxy_header(self.slots, context!(self), id, service);
        if status == ProxyStatus::Invalid {
            self.reject_unrouted(id, EndReason::ProxyRefused);
        } else if is_new && !self.admit_proxied(id) {
            return ProxyStatus::OverLimit;
        }
        status
    }

    /// Resets a client because of its server name or PROXY header. This is counted against the service's default pool.
    pub(super) fn reject_unrouted(&mut self, client: u32, reason: EndReason) {
        let service = self.slots.tcb(client).map(|tcb| usize::from(tcb.service));
        if let Some(&ServiceKind::Relay { pool }) = service.map(|it| &self.config.services[it].kind)
        {
            let counts = &mut self.pools[usize::from(pool)].counts;
            *if reason == EndReason::NoRoute {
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
            return self.reject(client, EndReason::QueueTimeout);
        }
        if let Some((tcb, relay)) = self.slots.leg(client) {
            (relay.phase, tcb.deadlines.service) = (Phase::Queued, until);
            self.details.setup(client).join_queue(age_ms(tcb, self.now));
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
        self.details.setup(client).leave_queue(age_ms(tcb, self.now));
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
        self.shared.buffers.blocks.charge_to(tcb.service);
        tcb.send.push_bytes(&mut self.shared.buffers, header) == header.len()
    }
}
