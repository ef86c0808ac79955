//! The schema of `[[cluster.service]]`.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, Error, Unexpected, Visitor};
use strict_toml::OneOrMore;

/// `[[cluster.service]]`: a service that clients connect to.
#[derive(Debug, Clone, Deserialize)]
pub struct ServiceSection {
    /// Service name. Required.
    pub name: String,
    /// Service type: [`relay`](load-balancing.md), or the built-in `http`, `echo`, `discard` or `stream`. Required.
    pub kind: String,
    /// TCP port, range or list, such as `[21, "50000-50100"]`. Required.
    pub port: Vec<Ports>,
    /// VIPs to listen on, without prefix lengths. Services on different VIPs can share a port. Default: all.
    #[serde(default)]
    pub vip: OneOrMore<String>,
    /// Directory to serve, read at startup and on reload. Files that not every user may read,
    /// file names that cannot appear in a URL, and links that are
    /// broken or point outside the directory, are skipped with a warning. Required for `http`.
    pub root: Option<String>,
    /// Length of a `stream`: `endless`, or `requested` if the client sends a byte count and a newline. Default:
    /// `endless`.
    pub length: Option<String>,
    /// Send rate of a `stream`, 1000 to 10^12 bit/s. Default: unlimited.
    pub rate_bps: Option<u64>,
    /// Offset at which a `stream` starts. Byte `i` of the pattern is the low byte of `(i * 2654435761) >> 16`, in
    /// wrapping 64-bit arithmetic. Default: 0.
    pub seed: Option<u64>,
    /// Whether `http` lists directories that have no `index.html`. Default: false.
    pub directory_index: Option<bool>,
    /// Whether `http` serves and lists dotfiles. `/.well-known/` is always served. Default: false.
    pub dotfiles: Option<bool>,
    /// Pool for clients that match no route. Required for a `relay` without routes.
    pub pool: Option<String>,
    /// Commit rule: `all`, `majority` or, except for relays, `early` (alias `swfr`). Default: `cluster.commit.rule`.
    pub commit: Option<String>,
    /// Whether to use Nagle's algorithm. Default: false.
    pub nagle: Option<bool>,
    /// DSCP of outgoing packets, 0 to 63. Default: 0.
    pub dscp: Option<u8>,
    /// Congestion control: `cubic` or `newreno`. Default: `cubic`.
    pub congestion: Option<String>,
    /// Idle time before keepalive probes start, 1 to 86400 s. Default: 300 for `relay`, otherwise off.
    pub keepalive_s: Option<u32>,
    /// Time without progress in either direction before a connection is closed, 0 (never) to 2592000 s. Default: 75 for
    /// `http`, otherwise 0.
    pub idle_timeout_s: Option<u32>,
    /// Send buffer per connection, excluding served files, 4 to 1048576 KiB. Default:
    /// [automatic](sizing.md#buffers) for `relay`, otherwise 256.
    pub send_buffer_kib: Option<u32>,
    /// Maximum receive window, 4 (16 for `http`) to 1048576 KiB. Default: [automatic](sizing.md#buffers) for `relay`,
    /// otherwise 1024.
    pub recv_buffer_kib: Option<u32>,
    /// Maximum half-open connections, 1 to 16777216. When the backlog is full, the oldest is evicted. Default: 4096,
    /// or [up to 100000](sizing.md#reconnect-storms) with `forward = true` if `cluster.size` is `large`.
    pub backlog: Option<u32>,
    /// Number of half-open connections at which SYN cookies are enabled, from 0 (always) to `backlog` (never). Default:
    /// a quarter of `backlog`; at most 1024, except with `forward = true` if `cluster.size` is `large`.
    pub syn_cookies_above: Option<u32>,
    /// Maximum concurrent connections, excluding TIME-WAIT, 1 to 16777216. Default: unlimited.
    pub max_connections: Option<u32>,
    /// Total send and receive buffer memory, 1 to 131072 MiB. Default: a [share](sizing.md#buffers) of the cluster's.
    pub max_buffer_mib: Option<u32>,
    /// Maximum new connections per second, 1 to 1000000. Default: unlimited.
    pub connections_per_s: Option<u32>,
    /// Burst size for new connections, 1 to 16777216. Default: `connections_per_s`.
    pub connections_burst: Option<u32>,
    /// Whether to `drop` or `reset` clients that are denied or exceed a limit. A client that has completed its
    /// handshake with a SYN cookie is reset if it exceeds a limit. Default: `drop`.
    pub at_limit: Option<String>,
    /// Whether to [log](load-balancing.md#connection-log) normal connections too. `"with_bytes"` omits clients that close
    /// without exchanging data, and `"start_and_end"` adds a line when a backend accepts a client. Default: false.
    #[serde(default)]
    pub log_connections: LogConnections,
    /// Addresses and networks that may connect. Default: all.
    #[serde(default)]
    pub allow: OneOrMore<String>,
    /// Addresses and networks that may not connect. Overrides `allow`. Default: none.
    #[serde(default)]
    pub deny: Vec<String>,
    /// Addresses and networks of proxies that must send a PROXY header to this `relay`. Default: none.
    #[serde(default)]
    pub proxy_from: Vec<String>,
    /// PEM file with a certificate chain, or a list of them. Enables [TLS termination](tls.md). The paths and contents
    /// of certificate and key files may differ between nodes. The first TLS service
    /// [needs a restart](tls.md#add-a-tls-service). Default: none.
    #[serde(default)]
    pub tls_cert_file: OneOrMore<String>,
    /// PEM file with the private key, or a list in the order of `tls_cert_file`. Default: `tls_cert_file`.
    #[serde(default)]
    pub tls_key_file: OneOrMore<String>,
    /// Oldest TLS version to accept: `"1.2"` or `"1.3"`. Default: `"1.2"`.
    pub tls_min_version: Option<String>,
    /// Application protocols (ALPN) to accept, in order of preference. Default: `http/1.1` and `http/1.0` for `http`,
    /// otherwise none.
    pub tls_alpn: Option<Vec<String>>,
    /// PEM file with the CAs for mandatory [client certificates](tls.md#client-certificates). Default: none.
    pub tls_client_ca_file: Option<String>,
    /// PEM file with the CAs' [revocation lists](tls.md#revocation). Default: none.
    pub tls_crl_file: Option<String>,
    /// Whether clients can resume TLS sessions with tickets. Default: `true`.
    pub tls_session_tickets: Option<bool>,
    /// Time allowed for a TLS handshake, excluding its time in the queue, 100 to 600000 ms. Default: 10000.
    pub tls_handshake_ms: Option<u32>,
    /// Maximum concurrent TLS handshakes in each stage (idle, queued and signed), 1 to 1048576. Default: 4096.
    pub tls_max_handshakes: Option<u32>,
    /// Routes that select a pool by TLS server name (SNI). Applies to `relay` only.
    #[serde(default, rename = "route")]
    pub routes: Vec<RouteSection>,
}

