//! Retired services, which are the versions of services from before a reload. A retired service does not listen, but
//! keeps its settings and files until its last connection closes.
//!
//! A shard numbers the configured services first, then the retired services.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::{Clients, Config, PoolConfig, ServiceConfig, ServiceKind};
use crate::content::{Content, FileId};
use crate::renumbering::match_services;
use crate::snapshot::{Reader, SnapshotError, Writer};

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
    /// The configured service with the same name.
    pub successor: Option<u16>,
}

/// Maps each service to the files that its connections are served from.
#[derive(Debug)]
pub(crate) struct Files {
    current: Arc<Content>,
    /// The number of the first retired service.
    first: u16,
    retired: Vec<Retired>,
    /// The number of the first pool that only retired services use.
    first_pool: u16,
}

impl Files {
    /// Creates the mapping for a configuration without retired services.
    pub fn new(content: Arc<Content>, config: &Config) -> Files {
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

    pub fn current(&self) -> &Arc<Content> {
        &self.current
    }

    /// Returns the shard's configuration without the retired services and their pools.
    pub fn without_retired(&self, config: &Config) -> Config {
        let mut config = config.clone();
        config.services.truncate(self.first.into());
        config.pools.truncate(self.first_pool.into());
        config
    }

    /// Returns the numbers of the services that are defined in the configuration file.
    pub fn configured(&self) -> std::ops::Range<u16> {
        0..self.first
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

    /// Plans a reload. `counts` holds the connection count of each old service.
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
                    // A retired service accepts no new clients.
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

    /// Writes the retired services and pools, which are no longer in the configuration file.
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

    /// Reads the retired services and pools and appends them to `config`.
    pub fn restore(
        &mut self,
        config: &mut Config,
        input: &mut Reader<'_>,
    ) -> Result<(), SnapshotError> {
        for _ in 0..input.u16("number of retired services")? {
            let service: ServiceConfig = restore_settings(input, "retired service")?;
            let digest = input.array("retired service's content digest")?;
            let successor = input.option_u64("service successor")?;
            let first = u64::from(self.first);
            if successor.is_some_and(|successor| successor >= first) || service.port != 0 {
                return Err(input.invalid("retired service", successor.unwrap_or(0)));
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
        for _ in 0..input.u16("number of retired pools")? {
            config.pools.push(restore_settings(input, "retired pool")?);
        }
        // Apart from having no port, each retired service must be valid.
        let is_valid = |service: &ServiceConfig| {
            let single = vec![ServiceConfig { port: 1, ..service.clone() }];
            Config { services: single, ..config.clone() }.validate().is_ok()
        };
        let mut retired = config.services[self.first.into()..].iter();
        if u16::try_from(config.services.len()).is_err() || !retired.all(is_valid) {
            return Err(input.invalid("retired service", config.services.len() as u64));
        }
        Ok(())
    }
}

/// Returns the settings that affect open connections, omitting those that only control admission.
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

/// Returns whether connections can move between two services unchanged. Pools are ignored, since each leg stores its
/// own.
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

/// Returns the index of the pool with the same name as `pool`, appending `pool` if the reload removed it.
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
    debug_assert!(saved.is_ok(), "settings of a replicated service must be serializable");
    out.bytes(&bytes);
}

fn restore_settings<T: DeserializeOwned>(
    input: &mut Reader<'_>,
    what: &'static str,
) -> Result<T, SnapshotError> {
    let bytes = input.bytes(what)?;
    ciborium::from_reader(bytes).map_err(|_| input.invalid(what, bytes.len() as u64))
}
