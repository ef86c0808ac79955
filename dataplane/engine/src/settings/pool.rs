//! Backend pools for relays.

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::bounds::{self, Bounds, between};
use super::{ServiceKind, SettingsBuilder, SettingsError, check_range};
use crate::addr::{Addr, Endpoint};

/// A group of interchangeable backends. [`stored`](super::stored) has its serialized form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolSettings {
    pub name: String,
    pub backends: Vec<BackendConfig>,
    pub mode: PoolMode,
    pub balance: Balance,
    /// Whether [`Balance::Source`] identifies backends by name instead of by address and port.
    pub hashes_names: bool,
    /// Whether a client may be sent to another backend if the selected one refuses it, does not respond or, with
    /// [`Balance::Source`], is full.
    pub redispatch: bool,
    /// Whether the pool has a health check.
    pub is_checked: bool,
    /// How many further attempts follow a failed connection to a backend, at most 100. Without a count, attempts
    /// continue until `connect_timeout_us` has passed. Only [`PoolMode::Relay`] and [`PoolMode::Forward`] use it.
    pub retries: Option<u8>,
    /// Additional source addresses for backend connections. They are used if the VIP that the client connected to has
    /// no free port or has the wrong IP version.
    pub sources: Vec<Addr>,
    /// Whether backend connections use only `sources`, rather than the VIP that the client connected to.
    pub sources_only: bool,
    /// Whether backend connections have the client's address as their source. The caller must pass the backends'
    /// replies to the shard, but no [other segments](crate::guard::Guard::screen_foreign) for such addresses.
    pub is_transparent: bool,
    /// How long a client's address keeps its backend after its last connection, or 0 for no persistence. Requires a
    /// [`Ledger`](crate::ledger::Ledger) that all shards share.
    pub sticky_us: u64,
    /// The PROXY header sent to backends.
    pub proxy_header: ProxyHeader,
    /// Whether a version 2 PROXY header includes the properties of the client's TLS session.
    pub proxy_tls: bool,
    /// How long to wait for a backend's reply to the SYN before trying the next backend.
    pub connect_timeout_us: u64,
    /// How long a client waits in the queue while all backends are full. 0 disables the queue.
    pub queue_us: u64,
    /// How long a recovered backend takes to ramp up to its full weight.
    pub slow_start_us: u64,
}

/// The backends that a client may try after the selected one has failed. One failure does not override the rule that
/// selected it, if a health check can decide that instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detour {
    /// All backends, with the backup backends last.
    Any,
    /// Those that the rule could have selected too, which excludes backup backends.
    InRotation,
    /// None, until the selected backend has failed its check.
    AfterCheck,
    /// None.
    Never,
}

/// How a pool connects clients to its backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PoolMode {
    /// Terminate the client's connection, and open another one to a backend.
    #[default]
    Relay,
    /// Relay, and let another backend resume the connection if its backend fails.
    Replay(ReplaySettings),
    /// Relay to two backends at once, either of which can continue alone.
    Standby(StandbySettings),
    /// Forward packets with translated addresses and ports, instead of terminating connections.
    Forward,
    /// Forward packets unchanged. The backends have the VIP configured, and reply directly to clients.
    Direct,
}

/// The settings of a pool with replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplaySettings {
    /// Whether only pending HTTP/1 GET, HEAD and OPTIONS requests are replayed, instead of all client data.
    pub is_http: bool,
    /// The maximum client data buffered, in KiB. A connection with more pending data cannot be replayed.
    pub max_kib: u32,
    /// Whether a replay fails if the new backend's strong `ETag` or `Last-Modified` differs.
    pub compares_validators: bool,
    /// Whether an equal validator proves that the responses are equal, so that only the missing range is requested.
    pub resumes_ranges: bool,
    /// The maximum time that the new backend may take to resend the data that the client has already received.
    pub max_pause_us: u64,
}

impl Default for ReplaySettings {
    fn default() -> ReplaySettings {
        ReplaySettings {
            is_http: true,
            max_kib: 64,
            compares_validators: true,
            resumes_ranges: false,
            max_pause_us: 5_000_000,
        }
    }
}

impl ReplaySettings {
    /// Returns the result of applying `change`.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    pub(crate) fn protocol(self) -> Replay {
        if self.is_http { Replay::Http } else { Replay::Plain }
    }
}

/// The settings of a pool with a hot standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbySettings {
    /// Whether responses are compared by the HTTP rules of replay instead of byte for byte.
    pub is_http: bool,
    /// Whether a byte is delivered only after both backends have produced it.
    pub waits_for_both: bool,
    /// Whether the backends keep no state, so that clients are balanced across them and none becomes stale.
    pub is_stateless: bool,
    /// How far the standby may fall behind in each direction before the client is paused.
    pub max_lag_bytes: u32,
    /// How long one backend may delay a client before it is dropped.
    pub wait_us: u64,
}

