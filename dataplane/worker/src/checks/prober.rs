//! Performs the health checks, using a small shard as the TCP client. It does no I/O and runs on the main worker.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use contract::Outcomes;
use engine::addr::Endpoint;
use engine::content::Content;
use engine::egress::Egress;
use engine::service::ByteStream;
use engine::service::external::Events;
use engine::shard::{Client, ConnectError, ConnectionId, End, Ready, Shard};
use engine::time::Instant;
use engine::wire::segment::Segment;

use super::command::CommandJobs;
use super::dialog::{self, MAX_RESPONSE_LEN, Verdict};
use super::fault::{Excerpt, Fault};
use super::findings::{FIRST_PORT, Findings, PORTS, UNRESOLVED};
use super::health::Health;
use super::https::{Session, TlsJobs};
use super::{CheckKind, PoolCheck, client_settings};
use crate::NetworkConfig;

/// Initial shard time. The offset ensures that a timestamp of zero is well in the past.
const ORIGIN_US: u64 = 1_000_000;
/// The first round of checks is spread over this period, or over the check interval if that is shorter.
pub(super) const FIRST_ROUND_US: u64 = 1_000_000;
/// Backends without a result are checked at this interval instead, unless there are too many, because clients may wait.
const URGENT_INTERVAL_US: u64 = 5_000;
/// The checks of this period start together, up to a number whose replies fit into one burst.
const BATCH_WINDOW_US: u64 = 10_000;
const MAX_BATCH: u64 = 16;
/// A step that is late by more than this is treated as a stall of the poll loop.
const STALL_THRESHOLD_US: u64 = 50_000;
/// Interval at which the TLS thread is polled for completed sessions.
const TLS_POLL_INTERVAL_US: u64 = 200;
/// The distance between the first local ports of two consecutive seeds.
const PORT_STRIDE: u64 = 1_009;
/// Maximum number of local ports to try for one check.
const MAX_PORT_ATTEMPTS: u16 = 16;
/// Maximum number of response bytes to read and discard after the verdict, so the backend can close cleanly.
const MAX_DISCARDED: usize = 64 << 10;
/// How long a backend may take to close after its response, even if the next check is due.
const CLOSE_US: u64 = 100_000;
const NO_OWNER: u32 = u32::MAX;

/// Schedules and performs the health checks of all backends.
pub(crate) struct Prober {
    shard: Client,
    findings: Arc<Findings>,
    targets: Box<[Target]>,
    /// For each connection, the index of its target, or [`NO_OWNER`].
    owners: Box<[u32]>,
    network: NetworkConfig,
    /// Offset of the most recently used local port from `FIRST_PORT`.
    next_port: u16,
    started_us: Option<u64>,
    last_step_us: u64,
    /// The end of the last stall. The duration of a check that began before it is not the backend's.
    running_since_us: u64,
    /// The earliest time at which any target is due.
    due_us: u64,
    response: Box<[u8]>,
    tls_jobs: TlsJobs,
    /// When to poll `tls_jobs` next, or `u64::MAX` while no session is pending.
    tls_poll_us: u64,
    commands: CommandJobs,
    loss_reports: u64,
}

/// The check state of one backend.
struct Target {
    /// Index of the pool's check.
    check: usize,
    backend: usize,
    /// The messages to send, in order.
    messages: Box<[Vec<u8>]>,
    /// The most recently checked address. `health` applies only to this address.
    addr: Endpoint,
    uses_tls: bool,
    /// The TLS session, unless the TLS thread is currently processing it.
    session: Option<Box<Session>>,
    /// When the next check starts, or when the running check times out. It is `u64::MAX` while a command runs.
    due_us: u64,
    /// When the check after the running one starts.
    next_us: u64,
    running: Option<Running>,
    began_us: u64,
    health: Health,
    /// A reload or DNS has added the backend, and its first result has not been reported yet.
    is_new: bool,
}

