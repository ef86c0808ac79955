//! A backup whose configuration is another one than its primary's.

use std::sync::Arc;

use engine::config::Config;

use super::{COOKIES_NEVER, NODES, Plan};
use crate::random::Random;
use crate::time::MS;

/// Some pairs have nothing else wrong: both nodes live for as long as it takes to notice.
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

/// One number of the backup's configuration is another, which no manifest tells. Whatever it is,
/// it changes what a connection remembers long before it changes a packet.
pub(super) fn diverge(random: &mut Random, shard: &mut Arc<Config>) -> &'static str {
    let config = Arc::make_mut(shard);
    // A node with another key cannot know the cookies of the one before.
    let cookies = config.services.iter().any(|service| service.cookies_above < COOKIES_NEVER);
    if random.below(3) == 0 && !cookies {
        config.isn_key[3] ^= 1;
        return "isn_key";
    }
    // Some connections begin with one segment whatever this says, and others are never idle.
    config.tcp.initial_cwnd += 1;
    config.tcp.min_rto_us += 1;
    config.services.iter_mut().for_each(|service| {
        service.keepalive.iter_mut().for_each(|keepalive| keepalive.idle_us += 1);
    });
    "timers"
}

/// Lets a backup with other timers differ in nothing else, so that only their part of the digest can show it.
pub(super) fn only_in_timers(plan: &mut Plan) {
    // A connection that begins with a cookie has no timer for its SYN-ACK.
    if plan.diverges == Some("timers") && !plan.is_stateless() {
        let tcp = &mut Arc::make_mut(&mut plan.machines[1].shard).tcp;
        tcp.initial_cwnd -= 1;
        tcp.initial_rto_us += 1;
    }
}
