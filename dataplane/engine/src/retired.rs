//! Services as they were before a reload. A former service keeps its settings and files until its
//! last connection ends. It does not listen.
//!
//! A shard numbers the configured services first, then the former ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::{Clients, Config, PoolConfig, ServiceConfig, ServiceKind};
use crate::content::{Content, FileId};
use crate::renumbering::match_services;
use crate::snapshot::{Reader, SnapshotError, Writer};

/// More than a packet has.
static ZEROS: [u8; 1 << 16] = [0; 1 << 16];

/// What a former service has beside its settings.
#[derive(Clone, Debug)]
pub(crate) struct Retired {
    /// Its connections, in any state.
    pub connections: u32,
    /// Digest of its files.
    digest: [u8; 32],
    /// `None` on a node that joined after the reload. Following the log needs only byte counts.
    content: Option<Arc<Content>>,
    /// The configured service with the same name.
    pub successor: Option<u16>,
}

/// Which files the connections of each service are served from.
#[derive(Debug)]
pub(crate) struct Files {
    current: Arc<Content>,
    /// Services from this number on are former ones.
    first: u16,
    retired: Vec<Retired>,
    /// Pools from this number on are known to former services alone.
    first_pool: u16,
}

impl Files {
    /// Those of a configuration without former services.
    pub fn new(content: Arc<Content>, config: &Config) -> Files {
        let number = |count| u16::try_from(count).unwrap_or(u16::MAX);
        let (first, first_pool) = (number(config.services.len()), number(config.pools.len()));
        Files { current: content, first, retired: Vec::new(), first_pool }
    }

    #[inline(always)]
    pub fn is_retired(&self, service: u16) -> bool {
        service >= self.first
    }

    /// What is known of a former service.
    pub fn retired(&self, service: u16) -> Option<&Retired> {
        self.retired.get(usize::from(service.checked_sub(self.first)?))
    }

    /// The files of a service. A node that lacks them uses the current ones. If its response then
    /// differs from the primary's, the digest shows it.
    #[inline(always)]
    pub fn of(&self, service: u16) -> &Content {
        if self.is_retired(service) { self.of_retired(service) } else { &self.current }
    }

    #[cold]
    fn of_retired(&self, service: u16) -> &Content {
        self.retired(service).and_then(|retired| retired.content.as_ref()).unwrap_or(&self.current)
    }

    /// Whether this node lacks the files of a former service.
    fn are_missing(&self, service: u16) -> bool {
        self.retired(service).is_some_and(|retired| retired.content.is_none())
    }

    /// Whether a file of that service has `len` bytes from `offset` on, as far as this node can
    /// tell.
    pub fn contain_range(&self, service: u16, file: FileId, offset: u64, len: u64) -> bool {
        self.are_missing(service) || self.of(service).has(file, offset, len)
    }

    /// File bytes to send. A node that lacks the file gets zeros, but never serves the connection.
    #[inline(always)]
    pub fn bytes(&self, service: u16, file: u32, offset: u64, len: usize) -> &[u8] {
        if self.is_retired(service) && self.are_missing(service) {
            return &ZEROS[..len.min(ZEROS.len())];
        }
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        // Services queue only what exists, and a snapshot's references are checked when it is read.
        &self.of(service).bytes(FileId(file))[start..start + len]
    }

    /// Counts a connection of this service.
    #[inline(always)]
    pub fn enter(&mut self, service: u16) {
        if self.is_retired(service) {
            self.count(service, 1);
        }
    }

    /// Stops counting a connection of this service. The last one releases the files.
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

    pub fn current(&self) -> &Arc<Content> {
        &self.current
    }

    /// A shard's configuration without the retired services and their pools.
    pub fn without_retired(&self, config: &Config) -> Config {
        let mut config = config.clone();
        config.services.truncate(self.first.into());
        config.pools.truncate(self.first_pool.into());
        config
    }

    /// The numbers of the services that the configuration file has.
    pub fn configured(&self) -> std::ops::Range<u16> {
        0..self.first
    }

    /// The former versions of a service.
    pub fn predecessors(&self, service: u16) -> impl Iterator<Item = usize> {
        let all = (self.first.into()..).zip(&self.retired);
        all.filter_map(move |(index, retired)| {
            (retired.successor == Some(service)).then_some(index)
        })
    }

    /// The index of each retired service that has a successor, and the index of that successor.
    pub fn successors(&self) -> impl Iterator<Item = (usize, u16)> {
        let all = (self.first.into()..).zip(&self.retired);
        all.filter_map(|(index, retired)| Some((index, retired.successor?)))
    }

    /// Former services that have connections, and whose files this node lacks.
    pub fn missing(&self) -> impl Iterator<Item = u16> {
        let all = (self.first..).zip(&self.retired);
        all.filter(|(_, it)| it.connections > 0 && it.content.is_none()).map(|(number, _)| number)
    }