#[derive(Clone, Copy)]
struct Running {
    id: ConnectionId,
    own: Endpoint,
    /// How the connection ended, if it has. The TLS thread may still be processing its data.
    end: Option<End>,
    /// The time limit of the current stage.
    timeout_us: u64,
    /// Index of the message whose response is awaited.
    message_index: usize,
    is_connected: bool,
    has_result: bool,
    /// Number of bytes received and discarded after the result was recorded.
    discarded: usize,
    /// The prober's `loss_reports` when the check began.
    loss_reports: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Index of the pool in the configuration.
    pub pool: u16,
    pub backend: u16,
    /// Whether the backend is up, or `None` if that is not known yet.
    pub is_up: Option<bool>,
    /// Time since the last state change, in microseconds.
    pub for_us: u64,
    /// How long the last check took to pass or fail, in microseconds.
    pub duration_us: Option<u64>,
    pub fault: Option<Fault>,
}

impl Prober {
    /// Creates a prober that connects from the node's addresses. `seed` varies the local ports across restarts.
    pub fn new(findings: Arc<Findings>, network: NetworkConfig, seed: u64) -> Prober {
        let mut targets = Vec::with_capacity(findings.remotes.len());
        for (check, (_, backends)) in findings.pools().enumerate() {
            for backend in 0..backends.len() {
                targets.push(Target::new(&findings, targets.len(), check, backend));
            }
        }

        for candidate in &findings.candidates {
            targets.push(Target::new(&findings, targets.len(), candidate.check, candidate.backend));
        }

        let config = client_settings::sized_for(targets.len() as u32, seed);
        Prober {
            owners: vec![NO_OWNER; config.max_connections as usize].into(),
            shard: Shard::new(
                0,
                config.build().expect("the settings should be valid"),
                Arc::new(Content::default()),
            )
            .into(),
            findings,
            tls_jobs: TlsJobs::new(targets.len()),
            tls_poll_us: u64::MAX,
            commands: CommandJobs::new(targets.len()),
            loss_reports: 0,
            targets: targets.into(),
            network,
            // A backend may still have a half-open check of the previous incarnation, whose seed can be similar.
            next_port: (seed.wrapping_mul(PORT_STRIDE) % u64::from(PORTS)) as u16,
            started_us: None,
            last_step_us: 0,
            running_since_us: 0,
            due_us: 0,
            response: vec![0; MAX_RESPONSE_LEN].into(),
        }
    }

    /// Copies the results of another prober for the backends that both have. If the check has changed, only an "up"
    /// result is copied, so a backend that was down must first pass the new check.
    pub fn inherit_results(&mut self, other: Option<&Prober>) {
        let backends = self.findings.backend_count();
        self.targets[..backends].iter_mut().for_each(|target| target.is_new = true);
        let Some(other) = other else { return };
        self.next_port = other.next_port;
        let indices = self.findings.indices_in(&other.findings);
        for (own, index) in indices.into_iter().enumerate() {
            let Some(index) = index else { continue };
            let (target, earlier) = (&mut self.targets[own], &other.targets[index]);
            target.is_new = earlier.is_new;
            let new = (&self.findings.checks[target.check].kind, self.findings.remotes[own].port);
            let old =
                (&other.findings.checks[earlier.check].kind, other.findings.remotes[index].port);
            if earlier.health.is_up == Some(true) || new == old {
                (target.health, target.addr) = (earlier.health, earlier.addr);
                self.findings.remotes[own].resolve(earlier.addr);
                self.findings.set_state(own, target.check, &target.health);
            }
        }
    }

    /// Makes the first results of the current backends subject to `rise` and `fall`. Otherwise one failed check on a
    /// restarted node could end the connections to a backend that the cluster has found healthy.
    pub fn require_confirmation(&mut self) {
        for (index, target) in self.targets[..self.findings.backend_count()].iter_mut().enumerate()
        {
            target.health.needs_confirmation = true;
            self.findings.set_state(index, target.check, &target.health);
        }
    }

    /// Calls `report` once for each backend that a reload has added, when its first result is known.
    pub fn take_first_results(&mut self, mut report: impl FnMut(u16, u16, Option<Fault>)) {
        let backends = &mut self.targets[..self.findings.backend_count()];
        for target in backends.iter_mut().filter(|target| target.is_new) {
            let Some(is_up) = target.health.verdict() else { continue };
            target.is_new = false;
            let fault = target.health.fault.filter(|_| !is_up);
            report(self.findings.checks[target.check].pool, target.backend as u16, fault);
        }
    }

