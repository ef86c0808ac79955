//! The schema of `[[cluster.pool]]`.

use serde::Deserialize;
use strict_toml::OneOrMore;

use crate::pools::checks::{Payload, StatusSpec};
use crate::pools::direct::Forward;
use crate::pools::replay::ProtocolSetting;

/// `[[cluster.pool]]`: the backends of `relay` services.
#[derive(Debug, Clone, Deserialize)]
pub struct PoolSection {
    /// Pool name. Required.
    pub name: String,
    /// Source VIPs for backend connections, used when the VIP that the client connected to has no free port or is the
    /// wrong IP version. Default: all; none for direct pools.
    #[serde(default)]
    pub source: OneOrMore<String>,
    /// Whether backend connections use only `source`, as backends on [another network](networks.md#two-networks) need.
    /// Default: false.
    #[serde(default)]
    pub source_only: bool,
    /// Whether backend connections [come from the client's address](client-address.md). The backends must route their
    /// replies through a VIP. Default: false.
    #[serde(default)]
    pub transparent: bool,
    /// Balancing algorithm: `round_robin`, `least` (fewest connections relative to weight), `source` (client address
    /// hash; few clients move when the pool changes) or [`single_writer`](persistence.md#single-writer). Default:
    /// `round_robin`.
    pub balance: Option<String>,
    /// Whether `source` balancing identifies backends by `address` or by `name`, which [keeps clients on their
    /// backend](persistence.md#sticky-clients) across pools and address changes. Default: `address`.
    pub hash_by: Option<String>,
    /// How long a client's address [keeps its backend](persistence.md#sticky-clients) after its last
    /// connection, 0 (no persistence) to 2678400 s. Default: 0.
    pub sticky_s: Option<u32>,
    /// Whether a client may be sent to another backend if the selected one fails to accept it. Default: true.
    pub redispatch: Option<bool>,
    /// Number of [retries](load-balancing.md#retries) after a failed connection to a backend, 0 to 100. Default: until
    /// `connect_timeout_ms` expires.
    pub retries: Option<u32>,
    /// Whether a single writer is replaced as soon as an earlier backend is available again. Default: false.
    pub failback: Option<bool>,
    /// PROXY protocol header for backends that expect one: `none`, `v1`, `v2`, or `v2-tls` to add the [details of
    /// the TLS session](tls.md#passing-session-details-to-backends). Default: `none`.
    pub proxy_header: Option<String>,
    /// [Mode](load-balancing.md#modes): `false` (TCP proxy), `true` (NAT) or `"direct"` (direct server return).
    /// Default: true, unless another key [needs a relay](load-balancing.md#the-default-mode).
    #[serde(default)]
    pub forward: Forward,
    /// [Backend failover](backend-failover.md): `false`, `true` (or `"http"`) or `"plain"`. Default: false.
    #[serde(default)]
    pub replay: ProtocolSetting,
    /// Per-connection limit on pending requests kept for replay, 1 to 1024 KiB. Default: 64.
    pub replay_kib: Option<u32>,
    /// Whether a replayed response's `ETag` or `Last-Modified` must match. Default: true.
    pub replay_validators: Option<bool>,
    /// Whether replay [trusts an equal `ETag` or `Last-Modified`](backend-failover.md#response-comparison), and requests
    /// only the missing range. Default: false.
    pub replay_ranges: Option<bool>,
    /// Time allowed for the next backend to resend what the client already has, 1000 to 3600000 ms. Default: 5000.
    pub replay_pause_ms: Option<u32>,
    /// [Hot standby](backend-failover.md#hot-standby): `false`, `true` (or `"plain"`) to compare responses byte for
    /// byte, or `"http"`. Default: false.
    #[serde(default)]
    pub standby: ProtocolSetting,
    /// Whether a byte is sent to the client once the `active` backend has produced it, or only once `both` have.
    /// `active` can lose writes. Default: `both`, or `active` if stateless.
    pub standby_release: Option<String>,
    /// How far the standby may fall behind before the client is paused, 64 to 1048576 KiB. Default: 1024.
    pub standby_lag_kib: Option<u32>,
    /// How long one backend may delay a client before it is dropped, 100 to 3600000 ms. Default: 5000.
    pub standby_wait_ms: Option<u32>,
    /// Whether the backends keep no state, so that clients are balanced and no backend becomes stale. Default: false.
    pub standby_stateless: Option<bool>,
    /// Connect timeout per backend, 100 to 600000 ms. Default: 5000.
    pub connect_timeout_ms: Option<u32>,
    /// Maximum concurrent connections per backend, 1 to 16777216. Default: unlimited.
    pub max_connections: Option<u32>,
    /// Maximum time in the queue, 0 (refuse immediately) to 600000 ms. Default: 10000.
    pub queue_ms: Option<u32>,
    /// How long a backend that has become available gets a reduced share of new connections, 0 to 3600 s. Default: 0.
    pub slow_start_s: Option<u32>,
    /// [Name servers](load-balancing.md#backends-by-dns-name) for the backends' names, each an IP address with an optional
    /// port. Default: those in `/etc/resolv.conf`.
    #[serde(default)]
    pub name_server: OneOrMore<String>,
    #[serde(default, rename = "backend")]
    pub backends: Vec<BackendSection>,
    /// Type of [health check](health-checks.md). A backend's first result applies immediately, except on
    /// a node that has just joined the cluster. Default: none.
    pub check: Option<String>,
    /// TCP port to check. It must be set if a backend has no port. Default: the backend's.
    pub check_port: Option<u32>,
    /// Check interval, 100 to 600000 ms. Default: 2000.
    pub check_every_ms: Option<u32>,
    /// Shorter interval while a backend is about to be marked up or down, from 50 ms to the interval. Default: none.
    pub check_fast_ms: Option<u32>,
    /// Check timeout, 50 to 600000 ms. A slow check delays the next one. Default: the interval, at most 5000.
    pub check_timeout_ms: Option<u32>,
    /// Consecutive successes needed to mark a backend up, 1 to 100. Default: 2.
    pub check_rise: Option<u32>,
    /// Consecutive failures needed to mark a backend down, 1 to 100. Default: 3.
    pub check_fall: Option<u32>,
    /// HTTP request method. Default: `GET`.
    pub check_method: Option<String>,
    /// HTTP request path. Default: `/`.
    pub check_path: Option<String>,
    /// HTTP `Host` header and TLS server name. Default: the backend's address; no server name.
    pub check_host: Option<String>,
    /// Accepted HTTP status codes, such as `[200, "300-399"]`. Default: `"200-399"`.
    #[serde(default)]
    pub check_status: OneOrMore<StatusSpec>,
    /// Data that an `expect` check sends, up to 1024 bytes: a UTF-8 string, or a list such as `[0x30, 0x80]`. Default:
    /// none.
    pub check_send: Option<Payload>,
    /// Data that the response must contain, 1 to 1024 bytes, in the same format as `check_send`. Required for `expect`.
    pub check_expect: Option<Payload>,
    /// Database user name. Required for `mysql` and `postgres`.
    pub check_user: Option<String>,
    /// Name of a [program](health-checks.md#checks-by-a-command) in `node.check_directory`. Required for `command`.
    pub check_command: Option<String>,
    /// PEM file with the CAs that `https` checks trust. Default: any certificate passes.
    pub check_ca_file: Option<String>,
    /// Whether to `keep` or `reset` a backend's connections when it goes down. Default: `keep`.
    pub when_down: Option<String>,
    /// Action when a regular backend becomes available: `keep` the connections to `backup` backends, or reset them
    /// (`reset_backups`). Default: `keep`.
    pub when_up: Option<String>,
}

/// `[[cluster.pool.backend]]`: a backend in one of the node's networks or behind a router.
#[derive(Debug, Clone, Deserialize)]
pub struct BackendSection {
    /// Backend name. Required.
    pub name: String,
    /// IP address or host name, with an optional port. Without a port, the client's destination port is used. A name such as
    /// `_web._tcp.example.org` without a port refers to SRV records. Required.
    pub address: String,
    /// Relative share of new connections, 0 (none) to 256. Default: 1.
    pub weight: Option<i64>,
    /// Whether the backend is used only when the others have failed. Default: false.
    #[serde(default)]
    pub backup: bool,
    /// Maximum concurrent connections, 1 to 16777216. Default: the pool's.
    pub max_connections: Option<u32>,
    /// TCP port to check. Default: the pool's `check_port`.
    pub check_port: Option<u32>,
    /// Number of backends to create from the addresses that a DNS name resolves to, 1 to 64. Default: 1.
    pub servers: Option<u32>,
}
