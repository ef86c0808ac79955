//! Matches the services, pools and backends of two configurations in linear time.
//!
//! Keys need not be unique: a retired service has the name of its successor, and a pool may list a backend twice. The
//! first match wins, so the old-to-new mapping is not the inverse of the new-to-old mapping. Connections use the
//! old-to-new mapping, and inherited state uses the new-to-old mapping.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hash};

use siphasher::sip::SipHasher13;

use crate::pool::{FIRST_REMOVED, MAX_REMOVED, Pool, is_removed};
use crate::retired::Files;
use crate::settings::{BackendConfig, PoolSettings, ServiceKind, ServiceSettings, Settings};

/// Searching a list of up to this length is faster than indexing it.
const MAX_UNINDEXED: usize = 16;

/// The indices of a list's items, by key. The hash needs no secret, because only the operator chooses the keys.
pub(crate) type Indices<K> = HashMap<K, usize, BuildHasherDefault<SipHasher13>>;

/// Returns, for each service in `from`, the index of the first service in `to` with the same name. If there is none, a
/// service that only `to` has and that listens on the same port and VIPs is taken to be the same one, renamed.
pub(crate) fn match_services(from: &Settings, to: &Settings) -> Vec<Option<u16>> {
    let (from, to) = (&from.services, &to.services);
    let mut matches: Vec<_> = first_matches(from, to, |service| &service.name).collect();

    if matches.contains(&None) {
        // Retired services, which have no port, differ between shards.
        let names = first_indices(from, |service| (service.port != 0).then_some(&service.name));
        let is_new =
            |index: &usize| to[*index].port != 0 && !names.contains_key(&Some(&to[*index].name));
        let by_port = first_matches(from, to, |service| (service.port, &service.vips));
        for (matched, other) in matches.iter_mut().zip(by_port) {
            *matched = matched.or_else(|| other.filter(is_new));
        }
    }
    matches.into_iter().map(|index| u16::try_from(index?).ok()).collect()
}

/// Returns the index and the new name of each renamed pool. A pool is renamed if a service replaces it with a new pool
/// that has one of its backends, and its old name disappears.
pub(crate) fn renamed_pools<'a>(
    old: &Settings,
    files: &Files,
    new: &'a Settings,
) -> BTreeMap<usize, &'a str> {
    let new_names = first_indices(&new.pools, |pool| &pool.name);
    let has_disappeared = |pool: &PoolSettings| !new_names.contains_key(&pool.name);
    if !files.configured_pools(old).iter().any(has_disappeared) {
        return BTreeMap::new();
    }

    let mut old_names = first_indices(files.configured_pools(old), |pool| &pool.name);
    let services = &old.services[..files.configured().len()];
    let successors = services.iter().zip(match_services(old, new));
    let pairs: BTreeSet<_> = successors
        .filter_map(|(service, index)| {
            Some(paired_pools(service, &new.services[usize::from(index?)]))
        })
        .flatten()
        .collect();
    let mut renamed = BTreeMap::new();
    for (index, other) in pairs {
        let (before, after) = (&old.pools[index], &new.pools[other]);
        if has_disappeared(before)
            && !renamed.contains_key(&index)
            && first_matches(&before.backends, &after.backends, BackendConfig::key)
                .any(|it| it.is_some())
            && old_names.insert(&after.name, index).is_none()
        {
            renamed.insert(index, after.name.as_str());
        }
    }
    renamed
}

/// Pairs the default pools of two versions of a service, and the pools of their common routes.
fn paired_pools<'a>(
    old: &'a ServiceSettings,
    new: &'a ServiceSettings,
) -> impl Iterator<Item = (usize, usize)> {
    let default = |service: &ServiceSettings| match service.kind {
        ServiceKind::Relay { pool } => Some(pool),
        _ => None,
    };
    let (from, to) = (&old.clients.routes, &new.clients.routes);
    let routes = from.iter().zip(first_matches(from, to, |route| &route.server_names));
    let routes = routes.filter_map(|(route, index)| Some((route.pool, to[index?].pool)));
    routes.chain(default(old).zip(default(new))).map(|(old, new)| (old.into(), new.into()))
}

