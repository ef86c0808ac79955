//! `[[cluster.service]]`, as it is written.

use std::fmt;

use hw_profiles::strict::OneOrMore;
use serde::Deserialize;
use serde::de::{Deserializer, Error, Unexpected, Visitor};

/// `[[cluster.service]]`: what listens, and where.
#[derive(Debug, Clone, Deserialize)]
pub struct ServiceSection {
    pub name: String,
    /// `echo`, `discard`, `stream`, `http` or `relay`.
    pub kind: String,
    pub port: OneOrMore<Ports>,
    /// Those of `cluster.vip` at which it listens, without prefix length; all when absent.
    #[serde(default)]
    pub vip: OneOrMore<String>,
    /// Of `http`: the folder whose files are served.
    pub root: Option<String>,
    /// Of `stream`: `endless` or `requested`.
    pub length: Option<String>,
    /// Of `stream`: pace in bit/s; unpaced when absent.
    pub rate_bps: Option<u64>,
    /// Of `stream`: offset of the pattern's first byte.
    pub seed: Option<u64>,
    /// Of `http`: whether a folder without `index.html` answers with a list of its files.
    pub directory_index: Option<bool>,
    /// Of `http`: whether files are served whose names begin with a dot.
    pub dotfiles: Option<bool>,
    /// Of `relay`: the pool of servers.
    pub pool: Option<String>,
    /// `swmu`, `swfr` or `quorum`: what its packets wait for.
    pub commit: Option<String>,
    /// Hold back small segments while data is in flight (RFC 9293, 3.7.4).
    pub nagle: Option<bool>,
    /// Differentiated Services codepoint of what is sent.
    pub dscp: Option<u8>,
    /// `cubic` or `newreno`.
    pub congestion: Option<String>,
    /// Idle time before the first keepalive probe; no probes when absent.
    pub keepalive_s: Option<u32>,
    /// Idle time after which a connection is closed, 0 for never. When absent: 75 for `http`, else
    /// never.
    pub idle_timeout_s: Option<u32>,
    pub send_buffer_kib: Option<u32>,
    pub recv_buffer_kib: Option<u32>,
    /// Half-open connections that may wait at once.
    pub backlog: Option<u32>,
    /// Half-open connections from which on SYNs are answered with cookies.
    pub syn_cookies_above: Option<u32>,
    /// Connections at once.
    pub max_connections: Option<u32>,
    /// Memory that its connections' buffers may take together.
    pub max_buffer_mib: Option<u32>,
    /// New connections in each second.
    pub connections_per_s: Option<u32>,
    /// New connections at once after a pause; as many as in a second when absent.
    pub connections_burst: Option<u32>,
    /// `drop` or `reset`: what becomes of a client beyond a limit, or of one that may not come.
    pub at_limit: Option<String>,
    #[serde(default)]
    pub log_connections: LogConnections,
    /// Networks whose clients may come; all when absent.
    #[serde(default)]
    pub allow: OneOrMore<String>,
    /// Networks whose clients may not.
    #[serde(default)]
    pub deny: OneOrMore<String>,
    /// Of `relay`: networks of proxies in front, which name their clients in a PROXY header.
    #[serde(default)]
    pub proxy_from: OneOrMore<String>,
    /// Of `relay`: pools for TLS clients that ask for a certain server.
    #[serde(default, rename = "route")]
    pub routes: Vec<RouteSection>,
}

/// `[[cluster.service.route]]`: a pool for certain server names.
#[derive(Debug, Clone, Deserialize)]
pub struct RouteSection {
    pub server_name: OneOrMore<String>,
    pub pool: String,
}

/// A port or a range of them, as it is written: `5432` or `"50000-50100"`.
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

/// Which connections get a line in the node's log when they have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogConnections {
    #[default]
    None,
    All,
    /// Not those that a client closes without sending data.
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
