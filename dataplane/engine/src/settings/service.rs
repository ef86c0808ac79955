//! The configuration of a service: its listening addresses, behavior and limits.

use serde::{Deserialize, Serialize};

use super::bounds::{self, Bounds, between};
use super::{Clients, PortRange, ServiceLimits, SettingsError, check_range};
use crate::addr::Addr;

/// Nodes compare the serialized form, and snapshots contain it. Omit a new field from it while it has its default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceSettings {
    pub name: String,
    /// The TCP port, at least 1. A [`ServiceKind::External`] service may use 0, in which case it does not listen.
    pub port: u16,
    /// All ports of a multi-port service, starting with `port`. Like `vips`, it is serialized only if set, so that
    /// the manifest equals that of the last release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortRange>,
    /// The subset of [`SettingsBuilder::vips`](super::SettingsBuilder::vips) that the service listens on. Empty means all VIPs.
    #[serde(default, rename = "vip", skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<Addr>,
    /// How the service handles the byte stream.
    pub kind: ServiceKind,
    /// The commit rule, which determines when the service's packets may be sent.
    #[serde(default)]
    pub commit: CommitRule,
    /// Enables Nagle's algorithm (RFC 9293 3.7.4), which delays small writes until the previous one is acknowledged.
    #[serde(default)]
    pub nagle: bool,
    /// The Differentiated Services codepoint of outgoing segments, 0 to 63 (RFC 9293 3.9.1.9).
    #[serde(default)]
    pub dscp: u8,
    #[serde(default)]
    pub congestion: CongestionControl,
    /// Keepalive probing of idle peers (RFC 9293 3.8.4). Disabled if absent.
    #[serde(default)]
    pub keepalive: Option<Keepalive>,
    /// The maximum number of bytes copied into a connection's send queue. Content queued by reference is not counted.
    #[serde(default = "default_send_buffer_bytes")]
    pub send_buffer_bytes: u32,
    /// The maximum receive buffer size of a connection. The window grows up to this size on demand.
    #[serde(default = "default_recv_buffer_bytes")]
    pub recv_buffer_bytes: u32,
    /// A relay sizes its send queues automatically if `send_buffer_bytes` has its default, unless this is set.
    #[serde(skip)]
    pub fixes_send_buffer: bool,
    /// A relay sizes its receive windows automatically if `recv_buffer_bytes` has its default, unless this is set.
    #[serde(skip)]
    pub fixes_recv_buffer: bool,
    /// The initial receive buffer size, which is also the first advertised window.
    #[serde(default = "default_initial_recv_buffer_bytes")]
    pub initial_recv_buffer_bytes: u32,
    /// The maximum number of half-open (SYN-RECEIVED) connections. At the limit, a new connection evicts the oldest one
    /// (RFC 4987 3.3).
    #[serde(default = "default_backlog")]
    pub backlog: u32,
    /// The number of half-open connections at which SYN cookies start. A value of `backlog` or more disables cookies.
    #[serde(default = "default_cookies_above")]
    pub cookies_above: u32,
    #[serde(default)]
    pub limits: ServiceLimits,
    /// Abort a connection that makes no progress for this long.
    #[serde(default)]
    pub idle_timeout_us: Option<u64>,
    /// Abort a connection whose retransmissions remain unacknowledged for this long (RFC 9293 3.9.1, USER TIMEOUT; RFC
    /// 5482). If absent, only `max_data_retries` applies.
    #[serde(default)]
    pub user_timeout_us: Option<u64>,
    /// The largest MSS to advertise and use (RFC 9293 3.7.1). The default is derived from the MTU.
    #[serde(default)]
    pub max_segment_bytes: Option<u16>,
    /// Access rules and routes. Serialized only if set, like `ports`.
    #[serde(default, skip_serializing_if = "Clients::is_default")]
    pub clients: Clients,
    /// If set, the service terminates TLS. A handshake keeps its own copy, so snapshots do not need this.
    #[serde(skip)]
    pub tls: Option<TlsSettings>,
}

impl ServiceSettings {
    #[must_use]
    pub fn new(name: &str, port: u16, kind: ServiceKind) -> ServiceSettings {
        ServiceSettings {
            name: name.to_owned(),
            port,
            ports: Vec::new(),
            vips: Vec::new(),
            kind,
            commit: CommitRule::default(),
            nagle: false,
            dscp: 0,
            congestion: CongestionControl::default(),
            keepalive: None,
            send_buffer_bytes: default_send_buffer_bytes(),
            recv_buffer_bytes: default_recv_buffer_bytes(),
            fixes_send_buffer: false,
            fixes_recv_buffer: false,
            initial_recv_buffer_bytes: default_initial_recv_buffer_bytes(),
            backlog: default_backlog(),
            cookies_above: default_cookies_above(),
            limits: ServiceLimits::default(),
            idle_timeout_us: None,
            user_timeout_us: None,
            max_segment_bytes: None,
            clients: Clients::default(),
            tls: None,
        }
    }

    /// Returns the result of applying `change`.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    #[inline]
    #[must_use]
    pub fn uses_cookies(&self) -> bool {
        self.cookies_above < self.backlog
    }

    #[inline]
    pub(crate) fn has_automatic_send_buffer(&self) -> bool {
        self.send_buffer_bytes == default_send_buffer_bytes() && !self.fixes_send_buffer
    }

    #[inline]
    pub(crate) fn has_automatic_recv_buffer(&self) -> bool {
        self.recv_buffer_bytes == default_recv_buffer_bytes() && !self.fixes_recv_buffer
    }
}

