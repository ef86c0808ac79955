//! One moment of a world: delivers frames, runs nodes and hosts, and passes what they send to the checkers.

use replication::{Directive, Epoch, Role};

use super::record::Harm;
use super::{Verdict, World};
use crate::check::connection::Speaker;
use crate::check::segment::Segment;
use crate::coverage::Coverage;
use crate::host::Host;
use crate::host::work::End;
use crate::net::{Frame, Place, Way};
use crate::node::fuse::Blow;
use crate::node::{Outcome, Run};
use crate::plan::VMAC;
use crate::time::MS;

/// For so long after a client's frame nodes keep their timers exactly.
const AWAKE_NS: u64 = 50 * MS;
/// Turns of a node in a row at one moment: more is a node that never comes to rest.
const RUNAWAY_TURNS: u64 = 20_000_000;
/// A client does not change.
const CLIENT: Speaker = Speaker { epoch: 1, run: 1 };

impl World {
    pub(super) fn run_until(&mut self, at_ns: u64) -> Verdict {
        while self.now_ns < at_ns {
            self.step(at_ns)?;
        }
        Ok(())
    }

    /// Everything that happens at this moment; then time goes on to the next one, `limit_ns` at the
    /// latest.
    pub(super) fn step(&mut self, limit_ns: u64) -> Verdict {
        self.repair();
        let events = self.registers.work(self.now_ns, self.now_ns >= self.drowsy_ns);
        events.into_iter().try_for_each(|event| self.apply_fence(event))?;
        for group in self.plan.groups() {
            // A fresh start must not hide that the holders of the former view have died.
            self.watch_group(group)?;
            self.note_decided(group);
        }
        self.deliver()?;
        for index in 0..self.nodes.len() {
            let due = |run: &Run| run.next_ns() <= self.now_ns;
            if self.nodes[index].run.as_ref().is_some_and(due) {
                self.turn(index)?;
            }
        }
        for index in 0..self.hosts.len() {
            if self.host_due_ns[index] <= self.now_ns {
                self.poll_host(index)?;
            }
        }
        self.poll_servers()?;
        let runs = self.nodes.iter().filter_map(|node| node.run.as_ref());
        let next = runs
            .map(Run::next_ns)
            .chain(self.host_due_ns.iter().copied())
            .chain(self.network.next_ns())
            .chain(self.registers.next_ns())
            .chain(self.servers.next_ns(self.now_ns))
            .chain(self.clearing.iter().map(|(at_ns, _)| *at_ns))
            .chain(self.nodes.iter().filter_map(|node| Some(node.repairs.front()?.0)))
            .min();
        self.now_ns = next.unwrap_or(u64::MAX).min(limit_ns).max(self.now_ns + 1);
        Ok(())
    }

    fn deliver(&mut self) -> Verdict {
        while let Some((place, frame)) = self.network.arrived(self.now_ns, &mut self.coverage) {
            let fate = match place {
                Place::Host(host) if self.gone[host] => "  (gone)",
                Place::Host(host) => {
                    if self.hosts[host].is_own()
                        && let (false, Ok(Some(segment))) =
                            (frame.damaged, Segment::parse(&frame.bytes))
                    {
                        self.clients.heard(self.now_ns, &segment, CLIENT);
                    }
                    if !frame.damaged {
                        self.progress.note(
                            self.now_ns,
                            host,
                            self.hosts[host].end_of(0).0,
                            Way::In,
                            &frame.bytes,
                        );
                    }
                    self.host_due_ns[host] = self.now_ns;
                    ""
                }
                Place::Server(_) => "",
                Place::Lan(index) | Place::Link(index) | Place::SecondLink(index) => {
                    self.deliver_to_node(place, index, &frame)
                }
            };
            let fate = if frame.damaged { "  (damaged)" } else { fate };
            self.trace.frame(self.now_ns, place, Way::In, &frame.bytes, fate);
            if let Place::Host(host) = place
                && !self.gone[host]
            {
                self.hosts[host].deliver(frame.bytes);
            } else if let Place::Server(server) = place {
                self.poll_server(server, Some(frame.bytes))?;
            }
        }
        Ok(())
    }

