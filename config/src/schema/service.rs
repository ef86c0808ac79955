//! The schema of `[[cluster.service]]`.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, Error, Unexpected, Visitor};
use strict_toml::OneOrMore;

/// `[[cluster.service]]`: a service and the ports and addresses on which it listens.
#[derive(Debug, Clone, Deserialize)]
pub struct ServiceSection {
    pub name: String,
    /// Type of service: `relay` (to a pool of backends), or the built-in `http`, `echo`, `discard` or `stream`.
    pub kind: String,
    pub port: OneOrMore<Ports>,
    /// Addresses from `cluster.vip` to listen on, without prefix length. Defaults to all of them.
    #[serde(default)]
    pub vip: OneOrMore<String>,
    /// Directory to serve. It is read at startup and on reload. Required for `http`.
    pub root: Option<String>,
    /// Stream length: `endless` (default), or `requested` if the client sends a byte count and a newline. Applies to
    /// `stream` only.
    pub length: Option<String>,
    /// Send rate in bit/s. Unlimited by default. Applies to `stream` only.
    pub rate_bps: Option<u64>,
    /// Byte offset in the pattern at which the stream starts (default 0). Applies to `stream` only.
    pub seed: Option<u64>,
    /// Whether to serve a listing for a directory without `index.html` (default false). Applies to `http` only.
    pub directory_index: Option<bool>,
    /// Whether to serve files whose names begin with a dot (default false). `/.well-known/` is always served. Applies
    /// to `http` only.
    pub dotfiles: Option<bool>,
    /// Name of the pool for clients that match no route. Required for a `relay` without routes.
    pub pool: Option<String>,
    /// Commit rule for this service. Packets wait for all in-sync nodes (`swmu`) or a majority of them (`quorum`). With
    /// `swfr`, which relays cannot use, payload is sent without waiting. Defaults to `cluster.commit.rule`.
    pub commit: Option<String>,
    /// Whether to delay small segments while data is in flight (Nagle's algorithm, RFC 9293 3.7.4; default false).
    pub nagle: Option<bool>,
    /// Differentiated Services codepoint of outgoing packets, 0 (default) to 63.
    pub dscp: Option<u8>,
    /// Congestion control algorithm: `cubic` (default) or `newreno`.
    pub congestion: Option<String>,
    /// Idle time before the first TCP keepalive probe, in seconds. The default is 300 for `relay`, and off otherwise.
    pub keepalive_s: Option<u32>,
    /// Time without progress after which a connection is closed, in seconds. 0 disables the timeout. The default is 75
    /// for `http`, and 0 otherwise.
    pub idle_timeout_s: Option<u32>,
    pub send_buffer_kib: Option<u32>,
    pub recv_buffer_kib: Option<u32>,
    /// Maximum number of half-open connections (default 4096). Beyond that, each new one evicts the oldest.
    pub backlog: Option<u32>,
    /// Number of half-open connections at which SYN cookies are enabled: 0 for always, `backlog` or more for never. The
    /// default is 1024 or a quarter of `backlog`, whichever is less.
    pub syn_cookies_above: Option<u32>,
    /// Maximum number of concurrent connections, excluding TIME-WAIT. Unlimited by default.
    pub max_connections: Option<u32>,
    /// Maximum total memory for the service's send and receive buffers, in MiB. Unlimited by default.
    pub max_buffer_mib: Option<u32>,
    /// Maximum number of new connections per second. Unlimited by default.
    pub connections_per_s: Option<u32>,
    /// Maximum burst of new connections. Defaults to `connections_per_s`.
    pub connections_burst: Option<u32>,
    /// Action for a client that exceeds a limit or is denied: `drop` (default) ignores it, and `reset` sends a RST.
    pub at_limit: Option<String>,
    #[serde(default)]
    pub log_connections: LogConnections,
    /// Addresses and networks from which clients may connect. By default, all are allowed.
    #[serde(default)]
    pub allow: OneOrMore<String>,
    /// Addresses and networks from which clients may not connect. Takes precedence over `allow`.
    #[serde(default)]
    pub deny: OneOrMore<String>,
    /// Addresses and networks of downstream proxies, which must send a PROXY protocol header. Applies to `relay` only.
    #[serde(default)]
    pub proxy_from: OneOrMore<String>,
    /// Routes that select a pool by TLS server name (SNI). Applies to `relay` only.
    #[serde(default, rename = "route")]
    pub routes: Vec<RouteSection>,
}

/// `[[cluster.service.route]]`: sends TLS clients that request one of the given server names to a pool.
#[derive(Debug, Clone, Deserialize)]
pub struct RouteSection {
    pub server_name: OneOrMore<String>,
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
}

impl<'de> Deserialize<'de> for LogConnections {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogVisitor;
        impl Visitor<'_> for LogVisitor {
            type Value = LogConnections;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false or \"with_bytes\"")
            }

            fn visit_bool<E>(self, all: bool) -> Result<LogConnections, E> {
                Ok(if all { LogConnections::All } else { LogConnections::None })
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<LogConnections, E> {
                match text {
                    "with_bytes" => Ok(LogConnections::WithBytes),
                    other => Err(E::invalid_value(Unexpected::Str(other), &self)),
                }
            }
        }
        deserializer.deserialize_any(LogVisitor)
    }
}
