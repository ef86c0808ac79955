//! Backend state shared by the workers of a node. All mutable state is atomic. Only the main worker writes the results
//! of health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering};

use arrayvec::ArrayVec;
use crossbeam::channel::Sender;
use engine::addr::{Addr, Endpoint, Flow};
use engine::backend_stats::StatsTable;
use engine::pool::BackendCounts;
use engine::settings::{BackendConfig, PoolSettings, ProxyHeader};
use engine::wire::proxy;

use super::command::CommandJob;
use super::health::Health;
use super::https::TlsThread;
use super::marks::{Mark, Marks};
use super::prober::FIRST_ROUND_US;
use super::{CheckKind, PoolCheck};

/// The first local port used for checks: the start of the dynamic port range (RFC 6335 6).
pub(super) const FIRST_PORT: u16 = 49_152;
/// Number of local ports used for checks.
pub(super) const PORTS: u16 = u16::MAX - FIRST_PORT;

/// The longest delay of a start or a reload by slow checks.
const MAX_WAIT_US: u64 = 10_000_000;

/// The address of a backend whose name has none.
pub const UNRESOLVED: Endpoint = Endpoint { addr: Addr::UNSPECIFIED_IPV4, port: 0 };

const UP: u8 = 1;
const DOWN: u8 = 2;
/// The last check has passed, but the result must be confirmed before it may override what the shards know.
const PASSED: u8 = 3;

/// The health of each backend and the flows used by checks. All workers of a node share one instance.
#[derive(Debug, Default)]
pub struct Findings {
    pub(crate) checks: Box<[PoolCheck]>,
    /// For each check, the state of each backend in its pool: [`UP`], [`DOWN`], [`PASSED`], or zero if unknown.
    backends: Box<[Box<[AtomicU8]>]>,
    /// The destination of each backend's checks, in the same order as `backends`. Those of `candidates` follow.
    pub(super) remotes: Box<[Remote]>,
    /// A backend with a host name also checks the address that it gets next, so that the old one can serve meanwhile.
    pub(super) candidates: Box<[Candidate]>,
    /// For each check, the indices of its backends in `remotes`.
    pub(super) ranges: Box<[Range<usize>]>,
    /// For each local port, the index in `remotes` of its most recent destination plus one, or zero if unused.
    flows: Box<[AtomicU32]>,
    /// The thread that performs TLS for `https` checks, if there are any.
    pub(super) tls_thread: Option<TlsThread>,
    pub(super) commands: Option<Sender<CommandJob>>,
    marks: Marks,
    /// What real clients have experienced with the backends.
    pub stats: Arc<StatsTable>,
}

/// The next address of a backend with a host name.
#[derive(Debug)]
pub(super) struct Candidate {
    pub check: usize,
    pub backend: usize,
    /// See [`Findings::backends`].
    state: AtomicU8,
}

/// The destination of a backend's health checks.
#[derive(Debug)]
pub(super) struct Remote {
    /// The backend's host name or address, followed by the port that is checked.
    pub host: String,
    /// The backend's configuration, with the endpoint used for client traffic.
    pub backend: BackendConfig,
    proxy_header: ProxyHeader,
    /// The addresses to which the host translates the checks, by preference.
    sources: Vec<Addr>,
    /// The port to check, or 0 if it is the one from an SRV record.
    pub port: u16,
    resolved_port: AtomicU16,
    /// The high and low halves of the address. It can change if the backend is configured by host name.
    addr: [AtomicU64; 2],
    /// Whether a client's handshake with the checked port was reported since the current check began.
    pub has_accepted_client: AtomicBool,
}

