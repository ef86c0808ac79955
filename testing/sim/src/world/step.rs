//! One simulation step: delivers frames, runs the nodes and hosts, and passes their output to the checkers.

use contract::{Directive, Epoch, Role};

use super::record::Impact;
use super::{CheckResult, World};
use crate::check::connection::Sender;
use crate::check::opened::ActiveOpens;
use crate::check::segment::Segment;
use crate::check::states::States;
use crate::coverage::Coverage;
use crate::host::Host;
use crate::host::work::JobResult;
use crate::net::{Direction, Frame, Station};
use crate::node::trigger::Halt;
use crate::node::{Outcome, Process};
use crate::plan::{VMAC, is_service_end};
use crate::time::MS;
use crate::wire::Header;

/// How long the nodes' timers fire exactly on time after a client has sent a frame.
const AWAKE_NS: u64 = 50 * MS;
/// The maximum number of node iterations. Exceeding it means that a node never becomes idle.
const MAX_ITERATIONS: u64 = 20_000_000;
/// The sender identity of every client. Clients never restart or fail over, so it is constant.
const CLIENT: Sender = Sender { epoch: 1, incarnation: 1 };

/// What the checks of each step remember.
pub(super) struct Steps {
    iterations: u64,
    /// Checks the connections of clients that run our engine, from the client's side.
    client_opens: ActiveOpens,
    client_states: Vec<States<u16>>,
}

impl Steps {
    pub fn new(hosts: usize) -> Steps {
        Steps {
            iterations: 0,
            client_opens: ActiveOpens::default(),
            client_states: vec![States::default(); hosts],
        }
    }
}

impl World {
    pub(super) fn run_until(&mut self, at_ns: u64) -> CheckResult {
        while self.now_ns < at_ns {
            self.step(at_ns)?;
        }
        Ok(())
    }

    /// Processes everything that is due now, then advances the time to the next event, but not beyond `limit_ns`.
    pub(super) fn step(&mut self, limit_ns: u64) -> CheckResult {
        self.repair();
        self.inject_followups();
        self.poll_upgrade()?;
        (0..self.nodes.len()).try_for_each(|index| self.poll_unit(index))?;
        let events = self.registers.poll(self.now_ns, self.now_ns >= self.idle_from_ns);
        events.into_iter().try_for_each(|event| self.apply_fence(event))?;
        self.check_new_register()?;
        for group in self.plan.groups() {
            // Check the group first, so that a fresh start cannot hide that all members of the previous view have died.
            self.check_group(group)?;
            self.record_decided_view(group);
        }
        self.update_routes()?;
        self.deliver()?;
        self.inject_followups();
        for index in 0..self.nodes.len() {
            let due = |run: &Process| run.next_ns() <= self.now_ns;
            if self.nodes[index].process.as_ref().is_some_and(due) {
                self.run_node(index)?;
            }
        }
        for index in 0..self.hosts.len() {
            if self.host_due_ns[index] <= self.now_ns {
                self.poll_host(index)?;
            }
        }
        self.poll_backends()?;
        self.poll_disconnects()?;
        let runs = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let next = runs
            .map(Process::next_ns)
            .chain(self.host_due_ns.iter().copied())
            .chain(self.network.next_ns())
            .chain(self.registers.next_ns())
            .chain(self.followups.next_ns())
            .chain(self.backends.next_ns(self.now_ns))
            .chain(self.line_faults.next_ns())
            .chain(self.nodes.iter().filter_map(|node| Some(node.repairs.front()?.0)))
            .chain(self.nodes.iter().filter_map(|node| node.unit.next_ns()))
            .min();
        self.now_ns = next.unwrap_or(u64::MAX).min(limit_ns).max(self.now_ns + 1);
        Ok(())
    }