    /// Discards the results for addresses that have been replaced, and checks the new ones at once.
    pub fn check_new_addresses(&mut self, now_us: u64) {
        for index in 0..self.targets.len() {
            let address = self.findings.remotes[index].resolved();
            // A command cannot be abandoned, so its result is discarded instead.
            if self.targets[index].addr == address || self.targets[index].due_us == u64::MAX {
                continue;
            }

            self.abandon(index);
            let health = self.take_candidate_health(index, address);
            let target = &mut self.targets[index];
            (target.addr, target.health, target.is_new) = (address, health, true);
            self.findings.set_state(index, target.check, &target.health);
            (target.due_us, self.due_us) = (now_us, now_us);
        }
    }

    /// Returns what is known about the new address of a backend, and ends the check of its candidate.
    fn take_candidate_health(&self, index: usize, address: Endpoint) -> Health {
        let own = &self.targets[index];
        let candidates = self.targets.iter().zip(&self.findings.remotes);
        let found = candidates
            .skip(self.findings.backend_count().max(index + 1))
            .find(|(other, _)| (other.check, other.backend) == (own.check, own.backend));

        let Some((candidate, remote)) = found else { return Health::default() };
        remote.resolve(UNRESOLVED);
        if candidate.addr == address { candidate.health } else { Health::default() }
    }

    /// Sets the number of times that this node has [lost frames](crate::FrameLoss).
    pub fn set_loss_reports(&mut self, reports: u64) {
        self.loss_reports = reports;
    }

