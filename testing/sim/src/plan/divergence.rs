//! Generates backups whose configuration differs from that of their primary.

use std::sync::Arc;

use engine::settings::SettingsBuilder;

use super::{COOKIES_NEVER, NODES, Plan};
use crate::time::MS;
use random::Random;

/// Makes divergence the only fault in some pairs, so that both nodes run long enough to detect it.
pub(super) fn add(plan: &mut Plan, random: &mut Random) {
    let is_basic = plan.machines.len() == NODES
        && plan.early_ports().next().is_none()
        && plan.majority_ports().next().is_none();
    if !is_basic || !random.permille(50) {
        return;
    }
    plan.machines[1].shard = Arc::clone(&plan.machines[0].shard);
    plan.diverges = Some(diverge(random, &mut plan.machines[1].shard));
    plan.faults.clear();
    plan.faults_end_ns = random.between(200, 2500) * MS;
}

/// Changes the backup's configuration without changing its manifest, and returns the name of the change. Each change
/// affects the state of a connection long before it affects a packet.
pub(super) fn diverge(random: &mut Random, shard: &mut Arc<SettingsBuilder>) -> &'static str {
    let config = Arc::make_mut(shard);
    // A node with a different key cannot validate the cookies of the previous primary.
    let cookies = config.services.iter().any(|service| service.cookies_above < COOKIES_NEVER);
    if random.below(3) == 0 && !cookies {
        config.isn_key[3] ^= 1;
        return "isn_key";
    }
    // Change several settings: some connections start with one segment regardless, and others are never idle.
    config.tcp.initial_cwnd += 1;
    config.tcp.min_rto_us += 1;
    config.services.iter_mut().for_each(|service| {
        service.keepalive.iter_mut().for_each(|keepalive| keepalive.idle_us += 1);
    });
    "timers"
}

/// Restricts a timer divergence to timers only, so that only the timer part of the digest can reveal it.
pub(super) fn only_in_timers(plan: &mut Plan) {
    // A connection that starts with a cookie has no SYN-ACK timer.
    if plan.diverges == Some("timers") && !plan.is_stateless() {
        let tcp = &mut Arc::make_mut(&mut plan.machines[1].shard).tcp;
        tcp.initial_cwnd -= 1;
        tcp.initial_rto_us += 1;
    }
}
