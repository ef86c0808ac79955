//! The replicated settings of a shard. They are identical on all nodes and contain every limit that a step can reach,
//! so applying the same log hits the same limits on any node.
//!
//! ```
//! use engine::settings::{ServiceKind, ServiceSettings, Settings};
//!
//! let mut builder = Settings::builder();
//! builder.services.push(ServiceSettings::new("echo", 7, ServiceKind::Echo));
//! let settings = builder.build().unwrap();
//! assert_eq!(settings.service_on(7), Some(0));
//! ```

mod access;
pub mod bounds;
mod clients;
mod limits;
mod listen;
mod pool;
mod port_map;
mod service;
pub mod stored;

pub use clients::{Clients, Route};
pub use limits::{AtLimit, Rate, ServiceLimits, SourceLimits};
pub use listen::PortRange;
pub(crate) use pool::Detour;
pub use pool::{
    BackendConfig, Balance, PoolMode, PoolSettings, ProxyHeader, Replay, ReplaySettings,
    StandbySettings,
};
pub use port_map::PortMap;
pub use service::{
    CommitRule, CongestionControl, Keepalive, ServiceKind, ServiceSettings, StreamLength,
    TlsSettings,
};

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::addr::Addr;
use access::AccessIndex;
use bounds::{Bounds, between};

/// Everything needed to build a shard, except for its content. The values have been validated, and can only be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub(crate) values: SettingsBuilder,
    access: Arc<[AccessIndex]>,
    /// The indices of the pools that [need a record](PoolSettings::needs_record), so that frequent scans can skip the
    /// others.
    recorded_pools: Vec<usize>,
}

impl Settings {
    /// Indexes the values without validating them. Afterward, the clients of these services and the
    /// kinds of these pools must not change. Pools that are added later are not indexed.
    pub(crate) fn new(values: SettingsBuilder) -> Settings {
        let access =
            values.services.iter().map(|service| AccessIndex::new(&service.clients)).collect();
        let recorded_pools =
            (0..values.pools.len()).filter(|pool| values.pools[*pool].needs_record()).collect();
        Settings { values, access, recorded_pools }
    }

    pub(crate) fn recorded_pools(&self) -> impl Iterator<Item = usize> {
        self.recorded_pools.iter().copied()
    }

    /// Returns the defaults, which have no services.
    #[must_use]
    pub fn builder() -> SettingsBuilder {
        SettingsBuilder::default()
    }

    #[must_use]
    pub fn to_builder(&self) -> SettingsBuilder {
        self.values.clone()
    }

    /// See [`count_entries`].
    #[must_use]
    pub fn entries(&self) -> usize {
        count_entries(&self.services, &self.pools)
    }
}

/// Returns the number of services, routes, pools and backends.
#[must_use]
pub fn count_entries(services: &[ServiceSettings], pools: &[PoolSettings]) -> usize {
    let services = services.iter().map(|service| 1 + service.clients.routes.len());
    services.chain(pools.iter().map(|pool| 1 + pool.backends.len())).sum()
}

impl Deref for Settings {
    type Target = SettingsBuilder;

    #[inline(always)]
    fn deref(&self) -> &SettingsBuilder {
        &self.values
    }
}

/// The values of [`Settings`], before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsBuilder {
    /// The virtual IP addresses. Segments for other addresses reach a shard only on transparent connections.
    pub vips: Vec<Addr>,
    /// The number of shards in the cluster, at least 1. It is fixed for the lifetime of the cluster.
    pub shards: u16,
    /// The maximum number of concurrent connections per shard, in any state including TIME-WAIT.
    pub max_connections: u32,
    /// The number of buffer blocks per shard, `BLOCK_BYTES` each, shared by send and receive queues.
    pub pool_blocks: u32,
    /// The maximum number of unacknowledged segments that a shard tracks for SACK and RACK.
    pub tx_segments: u32,
    /// The maximum number of packets per step. Remaining output waits in the run queue for the next step.
    pub max_packets_per_step: u32,
    /// The maximum size of an outgoing IP packet in bytes: at least 576, or 1280 with an IPv6 VIP.
    pub mtu: u16,
    /// The key for generating initial sequence numbers (RFC 6528), shared by all nodes.
    pub isn_key: [u8; 16],
    pub tcp: TcpConfig,
    pub services: Vec<ServiceSettings>,
    /// Limits per source, across all services.
    pub sources: SourceLimits,
    pub pools: Vec<PoolSettings>,
    /// Whether the shard refuses a snapshot with TLS sessions, even of a retired service, because a split brain could
    /// reuse their nonces. No step depends on this, so it may differ between nodes.
    pub forbids_tls: bool,
    /// Makes every search for a source port start among this many ports, which must not be 0. The simulator reuses ports
    /// this way without opening thousands of connections.
    pub port_cycle: Option<u16>,
}

