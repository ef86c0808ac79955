//! Generates worlds in host mode, where a machine's LAN, link and register traffic share one cable.
//!
//! The host's routing is not modeled: a node still announces the VIP itself.

use std::sync::Arc;

use random::Random;

use super::{Fault, Level, Plan};
use crate::net::{Direction, Station};
use crate::time::{MS, S};

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 140);
    let levels = [Level::Datapath, Level::Mixed, Level::Mixed, Level::Tls, Level::Standby];
    let mut plan = Plan::find(random, &levels, |it| {
        it.machines.len() == 2
            && it.machines[0].links() == 1
            && it.groups().len() == 1
            && !it.floods()
            && !it.is_direct()
    })
    .in_host_mode();
    let is_source_only = random.permille(300);
    for pool in plan.machines.iter_mut().flat_map(|it| &mut Arc::make_mut(&mut it.shard).pools) {
        pool.sources_only = is_source_only && !pool.sources.is_empty();
    }
    plan.faults.retain(|it| {
        !matches!(it.fault, Fault::Cut { line: (Station::Lan(_) | Station::Link(_), _), .. })
    });
    let (at_ns, for_ns) = (random.magnitude(1, 3000) * MS, random.magnitude(10, 3000) * MS);
    for node in random.pick(&[&[0][..], &[1], &[0, 1]]) {
        plan.add_faults(Fault::unplug_host(*node, for_ns).map(|fault| (at_ns, fault)));
    }
    plan.faults_end_ns = plan.faults_end_ns.max(at_ns + for_ns + S);
    plan
}

impl Plan {
    #[must_use]
    pub fn in_host_mode(mut self) -> Plan {
        for machine in &mut self.machines {
            (machine.member.shared_path, machine.member.vip_probe_us) = (true, Some(30_000));
            machine.has_sockets = true;
        }
        self
    }
}

impl Fault {
    /// Returns the faults that together unplug the only cable of a machine in a pair.
    pub fn unplug_host(node: usize, for_ns: u64) -> impl Iterator<Item = Fault> {
        let outgoing =
            [Station::Lan(node), Station::Link(0), Station::Link(1)].map(|it| (it, Direction::Out));
        let lines = outgoing.into_iter().chain([(Station::Lan(node), Direction::In)]);
        lines
            .map(move |line| Fault::Cut { line, for_ns })
            .chain([Fault::CutRegister { node, for_ns }])
    }
}
