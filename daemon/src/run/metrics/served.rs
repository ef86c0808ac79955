//! Converts replicated counters into totals that cover only the time in which this node was primary.
//!
//! A backup executes the same steps as the primary and has the same counters, and a joining node receives all totals at
//! once. A sum over the nodes would therefore count everything twice, and a join would look like a burst. The totals in
//! this module increase only while the node is primary.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::{collections::HashMap, mem};

use admin::{PoolStatus, ServiceStatus, Status, TlsStatus, WorkerStatus};

/// The accumulated totals. Each interval between polls is counted either entirely or not at all, so poll every few
/// seconds to limit the error at a role change.
#[derive(Debug, Default)]
pub struct ServedTotals {
    /// Each group's counter values at the previous poll.
    previous: HashMap<(u8, Key), u64>,
    /// The groups for which this node was primary at the previous poll, each with the time at which it became primary.
    served: Vec<(u8, u64)>,
    /// The increase of each counter while this node was primary.
    counted: HashMap<Key, u64>,
    shards_taken: u64,
}

impl ServedTotals {
    /// Replaces the replicated counters in `status` with the totals accumulated by this node.
    pub fn count(&mut self, status: &mut Status) {
        let serves = status.vips.iter().any(|vip| vip.owned);
        // Counts that arrived in a shard snapshot were accumulated on another node.
        let shards_taken = mem::replace(&mut self.shards_taken, status.handover.shards_taken);
        let took_none = shards_taken == self.shards_taken;
        let (before, served) = (mem::take(&mut self.previous), mem::take(&mut self.served));
        self.previous.reserve(before.len());
        let mut add = |group: u8, is_ours: bool, totals: Totals<'_>| {
            for (name, total) in totals {
                let key = (group, name);
                let known = before.get(&key).copied().unwrap_or(0);
                *self.counted.entry(name).or_default() +=
                    if is_ours { total.saturating_sub(known) } else { 0 };
                self.previous.insert(key, *total);
            }
        };
        if status.groups.is_empty() {
            add(0, serves && took_none, replicated(status));
        }
        for group in &mut status.groups {
            // If this node was the group's primary for the whole interval, the received shards belong to another group.
            let term = (group.group, group.member.since_us);
            let is_ours = group.serving && (took_none || served.contains(&term));
            self.served.extend(group.serving.then_some(term));
            let totals =
                totals(&mut group.workers, &mut group.services, &mut group.pools, &mut group.tls);
            add(group.group, is_ours, totals);
        }
        for (name, total) in replicated(status) {
            *total = self.counted.get(&name).copied().unwrap_or(0);
        }
    }
}

/// The digest of a counter's name. Formatting the names of thousands of backends would dominate each poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key(u64);

impl Key {
    fn of(name: impl Hash) -> Key {
        Key(BuildHasherDefault::<DefaultHasher>::new().hash_one(name))
    }
}

/// The replicated counters, each with a unique key.
type Totals<'a> = Vec<(Key, &'a mut u64)>;

fn replicated(status: &mut Status) -> Totals<'_> {
    totals(&mut status.workers, &mut status.services, &mut status.pools, &mut status.tls)
}