impl Remote {
    fn new(backend: &BackendConfig, check: &PoolCheck, pool: &PoolSettings) -> Remote {
        let port = check.port_of(backend).unwrap_or(backend.endpoint.port);
        let host = match backend.host.as_str() {
            "" => Endpoint { port, ..backend.endpoint }.to_string(),
            host if port == 0 => host.into(),
            host => format!("{host}:{port}"),
        };
        // A separate check port expects no PROXY header.
        let proxied = check.port_of(backend).is_none() && check.kind != CheckKind::Connect;
        let proxy_header = if proxied { pool.proxy_header } else { ProxyHeader::None };
        let (backend, addr) = (backend.clone(), [AtomicU64::new(0), AtomicU64::new(0)]);
        let remote = Remote {
            host,
            backend,
            proxy_header,
            sources: Vec::new(),
            port,
            resolved_port: AtomicU16::new(0),
            addr,
            has_accepted_client: AtomicBool::new(false),
        };
        remote.resolve(Endpoint::new(remote.backend.endpoint.addr, 0));
        remote
    }

    /// Returns the PROXY header for a check from `own` (HAProxy's `proxy-protocol.txt` 2.1 and 2.2). Version 1 includes
    /// the addresses, because some servers reject a text header without them.
    pub fn proxy_header(&self, own: Endpoint) -> ArrayVec<u8, { proxy::MAX_LEN }> {
        let source = self.sources.iter().find(|source| source.is_same_version(&own.addr));
        let own = Endpoint { addr: source.copied().unwrap_or(own.addr), ..own };
        match self.proxy_header {
            ProxyHeader::V2 => proxy::OWN.into_iter().collect(),
            version => proxy::header(version, &Flow { local: self.endpoint(), remote: own }),
        }
    }

    pub fn endpoint(&self) -> Endpoint {
        let resolved = self.resolved();
        if self.port == 0 { resolved } else { Endpoint { port: self.port, ..resolved } }
    }

    /// See [`BackendCounts::resolved`].
    pub fn resolved(&self) -> Endpoint {
        let [high, low] = [0, 1].map(|half: usize| self.addr[half].load(Ordering::Relaxed));
        let bits = u128::from(high) << 64 | u128::from(low);
        Endpoint::new(
            Addr::from_octets(bits.to_be_bytes()),
            self.resolved_port.load(Ordering::Relaxed),
        )
    }

    /// Returns the identity of the backend across reloads, regardless of its settings.
    fn key(&self) -> (Endpoint, &str, u16) {
        (self.backend.endpoint, &self.backend.host, self.backend.place)
    }

    /// Updates the address. Only the main worker calls this.
    pub fn resolve(&self, Endpoint { addr, port }: Endpoint) {
        self.resolved_port.store(port, Ordering::Relaxed);
        let bits = u128::from_be_bytes(addr.octets());
        self.addr[0].store((bits >> 64) as u64, Ordering::Relaxed);
        self.addr[1].store(bits as u64, Ordering::Relaxed);
    }
}

impl Findings {
    /// Creates the state for these pools, with the health of every backend unknown.
    #[must_use]
    pub fn new(checks: &[PoolCheck], pools: &[PoolSettings]) -> Findings {
        Findings::continuing(checks, pools, StatsTable::new(pools, |_, _| Arc::default()))
    }