impl Default for SettingsBuilder {
    fn default() -> Self {
        SettingsBuilder {
            vips: Vec::new(),
            shards: 1,
            max_connections: 16_384,
            pool_blocks: 32_768,
            tx_segments: 65_536,
            max_packets_per_step: 256,
            mtu: 1500,
            isn_key: [0; 16],
            tcp: TcpConfig::default(),
            services: Vec::new(),
            sources: SourceLimits::default(),
            pools: Vec::new(),
            forbids_tls: false,
            port_cycle: None,
        }
    }
}

/// TCP parameters that apply to all services. Times are in microseconds of shard time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TcpConfig {
    /// The minimum margin between the smoothed RTT and the retransmission timeout. RFC 6298 specifies a total of 1 s,
    /// but common stacks use 200 ms.
    pub min_rto_us: u64,
    /// The maximum retransmission timeout (RFC 6298 2.5: at least 60 s).
    pub max_rto_us: u64,
    /// The retransmission timeout before the first RTT sample (RFC 6298 2.1).
    pub initial_rto_us: u64,
    /// The maximum segment lifetime. TIME-WAIT lasts twice as long (RFC 9293 3.6.1).
    pub msl_us: u64,
    /// The maximum ACK delay (RFC 9293 3.8.6.3: less than 500 ms).
    pub delayed_ack_us: u64,
    /// The number of initial segments that are acknowledged immediately to speed up the peer's slow start.
    pub quick_acks: u8,
    /// The maximum number of SYN retransmissions (RFC 9293 3.8.3: retry for 3 minutes).
    pub max_syn_retries: u8,
    /// The number of SYN-ACK retransmissions before a half-open connection is dropped.
    pub max_syn_ack_retries: u8,
    /// The number of consecutive timeouts without progress before a connection is aborted (RFC 9293 3.8.3 R2).
    pub max_data_retries: u8,
    /// Initial congestion window in segments (RFC 6928: 10).
    pub initial_cwnd: u16,
    /// How long to wait in FIN-WAIT-2 for the peer's FIN after the local application has released the connection.
    pub fin_wait_2_us: u64,
    /// The maximum number of challenge ACKs per second per shard (RFC 5961 7). A limit of 64 or more varies between 50%
    /// and 150% of this value from second to second.
    pub challenge_acks_per_second: u32,
    /// The number of packets that a connection may send before yielding to the next connection in the run queue.
    pub quantum_packets: u16,
    /// The TTL of outgoing packets, in hops (RFC 9293 3.9.2).
    pub ttl: u8,
    /// Whether to offer and accept selective acknowledgments (RFC 2018).
    pub sack: bool,
    /// Whether to offer and accept timestamps (RFC 7323).
    pub timestamps: bool,
    /// Whether to offer and accept window scaling (RFC 7323).
    pub window_scaling: bool,
    pub ecn: Ecn,
}

impl Default for TcpConfig {
    fn default() -> Self {
        TcpConfig {
            min_rto_us: 200_000,
            max_rto_us: 120_000_000,
            initial_rto_us: 1_000_000,
            msl_us: 30_000_000,
            delayed_ack_us: 40_000,
            quick_acks: 16,
            max_syn_retries: 7,
            max_syn_ack_retries: 5,
            max_data_retries: 15,
            initial_cwnd: 10,
            fin_wait_2_us: 60_000_000,
            challenge_acks_per_second: 1000,
            quantum_packets: 32,
            ttl: 64,
            sack: true,
            timestamps: true,
            window_scaling: true,
            ecn: Ecn::default(),
        }
    }
}

