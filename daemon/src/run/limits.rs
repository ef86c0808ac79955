//! Describes the limits that refuse clients, in the terms of `node.toml`.

use engine::shard::Refusal;
use worker::events::Limit;

/// Returns the key that sets a limit, and what the operator can do about it.
pub fn key_and_remedy(limit: Limit) -> (&'static str, &'static str) {
    const RAISE: &str = "raise it if these clients are legitimate";
    match limit {
        Limit::Admission(Refusal::Connections) => ("cluster.service.max_connections", RAISE),
        Limit::Admission(Refusal::Rate) => ("cluster.service.connections_per_s", RAISE),
        Limit::Admission(Refusal::Memory) => (
            "cluster.service.max_buffer_mib",
            "raise it, or set idle_timeout_s to close clients that have stopped reading",
        ),
        Limit::Admission(Refusal::SourceConnections) => {
            ("cluster.per_source.max_connections", RAISE)
        }
        Limit::Admission(Refusal::SourceRate) => ("cluster.per_source.connections_per_s", RAISE),
        Limit::Admission(Refusal::Full) => ("cluster.max_connections", RAISE),
        Limit::Backlog => ("cluster.service.backlog", "raise it, or lower syn_cookies_above"),
        Limit::TlsHandshakes => ("cluster.service.tls_max_handshakes", RAISE),
        Limit::SourcePorts => (
            "cluster.pool.source",
            "no source port or connection slot was free, so add a VIP as a source or a backend, \
             or raise cluster.max_connections",
        ),
        Limit::Queue => (
            "cluster.pool.max_connections",
            "all backends stayed full for queue_ms, so raise either key or add a backend",
        ),
    }
}

/// Returns the text of the warning. `name` is that of the service or the pool.
pub fn warning(limit: Limit, name: &str, clients: u64) -> String {
    let (key, remedy) = key_and_remedy(limit);
    let table = if limit.is_of_pool() { "pool" } else { "service" };
    let attempts = if clients == 1 { "attempt" } else { "attempts" };
    format!(
        "{table} \"{name}\" refused {clients} connection {attempts} at the limit set by {key}; \
         {remedy}"
    )
}