/// `[[cluster.service.route]]`: selects a relay's pool by [TLS server
/// name](load-balancing.md#routing-by-tls-server-name).
#[derive(Debug, Clone, Deserialize)]
pub struct RouteSection {
    /// Server names, each with an optional leading `*.`. Required.
    pub server_name: OneOrMore<String>,
    /// Pool for these names. Required.
    pub pool: String,
}

/// An unparsed port or port range: `5432` or `"50000-50100"`.
#[derive(Debug, Clone)]
pub struct Ports(pub String);

impl<'de> Deserialize<'de> for Ports {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogVisitor;
        impl Visitor<'_> for LogVisitor {
            type Value = Ports;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a port such as 5432, or a range such as \"50000-50100\"")
            }

            fn visit_i64<E>(self, port: i64) -> Result<Ports, E> {
                Ok(Ports(port.to_string()))
            }

            fn visit_str<E>(self, text: &str) -> Result<Ports, E> {
                Ok(Ports(text.to_owned()))
            }
        }
        deserializer.deserialize_any(LogVisitor)
    }
}

/// Which connections are logged when they end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogConnections {
    #[default]
    None,
    All,
    /// All connections except those that the client closes without exchanging data.
    WithBytes,
    StartAndEnd,
}

impl<'de> Deserialize<'de> for LogConnections {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogVisitor;
        impl Visitor<'_> for LogVisitor {
            type Value = LogConnections;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false, \"with_bytes\" or \"start_and_end\"")
            }

            fn visit_bool<E>(self, all: bool) -> Result<LogConnections, E> {
                Ok(if all { LogConnections::All } else { LogConnections::None })
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<LogConnections, E> {
                match text {
                    "with_bytes" => Ok(LogConnections::WithBytes),
                    "start_and_end" => Ok(LogConnections::StartAndEnd),
                    other => Err(E::invalid_value(Unexpected::Str(other), &self)),
                }
            }
        }
        deserializer.deserialize_any(LogVisitor)
    }
}