    /// Plans a reload. `counts` has the number of connections of each old service.
    pub fn plan(
        &self,
        old: &Config,
        counts: &[u32],
        config: &Config,
        content: &Arc<Content>,
    ) -> Plan {
        let mut files = Files::new(Arc::clone(content), config);
        let mut new = config.clone();
        let mut numbers = Vec::with_capacity(old.services.len());
        let successors = match_services(old, config);
        let mut pool_indices = BTreeMap::new();
        for (index, pool) in config.pools.iter().enumerate() {
            pool_indices.entry(pool.name.as_str()).or_insert(index);
        }
        for ((number, service), &connections) in (0..).zip(&old.services).zip(counts) {
            let newly_retired = Retired {
                connections,
                digest: self.current.digest(),
                content: Some(Arc::clone(&self.current)),
                successor: None,
            };
            let previous = self.retired(number).cloned().unwrap_or(newly_retired);
            let successor = successors[usize::from(number)];
            let same_files = !matches!(service.kind, ServiceKind::Http { .. })
                || previous.digest == content.digest();
            let compatible_successor = successor.filter(|&successor| {
                same_files && is_compatible(service, &config.services[usize::from(successor)])
            });
            numbers.push(match compatible_successor {
                _ if connections == 0 => None,
                Some(successor) => Some(successor),
                None => {
                    let kind = match service.kind {
                        ServiceKind::Relay { pool } => {
                            let pool = &old.pools[usize::from(pool)];
                            let pool = keep_pool(&mut new.pools, &mut pool_indices, pool);
                            ServiceKind::Relay { pool }
                        }
                        _ => service.kind.clone(),
                    };
                    // It accepts no new clients.
                    let Clients { log, log_skips_empty, .. } = service.clients;
                    let clients = Clients { log, log_skips_empty, ..Clients::default() };
                    let (ports, vips) = (Vec::new(), Vec::new());
                    let not_listening = ServiceConfig { port: 0, ports, vips, ..service.clone() };
                    new.services.push(ServiceConfig { kind, clients, ..not_listening });
                    files.retired.push(Retired { connections, successor, ..previous });
                    u16::try_from(new.services.len() - 1).ok()
                }
            });
        }
        Plan { config: new, files, numbers }
    }

    /// Writes the former services and pools, which no configuration file has any more.
    pub fn save(&self, config: &Config, out: &mut Writer<'_>) {
        let (services, pools) = (usize::from(self.first), usize::from(self.first_pool));
        out.u16(self.retired.len() as u16);
        for (service, retired) in config.services[services..].iter().zip(&self.retired) {
            save_settings(service, out);
            out.raw(&retired.digest);
            out.option_u64(retired.successor.map(u64::from));
        }
        out.u16((config.pools.len() - pools) as u16);
        for pool in &config.pools[pools..] {
            save_settings(pool, out);
        }
    }

    /// Reads former services and pools, and appends them to `config`.
    pub fn restore(
        &mut self,
        config: &mut Config,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        for _ in 0..input.u16("number of former services")? {
            let service: ServiceConfig = restore_settings(input, "former service")?;
            let digest = input.array("digest of former files")?;
            let successor = input.option_u64("successor of a service")?;
            let first = u64::from(self.first);
            if successor.is_some_and(|successor| successor >= first) || service.port != 0 {
                return Err(input.invalid("former service", successor.unwrap_or(0)));
            }
            let known = digest == self.current.digest();
            self.retired.push(Retired {
                connections: 0,
                digest,
                content: known.then(|| Arc::clone(&self.current)),
                successor: successor.map(|successor| successor as u16),
            });
            config.services.push(service);
        }
        self.first_pool = config.pools.len() as u16;
        for _ in 0..input.u16("number of former pools")? {
            config.pools.push(restore_settings(input, "former pool")?);
        }
        // Apart from its missing port, each must be a valid service.
        let is_valid = |service: &ServiceConfig| {
            let single = vec![ServiceConfig { port: 1, ..service.clone() }];
            Config { services: single, ..config.clone() }.validate().is_ok()
        };
        let mut retired = config.services[self.first.into()..].iter();
        if u16::try_from(config.services.len()).is_err() || !retired.all(is_valid) {
            return Err(input.invalid("former service", config.services.len() as u64));
        }
        Ok(())
    }
}

/// The settings that affect open connections, without those that only admit new ones.
fn connection_settings(service: &ServiceConfig) -> ServiceConfig {
    ServiceConfig {
        port: 0,
        ports: Vec::new(),
        vips: Vec::new(),
        limits: crate::config::ServiceLimits::default(),
        backlog: 0,
        cookies_above: 0,
        clients: Clients::default(),
        ..service.clone()
    }
}

/// Whether connections can move between the two unchanged. A relay's legs store their own pool.
fn is_compatible(a: &ServiceConfig, b: &ServiceConfig) -> bool {
    let (mut a, b) = (connection_settings(a), connection_settings(b));
    if let (ServiceKind::Relay { .. }, ServiceKind::Relay { .. }) = (&a.kind, &b.kind) {
        a.kind = b.kind.clone();
    }
    a == b
}

/// A shard's services after a reload.
pub(crate) struct Plan {
    pub config: Config,
    pub files: Files,
    /// The new number of each old service that has connections.
    pub numbers: Vec<Option<u16>>,
}

/// The index of the pool with this name. Appends the old pool if the reload has removed it.
/// `indices` maps the names in `pools` to their indices.
fn keep_pool<'a>(
    pools: &mut Vec<PoolConfig>,
    indices: &mut BTreeMap<&'a str, usize>,
    pool: &'a PoolConfig,
) -> u16 {
    let index = *indices.entry(&pool.name).or_insert_with(|| {
        pools.push(pool.clone());
        pools.len() - 1
    });
    u16::try_from(index).unwrap_or(u16::MAX)
}

fn save_settings(settings: &impl Serialize, out: &mut Writer<'_>) {
    let mut bytes = Vec::new();
    let saved = ciborium::into_writer(settings, &mut bytes);
    debug_assert!(saved.is_ok(), "a replicated service has settings for a file");
    out.bytes(&bytes);
}

fn restore_settings<T: DeserializeOwned>(
    input: &mut Reader<'_>,
    what: &'static str,
) -> Result<T, SnapshotError> {
    let bytes = input.bytes(what)?;
    ciborium::from_reader(bytes).map_err(|_| input.invalid(what, bytes.len() as u64))
}