fn default_send_buffer_bytes() -> u32 {
    256 * 1024
}

fn default_recv_buffer_bytes() -> u32 {
    1024 * 1024
}

fn default_initial_recv_buffer_bytes() -> u32 {
    65_535
}

fn default_backlog() -> u32 {
    4096
}

fn default_cookies_above() -> u32 {
    1024
}

/// Determines when a service's packets may be sent while there is a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommitRule {
    /// The *all* rule (`swmu`, "send when the minimum is updated"). Each packet is held until all in-sync backups have
    /// the log records that it depends on.
    #[default]
    #[serde(rename = "swmu")]
    All,
    /// The *early* rule (`swfr`, "send when the fastest has responded", which is the primary itself). Payload is sent
    /// immediately, while the acknowledgment number and window follow the slowest backup. The service's output must
    /// depend only on the bytes that it receives, not on time or on other connections.
    #[serde(rename = "swfr")]
    Early,
    /// The *majority* rule (`quorum`). Each packet is held until a majority of the in-sync nodes, including the
    /// primary, have the log records that it depends on.
    #[serde(rename = "quorum")]
    Majority,
}

/// How a service handles a connection's byte stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceKind {
    /// Echoes all received data (RFC 862).
    Echo,
    /// Discards all received data (RFC 863).
    Discard,
    /// Sends the documented byte pattern.
    Stream {
        length: StreamLength,
        /// The payload send rate in bit/s. If absent, data is sent as fast as the peer accepts it.
        rate_bps: Option<u64>,
        /// The pattern offset of the first byte of the stream.
        seed: u64,
    },
    /// Serves the files of the shard's content (RFC 9110, RFC 9112).
    Http {
        /// The name of the content root in the node's configuration.
        root: String,
        /// Whether to serve directory URLs, using the directory's `index.html` or else a file listing.
        directory_index: bool,
    },
    /// Relays data in both directions between the client and a backend from a pool.
    Relay { pool: u16 },
    /// Leaves the byte stream to the program that embeds the shard (`Client::next_ready`). Not available in replicated
    /// shards or in configuration files.
    #[serde(skip)]
    External,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamLength {
    /// Send until the peer disconnects.
    Endless,
    /// Send the number of bytes that the client requests with a line containing a decimal number.
    Requested,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CongestionControl {
    /// CUBIC (RFC 9438).
    #[default]
    Cubic,
    /// NewReno (RFC 5681, with fast recovery from RFC 6582).
    NewReno,
}

/// Keepalive settings (RFC 9293 3.8.4). Times are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keepalive {
    /// The idle time before the first probe.
    pub idle_us: u64,
    pub interval_us: u64,
    /// The number of unacknowledged probes after which the connection is aborted.
    pub probes: u8,
}

impl ServiceSettings {
    pub(super) fn validate(&self) -> Result<(), SettingsError> {
        let field = |name: &str| format!("service \"{}\" {name}", self.name);
        let min = u16::from(self.kind != ServiceKind::External);
        check_range(&field("port"), self.port, Bounds { min, ..between!(1, 65_535) })?;
        let first = self.ports.first().map_or(self.port, |range| range.first());
        let expected = "the first port listed in ports";
        check_range(&field("port"), self.port, Bounds { min: first, max: first, expected })?;
        check_range(&field("dscp"), self.dscp, bounds::DSCP)?;
        check_range(&field("send_buffer_bytes"), self.send_buffer_bytes, bounds::BUFFER_BYTES)?;
        check_range(&field("recv_buffer_bytes"), self.recv_buffer_bytes, bounds::BUFFER_BYTES)?;
        let initial = self.initial_recv_buffer_bytes;
        check_range(&field("initial_recv_buffer_bytes"), initial, bounds::BUFFER_BYTES)?;
        if matches!(self.kind, ServiceKind::Http { .. }) {
            check_range(
                &field("recv_buffer_bytes"),
                self.recv_buffer_bytes,
                bounds::HTTP_BUFFER_BYTES,
            )?;
        }
        check_range(&field("backlog"), self.backlog, bounds::CONNECTIONS)?;
        self.limits.validate(&field("limits"))?;
        if let Some(keepalive) = self.keepalive {
            check_range(&field("keepalive.idle_us"), keepalive.idle_us, between!(1000, 2 ^ 40))?;
            check_range(
                &field("keepalive.interval_us"),
                keepalive.interval_us,
                between!(1000, 2 ^ 40),
            )?;
            // RFC 9293 3.8.4: a single unacknowledged probe must not be interpreted as a dead peer.
            check_range(&field("keepalive.probes"), keepalive.probes, between!(2, 255))?;
        }
        check_range(&field("idle_timeout_us"), self.idle_timeout_us, between!(1000, 2 ^ 44))?;
        check_range(&field("user_timeout_us"), self.user_timeout_us, between!(1000, 2 ^ 44))?;
        check_range(&field("max_segment_bytes"), self.max_segment_bytes, between!(88, 9176))
    }
}

/// The limits on a service's TLS handshakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TlsSettings {
    /// The maximum duration of a handshake.
    pub handshake_us: u64,
    /// The maximum number of concurrent handshakes per shard. At the limit, a new one displaces an older one.
    pub max_handshakes: u32,
}

impl Default for TlsSettings {
    fn default() -> TlsSettings {
        TlsSettings { handshake_us: 10_000_000, max_handshakes: 4096 }
    }
}
