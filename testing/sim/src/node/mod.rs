//! A simulated node: the production workers, replication and control plane, running on simulated NICs and a simulated
//! clock.

mod agent;
mod cabling;
mod config;
mod control;
mod handshakes;
mod kernel;
pub mod nic;
pub mod offloads;
mod queries;
mod reload;
pub mod tap;
pub mod trigger;

use std::cell::{OnceCell, Ref};
use std::rc::Rc;
use std::sync::Arc;

use contract::{Directive, Incarnation, Link, MAX_GROUPS, Role};
use controlplane::decisions::Stored;
use controlplane::{AnyRegister, History, Node, View};
use crossbeam::channel::{Receiver, Sender, TryRecvError, bounded, unbounded};
use engine::addr::{Endpoint, Flow};
use engine::shard::{BackendUpdate, ServiceUse, Shard};
use engine::wire::ethernet::Mac;
use handshake::Acceptor;
use worker::checks::CommandJob;
use worker::query::{ListCursor, StickyRequest, Summary};
use worker::{Clock, Event, Group, Query, Shares, Worker, build};

use crate::check::late_bound::Flows;
use crate::net;
use crate::plan::misconfig::Misconfig;
use crate::plan::{MAX_NODES, Machine};
use crate::time::{DriftingClock, MS, S, US};
use crate::wire::Header;
use agent::Agent;
pub use config::member_config;
use config::{config, identity};
pub use control::Reply;
use control::{Control, Shared};
use handshakes::HandshakeThread;
use kernel::Kernel;
use nic::{NicHandle, SimNic};
use queries::QuerySender;
use trigger::{Point, Trigger};

/// Maximum sleep time of an idle node.
const MAX_SLEEP_NS: u64 = MS;
/// Wakeup interval in an idle world. Without it, idle polling and heartbeats would use most of a world's CPU time.
const TICK_NS: u64 = 16 * MS;
/// Poll interval of a node that is waiting for its peer.
const PEER_POLL_NS: u64 = 30 * US;
/// Maximum number of frames per NIC that can be waiting for the address resolution of one dead peer.
const WAITING_FRAMES: usize = 8;
pub const NAMES: [&str; MAX_NODES] = ["a", "b", "c", "d"];
/// Number of poll loop iterations within which a worker responds to a query.
const RESPONSE_LOOPS: u32 = 70;

/// One incarnation of a node, from process start to exit.
#[derive(Debug)]
pub struct Process {
    workers: Vec<Worker<SimNic, Control>>,
    handshakes: Vec<HandshakeThread>,
    queries: Vec<QuerySender>,
    events: Receiver<worker::events::Stamped>,
    control: Rc<Shared>,
    /// Each configuration that the process has loaded, with its number, starting with the initial one.
    loaded: Vec<(u64, Machine)>,
    pub sizing: Option<u8>,
    pub log_version: u16,
    acceptor: Arc<Acceptor>,
    check_queue: Sender<CommandJob>,
    /// The check commands that the node has started.
    pub check_commands: Receiver<CommandJob>,
    kernel: Option<Kernel>,
    /// For each group, whether the node was its primary when the latest iteration began.
    pub was_primary: arrayvec::ArrayVec<bool, MAX_GROUPS>,
    /// The simulator's handle to the NIC on the service LAN.
    pub lan: NicHandle,
    /// The simulator's handles to the NICs on the replication links, by link index.
    pub links: Vec<NicHandle>,
    /// Crashes or freezes the process at a chosen point.
    pub trigger: Rc<Trigger>,
    /// The node's local clock.
    pub clock: DriftingClock,
    pub incarnation: Incarnation,
    /// The process is frozen until this time.
    pub frozen_until_ns: u64,
    /// The time at which the process wakes up if it receives no input.
    wake_ns: u64,
    /// The time at which the last iteration finished.
    busy_until_ns: u64,
    last_local_ns: u64,
    /// Lazily computed copies of the shards as they would be after a takeover following the last iteration.
    takeover_shards: [OnceCell<Vec<Shard>>; MAX_GROUPS],
    /// The duration of one iteration of the poll loop.
    pub loop_ns: u64,
    /// Whether the world is idle. If so, timer wakeups are delayed until the next tick.
    pub is_idle: bool,
    blocks: bool,
}

