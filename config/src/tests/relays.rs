//! Tests for relays and their pools.

use super::{ConfigError, GOOD, NodeConfig, assert_contains, assert_rejected, read, with_tables};
use engine::settings::Balance;

#[test]
fn relay_names_a_pool_of_backends() {
    let relay = "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\n";
    let pool = "[[cluster.pool]]\nname = \"postgres\"\n";
    let backend = |address| pool.to_owned() + &backend_table("pg1", address, "");
    let read = |relay: &str, pool: &str| with_tables(&format!("{relay}{pool}"));
    let named = format!("{relay}pool = \"postgres\"\n");
    let config = read(&named, &backend("10.0.5.11:5432")).unwrap();
    let service = &config.cluster.services[0];
    assert_eq!(service.kind, engine::settings::ServiceKind::Relay { pool: 0 });
    assert!(service.keepalive.is_some() && service.idle_timeout_us.is_none());
    assert_eq!(config.cluster.engine(0).pools[0].backends.len(), 1);
    let early = format!("{named}commit = \"swfr\"\n");
    for (relay, pool, words) in [
        (relay, String::new(), ["cluster.service[0].pool", "missing"]),
        (&named, String::new(), ["unknown pool \"postgres\"", "[[cluster.pool]]"]),
        (
            &named,
            backend("10.77.0.100:1"),
            ["is a VIP of this cluster", "the backend's own address"],
        ),
        (&named, backend("db 1:5432"), ["\"db 1:5432\"", "10.0.5.11:5432"]),
        (
            &early,
            backend("10.0.5.11:1"),
            ["commit: \"swfr\" cannot", "expected \"all\" or \"majority\""],
        ),
    ] {
        assert_rejected(read(relay, &pool), &words);
    }
}

#[test]
fn pool_without_usable_backends_causes_only_a_warning() {
    let unweighted = backend_table("pg1", "10.0.5.11:5432", "weight = 0");
    for keys in ["", "backend = []", "forward = true\ncheck = \"connect\"", &unweighted] {
        let config = with_relay("", keys).unwrap();
        let warnings = Vec::from_iter(crate::pools::warnings(&config.cluster.pools));
        assert!(warnings[0].starts_with("pool \"pg\" has no backend"), "{warnings:?}");
    }
}

#[test]
fn size_that_needs_a_longer_detection_timeout_causes_a_warning() {
    let mut cluster = with_relay("", &backend_table("pg1", "10.0.5.11:5432", "")).unwrap().cluster;
    cluster.services.clear();
    cluster.pools = vec![cluster.pools[0].clone(); 3_000];

    cluster.detection_timeout_ms = 23;
    let warning = crate::counts::reload_warning(&cluster).unwrap();
    assert_contains(&warning, &["6000 services", "detection_timeout_ms to at least 24"]);
    cluster.detection_timeout_ms = 24;
    assert_eq!(crate::counts::reload_warning(&cluster), None);
}

/// Parses a configuration with a relay and its pool. `service` and `backends` are appended to their tables.
pub fn with_relay(service: &str, backends: &str) -> Result<NodeConfig, ConfigError> {
    with_tables(&format!(
        "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\npool = \"pg\"\n{service}\n\
         [[cluster.pool]]\nname = \"pg\"\n{backends}"
    ))
}

pub fn backend_table(name: &str, address: &str, more: &str) -> String {
    format!("[[cluster.pool.backend]]\nname = \"{name}\"\naddress = \"{address}\"\n{more}\n")
}

#[test]
fn pool_with_invalid_backends_is_rejected() {
    for (address, keys, words) in [
        ("10.0.5.11:0", "", ["backend[0].address", "10.0.5.11:0", "and a port"]),
        ("127.0.0.1:1", "", ["backend[0].address", "remote host", "service LAN"]),
        ("10.77.0.1:1", "", ["backend[0].address", "a node's own", "machine"]),
        ("10.77.0.2:1", "", ["backend[0].address", "a node's own", "machine"]),
        ("[fd77::5]:1", "", ["backend[0].address", "IP version", "cluster.vip"]),
        ("10.0.5.11:1", "weight = 257", ["backend[0].weight", "257", "0 to 256"]),
        ("10.0.5.11:1", "weight = -1", ["backend[0].weight", "-1", "0 to 256"]),
    ] {
        assert_rejected(with_relay("", &backend_table("pg1", address, keys)), &words);
    }
    let first = backend_table("pg1", "10.0.5.11:5432", "");
    let second = |name, address, keys| {
        with_relay("", &(first.clone() + &backend_table(name, address, keys)))
    };
    assert!(second("pg2", "10.0.5.12:5432", "weight = 0").is_ok());
    let words = ["backend[1].name", "\"pg1\"", "a unique name"];
    assert_rejected(second("pg1", "10.0.5.12:1", ""), &words);
    let words = ["backend[1].address", "already the address of \"pg1\"", "higher weight"];
    assert_rejected(second("pg2", "10.0.5.11:5432", ""), &words);
}