    /// Processes received segments and sends any that are due.
    pub fn step<E: Egress>(&mut self, now_us: u64, segments: &[Segment<'_>], egress: &mut E) {
        if self.started_us.is_none() {
            self.start(now_us);
        }
        if now_us > std::mem::replace(&mut self.last_step_us, now_us) + STALL_THRESHOLD_US {
            self.running_since_us = now_us;
        }
        if now_us.saturating_sub(self.next_deadline_us()) > STALL_THRESHOLD_US {
            self.restart_timeouts(now_us);
        }
        if segments.is_empty() && self.next_deadline_us() > now_us {
            return;
        }

        self.process_segments(now_us, segments, egress);
        if self.tls_poll_us <= now_us {
            self.collect_tls_sessions(now_us);
        }
        while let Some((index, result)) = self.commands.next_result(now_us) {
            self.record_result(now_us, index, result);
        }

        // Timeouts come last, so that a response that has just arrived still counts.
        if self.due_us <= now_us {
            self.run_due_targets(now_us);
        }
        self.shard.flush(egress);
    }

    /// Steps the shard, even if there are no segments, and handles its connections' events.
    fn process_segments<E: Egress>(
        &mut self,
        now_us: u64,
        segments: &[Segment<'_>],
        egress: &mut E,
    ) {
        // Process the data that precedes a RST first: a backend sends a RST if it closes with
        // unread input.
        let mut parts = segments.chunk_by(|_, next| !next.flags.rst());
        let mut part = parts.next().unwrap_or_default();
        loop {
            self.shard.take_in(shard_time(now_us), part, egress);
            while let Some(ready) = self.shard.next_ready() {
                self.handle_ready(now_us, ready);
            }

            let Some(next) = parts.next() else { break };
            self.shard.flush(egress);
            part = next;
        }
    }

    /// Ends the checks that have timed out, and starts those that are due.
    fn run_due_targets(&mut self, now_us: u64) {
        for index in 0..self.targets.len() {
            if self.targets[index].due_us <= now_us {
                self.end(now_us, index);
            }
            // Ending a check moves the deadline to the start of the next one.
            if self.targets[index].due_us <= now_us {
                self.begin(now_us, index);
            }
        }

        let deadlines = self.targets.iter().map(|target| target.due_us);
        self.due_us = deadlines.min().unwrap_or(u64::MAX);
    }

    /// Returns when [`step`](Self::step) must be called next, unless a segment arrives earlier.
    pub fn next_deadline_us(&self) -> u64 {
        let shard = self.shard.next_deadline();
        let shard_us = shard.map_or(u64::MAX, |at| at.as_micros().saturating_sub(ORIGIN_US));
        self.due_us.min(shard_us).min(self.tls_poll_us).min(self.commands.poll_us)
    }

    /// Abandons the running checks. Used while the node must not send, since their results would be meaningless.
    pub fn pause(&mut self, now_us: u64) {
        for index in 0..self.targets.len() {
            if self.abandon(index) {
                self.targets[index].due_us = self.next_start_us(now_us, index);
            }
        }
    }

    /// Ends a target's running check without a result. Returns whether there was one.
    fn abandon(&mut self, index: usize) -> bool {
        let Some(Running { id, end, .. }) = self.targets[index].running.take() else {
            return false;
        };
        if end.is_none() {
            self.owners[id.0 as usize] = NO_OWNER;
            self.shard.stream(id).iter_mut().for_each(ByteStream::abort);
        }
        true
    }

    /// Aborts all running checks immediately and sends RSTs to the backends.
    pub fn stop<E: Egress>(&mut self, now_us: u64, egress: &mut E) {
        self.pause(now_us);
        self.shard.flush(egress);
    }

    /// Returns the health of each backend.
    ///
    /// `is_down` returns the shards' state for a pool and a backend. A result that contradicts it is withheld until
    /// it is confirmed.
    pub fn findings(
        &self,
        now_us: u64,
        is_down: impl Fn(u16, usize) -> Option<bool>,
    ) -> impl Iterator<Item = Finding> {
        self.targets[..self.findings.backend_count()].iter().map(move |target| {
            let pool = self.findings.checks[target.check].pool;
            let agrees = |is_up: &bool| is_down(pool, target.backend) != Some(*is_up);
            Finding {
                pool,
                backend: target.backend as u16,
                is_up: target.health.verdict().or_else(|| target.health.is_up.filter(agrees)),
                for_us: now_us.saturating_sub(target.health.since_us),
                duration_us: target.health.duration_us,
                fault: target.health.fault,
            }
        })
    }

    /// Summarizes the results that the other nodes have had enough time to detect too.
    pub fn settled_outcomes(&self, now_us: u64) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for (index, Target { health, .. }) in
            self.targets[..self.findings.backend_count()].iter().enumerate()
        {
            if let Some(passed) = health.settled(now_us, self.check(index)) {
                outcomes.add(index, passed);
            }
        }
        outcomes
    }

    /// Returns the most recent failure of a backend. `check` is the index of its pool's check.
    pub fn fault(&self, check: usize, backend: u16) -> Option<Fault> {
        let targets = &self.targets[self.findings.ranges[check].clone()];
        targets.get(usize::from(backend))?.health.fault
    }

    /// Blocks until the TLS thread is idle. Tests need this because they use simulated time.
    #[cfg(test)]
    pub fn await_tls(&self) {
        self.tls_jobs.wait();
    }

    /// Returns the kind of the first check.
    #[cfg(test)]
    pub fn kind(&self) -> CheckKind {
        self.findings.checks[0].kind.clone()
    }

    fn start(&mut self, now_us: u64) {
        self.started_us = Some(now_us);
        let mut urgent_us = (0..).map(|count| count * URGENT_INTERVAL_US);
        for index in 0..self.targets.len() {
            let spread_us = self.offset_of(index, self.check(index).every_us.min(FIRST_ROUND_US));
            let target = &mut self.targets[index];
            let urgent_us = target.health.is_up.is_none().then(|| urgent_us.next()).flatten();
            target.due_us = now_us + spread_us.min(urgent_us.unwrap_or(u64::MAX));
        }
    }

    /// Restarts the timeouts of running checks after a stall.
    fn restart_timeouts(&mut self, now_us: u64) {
        for target in &mut self.targets {
            target.due_us =
                target.running.map_or(target.due_us, |running| now_us + running.timeout_us);
        }
    }

    fn check(&self, index: usize) -> &PoolCheck {
        &self.findings.checks[self.targets[index].check]
    }

    /// Returns a target's offset within `round_us`, which spreads the checks evenly. Checks that would follow each
    /// other closely start together, because waking the worker costs more than a check.
    fn offset_of(&self, index: usize, round_us: u64) -> u64 {
        let count = self.targets.len() as u64;
        let batch = (BATCH_WINDOW_US * count / round_us.max(1)).clamp(1, MAX_BATCH);
        let first_of_batch = index as u64 / batch * batch;
        round_us * first_of_batch / count
    }

    fn next_start_us(&self, now_us: u64, index: usize) -> u64 {
        let every_us = self.check(index).every_us;
        let first_us = self.started_us.unwrap_or(now_us) + self.offset_of(index, every_us);
        match now_us.checked_sub(first_us) {
            Some(since_us) => first_us + (since_us / every_us + 1) * every_us,
            None => first_us,
        }
    }

    /// Starts a check. The check is skipped if no local port or connection slot is free.
    fn begin(&mut self, now_us: u64, index: usize) {
        let target = &self.targets[index];
        let tls_busy = target.uses_tls && target.session.is_none();
        let remote = self.findings.remotes[index].endpoint();
        let is_resolved =
            remote.addr.is_host() && target.addr == self.findings.remotes[index].resolved();

        // Schedule the next check first, in case this one is skipped.
        self.targets[index].due_us = self.next_start_us(now_us, index);
        if tls_busy || !is_resolved {
            return;
        }

        let target = &mut self.targets[index];
        target.next_us = target.due_us;
        target.began_us = now_us;

        if matches!(self.findings.checks[target.check].kind, CheckKind::Command { .. }) {
            if self.commands.submit(now_us, &self.findings, target.check, index) {
                target.due_us = u64::MAX;
            }
        } else {
            self.connect(now_us, index, remote);
        }
    }

    /// Opens a check's connection from the next free local port, and starts its connect timeout.
    fn connect(&mut self, now_us: u64, index: usize, remote: Endpoint) {
        let timeout_us = self.check(index).connect_timeout_us();
        let Some(own) = self.network.own_address_for(remote.addr).map(|own| own.address) else {
            return;
        };

        for _ in 0..MAX_PORT_ATTEMPTS {
            self.next_port = (self.next_port + 1) % PORTS;
            let local = Endpoint { addr: own, port: FIRST_PORT + self.next_port };
            let id = match self.shard.open(shard_time(now_us), local, remote, 0) {
                Ok(id) => id,
                Err(ConnectError::FlowInUse) => continue,
                Err(_) => return,
            };
            self.findings.register_flow(local.port, index);
            self.findings.remotes[index].has_accepted_client.store(false, Relaxed);
            self.owners[id.0 as usize] = index as u32;

            let target = &mut self.targets[index];
            target.due_us = now_us + timeout_us;
            if let Some(session) = &mut target.session {
                session.clear();
            }
            target.running = Some(Running {
                id,
                own: local,
                end: None,
                timeout_us,
                message_index: 0,
                is_connected: false,
                has_result: false,
                discarded: 0,
                loss_reports: self.loss_reports,
            });
            return;
        }
    }

    /// Ends a check that timed out. A backend that responded but has not closed the connection is sent a RST.
    fn end(&mut self, now_us: u64, index: usize) {
        let target = &mut self.targets[index];
        let Some(running) = target.running.take() else { return };
        target.due_us = target.next_us;
        let mut excerpt = match &target.session {
            Some(session) => Excerpt::new(&session.response),
            None => Excerpt::default(),
        };
        if running.end.is_none() {
            self.owners[running.id.0 as usize] = NO_OWNER;
            if let Some(mut stream) = self.shard.stream(running.id) {
                if !target.uses_tls {
                    let len = stream.peek(0, &mut self.response);
                    excerpt = Excerpt::new(&self.response[..len]);
                }
                stream.abort();
            }
        }
        if running.has_result {
            return;
        }

        // Real handshakes outrank a lost one. They are reported late, so excusing the earlier
        // failures too would delay the detection of a backend that has just died.
        if !running.is_connected
            && self.findings.remotes[index].has_accepted_client.load(Relaxed)
            && target.health.would_go_down(&self.findings.checks[target.check])
        {
            return;
        }

        let has_lost_frames = running.loss_reports != self.loss_reports;
        if !(has_lost_frames && target.health.excuse_timeout(now_us)) {
            let is_empty = excerpt == Excerpt::default();
            let fault = if is_empty { Fault::NoResponse } else { Fault::Unexpected(excerpt) };
            self.record_result(now_us, index, Err(fault));
        }
    }

    fn record_result(&mut self, now_us: u64, index: usize, result: Result<(), Fault>) {
        let target = &mut self.targets[index];
        let check = &self.findings.checks[target.check];
        if target.addr == self.findings.remotes[index].resolved() {
            target.health.record(now_us, result, check);
            if target.began_us >= self.running_since_us {
                target.health.duration_us = Some(now_us.saturating_sub(target.began_us));
            }
            self.findings.set_state(index, target.check, &target.health);
        }
        if let Some(fast_us) = check.fast_us.filter(|_| target.health.is_changing()) {
            target.next_us = target.next_us.min(now_us + fast_us);
        }
        // A deadline in the past would look like a stall.
        target.next_us = target.next_us.max(now_us);
        target.due_us = match &mut target.running {
            Some(running) => {
                (running.has_result, running.timeout_us) = (true, CLOSE_US);
                target.due_us.min(target.next_us.max(now_us + CLOSE_US))
            }
            None => target.next_us,
        };
        self.due_us = self.due_us.min(target.due_us);
    }

    fn handle_ready(&mut self, now_us: u64, ready: Ready) {
        let Ready { id, events, end } = ready;
        let index = self.owners[id.0 as usize] as usize;
        let Some(Target { running: Some(running), .. }) = self.targets.get_mut(index) else {
            return;
        };
        running.end = end;
        if end.is_some() {
            // The connection ID may be reused soon.
            self.owners[id.0 as usize] = NO_OWNER;
        }
        if events.has(Events::OPENED) {
            self.findings.record_connect(now_us, index, true);
            self.handle_connected(now_us, index);
        } else if end == Some(End::Refused) {
            self.findings.record_connect(now_us, index, false);
        }
        self.advance(now_us, index);
    }

    fn handle_connected(&mut self, now_us: u64, index: usize) {
        let target = &mut self.targets[index];
        let Some(running) = &mut target.running else { return };
        let check = &self.findings.checks[target.check];
        running.is_connected = true;
        target.due_us +=
            check.timeout_us - std::mem::replace(&mut running.timeout_us, check.timeout_us);
        if check.kind == CheckKind::Connect {
            // Send a RST instead of the final ACK, so the backend application never wakes up or logs the check.
            if running.end.is_none()
                && let Some(mut stream) = self.shard.stream(running.id)
            {
                stream.abort();
                self.owners[running.id.0 as usize] = NO_OWNER;
                running.end = Some(End::Aborted);
            }
            return self.record_result(now_us, index, Ok(()));
        }
        let Some(mut stream) = self.shard.stream(running.id) else { return };
        stream.write(&self.findings.remotes[index].proxy_header(running.own));
        match &mut target.session {
            Some(session) => session.needs_handshake = true,
            None => {
                stream.write(target.messages.first().map_or(&[], Vec::as_slice));
            }
        }
    }

    /// Processes the data received on a check's connection.
    fn advance(&mut self, now_us: u64, index: usize) {
        if self.targets[index].uses_tls && !self.exchange_tls(now_us, index) {
            return;
        }
        while self.evaluate_response(now_us, index) {}
        self.drain_and_close(index);
        let target = &mut self.targets[index];
        if let Some(Running { end: Some(_), .. }) = target.running {
            (target.running, target.due_us) = (None, target.next_us.max(now_us));
            self.due_us = self.due_us.min(target.due_us);
        }
    }

    /// Moves bytes between a connection and its TLS session. Returns `false` if TLS processing is still pending.
    fn exchange_tls(&mut self, now_us: u64, index: usize) -> bool {
        let target = &mut self.targets[index];
        let Some(running) = &mut target.running else { return false };
        let Some(mut session) = target.session.take() else { return false };
        if running.end.is_none()
            && let Some(mut stream) = self.shard.stream(running.id)
        {
            let sent = stream.write(&session.to_send);
            session.to_send.drain(..sent);
            let received = session.receive(stream.readable(), |buffer| stream.peek(0, buffer));
            stream.consume(received);
            running.discarded += if running.has_result { received } else { 0 };
        }
        let tls_thread = self.findings.tls_thread.as_ref().filter(|_| session.has_work());
        target.session = match tls_thread {
            Some(tls_thread) => self.tls_jobs.submit(tls_thread, session),
            None => Some(session),
        };
        if target.session.is_none() {
            self.tls_poll_us = self.tls_poll_us.min(now_us + TLS_POLL_INTERVAL_US);
        }
        target.session.is_some()
    }

    fn collect_tls_sessions(&mut self, now_us: u64) {
        while let Some(session) = self.tls_jobs.completed() {
            let index = session.index;
            self.targets[index].session = Some(session);
            if self.targets[index].running.is_some() {
                self.advance(now_us, index);
            }
        }
        self.tls_poll_us =
            if self.tls_jobs.pending > 0 { now_us + TLS_POLL_INTERVAL_US } else { u64::MAX };
    }

    /// Evaluates the response. Returns `true` if another message was sent, whose response may already be buffered.
    fn evaluate_response(&mut self, now_us: u64, index: usize) -> bool {
        let target = &mut self.targets[index];
        let Some(running) = target.running.as_mut().filter(|running| !running.has_result) else {
            return false;
        };

        // The ID of a connection that has ended may already belong to another check.
        let mut stream = match running.end {
            None => self.shard.stream(running.id),
            Some(_) => None,
        };
        let closed = stream.as_ref().is_none_or(ByteStream::peer_closed);
        let (response, tls_fault) = match &target.session {
            Some(session) => (&session.response[..], session.fault),
            None => {
                let len = stream.as_ref().map_or(0, |stream| stream.peek(0, &mut self.response));
                (&self.response[..len], None)
            }
        };

        let kind = &self.findings.checks[target.check].kind;
        match dialog::validate(kind, running.message_index, response) {
            Verdict::Wait => {
                // An incomplete response fails the check if the rest can no longer arrive.
                let truncated = || closed.then(|| dialog::truncated(response));
                if let Some(fault) = tls_fault.or_else(|| running.fault()).or_else(truncated) {
                    self.record_result(now_us, index, Err(fault));
                }
                false
            }
            Verdict::Next(len) => {
                running.message_index += 1;
                if let Some(stream) = &mut stream {
                    stream.consume(len);
                    let message = target.messages.get(running.message_index);
                    stream.write(message.map_or(&[], Vec::as_slice));
                }
                true
            }
            Verdict::Done(result, closing_message) => {
                if let Some(stream) = &mut stream {
                    stream.write(closing_message);
                }
                self.record_result(now_us, index, result);
                false
            }
        }
    }

    /// Discards the rest of the response and closes the connection, once the check has a result.
    fn drain_and_close(&mut self, index: usize) {
        let target = &mut self.targets[index];
        let Some(running) = &mut target.running else { return };
        if !running.has_result || running.end.is_some() {
            return;
        }
        let Some(mut stream) = self.shard.stream(running.id) else { return };
        let len = stream.readable();
        stream.consume(len);
        running.discarded += len;
        // Let an HTTP server close first. Otherwise it treats the check as a client that aborted its request.
        let waits = matches!(self.findings.checks[target.check].kind, CheckKind::Http { .. });
        let failed = target.session.as_ref().is_some_and(|session| session.fault.is_some());
        if running.discarded > MAX_DISCARDED {
            stream.abort();
        } else if stream.peer_closed() || !waits || failed {
            stream.close();
        }
    }
}

impl Target {
    /// `index` counts the backends of all checks, and `backend` only those of `check`.
    fn new(findings: &Findings, index: usize, check: usize, backend: usize) -> Target {
        let remote = &findings.remotes[index];
        let kind = &findings.checks[check].kind;
        let messages: Box<[_]> = dialog::lines(kind, &remote.host).into();

        let host = match kind {
            CheckKind::Http { host: Some(host), .. } => host,
            _ => &remote.host,
        };
        let request = messages.first().map_or(&[][..], Vec::as_slice);
        let tls_thread = findings.tls_thread.as_ref();
        let session = tls_thread.and_then(|thread| thread.session(check, index, host, request));

        Target {
            check,
            backend,
            messages,
            addr: remote.resolved(),
            uses_tls: session.is_some(),
            session: session.map(Box::new),
            due_us: 0,
            next_us: 0,
            running: None,
            began_us: 0,
            health: Health::default(),
            is_new: false,
        }
    }
}

impl Running {
    /// Returns the fault implied by the way the connection ended, for a backend that has not responded.
    fn fault(&self) -> Option<Fault> {
        match self.end? {
            End::Refused => Some(Fault::Refused),
            End::TimedOut | End::Aborted => Some(Fault::NoResponse),
            End::Reset => Some(Fault::Reset),
            End::Closed => None,
        }
    }
}

fn shard_time(now_us: u64) -> Instant {
    Instant::from_micros(ORIGIN_US + now_us)
}