/// Collects the replicated counters of a node or a group.
fn totals<'a>(
    workers: &'a mut [WorkerStatus],
    services: &'a mut [ServiceStatus],
    pools: &'a mut [PoolStatus],
    tls: &'a mut Option<TlsStatus>,
) -> Totals<'a> {
    let mut all = Vec::new();
    for worker in workers {
        for (name, total) in &mut worker.counters {
            if name.starts_with("tcp_") {
                all.push((Key::of(("worker", worker.index, name)), total));
            }
        }
    }

    for service in services {
        for (name, total) in &mut service.counters {
            all.push((Key::of(("service", &service.name, name)), total));
        }
    }

    for pool in pools {
        for (name, total) in &mut pool.counters {
            all.push((Key::of(("pool", &pool.name, name)), total));
        }
        for backend in pool.backends.iter_mut().filter(|backend| !backend.removed) {
            let prefix = Key::of(("backend", &pool.name, &backend.name));
            all.extend([
                (Key::of((prefix, "opened")), &mut backend.opened),
                (Key::of((prefix, "failed")), &mut backend.failed),
                (Key::of((prefix, "bytes_to")), &mut backend.bytes_to),
                (Key::of((prefix, "bytes_from")), &mut backend.bytes_from),
            ]);
        }
    }

    if let Some(tls) = tls {
        all.extend([
            (Key::of("tls handshakes"), &mut tls.handshakes),
            (Key::of("tls resumed"), &mut tls.resumed),
            (Key::of("tls key_updates"), &mut tls.key_updates),
        ]);
        for (name, total) in &mut tls.failures {
            all.push((Key::of(("tls failure", name)), total));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::testing;

    /// Returns the status of a node that has received `shards_taken` shards and whose counters all equal `total`.
    fn node(serves: bool, shards_taken: u64, total: u64) -> Status {
        let mut status = testing::primary();
        status.vips[0].owned = serves;
        status.tls =
            Some(TlsStatus { failures: [("alpn".into(), 0)].into(), ..TlsStatus::default() });
        status.handover.shards_taken = shards_taken;
        let counters = ["tcp_established", "lan_rx_frames"].map(|name| (name.to_owned(), total));
        status.workers =
            vec![WorkerStatus { counters: counters.into(), ..WorkerStatus::default() }];
        replicated(&mut status).into_iter().for_each(|(_, found)| *found = total);
        status
    }

    /// Returns the value that monitoring would read after each poll.
    fn read(polls: &[(bool, u64, u64)]) -> Vec<u64> {
        let mut served = ServedTotals::default();
        let poll = |&(serves, shards_taken, total): &_| {
            let mut status = node(serves, shards_taken, total);
            served.count(&mut status);
            assert_eq!(
                status.workers[0].counters["lan_rx_frames"], total,
                "node-local counters must not be adjusted"
            );
            let found: Vec<u64> =
                replicated(&mut status).iter().map(|(_, found)| **found).collect();
            assert!(found.len() == 12 && found.iter().all(|value| *value == found[0]), "{found:?}");
            found[0]
        };
        polls.iter().map(poll).collect()
    }

    #[test]
    fn only_primary_groups_count_while_another_joins() {
        let mut served = ServedTotals::default();
        let counted = [(0, 0, 5), (4, 900, 8)].map(|(shards_taken, followed, own)| {
            let mut status = testing::two_groups();
            status.handover.shards_taken = shards_taken;
            status.groups[0].pools[0].backends[0].opened = followed;
            status.groups[1].pools[0].backends[0].opened = own;
            served.count(&mut status);
            status.pools[0].backends[0].opened
        });
        assert_eq!(counted, [5, 8]);
    }

    #[test]
    fn lone_primary_counts_from_startup() {
        assert_eq!(read(&[(true, 0, 3), (true, 0, 10), (true, 0, 10)]), [3, 10, 10]);
    }

    #[test]
    fn transferred_totals_are_not_counted_again() {
        let joins = [(false, 0, 0), (false, 2, 5_000), (false, 4, 9_000), (false, 4, 9_100)];
        assert_eq!(read(&joins), [0; 4]);
        // The node receives the state while there is no primary, and becomes primary before the next poll.
        assert_eq!(read(&[(false, 0, 0), (true, 4, 9_000), (true, 4, 9_007)]), [0, 0, 7]);
    }

    #[test]
    fn totals_of_a_pair_add_up_to_the_real_count() {
        // The second node joins, becomes primary by switchover and fails. The first node then takes over again.
        let first =
            [(true, 0, 100), (true, 0, 200), (false, 0, 300), (false, 0, 400), (true, 0, 500)];
        let second = [(false, 0, 0), (false, 4, 200), (true, 4, 300), (true, 4, 400)];
        assert_eq!(read(&first), [100, 200, 200, 200, 300]);
        assert_eq!(read(&second), [0, 0, 100, 200]);
    }

    #[test]
    fn totals_never_decrease_after_state_loss() {
        // The node steps down, discards its state, and becomes primary again without its peer.
        let polls = [(true, 0, 50), (false, 0, 0), (true, 0, 8), (true, 0, 9)];
        assert_eq!(read(&polls), [50, 50, 58, 59]);
    }
}