    fn deliver_to_node(&mut self, place: Place, index: usize, frame: &Frame) -> &'static str {
        let Some(run) = &self.nodes[index].run else { return "  (dead)" };
        // A frozen node's cards go on filling their rings.
        let card = match place.on_link() {
            Some((link, _)) => &run.links[link.place()],
            None => &run.lan,
        };
        if !card.deliver(frame) {
            self.coverage.count("frames", "no room in a card's ring");
            return "  (no room)";
        }
        if matches!(place, Place::Lan(_)) {
            let group = self.plan.group_of(&frame.bytes);
            let speaker =
                Speaker { epoch: self.epoch_of(index, run, group), run: run.incarnation.0 };
            let obeys = run.obeys_routers(group, self.now_ns);
            self.checker.node_received(self.now_ns, frame, speaker, obeys);
        }
        ""
    }

    fn poll_host(&mut self, index: usize) -> Verdict {
        if self.gone[index] {
            self.host_due_ns[index] = u64::MAX;
            return Ok(());
        }
        let host = &mut self.hosts[index];
        for frame in host.poll(self.now_ns) {
            let place = Place::Host(index);
            self.drowsy_ns = self.drowsy_ns.max(self.now_ns + AWAKE_NS);
            self.trace.frame(self.now_ns, place, Way::Out, &frame, "");
            self.progress.note(self.now_ns, index, host.end_of(0).0, Way::Out, &frame);
            if host.is_own()
                && let Some(segment) = Segment::parse(&frame)?
            {
                let uncounted = &mut Coverage::default();
                let spoke = self.clients.spoke(self.now_ns, &segment, CLIENT, uncounted);
                spoke.map_err(|wrong| {
                    format!("client {index}: {wrong}\n  {}", segment.describe())
                })?;
            }
            self.network.send(self.now_ns, place, Frame::new(frame), &mut self.coverage);
        }
        let kind = match host {
            Host::Foreign(_) => "transitions on a client with smoltcp",
            Host::Own(_) => "transitions on a client with our engine",
        };
        let states = host.states().into_iter();
        self.client_states[index].look(kind, "CLOSED", states, &mut self.coverage);
        let next_ns = host.next_ns(self.now_ns).unwrap_or(u64::MAX);
        self.host_due_ns[index] = next_ns.max(self.now_ns + 1);
        for job in host.jobs() {
            if let Some(End::Wrong(what)) = &job.end {
                return Err(format!("client {index}: {what}: {job:?}"));
            }
        }
        Ok(())
    }

    fn turn(&mut self, index: usize) -> Verdict {
        self.turns += 1;
        if self.turns > RUNAWAY_TURNS {
            return Err(format!("node {index} never comes to rest"));
        }
        let fuse = self.nodes[index].run.as_ref().map(|run| &run.fuse);
        fuse.inspect(|fuse| {
            fuse.hold(fuse.pending() == Some(Blow::Crash) && self.is_spared(index))
        });
        let Some(run) = &mut self.nodes[index].run else { return Ok(()) };
        run.drowsy = self.now_ns >= self.drowsy_ns;
        let outcome = run.turn(self.now_ns, index);
        self.plan.groups().for_each(|group| self.note_states(group, index));
        self.note_dispatcher(index);
        self.take_outcome(index, outcome)
    }

    pub(super) fn take_outcome(&mut self, index: usize, outcome: Outcome) -> Verdict {
        if self.nodes[index].run.is_none() {
            return Ok(());
        }
        for decision in &outcome.decisions {
            self.note_decision(index, decision);
        }
        self.plan.groups().try_for_each(|group| self.watch_node(group, index))?;
        let mut verdict = Ok(());
        for (at_ns, place, bytes) in outcome.sent {
            self.trace.frame(at_ns, place, Way::Out, &bytes, "");
            if matches!(place, Place::Lan(_)) && verdict.is_ok() {
                verdict = self.check_sent(index, at_ns, &bytes);
            }
            self.network.send(at_ns, place, Frame::new(bytes), &mut self.coverage);
        }
        verdict.map_err(|wrong| format!("node {index}: {wrong}"))?;
        for event in outcome.events {
            self.note_event(index, event)?;
        }
        if let Some(point) = outcome.blown_at {
            let dead = self.nodes[index].run.as_ref().is_some_and(|run| run.fuse.dead());
            let kind = if dead { "crash at" } else { "freeze at" };
            self.coverage.count(kind, &point.to_string());
            self.trace.note(self.now_ns, format_args!("node {index}: {kind} {point}"));
            if dead {
                self.bury(index);
            } else if let Some(run) = &self.nodes[index].run {
                self.record.add(
                    Harm::Stall { node: index, run: run.incarnation },
                    self.now_ns..run.frozen_until_ns,
                );
                self.registers.freeze(index, run.frozen_until_ns);
            }
        }
        Ok(())
    }

    /// Grows whenever a group may kick its connections: also when another node passes frames on to it.
    fn epoch_of(&self, index: usize, run: &Run, group: usize) -> u64 {
        let moves = if self.plan.dispatches() { self.nodes[index].dispatcher.1 } else { 0 };
        run.directive(group).epoch.0 << 32 | moves
    }

    /// Counts the changes of the first group's primary, as a node sees them.
    fn note_dispatcher(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let primary = node.run.as_ref().and_then(|run| run.view(0).primary);
        node.dispatcher = (primary, node.dispatcher.1 + u64::from(primary != node.dispatcher.0));
    }

    /// A frame leaves a node for the LAN.
    fn check_sent(&mut self, index: usize, at_ns: u64, frame: &[u8]) -> Verdict {
        let Some(run) = &self.nodes[index].run else { return Ok(()) };
        let layout = self.plan.machines[index].layout();
        let owner = (0..layout.groups).position(|group| frame[6..12] == layout.vmac(VMAC, group).0);
        if owner.is_some_and(|group| !matches!(run.role(group), Role::Primary(_))) {
            return Err("it sends from the VMAC of a group that it does not serve".into());
        }
        if self.plan.is_dispatched(frame) {
            self.coverage.count("service", "segment passed on to the node of its group");
            return Ok(());
        }
        let (group, mtu) = (self.plan.group_of(frame), self.plan.machines[index].mtu);
        if self.is_lost(group) {
            return Ok(());
        }
        // Health checks belong to the node, and stop only if all its groups are silent.
        let silent = self.plan.groups().all(|group| run.directive(group).silent);
        let directive = Directive {
            epoch: Epoch(self.epoch_of(index, run, group)),
            silent,
            ..*run.directive(group)
        };
        let run = run.incarnation.0;
        let promise =
            self.checker.node_sent(at_ns, frame, mtu, &directive, run, &mut self.coverage)?;
        promise.map_or(Ok(()), |promise| self.keep_safe(group, index, &promise))
    }
}
