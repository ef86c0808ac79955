//! One service: where it listens, what it does, and what its connections may take.

use serde::{Deserialize, Serialize};

use super::bounds::{self, Bounds, between};
use super::{Clients, ConfigError, PortRange, ServiceLimits, check_range};
use crate::addr::Addr;

/// One service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceConfig {
    /// Name in listings and messages.
    pub name: String,
    /// TCP port, 1 or more. [`ServiceKind::External`] may have 0: it does not listen.
    pub port: u16,
    /// All its ports, `port` first, if it has several. For older nodes, this and `vips` are
    /// serialized only if set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortRange>,
    /// Those of [`Config::vips`](super::Config::vips) at which it listens; all when empty.
    #[serde(default, rename = "vip", skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<Addr>,
    /// What it does with the byte stream.
    pub kind: ServiceKind,
    /// When its packets may leave.
    #[serde(default)]
    pub commit: CommitRule,
    /// Nagle's algorithm (RFC 9293 3.7.4): small writes wait for the ACK of the last one.
    #[serde(default)]
    pub nagle: bool,
    /// Differentiated Services codepoint of its segments, 0 to 63 (RFC 9293 3.9.1.9).
    #[serde(default)]
    pub dscp: u8,
    /// Congestion control of its connections.
    #[serde(default)]
    pub congestion: CongestionControl,
    /// Probing of idle peers (RFC 9293 3.8.4); off when absent.
    #[serde(default)]
    pub keepalive: Option<Keepalive>,
    /// Bytes copied into a connection's send queue at most. Content by reference does not count.
    #[serde(default = "default_send_buffer_bytes")]
    pub send_buffer_bytes: u32,
    /// Largest receive buffer of a connection; the window grows up to it with need.
    #[serde(default = "default_recv_buffer_bytes")]
    pub recv_buffer_bytes: u32,
    /// Receive buffer at the start, which is what the first window offers.
    #[serde(default = "default_initial_recv_buffer_bytes")]
    pub initial_recv_buffer_bytes: u32,
    /// Half-open connections (SYN-RECEIVED) at most; one more pushes out the oldest
    /// (RFC 4987 3.3).
    #[serde(default = "default_backlog")]
    pub backlog: u32,
    /// Use SYN cookies from this many half-open connections; never if it is `backlog` or more.
    #[serde(default = "default_cookies_above")]
    pub cookies_above: u32,
    /// What its connections may take.
    #[serde(default)]
    pub limits: ServiceLimits,
    /// Abort a connection that makes no progress for this long.
    #[serde(default)]
    pub idle_timeout_us: Option<u64>,
    /// Abort a connection whose retransmissions stay unanswered for this long (RFC 9293 3.9.1, USER
    /// TIMEOUT; RFC 5482). If absent, only `max_data_retries` applies.
    #[serde(default)]
    pub user_timeout_us: Option<u64>,
    /// The largest MSS to advertise and use (RFC 9293 3.7.1). The MTU gives the default.
    #[serde(default)]
    pub max_segment_bytes: Option<u16>,
    /// Access rules and routes. Serialized only if set, for older nodes.
    #[serde(default, skip_serializing_if = "Clients::is_default")]
    pub clients: Clients,
}

impl ServiceConfig {
    /// A service with default settings.
    #[must_use]
    pub fn new(name: &str, port: u16, kind: ServiceKind) -> ServiceConfig {
        ServiceConfig {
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
            initial_recv_buffer_bytes: default_initial_recv_buffer_bytes(),
            backlog: default_backlog(),
            cookies_above: default_cookies_above(),
            limits: ServiceLimits::default(),
            idle_timeout_us: None,
            user_timeout_us: None,
            max_segment_bytes: None,
            clients: Clients::default(),
        }
    }

    /// Whether SYNs may ever be answered with cookies.
    #[inline]
    #[must_use]
    pub fn uses_cookies(&self) -> bool {
        self.cookies_above < self.backlog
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

/// When a service's packets may leave while there is a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CommitRule {
    /// Send when the minimum is updated: every packet waits until all backups in sync hold what it
    /// follows from.
    #[default]
    #[serde(rename = "swmu")]
    All,
    /// Send when the fastest has responded, which is the primary itself: payload leaves at once,
    /// acknowledgment and window follow the minimum. What the service sends must follow from the
    /// bytes that it is sent, and from nothing else: not from time, nor from other connections.
    #[serde(rename = "swfr")]
    Early,
    /// Send when a majority of the nodes in sync, the primary among them, holds what a packet
    /// follows from.
    #[serde(rename = "quorum")]
    Majority,
}

/// What a service does with a connection's byte stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceKind {
    /// Sends back what it receives (RFC 862).
    Echo,
    /// Throws away what it receives (RFC 863).
    Discard,
    /// Sends the documented byte pattern.
    Stream {
        /// How much of it.
        length: StreamLength,
        /// Pace in bit/s of payload; as fast as the peer takes it when absent.
        rate_bps: Option<u64>,
        /// Pattern offset at which byte 0 of the stream lies.
        seed: u64,
    },
    /// Serves the files of the shard's content (RFC 9110, RFC 9112).
    Http {
        /// Name of the content root, as the node's configuration calls it.
        root: String,
        /// Whether a folder's URL answers: with its `index.html`, or else with a list of its files.
        directory_index: bool,
    },
    /// Passes the bytes on to a server of a pool, and its answers back.
    Relay {
        /// Index of the pool in [`Config::pools`].
        pool: u16,
    },
    /// Leaves the bytes to the program around the shard (`Shard::next_ready`). Not for a replicated
    /// shard, and no part of a configuration file.
    #[serde(skip)]
    External,
}

/// How much a stream service sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamLength {
    /// Until the peer goes.
    Endless,
    /// As many bytes as the client asks for with a decimal line.
    Requested,
}

/// Congestion control algorithm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CongestionControl {
    /// RFC 9438.
    #[default]
    Cubic,
    /// RFC 5681 with RFC 6582's recovery.
    NewReno,
}

/// Probing of a silent peer (RFC 9293 3.8.4). Times in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Keepalive {
    /// Silence before the first probe.
    pub idle_us: u64,
    /// Time between probes.
    pub interval_us: u64,
    /// Probes without an answer before the connection is aborted.
    pub probes: u8,
}

impl ServiceConfig {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let field = |name: &str| format!("service \"{}\" {name}", self.name);
        let min = u16::from(self.kind != ServiceKind::External);
        check_range(&field("port"), self.port, Bounds { min, ..between!(1, 65_535) })?;
        let first = self.ports.first().map_or(self.port, |range| range.first());
        let expected = "the first one of its ports";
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
            // RFC 9293 3.8.4: no single unanswered probe means a dead peer.
            check_range(&field("keepalive.probes"), keepalive.probes, between!(2, 255))?;
        }
        check_range(&field("idle_timeout_us"), self.idle_timeout_us, between!(1000, 2 ^ 44))?;
        check_range(&field("user_timeout_us"), self.user_timeout_us, between!(1000, 2 ^ 44))?;
        check_range(&field("max_segment_bytes"), self.max_segment_bytes, between!(88, 9176))
    }
}