/// Maps the pool and backend indices of one configuration to those of another.
pub(crate) struct PoolMap(Vec<Option<PoolMatch>>);

pub(crate) struct PoolMatch {
    /// The index of the first pool with the same name.
    pub index: usize,
    backends: Vec<Option<u16>>,
    /// The new indices of the backends that are removed ones before or after the reload.
    removed: BTreeMap<u16, u16>,
}

impl PoolMap {
    pub fn new(from: &[PoolSettings], to: &[PoolSettings]) -> PoolMap {
        let matches = first_matches(from, to, |pool| &pool.name);
        let pools = from.iter().zip(matches).map(|(pool, index)| {
            let index = index?;
            let backends = first_matches(&pool.backends, &to[index].backends, BackendConfig::key);
            let backends = backends.map(|index| u16::try_from(index?).ok()).collect();
            Some(PoolMatch { index, backends, removed: BTreeMap::new() })
        });
        PoolMap(pools.collect())
    }

    /// Returns a map that changes nothing but the `moved` backends of one pool.
    pub fn moving(pools: &[Pool], pool: usize, moved: BTreeMap<u16, u16>) -> PoolMap {
        let unchanged = |(index, pool): (usize, &Pool)| {
            let indices = || pool.connections().map(|(backend, _)| backend);
            let backends = indices().filter(|backend| !is_removed(*backend)).map(Some).collect();
            let removed = indices().filter(|backend| is_removed(*backend));
            PoolMatch { index, backends, removed: removed.map(|index| (index, index)).collect() }
        };
        let mut matches: Vec<_> = pools.iter().enumerate().map(unchanged).collect();

        let own = &mut matches[pool];
        for backend in moved.keys().filter(|backend| !is_removed(**backend)) {
            own.backends[usize::from(*backend)] = None;
        }
        own.removed = moved;
        PoolMap(matches.into_iter().map(Some).collect())
    }

    /// Adds the `used` backends, given by their old pool and backend indices, that are missing from
    /// either configuration. Returns the removed backends of each pool in `to`.
    pub fn match_removed(
        &mut self,
        from: &[PoolSettings],
        old_pools: &[Pool],
        to: &[PoolSettings],
        used: &BTreeSet<(u16, u16)>,
    ) -> Vec<Vec<BackendConfig>> {
        let mut all_removed = vec![Vec::new(); to.len()];
        for (pool, matched) in self.0.iter_mut().enumerate() {
            let Some(matched) = matched else { continue };
            let with_config = |backend: u16| {
                let configured = from[pool].backends.get(usize::from(backend));
                Some((backend, configured.or(old_pools[pool].removed_config(backend))?.clone()))
            };
            let (indices, configs): (Vec<_>, Vec<_>) = used
                .range((pool as u16, 0)..=(pool as u16, u16::MAX))
                .filter(|(_, backend)| matched.backend(*backend).is_none())
                .filter_map(|&(_, backend)| with_config(backend))
                .unzip();
            if configs.is_empty() {
                continue;
            }

            let removed = &mut all_removed[matched.index];
            let added_again =
                first_matches(&configs, &to[matched.index].backends, BackendConfig::key);
            for ((old_index, config), new_index) in
                indices.into_iter().zip(&configs).zip(added_again)
            {
                if let Some(new_index) = new_index {
                    matched.removed.insert(old_index, new_index as u16);
                } else if removed.len() < MAX_REMOVED {
                    matched.removed.insert(old_index, FIRST_REMOVED + removed.len() as u16);
                    removed.push(config.clone());
                }
            }
        }
        all_removed
    }

    /// Returns `None` if the pool is missing from either configuration.
    pub fn get(&self, pool: usize) -> Option<&PoolMatch> {
        self.0.get(pool)?.as_ref()
    }
}