/// The externally visible effects of one iteration of the poll loop.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The frames sent, each with its departure time and port.
    pub sent: Vec<(u64, net::Station, Vec<u8>)>,
    /// Events reported by the control plane.
    pub decisions: Vec<controlplane::Event>,
    /// Events reported by the workers.
    pub events: Vec<Event>,
    /// The point at which the trigger fired, if it did.
    pub fired_at: Option<Point>,
}

/// The clock for one iteration of the poll loop. Each read advances the time.
struct LoopClock<'a> {
    begin_ns: u64,
    clock: DriftingClock,
    trigger: &'a Trigger,
    reads: u64,
    step_ns: u64,
    last_ns: &'a mut u64,
}

impl Clock for LoopClock<'_> {
    fn now_ns(&mut self) -> u64 {
        self.trigger.count_call(Point::Clock);
        let world_ns = self.begin_ns + self.reads * self.step_ns + self.trigger.stalled_ns();
        self.reads += 1;
        *self.last_ns = (*self.last_ns).max(self.clock.local_ns(world_ns));
        *self.last_ns
    }
}

impl Process {
    /// Starts the process on a machine, optionally with a misconfiguration.
    ///
    /// # Panics
    /// Panics if the plan's configuration is invalid.
    #[must_use]
    pub fn start(
        now_ns: u64,
        machine: &Machine,
        (registers, history, decisions): (Vec<AnyRegister>, History, &[Stored]),
        clock: DriftingClock,
        id: u64,
        misconfig: Option<Misconfig>,
    ) -> Process {
        let trigger = Rc::new(Trigger::default());
        let index = machine.index;
        let incarnation = Incarnation(id);
        let (lan, lan_end) = SimNic::new(mac(index, 1), machine.mtu, false, Rc::clone(&trigger));
        let lan = lan.on_lan(machine);
        let further = lan.further_nics(machine);
        let links = Link::ALL.into_iter().take(machine.links());
        let (links, link_ends): (Vec<_>, Vec<_>) = links
            .map(|link| {
                let (mac, trigger) = (link_mac(link, index), Rc::clone(&trigger));
                let (nic, end) = SimNic::new(mac, machine.link_mtu, true, trigger);
                (nic.with_offloads(machine.link_offloads), end)
            })
            .unzip();
        let without_queues = |_| Shares {
            lan: lan.without_queues(),
            further: further.iter().map(SimNic::without_queues).collect(),
            links: links.iter().map(SimNic::without_queues).collect(),
        };
        let mut shares: Vec<_> = (1..machine.workers).map(without_queues).collect();
        shares.insert(0, Shares { lan, further, links: links.into_iter().collect() });
        let (member, identity) =
            (machine.resized_member(), identity(machine, incarnation, misconfig));
        let agent = member.shared_path.then(|| {
            Agent::new(member.detection_timeout_us, 20 << (id % 7), machine.has_many_vips)
        });
        let mut node = Node::new(member, identity, registers, history, clock_us(clock, now_ns))
            .expect("the plan's timing should be valid");
        node.restore_decisions(clock_us(clock, now_ns), now_ns / US, decisions);
        for group in 0..node.groups() {
            let mut seed = [group as u8; 32];
            seed[..8].copy_from_slice(&id.to_le_bytes());
            node.seed_key_exchange(group, &seed);
        }
        let (plane, control) = Control::new(node, agent, Rc::clone(&trigger));
        let acceptor = Arc::new(Acceptor::new(crate::crypto::environment()));
        let (check_queue, check_commands) = unbounded();
        let mut config = config(machine, incarnation, misconfig, &acceptor, &check_queue);
        let records = machine.offloaded_per_shard * usize::from(config.groups[0].shard.shards);
        let kernel = (records > 0).then(|| {
            Kernel::new(
                records,
                config.detection_timeout_us * US,
                id,
                machine.member.withdrawal_us.map(|_| mac(index, 1)),
            )
        });
        config.flow_cache = kernel.as_ref().map(|kernel| Arc::clone(&kernel.cache));
        let built =
            build(config, shares, plane).expect("the plan's node configuration should be valid");
        Process {
            workers: built.workers,
            handshakes: built
                .handshakes
                .into_iter()
                .map(|it| HandshakeThread::new(it, id))
                .collect(),
            queries: built.queries.into_iter().map(QuerySender::new).collect(),
            events: built.events,
            control,
            loaded: vec![(0, machine.clone())],
            sizing: machine.sizing,
            log_version: machine.log_version,
            acceptor,
            check_queue,
            check_commands,
            kernel,
            was_primary: Default::default(),
            lan: lan_end,
            links: link_ends,
            trigger,
            clock,
            incarnation,
            frozen_until_ns: 0,
            wake_ns: now_ns,
            busy_until_ns: now_ns,
            last_local_ns: 0,
            takeover_shards: Default::default(),
            loop_ns: machine.loop_ns,
            is_idle: false,
            blocks: machine.has_sockets,
        }
    }

