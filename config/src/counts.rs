//! Limits on the lengths of lists. These are checked first, because they bound the time and memory that the other
//! checks need.

use contract::{MAX_LINKS, MAX_PEERS};
use engine::settings::count_entries;
use worker_config::{MAX_NETWORKS, MAX_VIPS};

use super::checker::Checker;
use super::error::Problem;
use super::pools;
use super::schema::NodeFile;
use crate::Cluster;
use crate::node::networks::MAX_ROUTES;

/// The engine indexes services and pools with 16 bits.
const MAX_INDEXED: usize = u16::MAX as usize;
/// Maximum number of backends in all pools. The file size limit does not bound this number, because `servers` expands
/// one entry into many backends.
const MAX_BACKENDS: usize = 1 << 17;

/// The services, routes, pools and backends that a shard reloads in half a millisecond, on a slow machine.
const RELOADED_PER_TIMEOUT_MS: usize = 250;

/// Checks the lengths of the lists in `file`.
///
/// # Errors
/// Returns one problem for each list that is too short or too long.
pub fn validate(file: &NodeFile) -> Result<(), Vec<Problem>> {
    let cluster = &file.cluster;
    let backends = cluster.pools.iter().map(pools::backend_count).sum();
    let mut check = Checker::default();
    for (key, count, min, max, items) in [
        ("cluster.vip", cluster.vip.len(), 0, MAX_VIPS, "addresses"),
        ("cluster.service", cluster.services.len(), 0, MAX_INDEXED, "services"),
        ("cluster.pool", cluster.pools.len(), 0, MAX_INDEXED, "pools"),
        ("cluster.pool", backends, 0, MAX_BACKENDS, "backends in all pools"),
        ("node.link", file.node.link.0.len().max(1), 1, MAX_LINKS, "links"),
        ("node.network", file.node.network.len(), 0, MAX_NETWORKS - 1, "networks"),
        ("node.route", file.node.route.len(), 0, MAX_ROUTES, "routes"),
        ("peer", file.peer.0.len(), 1, MAX_PEERS, "other nodes"),
    ] {
        let hint = match min {
            0 => format!("expected at most {max} {items}"),
            _ => format!("expected {min} to {max} {items}"),
        };
        check.require((min..=max).contains(&count), key, format!("has {count} {items}"), &hint);
    }
    if check.problems.is_empty() { Ok(()) } else { Err(check.problems) }
}

/// Warns if a reload may delay the heartbeats for more than half of the detection timeout.
pub fn reload_warning(cluster: &Cluster) -> Option<String> {
    let entries = count_entries(&cluster.services, &cluster.pools);
    let needed_ms = entries.div_ceil(RELOADED_PER_TIMEOUT_MS);
    (needed_ms > cluster.detection_timeout_ms as usize).then(|| {
        format!(
            "a reload of {entries} services, routes, pools and backends can take long enough to cause a \
             takeover; set cluster.detection_timeout_ms to at least {needed_ms}"
        )
    })
}
