//! `node.cores`, and how evenly the shards are divided among them.

use std::collections::HashSet;

use crate::checker::Checker;
use crate::{Cluster, Node};

/// The shard counts that `init` chooses from. A NIC can steer a power of two up to the size of its RSS table.
const STEERABLE_SHARDS: [u16; 4] = [16, 32, 64, 128];

pub fn check(cluster: &Cluster, node: &Node, check: &mut Checker) {
    let hint = "expected at least one core number, e.g. cores = [1]";
    check.require(!node.cores.is_empty(), "node.cores", "is empty", hint);
    let mut seen = HashSet::new();
    for core in &node.cores {
        let message = format!("core {core} is listed twice");
        check.require(seen.insert(core), "node.cores", message, "give each worker its own core");
    }
    let message = format!("{} cores but only {} shards", node.cores.len(), cluster.shards);
    let hint = format!(
        "list fewer cores, or set cluster.shards = {} on all nodes, which needs a full stop",
        shards_for_cores(node.cores.len().max(1))
    );
    check.require(node.cores.len() <= usize::from(cluster.shards), "node.cores", message, &hint);
}

/// Returns the smallest shard count from 16 on that keeps this many cores busy, or else the one that comes closest.
#[must_use]
pub fn shards_for_cores(cores: usize) -> u16 {
    let idle_cores = |&shards: &u16| match uses_all(cores, shards) {
        true => 0,
        false => cores - equivalent_cores(cores, shards),
    };
    let candidates = STEERABLE_SHARDS.into_iter().filter(|&shards| usize::from(shards) >= cores);
    let [.., largest] = STEERABLE_SHARDS;
    candidates.min_by_key(idle_cores).unwrap_or(largest)
}

pub fn idle_warning(cores: usize, shards: u16) -> Option<String> {
    if uses_all(cores, shards) {
        return None;
    }

    let enough = equivalent_cores(cores, shards);
    let mut remedy = format!("list {enough} cores");
    let better = shards_for_cores(cores);
    if uses_all(cores, better) {
        remedy += &format!(", or set cluster.shards = {better}, which needs a full stop");
    }
    Some(format!(
        "node.cores: with {shards} shards, {cores} cores carry no more traffic than {enough}; {remedy}"
    ))
}

/// Returns whether less than a tenth of the cores add nothing.
fn uses_all(cores: usize, shards: u16) -> bool {
    equivalent_cores(cores, shards) * 10 > cores * 9
}

/// Returns the fewest cores that carry as much as `cores`, whose limit is the worker with the most shards.
fn equivalent_cores(cores: usize, shards: u16) -> usize {
    let shards = usize::from(shards);
    shards.div_ceil(shards.div_ceil(cores))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_names_the_cores_that_would_suffice_and_a_better_shard_count() {
        let warning = idle_warning(12, 16).unwrap();
        assert!(
            warning.contains("no more traffic than 8; list 8 cores, or set cluster.shards = 32")
        );
        assert!(idle_warning(31, 128).unwrap().ends_with("list 26 cores"));
    }

    #[test]
    fn chosen_shards_keep_the_cores_busy() {
        assert_eq!([1, 8, 9, 12, 16, 22, 64].map(shards_for_cores), [16, 16, 128, 32, 16, 64, 64]);
        for cores in 1..=17 {
            assert_eq!(idle_warning(cores, shards_for_cores(cores)), None);
        }
        // No steerable count lets 18 cores carry more than 16.
        assert_eq!(shards_for_cores(18), 32);
    }
}