/// When to use explicit congestion notification (RFC 3168).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ecn {
    Off,
    /// Use ECN if the peer requests it.
    #[default]
    Accept,
    /// Use ECN if the peer requests it, and request it on outgoing connections.
    Ask,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error("invalid value {value} for {field}: expected {expected}")]
    OutOfRange {
        /// The path of the field.
        field: String,
        value: u64,
        /// A description of the valid range.
        expected: &'static str,
    },
    /// Two services listen on the same address and port.
    #[error(
        "services \"{first}\" and \"{second}\" both use port {port}: give them different ports or different addresses"
    )]
    PortTaken { port: u16, first: String, second: String },
    #[error("unknown pool {pool} in service \"{service}\": expected a configured pool")]
    NoPool { service: String, pool: u16 },
    #[error("{kind} \"{name}\" cannot use both {features}: remove one of them")]
    Conflict { kind: &'static str, name: String, features: &'static str },
    /// A relay uses the early commit rule, which relays do not support.
    #[error(
        "relay service \"{service}\" cannot use commit = \"early\": it requires responses that depend only on the \
         client's data; use \"all\" or \"majority\""
    )]
    EarlyRelay { service: String },
    /// A service must inspect the first bytes of its connections, but one of its pools does not support relaying.
    #[error(
        "service \"{service}\" must relay connections to inspect their first bytes, but relaying to a direct pool \
         requires a source address: set source, or remove route and proxy_from"
    )]
    ForwardReads { service: String },
}

impl SettingsBuilder {
    /// Returns the result of applying `change`.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    /// Validates the values.
    ///
    /// # Errors
    /// Fails at the first value that is out of range, port that is used twice, or pair of features that conflict.
    pub fn build(self) -> Result<Arc<Settings>, SettingsError> {
        self.validate()?;
        self.conflict().map_or_else(|| Ok(Arc::new(Settings::new(self))), Err)
    }

    fn conflict(&self) -> Option<SettingsError> {
        let conflict = |kind, name: &str, features| SettingsError::Conflict {
            kind,
            name: name.into(),
            features,
        };
        for service in self.services.iter().filter(|service| service.tls.is_some()) {
            if service.commit == CommitRule::Early {
                return Some(conflict("service", &service.name, "TLS and the early commit rule"));
            }
            if matches!(service.kind, ServiceKind::Relay { pool } if self.pools[usize::from(pool)].forwards())
            {
                return Some(conflict("service", &service.name, "TLS and forwarding"));
            }
        }
        let pool = self.pools.iter().find(|it| it.has_single_writer() && it.standby().is_some())?;
        Some(conflict("pool", &pool.name, "a single writer and a standby"))
    }

    pub(crate) fn validate(&self) -> Result<(), SettingsError> {
        check_range("shards", self.shards, between!(1, 4096))?;
        check_range("max_connections", self.max_connections, bounds::CONNECTIONS)?;
        check_range("pool_blocks", self.pool_blocks, bounds::BLOCKS)?;
        check_range("tx_segments", self.tx_segments, between!(64, 268_435_456))?;
        check_range("max_packets_per_step", self.max_packets_per_step, between!(1, 65_536))?;
        // The range extends from the IPv4 minimum (RFC 791 3.1) to jumbo frames.
        check_range("mtu", self.mtu, between!(576, 9216))?;
        if self.vips.iter().any(|vip| !vip.is_ipv4()) {
            check_range(
                "mtu",
                self.mtu,
                between!(1280, 9216, " because an IPv6 address is configured"),
            )?;
        }
        self.tcp.validate()?;
        self.sources.validate()?;
        let mut ports = PortMap::default();
        for (index, service) in self.services.iter().enumerate() {
            service.validate()?;
            if let Some((other, port)) = ports.add(index, service) {
                let (first, second) = (self.services[other].name.clone(), service.name.clone());
                return Err(SettingsError::PortTaken { port, first, second });
            }
            self.validate_relay(service)?;
        }
        self.pools.iter().try_for_each(|pool| pool.validate())
    }

    fn validate_relay(&self, service: &ServiceSettings) -> Result<(), SettingsError> {
        let ServiceKind::Relay { pool } = service.kind else { return Ok(()) };
        let service_name = || service.name.clone();
        let pools = std::iter::once(pool).chain(service.clients.routes.iter().map(|to| to.pool));
        for pool in pools {
            if self.pools.get(usize::from(pool)).is_none() {
                return Err(SettingsError::NoPool { service: service_name(), pool });
            }
        }
        if service.commit == CommitRule::Early {
            return Err(SettingsError::EarlyRelay { service: service_name() });
        }
        let forward_only = |pool: &u16| !self.pools[usize::from(*pool)].can_relay();
        let clients = &service.clients;
        let reads = clients.reads_first_bytes();
        if reads && (forward_only(&pool) || clients.routes.iter().any(|to| forward_only(&to.pool)))
        {
            return Err(SettingsError::ForwardReads { service: service_name() });
        }
        Ok(())
    }