    fn deliver(&mut self) -> CheckResult {
        while let Some((location, frame)) = self.network.arrived(self.now_ns, &self.coverage) {
            let note = match location {
                Station::Host(host) if self.vanished[host] => "  (gone)",
                Station::Host(host) => {
                    if self.hosts[host].uses_engine()
                        && let (false, Ok(Some(segment))) =
                            (frame.damaged, Segment::parse(&frame.bytes))
                    {
                        self.steps.client_opens.on_received(self.now_ns, &segment, CLIENT);
                    }
                    if !frame.damaged {
                        self.progress.record(
                            self.now_ns,
                            host,
                            self.hosts[host].local_endpoint(0).0,
                            Direction::In,
                            &frame.bytes,
                        );
                    }
                    self.check_crowd_is_paced(&frame)?;
                    self.host_due_ns[host] = self.now_ns;
                    ""
                }
                Station::Backend(_) => "",
                Station::Lan(index) if self.is_firewalled(index) && is_for_service(&frame) => {
                    "  (firewall)"
                }
                Station::Lan(index) if self.lacks_route(index, &frame) => "  (no route)",
                Station::Lan(index) if self.forward_in_kernel(index, &frame)? => continue,
                Station::Lan(index) | Station::Link(index) | Station::SecondLink(index) => {
                    self.deliver_to_node(location, index, &frame)
                }
            };
            let note = if frame.damaged { "  (damaged)" } else { note };
            self.trace.frame(self.now_ns, location, Direction::In, &frame.bytes, note);
            if let Station::Host(host) = location
                && !self.vanished[host]
            {
                self.hosts[host].deliver(frame.bytes);
            } else if let Station::Backend(backend) = location {
                self.poll_backend(backend, Some(frame.bytes))?;
            }
        }
        Ok(())
    }

    fn lacks_route(&self, index: usize, frame: &Frame) -> bool {
        self.nodes[index]
            .process
            .as_ref()
            .is_some_and(|process| process.routes(self.now_ns) == host::Routes::None)
            && is_for_service(frame)
    }