impl Default for StandbySettings {
    fn default() -> StandbySettings {
        StandbySettings {
            is_http: false,
            waits_for_both: false,
            is_stateless: false,
            max_lag_bytes: 1 << 20,
            wait_us: 5_000_000,
        }
    }
}

/// The data that may be replayed to another backend. Replay is safe only if responses depend solely on the client's
/// data and requests are idempotent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Replay {
    #[default]
    Off,
    /// Replay pending HTTP/1 GET, HEAD and OPTIONS requests.
    Http,
    /// Raw mode: replay everything that the client has sent, regardless of protocol.
    Plain,
}

impl Replay {
    #[must_use]
    pub fn is_off(&self) -> bool {
        *self == Replay::Off
    }
}

/// The load balancing algorithm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Balance {
    /// Weighted round robin.
    #[default]
    RoundRobin,
    /// Weighted least connections.
    Least,
    /// A hash of the client's address. Adding or removing a backend moves only that backend's clients.
    Source,
    /// All clients use one backend at a time. Requires a [`Ledger`](crate::ledger::Ledger) that all shards share.
    SingleWriter {
        /// Whether the writer is replaced as soon as an earlier backend is available again.
        failback: bool,
    },
}

/// The header sent at the start of each backend connection, before the client's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProxyHeader {
    /// No header. The backend sees the VIP as the client address.
    #[default]
    None,
    /// A text header (PROXY protocol version 1).
    V1,
    /// A binary header (PROXY protocol version 2).
    V2,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendConfig {
    #[serde(default)]
    pub name: String,
    /// The backend's address and port. Port 0 means the port that the client connected to. If `host` is set, the
    /// address is supplied by a [`BackendChange::Address`](crate::shard::BackendChange::Address).
    pub endpoint: Endpoint,
    /// The backend's host name, or empty if the address is fixed.
    #[serde(default)]
    pub host: String,
    /// The zero-based index among the backends that share this host name. Each of them gets a different address.
    #[serde(default, skip_serializing_if = "is_first")]
    pub place: u16,
    /// The backend's relative share of new connections. A backend with weight 0 receives none.
    #[serde(default = "BackendConfig::default_weight")]
    pub weight: u16,
    /// Use this backend only if the other backends have failed or there are no others.
    #[serde(default)]
    pub backup: bool,
    /// The backend's connection limit, if any. Shards without a [`Ledger`](crate::ledger::Ledger) divide it among
    /// themselves, but each allows at least one connection.
    #[serde(default)]
    pub max_connections: Option<u32>,
}

fn is_first(index: &u16) -> bool {
    *index == 0
}

impl BackendConfig {
    /// Returns the key that identifies the backend across reloads, regardless of its settings.
    pub(crate) fn key(&self) -> (Endpoint, &str, u16) {
        (self.endpoint, &self.host, self.place)
    }

    /// Returns a nonzero hash of the [`key`](Self::key). Snapshots store it.
    pub(crate) fn identity(&self) -> u32 {
        let Endpoint { addr, port } = self.endpoint;
        let rest = [&port.to_le_bytes(), &self.place.to_le_bytes(), self.host.as_bytes()].concat();
        (SipHasher13::new_with_key(&addr.octets()).hash(&rest) as u32).max(1)
    }

    pub fn default_weight() -> u16 {
        1
    }
}

impl SettingsBuilder {
    /// Returns the pool that this client's connection is forwarded to, or `None` if it is not forwarded. Connections
    /// whose first bytes must be inspected are relayed instead.
    #[must_use]
    pub fn forwards_to(&self, service: u16, client: Addr) -> Option<u16> {
        let pool = self.forwarding_pool(service)?;
        (!self.services[usize::from(service)].clients.is_proxy(client)).then_some(pool)
    }

    /// Returns the pool to which a service forwards all clients except proxies.
    pub(super) fn forwarding_pool(&self, service: u16) -> Option<u16> {
        let service = self.services.get(usize::from(service))?;
        let ServiceKind::Relay { pool } = service.kind else { return None };
        let forwards =
            self.pools[usize::from(pool)].forwards() && service.clients.routes.is_empty();
        forwards.then_some(pool)
    }

    #[must_use]
    pub fn forwards(&self) -> bool {
        self.pools.iter().any(PoolSettings::forwards)
    }
}

impl PoolSettings {
    /// Returns whether a client must wait for the backend that its address selects.
    pub(crate) fn pins_clients(&self) -> bool {
        self.balance == Balance::Source && !self.redispatch
    }

