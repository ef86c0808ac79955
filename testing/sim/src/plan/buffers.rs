//! Generates worlds whose relays size their buffers automatically, with distant clients and slow
//! readers.

use std::sync::Arc;

use engine::settings::{ServiceKind, ServiceSettings};
use random::Random;

use super::{Level, Plan};
use crate::host::work::Work;
use crate::net::Station;
use crate::time::MS;

pub(super) fn plan(seed: u64) -> Plan {
    let random = &mut Random::new(seed, 3106);
    let levels = [
        Level::Mixed,
        Level::Tls,
        Level::Replay,
        Level::Standby,
        Level::Host,
        Level::ConfigChanges,
    ];
    let mut plan = Plan::find(random, &levels, |plan| {
        !plan.backends.is_empty() && !plan.forwards() && plan.diverges.is_none()
    });

    let defaults = ServiceSettings::new("", 0, ServiceKind::Echo);
    let fixes_send_buffer = random.one_in(6);
    let fixes_recv_buffer = random.one_in(6);
    for machine in &mut plan.machines {
        let services = Arc::make_mut(&mut machine.shard).services.iter_mut();
        for service in services.filter(|service| matches!(service.kind, ServiceKind::Relay { .. }))
        {
            service.send_buffer_bytes = defaults.send_buffer_bytes;
            service.recv_buffer_bytes = defaults.recv_buffer_bytes;
            service.fixes_send_buffer = fixes_send_buffer;
            service.fixes_recv_buffer = fixes_recv_buffer;
        }
    }

    let client_delay_ns = random.pick(&[0, 5 * MS, 25 * MS]);
    for ((station, _), conditions) in &mut plan.lines {
        if matches!(station, Station::Host(_)) {
            conditions.delay_ns += client_delay_ns;
        }
    }

    for job in plan.hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        if matches!(job.work, Work::Exchange(_)) && random.one_in(3) {
            job.behavior.read_pause_ns = random.between(10, 100) * MS;
        }
    }
    plan
}
