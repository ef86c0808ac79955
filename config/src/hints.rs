//! Hints for individual keys of `node.toml`: the equivalents of HAProxy, keepalived and nginx settings, and the
//! expected value where the type alone does not explain it.

/// Returns the hint for a key, given its path without indices.
pub fn for_key(path: &str) -> Option<&'static str> {
    let (table, key) = path.rsplit_once('.').unwrap_or(("", path));
    let keys = match table {
        "" => FILE,
        "cluster" => CLUSTER,
        "cluster.service" => SERVICE,
        "cluster.service.route" => ROUTE,
        "cluster.pool" => POOL,
        "cluster.pool.backend" => BACKEND,
        "node" => NODE,
        "node.lan" => LAN,
        "node.link" => LINK,
        _ => return None,
    };
    keys.iter().find(|(names, _)| names.contains(&key)).map(|(_, hint)| *hint)
}

/// The hints for one table. Each entry lists the keys that share a hint.
type Hints = &'static [(&'static [&'static str], &'static str)];

/// Hints for top-level keys, which also cover lines pasted from a `haproxy.cfg`.
const FILE: Hints = &[
    (&["cluster", "node", "peer"], "see getting-started.md in the manual for a complete example"),
    (&["service", "frontend", "listen"], "use `[[cluster.service]]` instead"),
    (&["pool", "backend", "upstream"], "use `[[cluster.pool]]` instead"),
    (&["server"], "use `[[cluster.pool.backend]]` instead, with `name` and `address`"),
    (&["vip", "virtual_ipaddress"], "set `vip = [\"10.0.0.100/24\"]` in [cluster]"),
    (&["bind"], "set `port` in [[cluster.service]] and `vip` in [cluster]"),
    (&["default_backend", "use_backend"], "set `pool` in [[cluster.service]]"),
    (&["lan", "link"], "use `[node.lan]` and `[node.link]` instead"),
    (
        &["global", "defaults", "mode", "option", "timeout", "balance", "maxconn", "stats"],
        "see haproxy.md in the manual for the equivalents of haproxy.cfg settings",
    ),
];

const CLUSTER: Hints = &[
    (&["vips", "virtual_ipaddress", "bind"], "set `vip = [\"10.0.0.100/24\"]`"),
    (&["frontend", "listen", "services"], "use `[[cluster.service]]` instead"),
    (&["pools", "upstream"], "use `[[cluster.pool]]` instead"),
    (
        &["backend", "backends", "server", "servers"],
        "use `[[cluster.pool]]` instead, with a `[[cluster.pool.backend]]` for each backend",
    ),
    (&["maxconn"], "use `max_connections` instead"),
    (
        &["auth_pass", "password", "key"],
        "use `secret` instead; generate one with: openssl rand -hex 32",
    ),
    (&["advert_int"], "use `heartbeat_ms` instead"),
    (&["priority"], "move it to [node]"),
];

const SERVICE: Hints = &[
    (
        &["kind"],
        "expected \"relay\" for your own backends, or \"http\", \"echo\", \"discard\" or \"stream\"",
    ),
    (&["bind", "listen", "ports"], "set `port = 5432`; the address comes from `cluster.vip`"),
    (&["mode", "type", "protocol"], "set `kind = \"relay\"`, which proxies any TCP protocol"),
    (
        &["default_backend", "backend", "use_backend", "proxy_pass", "upstream"],
        "set `pool = \"NAME\"`",
    ),
    (
        &["timeout_client", "timeout_server", "timeout_tunnel", "proxy_timeout", "timeout"],
        "use `idle_timeout_s` instead; it is optional and applies to both sides",
    ),
    (
        &["timeout_connect", "connect_timeout", "proxy_connect_timeout"],
        "set `connect_timeout_ms` in the pool",
    ),
    (&["maxconn", "limit_conn"], "use `max_connections` instead"),
    (&["rate_limit", "limit_req"], "use `connections_per_s` instead"),
    (
        &["server_name", "sni", "host"],
        "use `[[cluster.service.route]]` instead, with `server_name` and `pool`",
    ),
    (
        &["accept_proxy", "proxy_protocol"],
        "set `proxy_from` to the addresses of the proxies in front of Holdfast",
    ),
    (&["send_proxy", "proxy_header"], "set `proxy_header = \"v1\"` or `\"v2\"` in the pool"),
    (
        &["ssl", "tls", "crt", "cert", "certificate", "ssl_certificate"],
        "set `tls_cert_file` to a PEM file with the certificate chain",
    ),
    (&["ssl_certificate_key"], "use `tls_key_file` instead"),
    (&["log", "tcplog", "access_log"], "set `log_connections = true`"),
    (
        &["keepalive", "clitcpka", "tcpka"],
        "use `keepalive_s` instead; the default for relays is 300",
    ),
    (
        &["allow"],
        "list the clients that may connect; to admit nobody, set `deny = [\"0.0.0.0/0\", \"::/0\"]`",
    ),
    (&["whitelist", "acl"], "set `allow = [\"10.0.0.0/8\"]`, or use `deny`"),
    (&["check"], "move it to [[cluster.pool]]"),
    (&["balance"], "move it to [[cluster.pool]]"),
    (
        &["server", "servers", "backends"],
        "list the backends in a [[cluster.pool]], and set `pool` to its name here",
    ),
];