    /// Returns whether a backend is one of several that get their addresses from the same host name.
    #[must_use]
    pub fn shares_host(&self, backend: u16) -> bool {
        let mut own_and_next = self.backends.iter().skip(backend.into()).take(2);
        own_and_next.any(|backend| backend.place > 0)
    }

    /// Returns where a client may go after a backend has failed to accept it.
    pub(crate) fn detour(&self) -> Detour {
        // The backends of a pool with replay or a standby are interchangeable.
        let defers_to_check =
            self.is_checked && self.replay().is_none() && self.standby().is_none();
        if !self.redispatch {
            Detour::Never
        } else if !defers_to_check {
            Detour::Any
        } else if self.is_sticky() || self.balance == Balance::Source {
            Detour::AfterCheck
        } else {
            Detour::InRotation
        }
    }

    /// Returns the result of applying `change`.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    #[must_use]
    pub fn is_sticky(&self) -> bool {
        self.sticky_us > 0
    }

    /// Returns whether packets are forwarded, with or without translation.
    #[must_use]
    pub fn forwards(&self) -> bool {
        matches!(self.mode, PoolMode::Forward | PoolMode::Direct)
    }

    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.mode == PoolMode::Direct
    }

    #[must_use]
    pub fn replay(&self) -> Option<ReplaySettings> {
        if let PoolMode::Replay(replay) = self.mode { Some(replay) } else { None }
    }

    /// Returns the settings for a connection that is already covered by replay.
    pub(crate) fn replay_limits(&self) -> ReplaySettings {
        self.replay().unwrap_or_default()
    }

    #[must_use]
    pub fn standby(&self) -> Option<StandbySettings> {
        if let PoolMode::Standby(standby) = self.mode { Some(standby) } else { None }
    }

    /// Returns whether the pool has a standby and backends that keep state.
    #[must_use]
    pub fn is_stateful(&self) -> bool {
        self.standby().is_some_and(|standby| !standby.is_stateless)
    }

    #[must_use]
    pub fn has_single_writer(&self) -> bool {
        matches!(self.balance, Balance::SingleWriter { .. })
    }

    /// Returns whether the choice of a backend depends on earlier ones, which must therefore be recorded.
    #[must_use]
    pub fn needs_record(&self) -> bool {
        self.balance == Balance::SingleWriter { failback: false } || self.is_stateful()
    }

    /// Returns whether connections can be relayed to this pool. The backends of a direct pool also own the VIP, so
    /// relaying to them requires another source address.
    #[must_use]
    pub fn can_relay(&self) -> bool {
        !(self.is_direct() && self.sources.is_empty())
    }

    /// Creates a pool of equally weighted backends that are named after their addresses.
    #[must_use]
    pub fn new(name: &str, backends: &[Endpoint]) -> PoolSettings {
        let backend = |&endpoint: &Endpoint| BackendConfig {
            name: endpoint.to_string(),
            endpoint,
            host: String::new(),
            place: 0,
            weight: BackendConfig::default_weight(),
            backup: false,
            max_connections: None,
        };
        PoolSettings {
            name: name.to_owned(),
            backends: backends.iter().map(backend).collect(),
            balance: Balance::default(),
            hashes_names: false,
            redispatch: true,
            is_checked: false,
            retries: None,
            sources: Vec::new(),
            proxy_header: ProxyHeader::default(),
            proxy_tls: false,
            sources_only: false,
            is_transparent: false,
            sticky_us: 0,
            mode: PoolMode::default(),
            connect_timeout_us: 5_000_000,
            queue_us: 10_000_000,
            slow_start_us: 0,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), SettingsError> {
        let field = |name: &str| format!("pool \"{}\" {name}", self.name);
        check_range(&field("number of backends"), self.backends.len() as u64, bounds::BACKENDS)?;
        for backend in &self.backends {
            check_range(&field("backend weight"), backend.weight, bounds::WEIGHT)?;
            check_range(
                &field("backend max_connections"),
                backend.max_connections,
                bounds::CONNECTIONS,
            )?;
        }
        check_range(&field("replay_kib"), self.replay_limits().max_kib, bounds::REPLAY_KIB)?;

        check_range(&field("retries"), self.retries, between!(0, 100))?;
        check_range(&field("queue_us"), self.queue_us, between!(0, 2 ^ 40))?;
        check_range(&field("sticky_us"), self.sticky_us, between!(0, 2 ^ 42))?;
        check_range(&field("slow_start_us"), self.slow_start_us, between!(0, 2 ^ 40))?;
        check_range(&field("connect_timeout_us"), self.connect_timeout_us, between!(1000, 2 ^ 40))
    }
}
