//! Validates the per-service and per-source limits, and divides the cluster-wide values among the groups and
//! shards.

use engine::{
    buffer::BLOCK_BYTES,
    settings::{AtLimit, Rate, ServiceLimits, ServiceSettings, SourceLimits, bounds},
};

use crate::checker::Checker;
use crate::schema::{PerSourceSection, ServiceSection};

const MAX_CONNECTIONS: u32 = bounds::CONNECTIONS.max;
const MAX_PER_S: u32 = bounds::RATE.max;
const BLOCKS_PER_MIB: u32 = (1 << 20) / BLOCK_BYTES as u32;

/// Validates `[cluster.per_source]`.
pub fn sources(section: &PerSourceSection, check: &mut Checker) -> SourceLimits {
    let default = SourceLimits::default();
    let key = |name: &str| format!("cluster.per_source.{name}");
    let prefix = |name: &str, value: Option<u8>, default: u8, max: u8, check: &mut Checker| {
        value.map_or(default, |bits| check.range(&key(name), bits, 1, max))
    };
    let (per_second, burst) = (section.connections_per_s, section.connections_burst);
    SourceLimits {
        ipv4_prefix: prefix("ipv4_prefix", section.ipv4_prefix, default.ipv4_prefix, 32, check),
        ipv6_prefix: prefix("ipv6_prefix", section.ipv6_prefix, default.ipv6_prefix, 128, check),
        max_connections: connections(&key("max_connections"), section.max_connections, check),
        rate: rate("cluster.per_source", per_second, burst, check),
    }
}

/// Validates and applies a service's backlog, SYN cookie threshold and limits.
pub fn service(
    config: &mut ServiceSettings,
    section: &ServiceSection,
    key: &str,
    check: &mut Checker,
) {
    if let Some(backlog) = section.backlog {
        config.backlog = check.range(&format!("{key}.backlog"), backlog, 1, MAX_CONNECTIONS);
    }
    config.cookies_above = match section.syn_cookies_above {
        Some(above) => check.range(&format!("{key}.syn_cookies_above"), above, 0, MAX_CONNECTIONS),
        None => config.cookies_above.min(config.backlog / 4),
    };
    let max_mib = section.max_buffer_mib;
    let max_mib = max_mib.map(|mib| check.range(&format!("{key}.max_buffer_mib"), mib, 1, 1 << 17));
    let choices = [("drop", AtLimit::Drop), ("reset", AtLimit::Reset)];
    let at_limit = section.at_limit.as_ref();
    let at_limit =
        at_limit.and_then(|word| check.choice(&format!("{key}.at_limit"), word, &choices));
    let max_key = format!("{key}.max_connections");
    config.limits = ServiceLimits {
        max_connections: connections(&max_key, section.max_connections, check),
        max_blocks: max_mib.map(|mib| mib * BLOCKS_PER_MIB),
        rate: rate(key, section.connections_per_s, section.connections_burst, check),
        at_limit: at_limit.unwrap_or_default(),
    };
}

fn connections(key: &str, value: Option<u32>, check: &mut Checker) -> Option<u32> {
    value.map(|value| check.range(key, value, 1, MAX_CONNECTIONS))
}

fn rate(
    key: &str,
    per_second: Option<u32>,
    burst: Option<u32>,
    check: &mut Checker,
) -> Option<Rate> {
    let burst_key = format!("{key}.connections_burst");
    let burst = burst.map(|burst| check.range(&burst_key, burst, 1, MAX_CONNECTIONS));
    let Some(per_second) = per_second else {
        let hint = "set connections_per_s too, or remove it";
        check.require(burst.is_none(), &burst_key, "has no effect without a rate", hint);
        return None;
    };
    let per_second = check.range(&format!("{key}.connections_per_s"), per_second, 1, MAX_PER_S);
    Some(Rate { per_second, burst: burst.unwrap_or(per_second) })
}

/// One group's part of a limit that several groups divide among themselves.
#[derive(Clone, Copy, Debug)]
pub struct Portion {
    index: u32,
    groups: u32,
}

impl Portion {
    pub fn new(group: u8, users: &[u8]) -> Portion {
        let index = users.iter().position(|user| *user == group).unwrap_or(0);
        Portion { index: index as u32, groups: users.len().max(1) as u32 }
    }

    /// The parts add up to exactly `total`, unless that would leave a group with nothing.
    pub fn of(self, total: u32) -> u32 {
        ((total + self.index) / self.groups).max(1)
    }

    fn of_rate(self, rate: Rate) -> Rate {
        Rate { per_second: self.of(rate.per_second), burst: self.of(rate.burst) }
    }
}

/// Returns the service's configuration for a group with `shards` shards. The shards share the connection limit and
/// the rate, but each has its own backlog and memory.
pub fn service_of_group(
    service: &ServiceSettings,
    portion: Portion,
    shards: u16,
) -> ServiceSettings {
    let (limits, shards) = (&service.limits, u32::from(shards) * portion.groups);
    let backlog = share(service.backlog, shards);
    service.clone().with(|it| {
        it.backlog = backlog;
        it.cookies_above = match service.uses_cookies() {
            true => service.cookies_above.div_ceil(shards),
            false => backlog,
        };
        it.limits = ServiceLimits {
            max_connections: limits.max_connections.map(|total| portion.of(total)),
            max_blocks: limits.max_blocks.map(|total| (total / shards).max(bounds::BLOCKS.min)),
            rate: limits.rate.map(|rate| portion.of_rate(rate)),
            at_limit: limits.at_limit,
        };
    })
}

pub fn sources_of_group(sources: &SourceLimits, portion: Portion) -> SourceLimits {
    SourceLimits {
        max_connections: sources.max_connections.map(|total| portion.of(total)),
        rate: sources.rate.map(|rate| portion.of_rate(rate)),
        ..sources.clone()
    }
}

/// Returns a shard's share of a handshake limit. The flow hash distributes connections randomly, so this adds four
/// standard deviations to keep a shard from refusing connections while the cluster is below the limit.
pub fn share(total: u32, shards: u32) -> u32 {
    let mean = total.div_ceil(shards);
    total.min(mean + 4 * mean.isqrt() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portions_add_up_to_the_limit() {
        let parts = |total| [0, 2, 3].map(|group| Portion::new(group, &[0, 2, 3]).of(total));
        assert_eq!([10, 3, 1].map(parts), [[3, 3, 4], [1; 3], [1; 3]]);
    }

    #[test]
    fn shard_share_includes_a_statistical_margin() {
        assert_eq!([share(100, 1), share(10, 4), share(1, 4), share(0, 4)], [100, 8, 1, 0]);
        assert_eq!(share(100, 4), 25 + 20 + 1);
        assert_eq!(share(100_000, 4), 25_000 + 4 * 158 + 1);
        assert_eq!(share(u32::MAX >> 8, 4096), 4096 + 256 + 1);
    }
}
