//! Estimates how long a switchover by snapshot pauses the service, and whether the running node would finish it.

use std::fmt;

use admin::Status;
use serde::Serialize;

use super::Findings;
use super::link::{Speed, SpeedSource};
use crate::output::text;

/// The log version of 0.7.0, which abandons a switchover by snapshot after 10 s.
const LOG_WITH_TIME_LIMIT: u16 = 7;
/// Half of that limit, because the state can grow until the restart, and clients may share the link.
const MAX_PAUSE_MS: u64 = 5_000;
/// The share of a link's speed that remains after headers and confirmations.
const PAYLOAD_PERCENT: u64 = 90;
/// On a faster link, saving and restoring the connections determines the pause.
const MAX_USEFUL_MBIT: u32 = 2_000;
/// On a slower link, a sender can mistake queued frames for lost ones, and fill the link with retransmissions.
const MIN_PREDICTABLE_MBIT: u32 = 100;

#[derive(Debug, Serialize)]
pub struct Pause {
    estimate_ms: u64,
    /// The memory of the connections and their buffers, which the snapshots contain in a denser form.
    state_bytes: u64,
    link_mbit: u32,
    link_source: SpeedSource,
}

pub fn examine(status: &Status, speed: Speed, findings: &mut Findings) {
    if !status.knows_counts() {
        return findings.unchecked.push("the pause; run this command on the primary".into());
    }

    let pause = Pause::estimate(status, speed);
    if status.versions.log == LOG_WITH_TIME_LIMIT && pause.estimate_ms > MAX_PAUSE_MS {
        findings.obstacles.push(format!(
            "the running release abandons a state transfer after 10 s, so the estimated pause must not exceed {} s;\n\
             wait until there are fewer connections or less buffered data, or correct the speed with --link-mbit",
            MAX_PAUSE_MS / 1_000
        ));
    }
    if pause.link_mbit < MIN_PREDICTABLE_MBIT {
        findings.unchecked.push(format!(
            "retransmissions, which can make the pause many times longer below {MIN_PREDICTABLE_MBIT} Mbit/s"
        ));
    }
    findings.pause = Some(pause);
}

impl Pause {
    fn estimate(status: &Status, speed: Speed) -> Pause {
        let memory = &status.memory;
        let state_bytes = status.connections.open * memory.bytes_per_idle_connection
            + memory.pool_blocks_used * memory.block_bytes;

        let link_mbit = speed.mbit.get();
        let bits_per_ms = u64::from(link_mbit.min(MAX_USEFUL_MBIT)) * 1_000 * PAYLOAD_PERCENT / 100;
        let estimate_ms = (state_bytes * 8).div_ceil(bits_per_ms);
        Pause { estimate_ms, state_bytes, link_mbit, link_source: speed.source }
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = match self.link_source {
            SpeedSource::Option => "from --link-mbit",
            SpeedSource::Nic => "the NIC's speed",
            SpeedSource::Qdisc => "the rate of the NIC's qdisc",
            SpeedSource::Assumed => "assumed; state the real speed with --link-mbit",
        };
        write!(
            f,
            "about {:.1} s for {} of state on a link of {} Mbit/s ({source})",
            self.estimate_ms.div_ceil(100).max(1) as f64 / 10.0,
            text::bytes(self.state_bytes),
            text::count(self.link_mbit.into()),
        )
    }
}

#[cfg(test)]
mod tests {
    use controlplane::NodeState;

    use super::*;
    use crate::commands::status::testing;

    fn node(log: u16, connections: u64, buffered_mib: u64) -> Status {
        let mut status = testing::primary();
        status.versions.log = log;
        status.connections.open = connections;
        status.memory.bytes_per_idle_connection = 537;
        status.memory.block_bytes = 2048;
        status.memory.pool_blocks_used = buffered_mib * 512;
        status
    }

    fn findings(status: &Status, mbit: u32) -> Findings {
        let speed = Speed { mbit: mbit.try_into().unwrap(), source: SpeedSource::Nic };
        let mut findings = Findings::default();
        examine(status, speed, &mut findings);
        findings
    }

    #[test]
    fn estimate_covers_the_measured_pauses() {
        for (connections, buffered_mib, mbit, measured_ms) in
            [(0, 100, 100, 8_900), (100_000, 0, 10_000, 200)]
        {
            let pause = findings(&node(7, connections, buffered_mib), mbit).pause.unwrap();
            assert!((measured_ms..measured_ms * 5 / 4).contains(&pause.estimate_ms), "{pause:?}");
        }
    }

    #[test]
    fn long_pause_is_an_obstacle_only_if_the_running_release_has_a_time_limit() {
        for (log, buffered_mib, obstacles) in [(7, 53, 0), (7, 54, 1), (7, 166, 1), (8, 166, 0)] {
            let findings = findings(&node(log, 0, buffered_mib), 100);
            assert_eq!(findings.obstacles.len(), obstacles, "{log}: {findings:?}");
        }
    }

    #[test]
    fn estimate_for_a_very_slow_link_has_a_caveat() {
        assert_eq!([99, 100].map(|mbit| findings(&node(7, 1, 0), mbit).unchecked.len()), [1, 0]);
    }

    #[test]
    fn node_without_state_gives_no_estimate() {
        let mut status = node(7, 0, 0);
        status.member.state = NodeState::Spare;
        let findings = findings(&status, 100);
        assert!(findings.pause.is_none() && findings.unchecked.len() == 1, "{findings:?}");
    }
}
