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
    (&["service", "frontend", "listen"], "write [[cluster.service]]"),
    (&["pool", "backend", "upstream"], "write [[cluster.pool]]"),
    (&["server"], "write [[cluster.pool.backend]] with name and address"),
    (&["vip", "virtual_ipaddress"], "write vip = [\"10.0.0.100/24\"] in [cluster]"),
    (&["bind"], "write port in [[cluster.service]], and vip in [cluster]"),
    (&["default_backend", "use_backend"], "write pool in [[cluster.service]]"),
    (&["lan", "link"], "write [node.lan] and [node.link]"),
    (
        &["global", "defaults", "mode", "option", "timeout", "balance", "maxconn", "stats"],
        "see haproxy.md in the manual for the equivalents of haproxy.cfg settings",
    ),
];

const CLUSTER: Hints = &[
    (&["vips", "virtual_ipaddress", "bind"], "write vip = [\"10.0.0.100/24\"]"),
    (&["frontend", "listen", "services"], "write [[cluster.service]]"),
    (&["pools", "upstream"], "write [[cluster.pool]]"),
    (
        &["backend", "backends", "server", "servers"],
        "write [[cluster.pool]], and [[cluster.pool.backend]] for each backend",
    ),
    (&["maxconn"], "write max_connections"),
    (&["auth_pass", "password", "key"], "write secret, generated with: openssl rand -hex 32"),
    (&["advert_int"], "write heartbeat_ms"),
    (&["priority"], "move it to [node]"),
];

const SERVICE: Hints = &[
    (
        &["kind"],
        "expected \"relay\" for your own backends, or \"http\", \"echo\", \"discard\" or \"stream\"",
    ),
    (&["bind", "listen", "ports"], "write port = 5432; the address is cluster.vip"),
    (&["mode", "type", "protocol"], "write kind = \"relay\", which proxies any TCP protocol"),
    (
        &["default_backend", "backend", "use_backend", "proxy_pass", "upstream"],
        "write pool = \"NAME\"",
    ),
    (
        &["timeout_client", "timeout_server", "timeout_tunnel", "proxy_timeout", "timeout"],
        "write idle_timeout_s, which is optional and applies to both sides",
    ),
    (
        &["timeout_connect", "connect_timeout", "proxy_connect_timeout"],
        "write connect_timeout_ms in the pool",
    ),
    (&["maxconn", "limit_conn"], "write max_connections"),
    (&["rate_limit", "limit_req"], "write connections_per_s"),
    (&["server_name", "sni", "host"], "write [[cluster.service.route]] with server_name and pool"),
    (
        &["accept_proxy", "proxy_protocol"],
        "write proxy_from with the addresses of the downstream proxies",
    ),
    (&["send_proxy", "proxy_header"], "write proxy_header = \"v1\" or \"v2\" in the pool"),
    (&["log", "tcplog", "access_log"], "write log_connections = true"),
    (&["keepalive", "clitcpka", "tcpka"], "write keepalive_s; relays default to 300"),
    (&["whitelist", "acl"], "write allow = [\"10.0.0.0/8\"], or deny"),
    (&["check"], "move it to [[cluster.pool]]"),
    (&["balance"], "move it to [[cluster.pool]]"),
    (
        &["server", "servers", "backends"],
        "list the backends in a [[cluster.pool]], and set pool to its name here",
    ),
];

const ROUTE: Hints = &[
    (
        &["sni", "host", "hostname", "name", "server_names"],
        "write server_name = [\"api.example.org\"]",
    ),
    (&["backend", "use_backend", "default_backend"], "write pool = \"NAME\""),
];

const POOL: Hints = &[
    (
        &["backend", "backends", "server", "servers", "members", "address"],
        "write each backend as a table: backend = [{ name = \"pg1\", address = \"10.0.0.11:5432\" }]",
    ),
    (
        &["mode", "port", "bind", "kind"],
        "move it to [[cluster.service]], as kind = \"relay\" and port",
    ),
    (
        &["algorithm", "method", "lb_method"],
        "write balance = \"round_robin\", \"least\" or \"source\"",
    ),
    (
        &["inter", "interval", "check_inter", "check_interval"],
        "write check_every_ms, in milliseconds",
    ),
    (&["rise", "check_passes"], "write check_rise"),
    (&["fall", "max_fails"], "write check_fall"),
    (&["timeout_check"], "write check_timeout_ms, in milliseconds"),
    (
        &["timeout_connect", "proxy_connect_timeout", "timeout"],
        "write connect_timeout_ms, in milliseconds",
    ),
    (&["timeout_queue"], "write queue_ms, in milliseconds"),
    (
        &["timeout_server", "timeout_client", "timeout_tunnel"],
        "write idle_timeout_s in the service",
    ),
    (&["maxconn", "max_conns"], "write max_connections"),
    (&["slowstart"], "write slow_start_s, in seconds"),
    (&["option", "httpchk", "health_check"], "write check = \"http\" and check_path"),
    (&["send_proxy", "send_proxy_v2", "proxy_protocol"], "write proxy_header = \"v1\" or \"v2\""),
];

const BACKEND: Hints = &[
    (&["name"], "write e.g. name = \"pg1\"; `holdfast backends` displays this name"),
    (&["weight"], "expected 0 to 256, relative to the other backends in the pool"),
    (
        &["host", "ip", "server", "port", "addr"],
        "write the host and port as address = \"10.0.0.11:5432\"",
    ),
    (&["maxconn", "max_conns"], "write max_connections"),
    (
        &["disabled", "down", "enabled"],
        "write weight = 0, or run: holdfast backends drain POOL/BACKEND",
    ),
    (
        &["check", "inter", "rise", "fall"],
        "write check, check_every_ms, check_rise, check_fall in the pool",
    ),
    (
        &["send_proxy", "send_proxy_v2", "proxy_header"],
        "write proxy_header = \"v1\" or \"v2\" in the pool",
    ),
    (&["slowstart", "slow_start", "slow_start_s"], "write slow_start_s in the pool"),
];

const NODE: Hints = &[
    (&["state"], "write priority; the node with the higher value starts as primary"),
    (&["interface", "device", "address"], "write device and address in [node.lan]"),
    (&["gateway"], "move it to [node.lan]"),
    (&["driver"], "write profile = \"af_packet\"; `holdfast profiles` lists them"),
    (&["core", "cpus", "cpu", "nbthread"], "write cores = [1]"),
];

const LAN: Hints = &[
    (&["interface"], "write device"),
    (&["ip", "addresses"], "write address = \"10.0.0.1/24\""),
    (&["router", "gw", "default_gateway"], "write gateway = \"10.0.0.254\""),
    VLAN,
];

const LINK: Hints = &[
    (&["interface"], "write device"),
    (&["ip", "addresses"], "write address = \"10.1.0.1/24\""),
    VLAN,
];

const VLAN: (&[&str], &str) = (
    &["vlan", "vlan_id", "vid", "tag", "vlans"],
    "write vlan = 120, using the ID of the tagged VLAN",
);