impl PoolMatch {
    /// Returns `None` if the backend is missing from either pool.
    pub fn backend(&self, backend: u16) -> Option<u16> {
        let configured = self.backends.get(usize::from(backend)).copied().flatten();
        configured.or_else(|| self.removed.get(&backend).copied())
    }
}

/// Returns, for each item in `from`, the index of the first item in `to` with the same key.
fn first_matches<'a, T, K: Eq + Hash>(
    from: &'a [T],
    to: &'a [T],
    key: impl Fn(&'a T) -> K,
) -> impl Iterator<Item = Option<usize>> {
    let indices = (to.len() > MAX_UNINDEXED).then(|| first_indices(to, &key));
    from.iter().map(move |item| {
        let wanted = key(item);
        match &indices {
            Some(indices) => indices.get(&wanted).copied(),
            None => to.iter().position(|other| key(other) == wanted),
        }
    })
}

/// Returns the index of the first item with each key.
pub(crate) fn first_indices<'a, T, K: Eq + Hash>(
    items: &'a [T],
    key: impl Fn(&'a T) -> K,
) -> Indices<K> {
    items.iter().enumerate().rev().map(|(index, item)| (key(item), index)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::{Addr, Endpoint};

    #[test]
    fn matches_linear_search() {
        // Generate all lists of up to four items from three different keys.
        let list = |len, code: u32| (0..len).map(|at| code / 3u32.pow(at) % 3).collect();
        let lists = (0..=4).flat_map(|len| (0..3u32.pow(len)).map(move |code| list(len, code)));
        let mut lists: Vec<Vec<u32>> = lists.collect();
        lists.push((0..2 * MAX_UNINDEXED as u32).map(|at| at % 2).collect());
        for from in &lists {
            for to in &lists {
                let expected = from.iter().map(|item| to.iter().position(|other| other == item));
                assert!(first_matches(from, to, |item| item).eq(expected), "{from:?} {to:?}");
            }
        }
    }

    #[test]
    fn pool_is_renamed_only_if_it_is_replaced_by_a_new_one_with_a_common_backend() {
        // The service uses the first pool.
        let settings = |pools: &[(&str, u8)]| {
            let backend = |n| Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, n]), 80);
            Settings::new(crate::settings::SettingsBuilder {
                services: vec![ServiceSettings::new("web", 80, ServiceKind::Relay { pool: 0 })],
                pools: pools
                    .iter()
                    .map(|(name, n)| PoolSettings::new(name, &[backend(*n)]))
                    .collect(),
                ..Default::default()
            })
        };
        let old = settings(&[("old", 1), ("other", 1)]);
        let files = Files::new(Default::default(), &old);
        assert_eq!(renamed_pools(&old, &files, &settings(&[("new", 1)])), [(0, "new")].into());
        for pools in [&[("new", 2)][..], &[("other", 1)], &[("new", 1), ("old", 1)]] {
            assert!(renamed_pools(&old, &files, &settings(pools)).is_empty(), "{pools:?}");
        }
    }

    #[test]
    fn backends_are_matched_within_same_named_pool() {
        let [a, b, c] = [1, 2, 3].map(|n| Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, n]), 80));
        let old = [PoolSettings::new("removed", &[a]), PoolSettings::new("kept", &[a, b, c, b])];
        let mut new = [PoolSettings::new("kept", &[c, b, b, a]), PoolSettings::new("added", &[a])];
        // The name and weight are settings, but the host name is part of the key.
        (new[0].backends[0].name, new[0].backends[0].weight) = ("renamed".into(), 7);
        new[0].backends[3].host = "web.example.org".into();

        let map = PoolMap::new(&old, &new);
        assert!(map.get(0).is_none() && map.get(2).is_none());
        let kept = map.get(1).unwrap();
        assert_eq!(kept.index, 0);
        let backends = [0, 1, 2, 3, u16::MAX].map(|backend| kept.backend(backend));
        assert_eq!(backends, [None, Some(1), Some(0), Some(1), None]);
    }
}
