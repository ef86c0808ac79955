//! What the workers of a node share of its checks. Atomics only, written by the lead.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};

use arrayvec::ArrayVec;
use engine::addr::{Addr, Endpoint, Flow};
use engine::config::{BackendConfig, PoolConfig, ProxyHeader};
use engine::wire::proxy;

use super::config::{CheckKind, PoolCheck};
use super::https::TlsThread;

/// Local ports of checks: those from here on (RFC 6335 6: for whoever opens a connection).
pub(super) const FIRST_PORT: u16 = 49_152;
/// Their number.
pub(super) const PORTS: u16 = u16::MAX - FIRST_PORT;

const UP: u8 = 1;
const DOWN: u8 = 2;

/// Which servers are up, and which flows checks have. All workers of a node have the same one.
#[derive(Debug, Default)]
pub struct Findings {
    pub(crate) checks: Box<[PoolCheck]>,
    /// For each of these the servers of its pool: [`UP`], [`DOWN`] or zero.
    backends: Box<[Box<[AtomicU8]>]>,
    /// Where checks go to, in the same order.
    pub(super) remotes: Box<[Remote]>,
    /// For each check, the indices of its backends in `remotes`.
    pub(super) ranges: Box<[Range<usize>]>,
    /// Of each local port, one more than the place in `remotes` to which a check last went from there.
    flows: Box<[AtomicU32]>,
    /// What `https` checks need.
    pub(super) tls_thread: Option<TlsThread>,
}

/// Where a server is checked.
#[derive(Debug)]
pub(super) struct Remote {
    /// What it is called there: its address, or the name by which it goes.
    pub host: String,
    /// As clients know it.
    backend: BackendConfig,
    /// The header that its connections begin with.
    proxy_header: ProxyHeader,
    port: u16,
    /// Both halves of its address. One that goes by a name may move.
    addr: [AtomicU64; 2],
}

impl Remote {
    fn new(backend: &BackendConfig, check: &PoolCheck, pool: &PoolConfig) -> Remote {
        let port = check.port.unwrap_or(backend.endpoint.port);
        let host = match backend.host.as_str() {
            "" => Endpoint { port, ..backend.endpoint }.to_string(),
            host => format!("{host}:{port}"),
        };
        // A separate check port expects no PROXY header.
        let proxied = check.port.is_none() && check.kind != CheckKind::Connect;
        let proxy_header = if proxied { pool.proxy_header } else { ProxyHeader::None };
        let (backend, addr) = (backend.clone(), [AtomicU64::new(0), AtomicU64::new(0)]);
        let remote = Remote { host, backend, proxy_header, port, addr };
        remote.set_addr(remote.backend.endpoint.addr);
        remote
    }

    /// What a check from `own` begins with (HAProxy's `proxy-protocol.txt` 2.1 and 2.2): some servers refuse a text
    /// that names no addresses.
    pub fn proxy_header(&self, own: Endpoint) -> ArrayVec<u8, { proxy::MAX_LEN }> {
        match self.proxy_header {
            ProxyHeader::V2 => proxy::OWN.into_iter().collect(),
            version => proxy::header(version, &Flow { local: self.endpoint(), remote: own }),
        }
    }

    pub fn endpoint(&self) -> Endpoint {
        let [high, low] = [0, 1].map(|half: usize| self.addr[half].load(Ordering::Relaxed));
        let bits = u128::from(high) << 64 | u128::from(low);
        Endpoint { addr: Addr::from_octets(bits.to_be_bytes()), port: self.port }
    }

    /// What identifies the backend across a reload, regardless of its settings.
    fn key(&self) -> (Endpoint, &str, u16) {
        (self.backend.endpoint, &self.backend.host, self.backend.place)
    }

    /// The lead alone does this.
    fn set_addr(&self, addr: Addr) {
        let bits = u128::from_be_bytes(addr.octets());
        self.addr[0].store((bits >> 64) as u64, Ordering::Relaxed);
        self.addr[1].store(bits as u64, Ordering::Relaxed);
    }
}