    /// Like [`new`](Self::new), with statistics that outlast this configuration.
    #[must_use]
    pub fn continuing(checks: &[PoolCheck], pools: &[PoolSettings], stats: StatsTable) -> Findings {
        let checked =
            || checks.iter().filter_map(|check| Some((check, pools.get(usize::from(check.pool))?)));
        let remotes = checked().flat_map(|(check, pool)| {
            pool.backends.iter().map(move |backend| Remote::new(backend, check, pool))
        });
        let mut remotes: Vec<_> = remotes.collect();
        let mut candidates = Vec::new();
        for (index, (check, pool)) in checked().enumerate() {
            for (backend, config) in pool.backends.iter().enumerate() {
                if !config.host.is_empty() {
                    remotes.push(Remote::new(config, check, pool));
                    candidates.push(Candidate { check: index, backend, state: AtomicU8::new(0) });
                }
            }
        }

        let checks: Box<[_]> = checked().map(|(check, _)| check.clone()).collect();
        let backends =
            |pool: &PoolSettings| pool.backends.iter().map(|_| AtomicU8::new(0)).collect();
        let ranges = checked().scan(0, |end, (_, pool)| {
            let start = *end;
            *end += pool.backends.len();
            Some(start..*end)
        });
        Findings {
            ranges: ranges.collect(),
            commands: None,
            stats: Arc::new(stats),
            tls_thread: TlsThread::new(&checks, remotes.len()),
            backends: checked().map(|(_, pool)| backends(pool)).collect(),
            remotes: remotes.into(),
            candidates: candidates.into(),
            flows: (0..if checks.is_empty() { 0 } else { PORTS })
                .map(|_| AtomicU32::new(0))
                .collect(),
            checks,
            marks: pools
                .iter()
                .flat_map(|pool| &pool.backends)
                .map(|backend| (backend.endpoint, Arc::default()))
                .collect(),
        }
    }

    /// Replaces the marks with ones that outlast this configuration. They must cover all stateful pools.
    #[must_use]
    pub fn with_marks(self, marks: Marks) -> Findings {
        Findings { marks, ..self }
    }

    /// Sets the queue for checks by a command.
    #[must_use]
    pub fn with_commands(self, queue: Sender<CommandJob>) -> Findings {
        Findings { commands: Some(queue), ..self }
    }

    /// Replaces the node's own addresses in PROXY headers, because its host translates them. `sources` returns the
    /// candidates for a backend, of which the first with the right IP version is used.
    #[must_use]
    pub fn with_sources(mut self, sources: impl Fn(Endpoint) -> Vec<Addr>) -> Findings {
        for remote in
            self.remotes.iter_mut().filter(|remote| remote.proxy_header == ProxyHeader::V1)
        {
            remote.sources = sources(remote.endpoint());
        }
        self
    }

    pub(crate) fn mark(&self, address: Endpoint) -> Option<&Mark> {
        self.marks.get(&address).map(Arc::as_ref)
    }

    /// Includes the backends of earlier configurations.
    pub(crate) fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Records that an entry of `remotes` has accepted or refused a connection.
    pub(super) fn record_connect(&self, now_us: u64, remote: usize, is_accepted: bool) {
        let mark = self.mark(self.remotes[remote].backend.endpoint);
        mark.into_iter().for_each(|mark| mark.record_check(now_us, is_accepted));
    }

    /// Records the backends that have accepted a client's connection.
    pub(crate) fn record_clients(&self, accepting: &BTreeSet<Endpoint>) {
        if accepting.is_empty() {
            return;
        }
        for remote in self.remotes.iter().filter(|remote| accepting.contains(&remote.endpoint())) {
            remote.has_accepted_client.store(true, Ordering::Relaxed);
        }
    }

    /// Discards live marks, because some may come from shards that the node has dropped. The remaining shards publish
    /// theirs again.
    pub(crate) fn forget_staleness(&self) {
        self.marks.values().for_each(|mark| mark.forget());
    }

    /// Returns each check along with the health of the backends in its pool.
    pub(crate) fn pools(
        &self,
    ) -> impl Iterator<Item = (&PoolCheck, impl ExactSizeIterator<Item = Option<bool>>)> {
        let is_up = |backend: &AtomicU8| match backend.load(Ordering::Relaxed) {
            UP => Some(true),
            DOWN => Some(false),
            _ => None,
        };
        self.checks.iter().zip(self.backends.iter().map(move |backends| backends.iter().map(is_up)))
    }

    /// Returns how long clients should wait for the first results. A `connect` check needs no wait, because a client
    /// that its backend does not accept is retried.
    pub(crate) fn first_results_us(&self) -> u64 {
        let checks = self.checks.iter().filter(|check| check.kind != CheckKind::Connect);
        checks.map(|check| FIRST_ROUND_US + check.timeout_us).max().unwrap_or(0).min(MAX_WAIT_US)
    }

