//! Per-client relay state: inspection of the initial bytes, PROXY headers, and the pool queues.

use std::collections::BTreeMap;

use crate::addr::{Endpoint, Flow};
use crate::connections::{List, NONE, Scheduler, Slots};
use crate::service::ByteStream;
use crate::service::relay::{Phase, Relay};
use crate::settings::{Clients, Settings};
use crate::snapshot::{Reader, SnapshotError, Writer, ensure};
use crate::tcp::stream::Stream;
use crate::tcp::tcb::{Tcb, TcbFlags};
use crate::tcp::timers::NEVER;
use crate::tcp::{Context, State};
use crate::time::Instant;
use crate::wire::hello::{self, Hello};
use crate::wire::proxy::{self, Parsed};

/// The result of inspecting a client's initial bytes.
pub(super) enum Routing {
    Wait,
    Pool(u16),
    /// No route matches, and the default pool must not be used.
    NoRoute,
}

impl Routing {
    fn by_name(clients: &Clients, name: &str, default_pool: u16) -> Routing {
        match clients.route(name) {
            Some(pool) => Routing::Pool(pool),
            None if clients.routes_only && !clients.routes.is_empty() => Routing::NoRoute,
            None => Routing::Pool(default_pool),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProxyStatus {
    Wait,
    /// The header has been consumed, or none is expected.
    Done,
    /// The header is invalid, or names a denied client.
    Invalid,
    /// The client in the header exceeds a limit per source.
    OverLimit,
}

/// The clients that are waiting for a backend, and the addresses received in PROXY headers.
#[derive(Debug)]
pub(super) struct RelayClients {
    /// For each pool, the clients that are waiting for a backend.
    queues: Vec<List>,
    /// The client that may bypass its queue during the current input.
    pub overtaker: Option<u32>,
    /// The flow from the PROXY header, by slot. If the header had no addresses, this is the proxy's own flow.
    proxied: BTreeMap<u32, Flow>,
    /// Scratch buffer for a client's initial bytes.
    first_bytes: Vec<u8>,
    /// The last transparent connection to a backend that timed out, and when. No step reads it, and snapshots omit it.
    pub unanswered: Option<(Flow, Instant)>,
}

impl RelayClients {
    pub fn new(config: &Settings) -> RelayClients {
        let reads = config.services.iter().any(|service| service.clients.reads_first_bytes());
        RelayClients {
            queues: vec![List::default(); config.pools.len()],
            proxied: BTreeMap::new(),
            first_bytes: Vec::with_capacity(if reads { hello::MAX_LEN } else { 0 }),
            overtaker: None,
            unanswered: None,
        }
    }

    /// Returns the flow from the PROXY header of this connection, if any.
    #[inline]
    pub fn proxied(&self, client: u32) -> Option<&Flow> {
        self.proxied.get(&client)
    }

    /// Returns the client that a PROXY header has named, given the proxy's own flow.
    pub fn behind(&self, proxy: u32, own: &Flow) -> Option<Endpoint> {
        Some(self.proxied(proxy).filter(|proxied| *proxied != own)?.remote)
    }

    #[inline]
    pub fn queues(&self) -> &[List] {
        &self.queues
    }

    pub fn remove(&mut self, client: u32) {
        self.proxied.remove(&client);
    }

    /// Returns the client that has waited longest in the pool's queue.
    #[inline]
    pub fn first(&self, pool: usize) -> Option<u32> {
        Some(self.queues[pool].oldest).filter(|&id| id != NONE)
    }

    pub fn join_queue(&mut self, slots: &mut Slots, pool: usize, client: u32) {
        self.queues[pool].append(slots, client);
    }

    pub fn leave_queue(&mut self, slots: &mut Slots, pool: usize, client: u32) {
        self.queues[pool].unlink(slots, client);
    }

    /// Consumes the PROXY header of a downstream proxy, unless it has already been consumed.
    pub fn read_proxy_header(
        &mut self,
        slots: &mut Slots,
        mut context: Context<'_>,
        client: u32,
        service: usize,
    ) -> ProxyStatus {
        let config = context.config;
        let Some((tcb, relay)) = slots.leg(client).filter(|(tcb, _)| {
            config.is_proxy(service, tcb.flow.remote.addr) && !self.proxied.contains_key(&client)
        }) else {
            return ProxyStatus::Done;
        };
        context.charge_to(tcb);
        let (flow, ended) = (tcb.flow, has_ended(tcb, relay));
        let mut stream = Stream::new(tcb, context);
        let is_final = copy_initial_bytes(&mut stream, &mut self.first_bytes) || ended;
        let proxied = match proxy::read(&self.first_bytes) {
            Parsed::Header(len, proxied) => {
                stream.consume(len);
                proxied.unwrap_or(flow)
            }
            Parsed::Partial if !is_final => return ProxyStatus::Wait,
            Parsed::Partial | Parsed::Other => return ProxyStatus::Invalid,
        };
        if proxied != flow && !config.allows_client(service, proxied.remote.addr) {
            return ProxyStatus::Invalid;
        }
        self.proxied.insert(client, proxied);
        ProxyStatus::Done
    }

    /// Selects a client's pool by the server name of its TLS session, or of a ClientHello that is passed through.
    pub fn route(
        &mut self,
        slots: &mut Slots,
        context: Context<'_>,
        client: u32,
        clients: &Clients,
        default_pool: u16,
    ) -> Routing {
        let details = context.shared.tls.get(client).and_then(|session| session.details.as_ref());
        if let Some(details) = details {
            return Routing::by_name(clients, &details.server_name, default_pool);
        }
        let Some((tcb, relay)) = slots.leg(client) else { return Routing::Wait };
        let ended = has_ended(tcb, relay);
        let is_final =
            copy_initial_bytes(&mut Stream::new(tcb, context), &mut self.first_bytes) || ended;
        let name = match hello::read(&mut self.first_bytes) {
            Hello::Server(name) => name,
            Hello::Partial if !is_final => return Routing::Wait,
            Hello::Partial | Hello::Other => "",
        };
        Routing::by_name(clients, name, default_pool)
    }

    /// Rebuilds the queues after the clients' pools have been renumbered. Clients keep their order and deadlines.
    pub fn reload(&mut self, config: &Settings, slots: &mut Slots, scheduler: &mut Scheduler) {
        let waiting: Vec<u32> = self.queues.iter().flat_map(|queue| queue.ids(slots)).collect();
        *self = Self { proxied: std::mem::take(&mut self.proxied), ..Self::new(config) };
        for client in waiting {
            let Some((tcb, relay)) = slots.leg(client) else { continue };
            scheduler.push(client, tcb);
            match relay.pool() {
                Some(pool) => self.join_queue(slots, pool, client),
                None => (relay.phase, tcb.deadlines.service) = (Phase::Attached, NEVER),
            }
        }
    }

    /// Checks that each pool's queue contains exactly the clients that are waiting for that pool.
    pub fn check(&self, slots: &Slots) -> Result<(), &'static str> {
        let queued = |id: u32| slots.relay(id).filter(|relay| relay.phase == Phase::Queued);
        let mut listed = 0;
        for (pool, queue) in self.queues.iter().enumerate() {
            listed += queue.ids(slots).count();
            let own = |id| queued(id).and_then(Relay::pool) == Some(pool);
            ensure(queue.ids(slots).all(own), "pool queue")?;
        }
        let waiting = (0..slots.all().len() as u32).filter(|&id| queued(id).is_some()).count();
        let is_leg = |&id: &u32| slots.relay(id).is_some();
        ensure(
            listed == waiting && self.proxied.keys().all(is_leg),
            "set of queued or proxied clients",
        )
    }

    pub fn save(&self, slots: &Slots, out: &mut Writer<'_>) {
        self.queues.iter().for_each(|queue| queue.save(slots, out));
        out.u32(self.proxied.len() as u32);
        for (&id, flow) in &self.proxied {
            out.u32(id);
            out.flow(flow);
        }
    }

    /// Restores the queues and PROXY addresses. The connections must already be restored.
    pub fn restore(
        &mut self,
        slots: &mut Slots,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        for pool in 0..self.queues.len() {
            for _ in 0..input.u32("queued client count")? {
                let id = input.u32("queued client slot")?;
                let is_queued =
                    |relay: &Relay| relay.phase == Phase::Queued && relay.pool() == Some(pool);
                // A client that is already in the queue either has a neighbor or is the head.
                let is_new = self.queues[pool].oldest != id
                    && slots.tcb(id).is_some_and(|tcb| (tcb.older, tcb.newer) == (NONE, NONE));
                if !(is_new && slots.relay(id).is_some_and(is_queued)) {
                    return Err(input.invalid("queued client slot", id.into()));
                }
                self.queues[pool].append(slots, id);
            }
        }
        for _ in 0..input.u32("proxied client count")? {
            let id = input.u32("proxied client slot")?;
            let flow = input.flow("proxied client flow")?;
            if slots.relay(id).is_none() || self.proxied.insert(id, flow).is_some() {
                return Err(input.invalid("proxied client slot", id.into()));
            }
        }
        Ok(())
    }
}

/// Returns whether a client's initial bytes must be interpreted as they are, because no more will arrive in time.
fn has_ended(tcb: &Tcb, relay: &Relay) -> bool {
    relay.timer_fired || tcb.has(TcbFlags::FIN_RECEIVED) || tcb.state == State::Closed
}

/// Copies a client's initial bytes into the contiguous buffer `bytes`. Returns whether the buffer is full.
fn copy_initial_bytes(stream: &mut Stream<'_>, bytes: &mut Vec<u8>) -> bool {
    bytes.resize(stream.readable().min(hello::MAX_LEN), 0);
    stream.peek(0, bytes);
    // The bytes are parsed again whenever more arrive.
    stream.charge(2 * bytes.len() as u64);
    bytes.len() == hello::MAX_LEN
}