    pub(crate) fn block_limits(&self) -> impl Iterator<Item = Option<u32>> {
        self.services.iter().map(|service| service.limits.max_blocks)
    }
}

impl TcpConfig {
    fn validate(&self) -> Result<(), SettingsError> {
        check_range("tcp.min_rto_us", self.min_rto_us, between!(1000, 10_000_000))?;
        check_range("tcp.max_rto_us", self.max_rto_us, between!(1_000_000, 240_000_000))?;
        check_range("tcp.initial_rto_us", self.initial_rto_us, between!(1000, 10_000_000))?;
        check_range("tcp.msl_us", self.msl_us, between!(1000, 240_000_000))?;
        // RFC 9293 3.8.6.3: less than half a second.
        check_range("tcp.delayed_ack_us", self.delayed_ack_us, between!(0, 499_999))?;
        check_range("tcp.max_syn_retries", self.max_syn_retries, between!(1, 30))?;
        check_range("tcp.max_syn_ack_retries", self.max_syn_ack_retries, between!(1, 30))?;
        check_range("tcp.max_data_retries", self.max_data_retries, between!(3, 100))?;
        check_range("tcp.initial_cwnd", self.initial_cwnd, between!(1, 1000))?;
        check_range("tcp.fin_wait_2_us", self.fin_wait_2_us, between!(1000, 2 ^ 40))?;
        check_range("tcp.ttl", self.ttl, between!(1, 255))?;
        check_range("tcp.quantum_packets", self.quantum_packets, between!(1, 4096))
    }
}

/// Checks that a setting is within its bounds. An unset value is always valid.
fn check_range<T: Ord + Into<u64>>(
    field: &str,
    value: impl Into<Option<T>>,
    Bounds { min, max, expected }: Bounds<T>,
) -> Result<(), SettingsError> {
    let Some(value) = value.into().filter(|it| *it < min || *it > max) else { return Ok(()) };
    Err(SettingsError::OutOfRange { field: field.to_owned(), value: value.into(), expected })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_configuration_is_valid() {
        assert_eq!(SettingsBuilder::default().validate(), Ok(()));
    }

    #[test]
    fn port_conflict_error_names_both_services() {
        let config = SettingsBuilder {
            services: vec![
                ServiceSettings::new("echo", 7, ServiceKind::Echo),
                ServiceSettings::new("sink", 7, ServiceKind::Discard),
            ],
            ..SettingsBuilder::default()
        };
        let message = config.validate().expect_err("port 7 is used twice").to_string();
        assert!(message.contains("\"echo\" and \"sink\" both use port 7"), "{message}");
    }

    #[test]
    fn conflicting_features_are_rejected() {
        let error = |change: fn(&mut SettingsBuilder)| {
            let mut builder = Settings::builder();
            let backend = crate::addr::Endpoint::new(Addr::from_ipv4_octets([10, 0, 0, 1]), 80);
            builder.pools.push(PoolSettings::new("p", &[backend]));
            builder.pools[0].balance = Balance::SingleWriter { failback: false };
            builder.services.push(ServiceSettings::new("s", 80, ServiceKind::Relay { pool: 0 }));
            builder.services[0].tls = Some(TlsSettings::default());
            builder.with(change).build().err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(error(|_| {}), "");
        assert!(error(|it| it.pools[0].mode = PoolMode::Direct).contains("TLS and forwarding"));
        let standby = error(|it| it.pools[0].mode = PoolMode::Standby(StandbySettings::default()));
        assert!(standby.contains("pool \"p\" cannot use both a single writer and a standby"));
        let early = error(|it| {
            (it.services[0].kind, it.services[0].commit) = (ServiceKind::Echo, CommitRule::Early);
        });
        assert!(early.contains("TLS and the early commit rule"));
    }

    #[test]
    fn bounds_include_a_description() {
        assert_eq!(bounds::CONNECTIONS.expected, "1 to 16777216");
        let time: Bounds<u64> = between!(1000, 2 ^ 40);
        assert_eq!((time.max, time.expected), (1 << 40, "1000 to 2^40"));
    }

    #[test]
    fn value_out_of_range_names_field_and_range() {
        let config = SettingsBuilder { mtu: 100, ..SettingsBuilder::default() };
        let message = config.validate().expect_err("mtu is too small").to_string();
        assert_eq!(message, "invalid value 100 for mtu: expected 576 to 9216");
    }
}
