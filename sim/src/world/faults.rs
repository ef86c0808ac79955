//! What goes wrong, and how it ends.

use controlplane::Order;
use replication::Role;

use super::record::Harm;
use super::register::{FenceEvent, Registers};
use super::{Verdict, World};
use crate::net::{Place, Way, Weather};
use crate::node::Run;
use crate::node::card::Limits;
use crate::node::fuse::Blow;
use crate::plan::Fault;
use crate::plan::mistakes::Mistake;

/// What ends by itself on a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Repair {
    Speed,
    Cards,
    Drain,
    Mistake,
}

impl World {
    pub(super) fn inflict(&mut self, fault: &Fault) {
        self.trace.note(self.now_ns, format_args!("fault: {fault:?}"));
        self.coverage.count("faults", fault.name());
        let now_ns = self.now_ns;
        self.record.add_network_fault(now_ns, fault);
        match *fault {
            Fault::Blow { node, aim, calls, blow, part, card_dies } => {
                self.nodes[node].card_dies = card_dies;
                let Some(run) = &self.nodes[node].run else { return };
                if blow == Blow::Crash && run.frozen_until_ns > now_ns && !self.is_spared(node) {
                    self.coverage.count("crash at", "asleep");
                    self.bury(node);
                } else {
                    run.fuse.light(aim, calls, blow, part);
                }
            }
            Fault::Restart { node } => {
                if self.nodes[node].run.is_none() {
                    self.start_node(node, None);
                }
            }
            Fault::Mistake { node, mistake, for_ns } => {
                if self.nodes[node].run.is_none() {
                    self.start_node(node, Some(mistake));
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Mistake));
                }
            }
            Fault::Leap { node, by_ns } => {
                if let Some(run) = &mut self.nodes[node].run {
                    run.clock.leap(now_ns, by_ns);
                    let harm = Harm::Stall { node, run: run.incarnation };
                    // The length matters, and a leap can be longer than the world is old.
                    let start_ns = now_ns.saturating_sub(by_ns);
                    self.record.add(harm, start_ns..start_ns + by_ns);
                    // The node checks the state of its paths at this moment.
                    self.record.add(harm, now_ns..now_ns);
                }
            }
            Fault::Slow { node, loop_ns, for_ns } => {
                if let Some(run) = &mut self.nodes[node].run {
                    run.loop_ns = loop_ns;
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Speed));
                }
            }
            Fault::Drift { node, ppm } => {
                if let Some(run) = &mut self.nodes[node].run {
                    run.clock.drift(now_ns, ppm);
                }
            }
            Fault::Scarce { node, link, pool, ring, for_ns } => {
                if let Some(run) = &self.nodes[node].run {
                    let card = if link { &run.links[0] } else { &run.lan };
                    card.limit(Limits { receive_ring: ring, transmit_ring: ring, pool });
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Cards));
                }
            }
            Fault::Switchover => {
                let group = now_ns as usize / 1000 % self.plan.groups().len();
                let serves = |run: &&Run| matches!(run.role(group), Role::Primary(_));
                let runs = self.nodes.iter().filter_map(|node| node.run.as_ref());
                if let Some(run) = runs.into_iter().find(serves) {
                    run.order(group, Order::Switchover { to: None });
                }
            }
            Fault::Drain { node, for_ns } => {
                if let Some(run) = &self.nodes[node].run {
                    self.plan.groups().for_each(|group| run.order(group, Order::Drain));
                    // A frozen node receives the command late.
                    let until_ns = run.frozen_until_ns.max(now_ns + for_ns);
                    self.record.add(Harm::Drain { run: run.incarnation }, now_ns..until_ns);
                    self.nodes[node].repairs.push_back((now_ns + for_ns, Repair::Drain));
                }
            }
            Fault::Tail { place, frames } => {
                let lost = self.network.lose_tail(place, frames);
                self.coverage.add("frames", "lost at a tail", lost as u64);
            }
            Fault::Deaf { node, to, for_ns } => self.network.deafen(node, to, now_ns + for_ns),
            Fault::Mute { node, for_ns } => self.registers.mute(node, now_ns + for_ns),
            Fault::WitnessDown { for_ns } => {
                if let Registers::Raft(raft) = &mut self.registers {
                    raft.stop_witness(now_ns + for_ns);
                }
            }
            Fault::FenceDown { for_ns } => {
                if let Registers::Fenced(fence) = &mut self.registers {
                    fence.fail_until(now_ns + for_ns);
                }
            }
            Fault::Reload { node, revision } => {
                let machine = self.plan.machines[node].revised(revision);
                let mistake = self.nodes[node].mistake;
                self.nodes[node].run.iter_mut().for_each(|run| run.reload(&machine, mistake));
                self.plan.machines[node] = machine;
            }
            Fault::Unplug { host, for_ns } => {
                for way in [Way::Out, Way::In] {
                    let line = (Place::Host(host), way);
                    self.change(line, for_ns, |weather| weather.cut = true);
                }
            }
            Fault::Vanish { host } => self.gone[host] = true,
            Fault::Order { server, weight, ends } => self.order_server(server, weight, ends),
            Fault::Server { server, trouble, for_ns } => {
                self.servers.fail(self.now_ns, server, trouble, for_ns);
            }
            Fault::Cut { line, for_ns } => {
                if let (Place::Lan(_), _) = line {
                    self.servers.lose_node(self.now_ns, for_ns);
                }
                self.change(line, for_ns, |weather| weather.cut = true);
            }
            Fault::Loss { line, permille, for_ns } => {
                self.change(line, for_ns, |weather| weather.loss = permille);
            }
            Fault::Bursts { line, burst, for_ns } => {
                self.change(line, for_ns, |weather| weather.burst = Some(burst));
            }
            Fault::Mess { line, reorder, duplicate, corrupt, for_ns } => {
                self.change(line, for_ns, |weather| {
                    *weather = Weather { reorder, duplicate, corrupt, ..*weather };
                });
            }
            Fault::Narrow { line, mtu, router, for_ns } => {
                self.change(line, for_ns, |weather| *weather = Weather { mtu, router, ..*weather });
            }
            Fault::Mark { line, permille, for_ns } => {
                self.change(line, for_ns, |weather| weather.mark = permille);
            }
            Fault::Throttle { line, bits_per_s, delay_ns, jitter_ns, for_ns } => {
                self.change(line, for_ns, |weather| {
                    *weather = Weather { bits_per_s, delay_ns, jitter_ns, ..*weather };
                });
            }
        }
    }

    /// Whether a crash of this node has to wait, because it would end the checks of the world.
    pub(super) fn is_spared(&self, node: usize) -> bool {
        let needs_vote =
            matches!(&self.registers, Registers::Raft(raft) if !raft.can_lose_a_node());
        needs_vote && self.runs().count() > 1 || !self.plan.reckless && self.is_indispensable(node)
    }

    /// Carries out what the fence does. A node may fence its peer only if faults have silenced it.
    pub(super) fn apply_fence(&mut self, event: FenceEvent) -> Verdict {
        self.trace.note(self.now_ns, format_args!("fence: {event:?}"));
        match event {
            FenceEvent::Requested { by } if !self.may_fence(by) => {
                return Err(format!("node {by} fences a peer that no fault has silenced"));
            }
            FenceEvent::PowerOff { node } if self.nodes[node].run.is_some() => {
                self.coverage.count("faults", "fenced while alive");
                self.bury(node);
            }
            FenceEvent::PowerOn { node } if self.nodes[node].run.is_none() => {
                self.start_node(node, None)
            }
            _ => {}
        }
        Ok(())
    }

    fn may_fence(&self, node: usize) -> bool {
        let has_wrong_key = self.nodes[node].mistake == Some(Mistake::Key);
        let links = self.plan.machines[0].links();
        has_wrong_key
            || self.is_silenced(1 - node, node, self.now_ns)
            || self.record.is_unresolved(1 - node, node, self.now_ns, links)
    }

    pub(super) fn change(
        &mut self,
        id: (Place, Way),
        for_ns: u64,
        change: impl FnOnce(&mut Weather),
    ) {
        if let Some(line) = self.network.line(id) {
            line.set(change);
            self.clearing.push((self.now_ns + for_ns, id));
        }
    }

    /// Ends what has lasted long enough.
    pub(super) fn repair(&mut self) {
        let now_ns = self.now_ns;
        let network = &mut self.network;
        self.clearing.retain(|(at_ns, id)| {
            if *at_ns <= now_ns
                && let Some(line) = network.line(*id)
            {
                line.clear_up();
            }
            *at_ns > now_ns
        });
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if node.repairs.is_empty() {
                continue;
            }
            node.repairs.make_contiguous().sort_by_key(|(at_ns, _)| *at_ns);
            let due = node.repairs.iter().take_while(|(at_ns, _)| *at_ns <= now_ns).count();
            for (_, repair) in node.repairs.drain(..due).collect::<Vec<_>>() {
                self.apply_repair(index, repair);
            }
        }
    }

    fn apply_repair(&mut self, index: usize, repair: Repair) {
        let Some(run) = &mut self.nodes[index].run else { return };
        match repair {
            Repair::Speed => run.loop_ns = self.plan.machines[index].loop_ns,
            Repair::Drain => self.plan.groups().for_each(|group| run.order(group, Order::Undrain)),
            Repair::Cards => {
                let cards = [&run.lan].into_iter().chain(&run.links);
                cards.for_each(|card| card.limit(Limits::USUAL));
            }
            Repair::Mistake if self.nodes[index].mistake.is_some() => {
                self.bury(index);
                self.start_node(index, None);
            }
            Repair::Mistake => {}
        }
    }

    /// Nothing fails any more.
    pub(super) fn calm_down(&mut self) {
        self.trace.note(self.now_ns, "calm: nothing fails from here on");
        self.clearing.clear();
        self.registers.recover();
        self.servers.recover(self.now_ns);
        self.network.lines().for_each(|(_, line)| line.clear_up());
        for index in 0..self.nodes.len() {
            self.nodes[index].repairs.clear();
            for repair in [Repair::Mistake, Repair::Speed, Repair::Cards, Repair::Drain] {
                self.apply_repair(index, repair);
            }
        }
    }
}