    /// Returns the node's current directive for a group.
    #[must_use]
    pub fn directive(&self, group: usize) -> Ref<'_, Directive> {
        self.control.groups[group].directive.borrow()
    }

    /// Returns the node's copy of a group's register.
    #[must_use]
    pub fn view(&self, group: usize) -> Ref<'_, View> {
        self.control.groups[group].register.borrow()
    }

    /// Returns the node's current role in a group.
    #[must_use]
    pub fn role(&self, group: usize) -> Role {
        self.directive(group).role
    }

    /// Returns whether the node is the group's primary and is allowed to send.
    #[must_use]
    pub fn serves(&self, group: usize) -> bool {
        let directive = self.directive(group);
        matches!(directive.role, Role::Primary(_)) && !directive.silent
    }

    pub fn set_unplugged(&self, is_unplugged: bool) {
        self.control.is_unplugged.set(is_unplugged);
    }

    /// Sets the share of frames that the host's cable loses in each direction, in permille.
    pub fn set_loss(&self, loss: [u32; 2]) {
        self.control.agent.iter().for_each(|agent| agent.borrow_mut().loss = loss);
    }

    #[must_use]
    pub fn is_unplugged(&self) -> bool {
        self.control.is_unplugged.get()
    }

    /// Returns how the VIPs' traffic reaches the node. In host mode, that depends on its lease.
    #[must_use]
    pub fn routes(&self, now_ns: u64) -> host::Routes {
        let now_us = clock_us(self.clock, now_ns);
        self.control.agent.as_ref().map_or(host::Routes::Exported, |agent| {
            agent.borrow_mut().routes(now_us, self.is_unplugged())
        })
    }

    /// Sends an operator's backend command to all workers.
    pub fn backend_command(&self, command: BackendUpdate) {
        for worker in &self.queries {
            // The response is not needed.
            let (response, _) = bounded(1);
            worker.send(Query::Backend(command, response));
        }
    }

    /// Sends a query to the worker that has a group's shard, and returns the channel for the response.
    pub fn query_owner<T>(
        &self,
        group: usize,
        shard: u16,
        query: impl FnOnce(Sender<T>) -> Query,
    ) -> Receiver<T> {
        let owns =
            |worker: &Worker<_, _>| worker.groups()[group].shards().any(|own| own.index() == shard);
        let (sender, receiver) = bounded(1);
        if let Some(worker) = self.workers.iter().position(owns) {
            self.queries[group * self.workers.len() + worker].send(query(sender));
        }
        receiver
    }

    /// Records the weight that a backend of the first pool has in the first group, as the admin API does.
    pub fn record_weight(&self, backend: u16) {
        let command = self.shards_of(0).next().and_then(|shard| {
            let counts = shard.pools().backends_of(0).nth(backend.into())?;
            worker::command_for(&shard.pools().settings()[0], backend, &counts)
        });
        if let Some(command) = command {
            self.request(move |node, _| node.give(0, command));
        }
    }

    /// Ends the hold of a pool in all groups, as `holdfast backends enable` does.
    pub fn choose(&self, backend: (u16, u16)) {
        for main_worker in self.queries.iter().step_by(self.workers.len()) {
            main_worker.send(Query::Choose(backend, bounded(1).0));
        }
    }

    /// Returns whether the node serves a group, and its main worker has begun to step the shards.
    #[must_use]
    pub fn is_active(&self, group: usize) -> bool {
        self.serves(group) && self.workers[0].groups()[group].is_stepping()
    }

    /// Clears the sticky clients. The tables are so small that one query covers a shard.
    pub fn clear_sticky_clients(&self, shards: u16) {
        let request = Arc::new(StickyRequest { clears: true, ..StickyRequest::default() });
        for worker in &self.queries {
            for shard in 0..shards.into() {
                let cursor = ListCursor { shard, ..ListCursor::default() };
                worker.send(Query::Sticky(Arc::clone(&request), cursor, bounded(1).0));
            }
        }
    }

    /// Returns whether the node believes that it holds the group's state.
    #[must_use]
    pub fn holds_state(&self, group: usize) -> bool {
        self.role(group) != Role::Spare
    }

    /// Returns whether this process must act on an ICMP error that arrives now. A frozen node may have lost the group
    /// by the time it reads the error, which then counts as a lost packet.
    #[must_use]
    pub fn handles_icmp(&self, group: usize, now_ns: u64) -> bool {
        self.serves(group) && self.lan.has_normal_limits() && self.frozen_until_ns <= now_ns
    }

    /// Returns the frame that the kernel's fast path sends instead of delivering `frame` to the node, if any.
    #[must_use]
    pub fn forward_in_kernel(&self, now_ns: u64, frame: &[u8]) -> Option<Vec<u8>> {
        self.kernel.as_ref()?.forward(self.clock.local_ns(now_ns), frame)
    }

    /// Returns the flows of the late-bound connection on which the node sends `frame`, if there is one.
    #[must_use]
    pub fn paired(&self, frame: &[u8]) -> Option<Flows> {
        let tables = self.shards().map(Shard::forwarded);
        tables.filter(|table| table.late_bound_count() > 0).find_map(|table| {
            let header = Header::read(frame)?;
            let [local, remote] =
                [header.source, header.destination].map(|(ip, port)| Endpoint::new(ip, port));
            let origin = table.find_flow(&Flow { local, remote })?;
            let connection = table.get(origin.id).filter(|it| it.is_late_bound())?;

            let end = |end: Endpoint| (end.addr.to_ip(), end.port);
            let flows = [connection.client, connection.backend];
            Some(flows.map(|flow| (end(flow.local), end(flow.remote))))
        })
    }

    /// Returns whether the node has bound a connection as a primary, and does not forward it yet.
    #[must_use]
    pub fn has_unconfirmed_binding(&self) -> bool {
        let served = (0..self.control.groups.len()).filter(|group| self.serves(*group));
        let shards = served.flat_map(|group| self.shards_of(group));
        shards
            .flat_map(|shard| shard.forwarded().list(0))
            .any(|it| it.is_late_bound && it.half_open)
    }

    /// Returns whether the kernel has a lease, and any connection to forward.
    #[must_use]
    pub fn forwards(&self, now_ns: u64) -> bool {
        self.kernel.as_ref().is_some_and(|Kernel { cache, .. }| {
            cache.has_lease(self.clock.local_ns(now_ns)) && cache.entries() > 0
        })
    }

    /// Returns whether the kernel has a lease, even if it has no connection.
    #[must_use]
    pub fn has_lease(&self, now_ns: u64) -> bool {
        let local_ns = self.clock.local_ns(now_ns);
        self.kernel.as_ref().is_some_and(|kernel| kernel.cache.has_lease(local_ns))
    }

    /// Checks host mode's lease and the fast path's table after an iteration.
    ///
    /// # Errors
    /// Returns a description of the first violation.
    pub fn check_host(&self, is_state_current: bool) -> Result<(), String> {
        self.control.agent.iter().try_for_each(|agent| agent.borrow().check())?;
        // A crashed node finishes its iteration, but nothing that it does after the crash takes effect.
        let Some(kernel) = self.kernel.as_ref().filter(|_| !self.trigger.is_dead()) else {
            return Ok(());
        };
        if self.directive(0).routed.is_some() {
            // The world checks the leases against the primary's packets.
            let is_spare = self.role(0) == Role::Spare;
            return kernel.check(
                if is_spare { self.last_local_ns } else { self.last_local_ns + S },
                self.shards(),
                is_state_current,
            );
        }
        let may_forward = self.serves(0) || self.directive(0).keeps_forwarding;
        let lease_end_ns = self.last_local_ns + if may_forward { kernel.max_lease_ns } else { 0 };
        let is_primary = matches!(self.role(0), Role::Primary(_));
        kernel.check(lease_end_ns, self.shards().filter(|_| is_primary), is_state_current)
    }

    /// Returns the time at which the next iteration starts.
    #[must_use]
    pub fn next_ns(&self) -> u64 {
        let input = self.lan.has_input() || self.links.iter().any(NicHandle::has_input);
        let wake_ns = if input { 0 } else { self.wake_ns };
        wake_ns.max(self.busy_until_ns).max(self.frozen_until_ns)
    }

    /// Runs one iteration of each worker's poll loop.
    pub fn run_once(&mut self, now_ns: u64, index: usize) -> Outcome {
        self.takeover_shards = Default::default();
        let mut outcome = Outcome::default();
        let mut wake_ns = if self.blocks { u64::MAX } else { now_ns + MAX_SLEEP_NS };
        self.trigger.start_iteration();
        for (worker, handshakes) in self.workers.iter_mut().zip(&mut self.handshakes) {
            let mut clock = LoopClock {
                begin_ns: now_ns,
                clock: self.clock,
                trigger: &self.trigger,
                reads: 0,
                step_ns: self.loop_ns / 2,
                last_ns: &mut self.last_local_ns,
            };
            worker.waker().take();
            let mut iteration = worker.run_once(&mut clock);
            if self.blocks && !iteration.busy {
                let timeout_us = worker.plan_wait(&iteration).timeout_us;
                iteration.deadline_us = Some(iteration.ended_us + timeout_us);
            }
            let deadline_ns = iteration.deadline_us.map(|at_us| self.clock.world_ns(at_us * US));
            let waits = deadline_ns.is_some_and(|at_ns| at_ns <= now_ns);
            let next_ns = match (iteration.busy, waits) {
                (true, _) => now_ns,
                (false, true) => now_ns + PEER_POLL_NS,
                (false, false) => deadline_ns.unwrap_or(u64::MAX),
            };
            wake_ns = wake_ns.min(next_ns).min(handshakes.run(now_ns));
        }
        for sender in &self.queries {
            if sender.flush() {
                wake_ns = now_ns;
            }
        }
        if self.blocks && self.workers.iter().any(|worker| worker.waker().take()) {
            wake_ns = now_ns;
        }
        self.lan.set_backup(
            (0..self.control.groups.len()).all(|group| self.role(group) == Role::Backup),
        );
        outcome.fired_at = self.trigger.fired_at();
        let end_ns = now_ns + self.loop_ns;
        let links = Link::ALL.into_iter().map(|link| net::Station::of_link(link, index));
        let links = self.links.iter().zip(links);
        for (nic, station) in links.chain([(&self.lan, net::Station::Lan(index))]) {
            let sent = nic.take_sent().into_iter();
            outcome.sent.extend(sent.map(|(late_ns, bytes)| (end_ns + late_ns, station, bytes)));
        }
        if let Some(kernel) = &mut self.kernel {
            let on_lan =
                outcome.sent.iter().filter(|(_, station, _)| *station == net::Station::Lan(index));
            on_lan.for_each(|(.., frame)| kernel.learn(frame));
        }
        if !self.trigger.is_dead() {
            outcome.events.extend(self.events.try_iter().map(|(_, _, event)| event));
            outcome.decisions = self.control.events.take();
        }
        self.frozen_until_ns = self.frozen_until_ns.max(now_ns + self.trigger.stalled_ns());
        let oversleeps = self.is_idle && wake_ns > now_ns + PEER_POLL_NS;
        self.wake_ns = if oversleeps { wake_ns.next_multiple_of(TICK_NS) } else { wake_ns };
        self.busy_until_ns = end_ns;
        outcome
    }

    /// Queries each worker for its summary. The required iterations all run at the same simulated time, and their
    /// effects are as real as those of any other iteration.
    pub fn summaries(&mut self, now_ns: u64, index: usize) -> (Vec<Summary>, Vec<Outcome>) {
        let query = |queries: &QuerySender| {
            let (sender, receiver) = bounded(1);
            queries.send(Query::Summary(sender));
            receiver
        };
        let responses: Vec<Receiver<Summary>> = self.queries.iter().map(query).collect();
        let (mut found, mut outcomes) = (Vec::new(), Vec::new());
        for _ in 0..RESPONSE_LOOPS {
            outcomes.push(self.run_once(now_ns, index));
        }
        for response in responses {
            match response.try_recv() {
                Ok(summary) => found.push(summary),
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => {}
            }
        }
        (found, outcomes)
    }

    /// Returns the node's shards of a group.
    pub fn shards_of(&self, group: usize) -> impl Iterator<Item = &Shard> {
        self.workers.iter().flat_map(move |worker| worker.groups()[group].shards())
    }

    fn parts(&self) -> impl Iterator<Item = &Group<SimNic>> {
        self.workers.iter().flat_map(Worker::groups)
    }

    /// Returns the node's shards of all groups.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.parts().flat_map(Group::shards)
    }

    /// Returns the shards as they would be if the node took over now, with the entire received log applied.
    pub fn takeover_shards(&self, group: usize) -> impl Iterator<Item = &Shard> {
        let parts = move || self.workers.iter().map(move |worker| &worker.groups()[group]);
        // Copies are slow to make, and a backup that lags behind a slow link has nothing left to apply.
        let applied = parts().filter(|part| part.pending_log_bytes() == 0).flat_map(Group::shards);
        let pending = parts().filter(|part| part.pending_log_bytes() > 0);
        let copies = || pending.filter_map(Group::preview_takeover).flatten().collect();
        applied.chain(self.takeover_shards[group].get_or_init(copies))
    }

    /// Checks that the lists, timers and memory usage of each shard are consistent with its connections.
    ///
    /// # Errors
    /// Returns a description of the first inconsistency.
    pub fn check(&self) -> Result<(), String> {
        self.shards().try_for_each(|shard| {
            shard.check().map_err(|message| {
                format!("shard {}: inconsistent state: {message}", shard.index())
            })
        })
    }

    /// Checks that each shard survives a round trip through a snapshot.
    ///
    /// # Errors
    /// Fails if a snapshot cannot be restored, or if the restored shard differs.
    pub fn check_snapshots(&self) -> Result<(), String> {
        for worker in self.parts().filter(|worker| worker.pending_log_bytes() == 0) {
            let Some(copies) = worker.preview_takeover() else {
                return Err("cannot restore a snapshot of the shards".to_owned());
            };
            if !worker.shards().map(Shard::full_digest).eq(copies.iter().map(Shard::full_digest)) {
                return Err("restored snapshot differs from the original shards".to_owned());
            }
        }
        Ok(())
    }

    /// Describes any frames that the node has leaked after all connections ended. Allows for frames that wait for
    /// `dead` peers, and for flooded `responses` from backends.
    #[must_use]
    pub fn leaked_frames(&self, dead: usize, responses: usize) -> Option<String> {
        let allowed = dead * WAITING_FRAMES + responses;
        let links = self.links.iter().map(|nic| (nic, "link"));
        let mut nics = [(&self.lan, "LAN")].into_iter().chain(links);
        let (nic, name) = nics.find(|(nic, _)| nic.in_use() > allowed)?;
        Some(format!("{} frames on the {name} NIC", nic.in_use()))
    }

    /// Returns the number of log bytes that the node has received for a group but not yet applied.
    #[must_use]
    pub fn pending_log_bytes(&self, group: usize) -> usize {
        self.workers.iter().map(|worker| worker.groups()[group].pending_log_bytes()).sum()
    }

    /// Lists the memory usage of the node's shards, and its connections as the product reports them.
    pub fn listing(&mut self, now_ns: u64, index: usize) -> Vec<String> {
        let query = |queries: &QuerySender| {
            let (sender, receiver) = bounded(1);
            queries.send(Query::Connections(ListCursor::default(), sender));
            receiver
        };
        let responses: Vec<_> = self.queries.iter().map(query).collect();
        let (summaries, _) = self.summaries(now_ns, index);
        let shards = summaries.iter().flat_map(|summary| &summary.shards);
        let shards = shards.filter(|shard| shard.memory.connections > 0);
        let shards = shards.map(|shard| format!("shard {}: {:?}", shard.index, shard.memory));
        let pages = responses.iter().filter_map(|response| response.try_recv().ok());
        let connections = pages.flat_map(|page| page.connections);
        let connections = connections.map(|(shard, info)| format!("shard {shard}: {info:?}"));
        shards.chain(connections).collect()
    }
}

