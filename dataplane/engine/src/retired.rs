//! Retired services, which are the versions of services from before a reload. A retired service does not listen, but
//! keeps its rules, its settings, those of its pools, and its files until its last connection closes. Only the backends
//! of a pool, with their health, weights and limits, are shared with the current services.
//!
//! A shard numbers the configured services first, then the retired services.

mod plan;
mod save;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::content::{Content, FileId};
use crate::settings::{PoolSettings, Settings};
pub(crate) use plan::{Needs, Plan};
pub(crate) use save::{restore_settings, save_settings};

/// A zero-filled buffer that is larger than any packet's payload.
static ZEROS: [u8; 1 << 16] = [0; 1 << 16];

/// The state of a retired service, apart from its settings.
#[derive(Clone, Debug)]
pub(crate) struct Retired {
    /// The number of connections, in any state.
    pub connections: u32,
    /// The digest of the service's files.
    digest: [u8; 32],
    /// The files, or `None` on a node that joined after the reload. Applying the log requires only byte counts.
    content: Option<Arc<Content>>,
    /// The configured version of the service, which may have been renamed.
    pub successor: Option<u16>,
    /// The earlier settings of the pools that have changed, by pool index. `None` in a snapshot with log version 6 or
    /// lower, where the service has also lost its access rules and routes.
    pools: Option<KeptPools>,
}

type KeptPools = BTreeMap<u16, Arc<PoolSettings>>;

/// Maps each service to the files that its connections are served from.
#[derive(Debug)]
pub(crate) struct Files {
    current: Arc<Content>,
    /// The number of the first retired service.
    first: u16,
    retired: Vec<Retired>,
    /// The number of the first retired pool, which only retired services and open connections use.
    first_pool: u16,
}

impl Files {
    /// Creates the mapping for a configuration without retired services.
    pub fn new(content: Arc<Content>, config: &Settings) -> Files {
        let number = |count| u16::try_from(count).unwrap_or(u16::MAX);
        let (first, first_pool) = (number(config.services.len()), number(config.pools.len()));
        Files { current: content, first, retired: Vec::new(), first_pool }
    }

    #[inline(always)]
    pub fn is_retired(&self, service: u16) -> bool {
        service >= self.first
    }

    /// Returns the state of a retired service, or `None` if the service is not retired.
    pub fn retired(&self, service: u16) -> Option<&Retired> {
        self.retired.get(usize::from(service.checked_sub(self.first)?))
    }

    /// Returns the successor of a retired service if it has one, or else `service`.
    #[inline]
    pub fn current_version(&self, service: u16) -> u16 {
        self.retired(service).and_then(|retired| retired.successor).unwrap_or(service)
    }

    /// Returns the service whose routes and proxies apply to the clients of `service`, or `None` if they are unknown.
    pub fn rules_of(&self, service: u16) -> Option<u16> {
        let without_rules = self.retired(service).filter(|retired| retired.pools.is_none());
        without_rules.map_or(Some(service), |retired| retired.successor)
    }

    /// Returns the settings that a pool has for the connections of `service`, if they differ from the current ones.
    #[inline]
    pub fn kept_pool(&self, service: u16, pool: usize) -> Option<&Arc<PoolSettings>> {
        self.retired(service)?.pools.as_ref()?.get(&u16::try_from(pool).ok()?)
    }

    /// Returns the files of a service. A node that does not have them falls back to the current files. If its response
    /// then differs from the primary's, the digest reveals the divergence.
    #[inline(always)]
    pub fn of(&self, service: u16) -> &Content {
        if self.is_retired(service) { self.of_retired(service) } else { &self.current }
    }

    #[cold]
    fn of_retired(&self, service: u16) -> &Content {
        self.retired(service).and_then(|retired| retired.content.as_ref()).unwrap_or(&self.current)
    }

    /// Returns whether this node is missing the files of a retired service.
    fn are_missing(&self, service: u16) -> bool {
        self.retired(service).is_some_and(|retired| retired.content.is_none())
    }

    /// Returns whether a file of `service` contains `len` bytes at `offset`. Returns true if this node is missing the
    /// service's files and therefore cannot check.
    pub fn contain_range(&self, service: u16, file: FileId, offset: u64, len: u64) -> bool {
        self.are_missing(service) || self.of(service).has(file, offset, len)
    }

    /// Returns file data to send. A node that is missing the file gets zeros, but it never serves that connection.
    #[inline(always)]
    pub fn bytes(&self, service: u16, file: u32, offset: u64, len: usize) -> &[u8] {
        if self.is_retired(service) && self.are_missing(service) {
            return &ZEROS[..len.min(ZEROS.len())];
        }
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        // Services queue only valid ranges, and file references in a snapshot are validated on restore.
        &self.of(service).bytes(FileId(file))[start..start + len]
    }

    /// Like [`bytes`](Self::bytes), but returns `None` if this node is missing the file.
    pub fn exact_bytes(&self, service: u16, file: u32, offset: u64, len: usize) -> Option<&[u8]> {
        (!self.are_missing(service)).then(|| self.bytes(service, file, offset, len))
    }

    /// Increments the connection count if the service is retired.
    #[inline(always)]
    pub fn enter(&mut self, service: u16) {
        if self.is_retired(service) {
            self.count(service, 1);
        }
    }

    /// Decrements the connection count if the service is retired, and releases its files when the count reaches zero.
    #[inline(always)]
    pub fn leave(&mut self, service: u16) {
        if self.is_retired(service) {
            self.count(service, -1);
        }
    }

    #[cold]
    fn count(&mut self, service: u16, change: i32) {
        let index = usize::from(service - self.first);
        let Some(retired) = self.retired.get_mut(index) else { return };
        retired.connections = retired.connections.saturating_add_signed(change);
        if retired.connections == 0 {
            retired.content = None;
        }
    }

    /// Records that all terminated connections are gone.
    pub fn forget_connections(&mut self) {
        for retired in &mut self.retired {
            retired.connections = 0;
            retired.content = None;
        }
    }

    pub fn current(&self) -> &Arc<Content> {
        &self.current
    }

    /// Returns the shard's configuration without the retired services and their pools.
    pub fn without_retired(&self, config: &Settings) -> Settings {
        let mut config = config.clone();
        config.values.services.truncate(self.first.into());
        config.values.pools.truncate(self.first_pool.into());
        config
    }

    /// Returns the numbers of the services that are defined in the configuration file.
    pub fn configured(&self) -> std::ops::Range<u16> {
        0..self.first
    }

    /// Returns the pools that are defined in the configuration file.
    pub fn configured_pools<'a>(&self, config: &'a Settings) -> &'a [PoolSettings] {
        &config.pools[..self.first_pool.into()]
    }

    /// Returns the retired versions of a service.
    pub fn predecessors(&self, service: u16) -> impl Iterator<Item = usize> {
        let all = (self.first.into()..).zip(&self.retired);
        all.filter_map(move |(index, retired)| {
            (retired.successor == Some(service)).then_some(index)
        })
    }

    /// Returns the index of each retired service that has a successor, paired with the index of that successor.
    pub fn successors(&self) -> impl Iterator<Item = (usize, u16)> {
        let all = (self.first.into()..).zip(&self.retired);
        all.filter_map(|(index, retired)| Some((index, retired.successor?)))
    }

    /// Returns the retired services that still have connections but whose files are missing on this node.
    pub fn missing(&self) -> impl Iterator<Item = u16> {
        let all = (self.first..).zip(&self.retired);
        all.filter(|(_, it)| it.connections > 0 && it.content.is_none()).map(|(number, _)| number)
    }
}