#[test]
fn relayed_connection_counts_twice_in_cluster_limit() {
    let backends = "forward = false\n".to_owned() + &backend_table("pg1", "10.0.5.11:5432", "");
    assert!(with_relay("max_connections = 10000", &backends).is_ok());
    let message = with_relay("max_connections = 10001", &backends).unwrap_err().to_string();
    let words = ["service[0].max_connections", "10001 clients", "at most 10000", "20002"];
    assert_contains(&message, &words);
    let text = GOOD.replace("name = \"lab\"", "name = \"lab\"\nmax_connections = 1");
    assert!(read(&text).is_ok());
    let relay = "kind = \"relay\"\npool = \"pg\"";
    let message = read(&text.replace("kind = \"echo\"", relay)).unwrap_err().to_string();
    assert_contains(&message, &["cluster.max_connections: 1 is", "at least 2"]);
}

/// No error may mask any of the others.
#[test]
fn all_relay_errors_are_reported_together() {
    let tables = format!(
        "[[cluster.service]]\nname = \"a\"\nkind = \"relay\"\nport = 7\npool = \"none\"\ncommit = \"swfr\"\n\
         [[cluster.service]]\nname = \"b\"\nkind = \"relay\"\nport = 5432\nmax_connections = 10001\n\
         [[cluster.pool]]\nname = \"empty\"\n\
         [[cluster.pool]]\nname = \"vip\"\n{}",
        backend_table("v", "10.77.0.100:80", "")
    );
    let message = with_tables(&tables).unwrap_err().to_string();
    let keys: Vec<_> = message.lines().map(|line| line.split(": ").nth(1).unwrap()).collect();
    let expected = [
        "cluster.pool[1].backend[0].address",
        "cluster.service[0].pool",
        "cluster.service[0].commit",
        "cluster.service[1].pool",
        "cluster.service[2].port",
        "cluster.service[1].max_connections",
    ];
    assert_eq!(keys, expected, "{message}");
}