    /// Returns whether a backend with an address has no result yet.
    pub(crate) fn lacks_results(&self) -> bool {
        let mut backends = self.backends.iter().flatten().zip(&self.remotes);
        backends.any(|(state, remote)| {
            state.load(Ordering::Relaxed) == 0 && remote.endpoint().addr.is_host()
        })
    }

    /// Returns whether a backend is known to be up, or has no check.
    pub(crate) fn is_healthy(&self, pool: u16, backend: u16) -> bool {
        let checked = self.pools().find(|(check, _)| check.pool == pool);
        checked.is_none_or(|(_, mut states)| states.nth(backend.into()) == Some(Some(true)))
    }

    /// Returns whether all backends of a check's pool are down. Backends without a resolved address are ignored.
    pub(crate) fn all_are_down(&self, check: usize) -> bool {
        let remotes = self.remotes_of(check);
        let mut backends = self.backends[check].iter().zip(remotes);
        let is_resolved = |remote: &Remote| remote.endpoint().addr.is_host();
        remotes.iter().any(is_resolved)
            && backends.all(|(state, remote)| {
                state.load(Ordering::Relaxed) == DOWN || !is_resolved(remote)
            })
    }

    /// Returns the pool and index of each backend that has a check, and is not known to pass it.
    pub(crate) fn not_passed(&self) -> impl Iterator<Item = (usize, usize)> {
        self.checks.iter().zip(&self.backends).flat_map(|(check, states)| {
            let has_passed =
                |index: &usize| matches!(states[*index].load(Ordering::Relaxed), UP | PASSED);
            (0..states.len())
                .filter(move |index| !has_passed(index))
                .map(|index| (check.pool.into(), index))
        })
    }

    /// Returns the number of backends that have a check, which is also the index of the first candidate's remote.
    pub(super) fn backend_count(&self) -> usize {
        self.remotes.len() - self.candidates.len()
    }

    /// Returns whether a check's results are for the address that a shard has for a backend.
    pub(crate) fn covers(&self, check: usize, backend: u16, known: &BackendCounts) -> bool {
        let remote = self.remotes_of(check).get(usize::from(backend));
        remote.is_some_and(|remote| Some(remote.resolved()) == known.resolved())
    }

    fn candidate(&self, pool: u16, backend: u16) -> Option<(&Candidate, &Remote)> {
        let mut all = self.candidates.iter().zip(&self.remotes[self.backend_count()..]);
        all.find(|(own, _)| self.checks[own.check].pool == pool && own.backend == backend.into())
    }

    /// Starts to check the address that a backend gets next, unless that has begun. Only the main worker calls this.
    pub(crate) fn set_candidate(&self, pool: u16, backend: u16, address: Endpoint) {
        if let Some((candidate, remote)) = self.candidate(pool, backend)
            && remote.resolved() != address
        {
            candidate.state.store(0, Ordering::Relaxed);
            remote.resolve(address);
        }
    }

    /// Returns whether the address that a backend gets next has passed its check, or `None` if that is not known.
    pub(crate) fn candidate_result(
        &self,
        pool: u16,
        backend: u16,
        address: Endpoint,
    ) -> Option<bool> {
        let Some((candidate, remote)) = self.candidate(pool, backend) else {
            return self.checks.iter().all(|check| check.pool != pool).then_some(true);
        };
        let state = candidate.state.load(Ordering::Relaxed);
        (remote.resolved() == address && state != 0).then_some(state != DOWN)
    }

    /// Publishes the health of an entry of `remotes`.
    pub(super) fn set_state(&self, remote: usize, check: usize, health: &Health) {
        let state = match (health.verdict(), health.is_up) {
            (Some(true), _) => UP,
            (Some(false), _) => DOWN,
            (None, Some(true)) => PASSED,
            (None, _) => 0,
        };
        let cell = match remote.checked_sub(self.backend_count()) {
            None => &self.backends[check][remote - self.ranges[check].start],
            Some(candidate) => &self.candidates[candidate].state,
        };
        cell.store(state, Ordering::Relaxed);
    }

