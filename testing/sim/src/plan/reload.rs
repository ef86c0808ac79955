//! Generates reloads, in which an operator changes the configuration on one machine at a time.

use std::sync::Arc;

use engine::settings::{Balance, CongestionControl, PoolMode, ServiceKind, ServiceSettings};

use super::{Fault, Machine, Plan};
use crate::time::{MS, S, US};
use random::Random;

/// Adds one or two reloads of all nodes.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    let mut at_ns = 0;
    for edition in 1..=random.pick(&[1, 1, 2]) {
        let span_ns = random.pick(&[30 * MS, 200 * MS, S]);
        at_ns += random.below(span_ns);
        let first = random.below(plan.machines.len() as u64) as usize;
        for nth in 0..plan.machines.len() {
            at_ns += random.magnitude(1, 50_000) * US;
            let node = (first + nth) % plan.machines.len();
            plan.add_faults([(at_ns, Fault::Reload { node, edition })]);
        }
    }
}

impl Machine {
    /// Returns this machine with a later edition of its configuration. Each edition renumbers the services and
    /// changes the settings of all services and pools. Edition 2 also disables forwarding and transparency, and renames pools and
    /// the relays without TLS.
    #[must_use]
    pub fn revised(&self, edition: u8) -> Machine {
        let mut machine = Machine { edition, ..self.clone() };
        for edition in self.edition + 1..=edition {
            let config = Arc::make_mut(&mut machine.shard);
            for service in &mut config.services {
                if let Some(rules) = self.rules.get(&service.port) {
                    rules[usize::from(edition)].configure(service);
                }
                let is_relay = matches!(service.kind, ServiceKind::Relay { .. });
                if edition == 2 && is_relay && !self.tls.ports.contains(&service.port) {
                    service.name.make_ascii_uppercase();
                }
                service.nagle = !service.nagle;
                service.send_buffer_bytes += 4096;
                service.congestion = match service.congestion {
                    CongestionControl::NewReno => CongestionControl::Cubic,
                    _ => CongestionControl::NewReno,
                };
            }
            let (name, port) = (format!("added-{edition}"), 100 + u16::from(edition));
            config.services.insert(0, ServiceSettings::new(&name, port, ServiceKind::Echo));
            // If its routes changed too, a pool would count as new, and would reuse the old one's free source ports.
            if edition == 2 && self.rules.is_empty() {
                config.pools.iter_mut().for_each(|pool| pool.name.make_ascii_uppercase());
                machine.checks.iter_mut().for_each(|check| check.name.make_ascii_uppercase());
            }
            match &self.readded_backend {
                Some(_) if edition == 1 => drop(config.pools[0].backends.remove(0)),
                Some(backend) => config.pools[0].backends.insert(0, backend.clone()),
                None => {}
            }
            for pool in &mut config.pools {
                pool.balance = match pool.balance {
                    Balance::Source if !pool.redispatch => Balance::Source,
                    Balance::RoundRobin => Balance::Least,
                    Balance::Least | Balance::Source => Balance::RoundRobin,
                    single_writer => single_writer,
                };
                pool.is_transparent &= edition < 2;
                pool.sticky_us *= 2;
                if pool.mode == PoolMode::Forward && edition >= 2 {
                    pool.mode = PoolMode::Relay;
                }
            }
        }
        machine
    }
}