#[test]
fn control_characters_in_names_are_escaped() {
    let tables = "[[cluster.pool]]\nname = \"p\\u001b[2J\\nx\"\n";
    let message = with_tables(tables).unwrap_err().to_string();
    assert_contains(&message, &[r#"invalid name "p\u{1b}[2J\nx""#]);
    assert!(message.lines().all(|line| line.starts_with("/etc/holdfast")), "{message}");
}

/// An invalid VIP must not cause an additional error for every backend.
#[test]
fn invalid_vip_causes_no_backend_errors() {
    let text = GOOD.replace("10.77.0.100/24", "10.77.0.300/24").replace(
        "kind = \"echo\"\nport = 7\n",
        &format!(
            "kind = \"relay\"\nport = 7\npool = \"pg\"\n[[cluster.pool]]\nname = \"pg\"\n{}",
            backend_table("pg1", "10.0.5.11:5432", "")
        ),
    );
    let message = read(&text).unwrap_err().to_string();
    assert_contains(&message, &["cluster.vip[0]"]);
    assert_eq!(message.lines().count(), 1, "{message}");
}

#[test]
fn backend_limit_overrides_that_of_the_pool() {
    let backends = "max_connections = 100\nqueue_ms = 0\nslow_start_s = 30\n".to_owned()
        + &backend_table("pg1", "10.0.5.11:5432", "max_connections = 7")
        + &backend_table("pg2", "10.0.5.12:5432", "");
    let pool = with_relay("", &backends).unwrap().cluster.pools.remove(0);
    let limits: Vec<_> = pool.backends.iter().map(|backend| backend.max_connections).collect();
    assert_eq!(limits, [Some(7), Some(100)]);
    assert_eq!((pool.queue_us, pool.slow_start_us), (0, 30_000_000));
}

#[test]
fn retries_are_limited_and_need_a_mode_that_counts_them() {
    let pool = |keys: &str| {
        with_relay("", &format!("{keys}\n{}", backend_table("pg1", "10.0.5.11:5432", "")))
    };
    assert_eq!(pool("retries = 0").unwrap().cluster.pools[0].retries, Some(0));
    assert_rejected(pool("retries = 256"), &["retries", "100"]);
    assert_rejected(pool("retries = 2\nreplay = true"), &["retries", "set connect_timeout_ms"]);
}

#[test]
fn either_name_of_the_key_accepts_the_risk_of_two_writers() {
    let pool = "[[cluster.pool]]\nname = 'pg'\nbalance = 'single_writer'\ncheck = 'connect'\n\
                backend = [{ name = 'pg1', address = '10.0.5.11:5432' }]";
    let with = |key: &str| {
        let head = super::GOOD.replacen("[cluster]", &format!("[cluster]\n{key}"), 1);
        super::read(&format!("{head}\n{pool}")).map(|config| config.manifest())
    };

    assert!(with("").unwrap_err().to_string().contains("allow_split_brain"));
    assert_eq!(
        with("allow_split_brain = true").unwrap(),
        with("tls_without_fence = true").unwrap()
    );
}

#[test]
fn single_writer_needs_a_check_and_excludes_other_policies() {
    let backends =
        backend_table("pg1", "10.0.5.11:5432", "") + &backend_table("pg2", "10.0.5.12:5432", "");
    let pool = |keys: &str| with_relay("", &format!("{keys}\n{backends}\n{}", super::tls::FENCE));
    let valid = "balance = \"single_writer\"\ncheck = \"connect\"\n";
    for (keys, failback) in [("", false), ("failback = true", true)] {
        let balance = pool(&format!("{valid}{keys}")).unwrap().cluster.pools[0].balance;
        assert_eq!(balance, Balance::SingleWriter { failback });
    }
    for (keys, words) in [
        ("failback = true", "without a single writer"),
        ("balance = \"single_writer\"", "add a check"),
        (&format!("{valid}standby = true\nstandby_stateless = true"), "remove standby"),
        (&format!("{valid}when_up = \"reset_backups\""), "use failback"),
    ] {
        assert_rejected(pool(keys), &[words]);
    }
}

#[test]
fn access_lists_and_routes_are_validated() {
    let good = backend_table("pg1", "10.0.5.11:5432", "");
    let clients = |service: &str| {
        with_relay(service, &good).map(|config| config.cluster.services[0].clients.clone())
    };
    let read =
        clients("allow = \"10.0.0.0/8\"\ndeny = [\"10.9.0.0/16\"]\nproxy_from = \"192.0.2.7\"");
    let read = read.unwrap();
    assert!(
        read.may_come("10.1.1.1".parse().unwrap()) && !read.may_come("10.9.1.1".parse().unwrap())
    );
    assert!(read.is_proxy("192.0.2.7".parse().unwrap()) && !read.routes_only);
    let route = |name: &str, pool: &str| {
        format!("[[cluster.service.route]]\nserver_name = \"{name}\"\npool = \"{pool}\"\n")
    };
    let routed = clients(&route("*.Example.org", "pg")).unwrap();
    assert_eq!(routed.route("a.example.org"), Some(0));
    for (service, words) in [
        ("allow = \"10.0.0.0/33\"".to_owned(), ["service[0].allow", "10.0.0.0/33", "10.0.0.0/8"]),
        (route("a b", "pg"), ["route[0].server_name", "\"a b\"", "punycode"]),
        (route("a.*.org", "pg"), ["route[0].server_name", "a.*.org", "leading *."]),
        (route("a.org", "web"), ["route[0].pool", "unknown pool \"web\"", "\"pg\""]),
        (
            route("a.org", "pg") + &route("A.org", "pg"),
            ["route[1]", "already has a route", "remove"],
        ),
    ] {
        assert_rejected(clients(&service), &words);
    }
    let only = with_tables(&format!(
        "[[cluster.service]]\nname = \"tls\"\nkind = \"relay\"\nport = 443\n{}\
         [[cluster.pool]]\nname = \"pg\"\n{good}",
        route("a.org", "pg")
    ));
    assert!(only.unwrap().cluster.services[0].clients.routes_only);
}

#[test]
fn proxies_in_front_of_a_forwarding_pool_are_relayed() {
    let backends = "forward = true\n".to_owned() + &backend_table("pg1", "10.0.5.11:5432", "");
    let config = with_relay("proxy_from = \"10.77.0.9\"", &backends).unwrap().cluster.engine(0);
    let relay = config.services.iter().position(|one| !one.clients.proxy_from.is_empty()).unwrap();
    let pool =
        |last| config.forwards_to(relay as u16, std::net::Ipv4Addr::new(10, 77, 0, last).into());
    assert_eq!((pool(9), pool(10)), (None, Some(0)));
}

#[test]
fn empty_list_is_rejected_unless_it_means_the_same_as_a_missing_key() {
    let backend = backend_table("pg1", "10.0.5.11:5432", "");
    let error = with_relay("allow = []", &backend).unwrap_err().to_string();
    assert!(error.contains("allow") && error.contains("the list is empty"), "{error}");
    assert!(with_relay("", &format!("source = []\n{backend}")).is_err());
    assert!(with_relay("deny = []\nproxy_from = []", &backend).is_ok());
}