const ROUTE: Hints = &[
    (
        &["sni", "host", "hostname", "name", "server_name", "server_names"],
        "set `server_name = [\"api.example.org\"]`",
    ),
    (&["backend", "use_backend", "default_backend"], "set `pool = \"NAME\"`"),
];

const POOL: Hints = &[
    (
        &["backend", "backends", "server", "servers", "members", "address"],
        "define each backend as a table: `backend = [{ name = \"pg1\", address = \"10.0.0.11:5432\" }]`",
    ),
    (
        &["mode", "port", "bind", "kind"],
        "move it to [[cluster.service]], and set `kind = \"relay\"` and `port` there",
    ),
    (
        &["algorithm", "method", "lb_method"],
        "set `balance = \"round_robin\"`, `\"least\"` or `\"source\"`",
    ),
    (
        &["inter", "interval", "check_inter", "check_interval"],
        "use `check_every_ms` instead (in milliseconds)",
    ),
    (&["rise", "check_passes"], "use `check_rise` instead"),
    (&["fall", "max_fails"], "use `check_fall` instead"),
    (&["timeout_check"], "use `check_timeout_ms` instead (in milliseconds)"),
    (
        &["timeout_connect", "proxy_connect_timeout", "timeout"],
        "use `connect_timeout_ms` instead (in milliseconds)",
    ),
    (&["timeout_queue"], "use `queue_ms` instead (in milliseconds)"),
    (
        &["timeout_server", "timeout_client", "timeout_tunnel"],
        "set `idle_timeout_s` in the service",
    ),
    (&["maxconn", "max_conns"], "use `max_connections` instead"),
    (&["slowstart"], "use `slow_start_s` instead (in seconds)"),
    (&["option", "httpchk", "health_check"], "set `check = \"http\"` and `check_path`"),
    (&["send_proxy", "send_proxy_v2", "proxy_protocol"], "set `proxy_header = \"v1\"` or `\"v2\"`"),
];

const BACKEND: Hints = &[
    (&["name"], "set a name such as `name = \"pg1\"`; `holdfast backends` displays this name"),
    (&["weight"], "expected 0 to 256, relative to the other backends in the pool"),
    (
        &["host", "ip", "server", "port", "addr"],
        "set the host and port together: `address = \"10.0.0.11:5432\"`",
    ),
    (&["maxconn", "max_conns"], "use `max_connections` instead"),
    (
        &["disabled", "down", "enabled"],
        "set `weight = 0`, or run: holdfast backends drain POOL/BACKEND",
    ),
    (
        &["check", "inter", "rise", "fall"],
        "set `check`, `check_every_ms`, `check_rise` and `check_fall` in the pool",
    ),
    (
        &["send_proxy", "send_proxy_v2", "proxy_header"],
        "set `proxy_header = \"v1\"` or `\"v2\"` in the pool",
    ),
    (&["slowstart", "slow_start", "slow_start_s"], "set `slow_start_s` in the pool"),
];

const NODE: Hints = &[
    (&["state"], "use `priority` instead; the node with the higher value starts as primary"),
    (&["interface", "device", "address"], "set `device` and `address` in [node.lan]"),
    (&["gateway"], "move it to [node.lan]"),
    (&["driver"], "set `profile = \"packet_socket\"`; `holdfast profiles` lists the profiles"),
    (&["core", "cpus", "cpu", "nbthread"], "set `cores = [1]`"),
];

const LAN: Hints = &[
    (&["interface"], "use `device` instead"),
    (&["ip", "addresses"], "set `address = \"10.0.0.1/24\"`"),
    (&["router", "gw", "default_gateway"], "set `gateway = \"10.0.0.254\"`"),
    VLAN,
];

const LINK: Hints = &[
    (&["interface"], "use `device` instead"),
    (&["ip", "addresses"], "set `address = \"10.1.0.1/24\"`"),
    VLAN,
];

const VLAN: (&[&str], &str) = (
    &["vlan", "vlan_id", "vid", "tag", "vlans"],
    "set `vlan = 120`, using the ID of the tagged VLAN",
);
