//! The schema of `[[cluster.pool]]`.

use serde::Deserialize;
use strict_toml::OneOrMore;

use super::super::checks::{Payload, StatusSpec};
use super::super::direct::Forward;
use super::super::replay::ReplaySetting;

/// `[[cluster.pool]]`: a set of backends to which `relay` services send connections.
#[derive(Debug, Clone, Deserialize)]
pub struct PoolSection {
    pub name: String,
    /// Additional VIPs to use as the source of backend connections when the client's VIP has no free port or a
    /// different IP version. Defaults to all of `cluster.vip`, or to none with `forward = "direct"`.
    #[serde(default)]
    pub source: Vec<String>,
    /// Load balancing algorithm: `round_robin` (default), `least` (fewest connections relative to weight) or `source`
    /// (hash of the client address).
    pub balance: Option<String>,
    /// Version of the PROXY protocol header that passes the client address to the backend: `none` (default), `v1` or
    /// `v2`.
    pub proxy_header: Option<String>,
    /// Whether to forward individual packets to the backends instead of terminating connections (default false). With
    /// `"direct"`, the backends also reply directly to clients (direct server return).
    #[serde(default)]
    pub forward: Forward,
    /// Whether another backend continues a connection whose backend fails (default false). `true` or `"http"` resends
    /// safe HTTP requests, and `"plain"` resends all client data. The backends must return identical responses.
    #[serde(default)]
    pub replay: ReplaySetting,
    /// Maximum size of the outstanding requests kept for replay per connection, in KiB, 1 to 1024 (default 64).
    pub replay_kib: Option<u32>,
    /// Whether a replayed response must have the same `ETag` or `Last-Modified` as the original (default true).
    pub replay_validators: Option<bool>,
    /// Maximum time for the next backend to resend the data that the client already has, in milliseconds, 1000 to
    /// 3600000 (default 5000).
    pub replay_pause_ms: Option<u32>,
    /// Timeout for connecting to a backend before the next one is tried, in milliseconds, 100 to 600000 (default 5000).
    pub connect_timeout_ms: Option<u32>,
    /// Maximum number of concurrent connections per backend. Further clients are queued. Unlimited by default.
    pub max_connections: Option<u32>,
    /// Maximum time that a client is queued, in milliseconds, up to 600000 (default 10000). 0 refuses clients
    /// immediately.
    pub queue_ms: Option<u32>,
    /// Time during which a recovered backend receives a reduced share of connections, in seconds, 0 (default) to 3600.
    pub slow_start_s: Option<u32>,
    #[serde(default, rename = "backend")]
    pub backends: Vec<BackendSection>,
    /// Health check that a backend must pass to receive connections: `connect`, `http`, `https`, `tls`, `expect`,
    /// `mysql`, `postgres`, `redis`, `smtp` or `ldap`. By default, backends are not checked.
    pub check: Option<String>,
    /// TCP port for health checks. Defaults to the backend's port, and is required if a backend has none.
    pub check_port: Option<u32>,
    /// Interval between health checks of a backend, in milliseconds, 100 to 600000 (default 2000).
    pub check_every_ms: Option<u32>,
    pub check_timeout_ms: Option<u32>,
    /// Number of consecutive successful checks that mark a backend up, 1 to 100 (default 2).
    pub check_rise: Option<u32>,
    /// Number of consecutive failed checks that mark a backend down, 1 to 100 (default 3).
    pub check_fall: Option<u32>,
    /// HTTP request method (default `GET`). Applies to `http` and `https` checks only.
    pub check_method: Option<String>,
    pub check_path: Option<String>,
    /// Value of the `Host` header in `http` and `https` checks, and the TLS server name in `https` and `tls` checks.
    pub check_host: Option<String>,
    /// Accepted status codes: a code, a range or a list of these (default `"200-399"`). Applies to `http` and `https`
    /// only.
    #[serde(default)]
    pub check_status: OneOrMore<StatusSpec>,
    /// Data that an `expect` check sends: a string or a list of up to 1024 bytes. The response must contain
    /// `check_expect`.
    pub check_send: Option<Payload>,
    pub check_expect: Option<Payload>,
    /// User name with which the check logs in. Required for `mysql` and `postgres` checks.
    pub check_user: Option<String>,
    /// PEM file with the CA certificates that an `https` check trusts. By default, any certificate is accepted.
    pub check_ca_file: Option<String>,
    /// Whether to `keep` (default) or `reset` a backend's connections when it goes down.
    pub when_down: Option<String>,
    /// Whether to keep (`keep`, the default) or reset (`reset_backups`) the connections to `backup` backends when a
    /// regular backend comes back up.
    pub when_up: Option<String>,
}

/// `[[cluster.pool.backend]]`: a backend in the pool.
#[derive(Debug, Clone, Deserialize)]
pub struct BackendSection {
    pub name: String,
    /// IP address or host name, with an optional port. Without a port, the port that the client connected to is used.
    pub address: String,
    /// Share of new connections relative to the other backends, 0 to 256 (default 1). With 0, the backend receives
    /// none.
    pub weight: Option<i64>,
    /// Whether this backend is used only when the others have failed (default false).
    #[serde(default)]
    pub backup: bool,
    /// Maximum number of concurrent connections to this backend. Defaults to the pool's `max_connections`.
    pub max_connections: Option<u32>,
    /// Maximum number of a host name's addresses to use, each as a separate backend, 1 (default) to 64.
    pub servers: Option<u32>,
}