impl Findings {
    /// Nothing is known yet of the servers of these pools.
    #[must_use]
    pub fn new(checks: &[PoolCheck], pools: &[PoolConfig]) -> Findings {
        let checked =
            || checks.iter().filter_map(|check| Some((check, pools.get(usize::from(check.pool))?)));
        let remotes = checked().flat_map(|(check, pool)| {
            pool.backends.iter().map(move |backend| Remote::new(backend, check, pool))
        });
        let remotes: Box<[_]> = remotes.collect();
        let checks: Box<[_]> = checked().map(|(check, _)| check.clone()).collect();
        let backends = |pool: &PoolConfig| pool.backends.iter().map(|_| AtomicU8::new(0)).collect();
        let ranges = checked().scan(0, |end, (_, pool)| {
            let start = *end;
            *end += pool.backends.len();
            Some(start..*end)
        });
        Findings {
            ranges: ranges.collect(),
            tls_thread: TlsThread::new(&checks, remotes.len()),
            backends: checked().map(|(_, pool)| backends(pool)).collect(),
            remotes,
            flows: (0..if checks.is_empty() { 0 } else { PORTS })
                .map(|_| AtomicU32::new(0))
                .collect(),
            checks,
        }
    }

    /// Each check with what it found of its pool's servers.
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

    /// Whether no server of a check's pool is up. Places for which a name has no address do not count.
    pub(crate) fn all_are_down(&self, check: usize) -> bool {
        let remotes = self.remotes_of(check);
        let mut backends = self.backends[check].iter().zip(remotes);
        let is_resolved = |remote: &Remote| remote.endpoint().addr.is_host();
        remotes.iter().any(is_resolved)
            && backends.all(|(state, remote)| {
                state.load(Ordering::Relaxed) == DOWN || !is_resolved(remote)
            })
    }

    pub(super) fn set_state(&self, check: usize, backend: usize, is_up: Option<bool>) {
        let state = is_up.map_or(0, |up| if up { UP } else { DOWN });
        self.backends[check][backend].store(state, Ordering::Relaxed);
    }

    fn remotes_of(&self, check: usize) -> &[Remote] {
        &self.remotes[self.ranges[check].clone()]
    }

    /// For each of `remotes`, the index of the same backend of the same pool in `earlier`. If the
    /// pool listed it several times, the first entry with the same name wins, or else the first.
    pub(super) fn indices_in(&self, earlier: &Findings) -> Vec<Option<usize>> {
        let mut checks = BTreeMap::new();
        for (index, check) in earlier.checks.iter().enumerate() {
            checks.entry(&check.name).or_insert(index);
        }
        let mut indices = Vec::with_capacity(self.remotes.len());
        for (index, check) in self.checks.iter().enumerate() {
            let range = checks.get(&check.name).map_or(0..0, |&old| earlier.ranges[old].clone());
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

    /// Whether a check has gone out on this flow, and none on a later one from the same port.
    pub(crate) fn is_check_flow(&self, flow: &Flow) -> bool {
        let index = flow.local.port.checked_sub(FIRST_PORT).map(usize::from);
        let target = index.and_then(|index| self.flows.get(index));
        let target = target.map_or(0, |target| target.load(Ordering::Relaxed)) as usize;
        let remote = target.checked_sub(1).and_then(|target| self.remotes.get(target));
        remote.is_some_and(|remote| remote.endpoint() == flow.remote)
    }

    /// Updates the addresses of backends that have a host name. `addresses` returns those of a
    /// pool's backends, as logged. An address is unspecified while the name is unresolved.
    pub(crate) fn update_addresses<A: IntoIterator<Item = Addr>>(
        &self,
        addresses: impl Fn(u16) -> A,
    ) {
        for (index, check) in self.checks.iter().enumerate() {
            for (remote, addr) in self.remotes_of(index).iter().zip(addresses(check.pool)) {
                if addr != remote.endpoint().addr {
                    remote.set_addr(addr);
                }
            }
        }
    }
}