/// Describes any resources that a shard still holds after all its connections should have closed.
#[must_use]
pub fn leftover(shard: &Shard) -> Option<String> {
    let memory = shard.memory();
    let used = (memory.connections, memory.half_open, memory.pool_used, memory.sent_used);
    if used != (0, 0, 0, 0) {
        return Some(format!("{memory:?}"));
    }
    let services = shard.services().iter();
    let busy = |service: &ServiceUse| service.connections + service.half_open > 0;
    if let Some(at) = services.clone().position(busy) {
        return Some(format!("connections of service {at}: {:?}", shard.services()[at]));
    }
    let blocks = services.enumerate().map(|(at, _)| shard.blocks_of(at)).sum::<u32>();
    if blocks > 0 {
        return Some(format!("{blocks} blocks charged to services"));
    }
    shard.next_deadline().map(|at| format!("a timer for {at:?}"))
}

fn clock_us(clock: DriftingClock, now_ns: u64) -> u64 {
    clock.local_ns(now_ns) / US
}

/// Returns the MAC address of a node's port. Port 1 is on the service LAN, and port 2 on the replication link.
#[must_use]
pub fn mac(node: usize, port: u8) -> Mac {
    Mac([2, 0, 0, 0, port, 1 + node as u8])
}

/// Returns the MAC address of a node's port on a replication link.
#[must_use]
pub fn link_mac(link: Link, node: usize) -> Mac {
    mac(node, 2 + link as u8)
}
