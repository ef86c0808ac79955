//! Words for single keys of `node.toml`: what to write for the keys of HAProxy, keepalived and nginx, and
//! what is expected where the type of a value does not tell.

/// What a message says of a key, by its path without indices.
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

/// Keys of a table that have the same words.
type Hints = &'static [(&'static [&'static str], &'static str)];

/// Also of lines as in a `haproxy.cfg`.
const FILE: Hints = &[
    (&["cluster", "node", "peer"], "install.md in the manual has a whole file"),
    (&["service", "frontend", "listen"], "write [[cluster.service]]"),
    (&["pool", "backend", "upstream"], "write [[cluster.pool]]"),
    (&["server"], "write [[cluster.pool.backend]] with name and address"),
    (&["vip", "virtual_ipaddress"], "write vip = [\"10.0.0.100/24\"] in [cluster]"),
    (&["bind"], "write port in [[cluster.service]], and vip in [cluster]"),
    (&["default_backend", "use_backend"], "write pool in [[cluster.service]]"),
    (&["lan", "link"], "write [node.lan] and [node.link]"),
    (
        &["global", "defaults", "mode", "option", "timeout", "balance", "maxconn", "stats"],
        "relays.md in the manual has a table of what to write for a haproxy.cfg",
    ),
];

const CLUSTER: Hints = &[
    (&["vips", "virtual_ipaddress", "bind"], "write vip = [\"10.0.0.100/24\"]"),
    (&["frontend", "listen", "services"], "write [[cluster.service]]"),
    (&["pools", "upstream"], "write [[cluster.pool]]"),
    (
        &["backend", "backends", "server", "servers"],
        "write [[cluster.pool]], and [[cluster.pool.backend]] for each server",
    ),
    (&["maxconn"], "write max_connections"),
    (&["auth_pass", "password", "key"], "write secret, from: openssl rand -hex 32"),
    (&["advert_int"], "write heartbeat_ms"),
    (&["priority"], "write it in [node]"),
];

const SERVICE: Hints = &[
    (
        &["kind"],
        "expected \"relay\" for your own servers, or \"http\", \"echo\", \"discard\", \"stream\"",
    ),
    (&["bind", "listen", "ports"], "write port = 5432; the address is cluster.vip"),
    (
        &["mode", "type", "protocol"],
        "write kind = \"relay\", which passes on any protocol over TCP",
    ),
    (
        &["default_backend", "backend", "use_backend", "proxy_pass", "upstream"],
        "write pool = \"NAME\"",
    ),
    (
        &["timeout_client", "timeout_server", "timeout_tunnel", "proxy_timeout", "timeout"],
        "write idle_timeout_s, for both sides; none is needed",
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
        "write proxy_from with the addresses of the proxies in front",
    ),
    (&["send_proxy", "proxy_header"], "write proxy_header = \"v1\" or \"v2\" in the pool"),
    (&["log", "tcplog", "access_log"], "write log_connections = true"),
    (&["keepalive", "clitcpka", "tcpka"], "write keepalive_s; relays have 300 by themselves"),
    (&["whitelist", "acl"], "write allow = [\"10.0.0.0/8\"], or deny"),
    (&["check"], "write it in [[cluster.pool]]"),
    (&["balance"], "write it in [[cluster.pool]]"),
    (
        &["server", "servers", "backends"],
        "write [[cluster.pool]] with the servers, and its name here as pool",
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
        "write each server as a table: backend = [{ name = \"pg1\", address = \"10.0.0.11:5432\" }]",
    ),
    (
        &["mode", "port", "bind", "kind"],
        "write it in [[cluster.service]], as kind = \"relay\" and port",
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
    (&["name"], "write e.g. name = \"pg1\", by which `holdfast backends` shows it"),
    (&["weight"], "expected 0 to 256: weights of one pool count against each other"),
    (&["host", "ip", "server", "port", "addr"], "write both in address = \"10.0.0.11:5432\""),
    (&["maxconn", "max_conns"], "write max_connections"),
    (&["disabled", "down", "enabled"], "write weight = 0, or: holdfast backends drain POOL/SERVER"),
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
    (&["state"], "write priority: the higher one is primary at first"),
    (&["interface", "device", "address"], "write device and address in [node.lan]"),
    (&["gateway"], "write it in [node.lan]"),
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
    "write vlan = 120, the number of the tagged VLAN",
);