    fn remotes_of(&self, check: usize) -> &[Remote] {
        &self.remotes[self.ranges[check].clone()]
    }

    /// Returns, for each backend in `remotes`, the index of the same backend and pool in `earlier`. If the pool listed
    /// the backend more than once, the first entry with the same name is used, or else the first entry.
    pub(super) fn indices_in(&self, earlier: &Findings) -> Vec<Option<usize>> {
        let mut checks = BTreeMap::new();
        for (index, check) in earlier.checks.iter().enumerate() {
            checks.entry(&check.name).or_insert(index);
        }
        // A renamed pool continues a check of the same kind and backend whose name has disappeared.
        let names: BTreeSet<_> = self.checks.iter().map(|check| &check.name).collect();
        let mut removed = BTreeMap::<_, Vec<usize>>::new();
        for (_, &old) in checks.iter().filter(|(name, _)| !names.contains(*name)) {
            for remote in earlier.remotes_of(old) {
                removed.entry(remote.key()).or_default().push(old);
            }
        }
        let mut indices = Vec::with_capacity(self.remotes.len());
        for (index, check) in self.checks.iter().enumerate() {
            let same_backend =
                self.remotes_of(index).iter().filter_map(|it| removed.get(&it.key()));
            let renamed = || {
                same_backend.flatten().find(|&&old| {
                    (&earlier.checks[old].kind, earlier.checks[old].port)
                        == (&check.kind, check.port)
                })
            };
            let range = checks
                .get(&check.name)
                .or_else(renamed)
                .map_or(0..0, |&old| earlier.ranges[old].clone());
            let (mut by_name, mut by_key) = (BTreeMap::new(), BTreeMap::new());
            for old in range {
                let remote = &earlier.remotes[old];
                by_name.entry((remote.key(), &remote.backend.name)).or_insert(old);
                by_key.entry(remote.key()).or_insert(old);
            }
            indices.extend(self.remotes_of(index).iter().map(|remote| {
                let named = by_name.get(&(remote.key(), &remote.backend.name));
                named.or_else(|| by_key.get(&remote.key())).copied()
            }));
        }
        indices
    }

    pub(super) fn register_flow(&self, port: u16, target: usize) {
        self.flows[usize::from(port - FIRST_PORT)].store(target as u32 + 1, Ordering::Relaxed);
    }

    /// Returns whether `flow` belongs to the most recent check that was sent from its local port.
    pub(crate) fn is_check_flow(&self, flow: &Flow) -> bool {
        let index = flow.local.port.checked_sub(FIRST_PORT).map(usize::from);
        let target = index.and_then(|index| self.flows.get(index));
        let target = target.map_or(0, |target| target.load(Ordering::Relaxed)) as usize;
        let remote = target.checked_sub(1).and_then(|target| self.remotes.get(target));
        remote.is_some_and(|remote| remote.endpoint() == flow.remote)
    }

    /// Updates the addresses of backends that are configured by host name. `known` returns a pool's backends in a shard.
    pub(crate) fn update_addresses<A: IntoIterator<Item = BackendCounts>>(
        &self,
        known: impl Fn(u16) -> A,
    ) {
        for (index, check) in self.checks.iter().enumerate() {
            let backends = self.remotes_of(index).iter().zip(&self.backends[index]);
            for ((remote, state), known) in backends.zip(known(check.pool)) {
                let address = known.resolved().unwrap_or(UNRESOLVED);
                let is_replaced = remote.resolved().addr.is_host();
                if address == remote.resolved() {
                    continue;
                }

                if is_replaced {
                    state.store(0, Ordering::Relaxed);
                }
                remote.resolve(address);
            }
        }
    }
}