    fn deliver_to_node(&mut self, location: Station, index: usize, frame: &Frame) -> &'static str {
        let Some(run) = &self.nodes[index].process else { return "  (dead)" };
        // The NICs of a paused node keep filling their receive rings.
        let nic = match location.on_link() {
            Some((link, _)) => &run.links[link.index()],
            None => &run.lan,
        };
        if !nic.deliver(frame) {
            self.coverage.count("frames", "dropped: NIC receive ring full");
            return "  (ring full)";
        }
        if matches!(location, Station::Lan(_)) {
            self.record_received(index, frame);
        }
        ""
    }

    fn record_received(&mut self, index: usize, frame: &Frame) {
        let Some(run) = &self.nodes[index].process else { return };
        let group = self.plan.group_of(&frame.bytes);
        let speaker =
            Sender { epoch: self.epoch_of(index, run, group), incarnation: run.incarnation.0 };
        let obeys = run.handles_icmp(group, self.now_ns);
        self.checker.node_received(self.now_ns, frame, speaker, obeys);
        self.followups.note_arrival(self.now_ns, index, &frame.bytes);
    }

    /// Offers a frame from the LAN to a node's fast path, whose output must pass the same checks as the node's own.
    /// Returns whether the frame was forwarded.
    fn forward_in_kernel(&mut self, index: usize, frame: &Frame) -> Result<bool, String> {
        let (now_ns, location) = (self.now_ns, Station::Lan(index));
        let Some(run) = &self.nodes[index].process else { return Ok(false) };
        let Some(sent) = run.forward_in_kernel(now_ns, &frame.bytes) else { return Ok(false) };
        let is_primary = self.plan.routed.is_none() || matches!(run.role(0), Role::Primary(_));
        self.coverage.count("service", "segment forwarded by the kernel");
        self.trace.frame(now_ns, location, Direction::In, &frame.bytes, "  (fast path)");
        self.trace.frame(now_ns, location, Direction::Out, &sent, "  (fast path)");
        self.record_received(index, frame);
        self.outage.streams.check_sent(&sent)?;
        let checked = match is_primary {
            true => self.check_sent(index, now_ns, &sent),
            false if self.is_lost(0) => Ok(()),
            false => {
                self.coverage.count("service", "segment forwarded by a backup");
                let paired = self.nodes[index].process.as_ref().and_then(|run| run.paired(&sent));
                self.check_writer(index, &sent)
                    .and_then(|()| self.checker.backup_forwarded(&sent, paired))
            }
        };
        checked.map_err(|error| format!("fast path of node {index}: {error}"))?;
        self.network.send(now_ns, location, Frame::new(sent), &self.coverage);
        Ok(true)
    }

    fn poll_host(&mut self, index: usize) -> CheckResult {
        if self.vanished[index] {
            self.host_due_ns[index] = u64::MAX;
            return Ok(());
        }
        self.note_preambles(index);
        let host = &mut self.hosts[index];
        for frame in host.poll(self.now_ns) {
            let location = Station::Host(index);
            self.idle_from_ns = self.idle_from_ns.max(self.now_ns + AWAKE_NS);
            self.trace.frame(self.now_ns, location, Direction::Out, &frame, "");
            self.progress.record(
                self.now_ns,
                index,
                host.local_endpoint(0).0,
                Direction::Out,
                &frame,
            );
            if host.uses_engine()
                && let Some(segment) = Segment::parse(&frame)?
            {
                let uncounted = &Coverage::default();
                let checked =
                    self.steps.client_opens.check_sent(self.now_ns, &segment, CLIENT, uncounted);
                checked.map_err(|error| {
                    format!("client {index}: {error}\n  {}", segment.describe())
                })?;
            }
            self.network.send(self.now_ns, location, Frame::new(frame), &self.coverage);
        }
        let kind = match host {
            Host::Smoltcp(_) => "transitions on a client with smoltcp",
            Host::Engine(_) => "transitions on a client with our engine",
        };
        let states = host.states().into_iter();
        self.steps.client_states[index].sample(kind, "CLOSED", states, &self.coverage);
        let next_ns = host.next_ns(self.now_ns).unwrap_or(u64::MAX);
        self.host_due_ns[index] = next_ns.max(self.now_ns + 1);
        for job in host.jobs() {
            if let Some(JobResult::Corrupt(reason)) = &job.result {
                return Err(format!("client {index}: {reason}: {job:?}"));
            }
        }
        Ok(())
    }

    fn run_node(&mut self, index: usize) -> CheckResult {
        self.steps.iterations += 1;
        if self.steps.iterations > MAX_ITERATIONS {
            return Err(format!("node {index} never becomes idle"));
        }
        let fuse = self.nodes[index].process.as_ref().map(|run| &run.trigger);
        fuse.inspect(|fuse| {
            fuse.set_paused(fuse.pending() == Some(Halt::Crash) && self.must_defer_crash(index))
        });
        let Some(run) = &mut self.nodes[index].process else { return Ok(()) };
        let is_cut = |direction| {
            self.network.line((Station::Lan(index), direction)).is_some_and(|it| it.is_cut())
        };
        run.set_unplugged([Direction::In, Direction::Out].into_iter().any(is_cut));
        let loss = |direction| {
            self.network.line((Station::Lan(index), direction)).map_or(0, |it| it.loss())
        };
        run.set_loss([Direction::In, Direction::Out].map(loss));
        run.is_idle = self.now_ns >= self.idle_from_ns;
        run.was_primary =
            self.plan.groups().map(|it| matches!(run.role(it), Role::Primary(_))).collect();
        let outcome = run.run_once(self.now_ns, index);
        run.check_host(self.groups[0].excuse.is_none())
            .map_err(|error| format!("node {index}: {error}"))?;
        self.plan.groups().for_each(|group| self.sample_states(group, index));
        self.note_dispatcher(index);
        self.check_history(index)?;
        self.poll_disk(index);
        self.poll_decisions(index)?;
        self.process_outcome(index, outcome)?;
        self.execute_action(index)
    }

    pub(super) fn process_outcome(&mut self, index: usize, outcome: Outcome) -> CheckResult {
        if self.nodes[index].process.is_none() {
            return Ok(());
        }
        for decision in &outcome.decisions {
            self.record_decision(index, decision);
            self.followups.note_event(self.now_ns, index, decision.name());
            self.check_takeover(index, decision)?;
            self.check_join(index, decision)?;
            self.check_conversion(index, decision)?;
            self.count_upgrade(index, decision);
            if let controlplane::Event::PoolHeld { pool } = decision {
                self.note_held_pool(index, pool)?;
            }
        }
        self.plan.groups().try_for_each(|group| self.check_node(group, index))?;
        self.plan.groups().try_for_each(|group| self.check_earlier_promise(group, index))?;
        self.check_forwarders(index)?;
        let mut verdict = Ok(());
        for (at_ns, location, bytes) in outcome.sent {
            self.trace.frame(at_ns, location, Direction::Out, &bytes, "");
            if matches!(location, Station::Lan(_)) && verdict.is_ok() {
                verdict = self.check_sent(index, at_ns, &bytes);
            }
            self.network.send(at_ns, location, Frame::new(bytes), &self.coverage);
        }
        verdict.map_err(|error| format!("node {index}: {error}"))?;
        for event in outcome.events {
            self.check_event(index, event)?;
        }
        if let Some(point) = outcome.fired_at {
            let dead = self.nodes[index].process.as_ref().is_some_and(|run| run.trigger.is_dead());
            let kind = if dead { "crash at" } else { "freeze at" };
            self.coverage.count(kind, &point.to_string());
            self.trace.note(self.now_ns, format_args!("node {index}: {kind} {point}"));
            if self.nodes[index].process.as_ref().is_some_and(Process::has_unconfirmed_binding) {
                let halt = if dead { "crash" } else { "freeze" };
                self.coverage.count("late binding", &format!("{halt} with an unconfirmed binding"));
            }
            if dead {
                self.kill_node(index);
            } else if let Some(run) = &self.nodes[index].process {
                self.record.add(
                    Impact::Stall { node: index, stalled: run.incarnation },
                    self.now_ns..run.frozen_until_ns,
                );
                self.registers.freeze(index, run.frozen_until_ns);
                // The freeze can delay a retransmission, so that the next interval seems not to have doubled.
                self.checker.restart_backoff();
            }
        }
        Ok(())
    }

    /// Returns a value that increases whenever a group may kick its connections, including when a different node starts
    /// dispatching frames to it.
    fn epoch_of(&self, index: usize, run: &Process, group: usize) -> u64 {
        let moves = if self.plan.dispatches() { self.nodes[index].dispatcher.1 } else { 0 };
        run.directive(group).epoch.0 << 32 | moves
    }

    /// Counts how often the first group's primary changes, from the perspective of node `index`.
    fn note_dispatcher(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let primary = node.process.as_ref().and_then(|run| run.view(0).primary);
        node.dispatcher = (primary, node.dispatcher.1 + u64::from(primary != node.dispatcher.0));
    }

    /// Validates a frame that node `index` sends on the LAN.
    fn check_sent(&mut self, index: usize, at_ns: u64, frame: &[u8]) -> CheckResult {
        let Some(run) = &self.nodes[index].process else { return Ok(()) };
        let layout = self.plan.machines[index].layout();
        let owner = (0..layout.groups).position(|group| frame[6..12] == layout.vmac(VMAC, group).0);
        if owner.is_some_and(|group| !matches!(run.role(group), Role::Primary(_))) {
            return Err("sent a frame from the VMAC of a group that it does not serve".into());
        }
        if self.plan.is_dispatched(frame) {
            self.coverage.count("service", "segment dispatched to its group");
            return Ok(());
        }
        let (group, mtu) = (self.plan.group_of(frame), self.plan.machines[index].mtu);
        self.outage.streams.check_sent(frame)?;
        self.check_ciphertext(group, frame)?;
        self.check_writer(index, frame)?;
        self.check_leases(index, at_ns, frame)?;
        let Some(run) = self.nodes[index].process.as_ref().filter(|_| !self.is_lost(group)) else {
            return Ok(());
        };
        // A node passes late client segments to its successor, and can get its role back in the same iteration.
        if run.was_primary.get(group) == Some(&false)
            && Header::read(frame)
                .is_some_and(|header| is_service_end(header.destination, header.source))
            && matches!(run.role(group), Role::Primary(_))
            && !self.plan.is_direct()
        {
            return Ok(());
        }
        // Health checks are per node, so they stop only if all of the node's groups are silent.
        let silent = self.plan.groups().all(|group| run.directive(group).silent);
        let directive = Directive {
            epoch: Epoch(self.epoch_of(index, run, group)),
            silent,
            ..*run.directive(group)
        };
        let frame = (frame, run.paired(frame));
        let run = run.incarnation.0;
        let promise = self.checker.node_sent(at_ns, frame, mtu, &directive, run, &self.coverage)?;
        if let Some(latest) = self.checker.latest_promise.take() {
            self.nodes[index].seen[group].promise = Some(latest);
        }
        promise.map_or(Ok(()), |promise| self.check_promise(group, index, &promise))
    }
}

fn is_for_service(frame: &Frame) -> bool {
    Header::read(&frame.bytes)
        .is_some_and(|header| is_service_end(header.destination, header.source))
}
