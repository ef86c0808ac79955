//! Tests for relays and their pools.

use super::{ConfigError, GOOD, NodeConfig, assert_contains, read, with};
use engine::settings::Balance;

#[test]
fn relay_names_a_pool_of_backends() {
    let head = "[[cluster.service]]\nname = \"echo\"";
    let relay = "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\n";
    let pool = "[[cluster.pool]]\nname = \"postgres\"\n";
    let backend = |address: &str| {
        format!("[[cluster.pool.backend]]\nname = \"pg1\"\naddress = \"{address}\"\n")
    };
    let read = |relay: &str, pool: &str| with(head, &format!("{relay}{pool}{head}"));
    let named = format!("{relay}pool = \"postgres\"\n");
    let config = read(&named, &format!("{pool}{}", backend("10.0.5.11:5432"))).unwrap();
    let service = &config.cluster.services[0];
    assert_eq!(service.kind, engine::settings::ServiceKind::Relay { pool: 0 });
    assert!(service.keepalive.is_some() && service.idle_timeout_us.is_none());
    assert_eq!(config.cluster.engine(0).pools[0].backends.len(), 1);
    for (relay, pool, words) in [
        (relay.to_owned(), String::new(), ["cluster.service[0].pool", "missing"]),
        (named.clone(), String::new(), ["unknown pool \"postgres\"", "[[cluster.pool]]"]),
        (named.clone(), pool.to_owned(), ["has 0 backends", "1 to 1024"]),
        (
            named.clone(),
            pool.to_owned() + &backend("10.77.0.100:1"),
            ["is a VIP of this cluster", "the backend's own address"],
        ),
        (
            named.clone(),
            pool.to_owned() + &backend("db 1:5432"),
            ["\"db 1:5432\"", "10.0.5.11:5432"],
        ),
        (
            named + "commit = \"swfr\"\n",
            pool.to_owned() + &backend("10.0.5.11:1"),
            ["commit", "expected \"all\" or \"majority\""],
        ),
    ] {
        assert_contains(&read(&relay, &pool).unwrap_err().to_string(), &words);
    }
}

/// Parses [`GOOD`] with `tables` inserted before its first service.
fn with_tables(tables: &str) -> Result<NodeConfig, ConfigError> {
    let head = "[[cluster.service]]\nname = \"echo\"";
    with(head, &format!("{tables}\n{head}"))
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
    let good = backend_table("pg1", "10.0.5.11:5432", "");
    assert!(
        with_relay("", &(good.clone() + &backend_table("pg2", "10.0.5.12:5432", "weight = 0")))
            .is_ok()
    );
    for (backends, words) in [
        (
            backend_table("pg1", "10.0.5.11:0", ""),
            ["backend[0].address", "10.0.5.11:0", "and a port"],
        ),
        (
            backend_table("pg1", "127.0.0.1:1", ""),
            ["backend[0].address", "remote host", "service LAN"],
        ),
        (
            backend_table("pg1", "10.77.0.1:1", ""),
            ["backend[0].address", "a node's own", "machine"],
        ),
        (
            backend_table("pg1", "10.77.0.2:1", ""),
            ["backend[0].address", "a node's own", "machine"],
        ),
        (
            backend_table("pg1", "[fd77::5]:1", ""),
            ["backend[0].address", "IP version", "cluster.vip"],
        ),
        (
            backend_table("pg1", "10.0.5.11:1", "weight = 0"),
            ["pool[0].backend", "weight", "weight = 1"],
        ),
        (
            backend_table("pg1", "10.0.5.11:1", "weight = 257"),
            ["backend[0].weight", "257", "0 to 256"],
        ),
        (
            backend_table("pg1", "10.0.5.11:1", "weight = -1"),
            ["backend[0].weight", "-1", "0 to 256"],
        ),
        (
            good.clone() + &backend_table("pg1", "10.0.5.12:1", ""),
            ["backend[1].name", "\"pg1\"", "a unique name"],
        ),
        (
            good.clone() + &backend_table("pg2", "10.0.5.11:5432", ""),
            ["backend[1].address", "already the address of \"pg1\"", "higher weight"],
        ),
    ] {
        assert_contains(&with_relay("", &backends).unwrap_err().to_string(), &words);
    }
}

#[test]
fn relayed_connection_counts_twice_in_cluster_limit() {
    let backends = backend_table("pg1", "10.0.5.11:5432", "");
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
        "cluster.pool[0].backend",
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
fn single_writer_needs_a_check_and_excludes_other_policies() {
    let backends =
        backend_table("pg1", "10.0.5.11:5432", "") + &backend_table("pg2", "10.0.5.12:5432", "");
    let pool = |keys: &str| with_relay("", &format!("{keys}\n{backends}"));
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
        assert_contains(&pool(keys).unwrap_err().to_string(), &[words]);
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
        assert_contains(&clients(&service).unwrap_err().to_string(), &words);
    }
    let only = with_tables(&format!(
        "[[cluster.service]]\nname = \"tls\"\nkind = \"relay\"\nport = 443\n{}\
         [[cluster.pool]]\nname = \"pg\"\n{good}",
        route("a.org", "pg")
    ));
    assert!(only.unwrap().cluster.services[0].clients.routes_only);
}

#[test]
fn check_keys_are_validated_per_kind() {
    use worker::checks::CheckKind;
    let checked = |keys: &str| {
        let backends = backend_table("pg1", "10.0.5.11:5432", "");
        with_relay("", &format!("{keys}\n{backends}"))
    };
    let check = |keys: &str| checked(keys).unwrap().cluster.checks.remove(0);
    assert!(checked("").unwrap().cluster.checks.is_empty());
    let basic = check("check = \"connect\"");
    assert_eq!((basic.every_us, basic.timeout_us), (2_000_000, 2_000_000));
    assert_eq!((basic.rise, basic.fall, basic.resets, basic.port), (2, 3, false, None));
    let patroni =
        "check = \"http\"\ncheck_port = 8008\ncheck_path = \"/primary\"\nwhen_down = \"reset\"";
    let patroni = check(patroni);
    assert_eq!((patroni.port, patroni.resets, patroni.pool), (Some(8008), true, 0));
    for (status, expected) in [
        ("", vec![(200, 399)]),
        ("check_status = 204", vec![(204, 204)]),
        ("check_status = \"200-299\"", vec![(200, 299)]),
        ("check_status = [200, \"300 - 399\", \"503\"]", vec![(200, 200), (300, 399), (503, 503)]),
    ] {
        let CheckKind::Http { status, .. } = check(&format!("check = \"http\"\n{status}")).kind
        else {
            panic!("expected an HTTP check");
        };
        assert_eq!(status, expected);
    }
    let redis = "check = \"expect\"\ncheck_send = \"PING\\r\\n\"\ncheck_expect = \"+PONG\"";
    let (send, expect) = ("PING\r\n".into(), "+PONG".into());
    assert_eq!(check(redis).kind, CheckKind::Expect { send, expect });
    for (keys, words) in [
        ("check = \"ping\"", ["pool[0].check:", "unknown value \"ping\"", "\"connect\", \"http\""]),
        ("check_path = \"/\"", ["check_path", "no health check", "set check = \"http\""]),
        ("when_down = \"reset\"", ["when_down", "no health check", "\"connect\" or \"http\""]),
        (
            "check = \"connect\"\ncheck_host = \"a\"",
            ["check_host", "does not apply to check \"connect\"", "\"http\" or \"tls\""],
        ),
        (
            "check = \"tls\"\ncheck_expect = \"a\"",
            ["check_expect", "does not apply to check \"tls\"", "check = \"expect\""],
        ),
        ("check = \"connect\"\ncheck_every_ms = 99", ["check_every_ms", "99", "100 to 600000"]),
        (
            "check = \"connect\"\ncheck_timeout_ms = 2001",
            ["check_timeout_ms", "2001", "50 to 2000"],
        ),
        ("check = \"connect\"\ncheck_port = 65536", ["check_port", "65536", "1 to 65535"]),
        ("check = \"connect\"\ncheck_fall = 0", ["check_fall", "0 is", "1 to 100"]),
        (
            "check = \"connect\"\nwhen_down = \"drop\"",
            ["when_down", "\"drop\"", "\"keep\", \"reset\""],
        ),
        ("check = \"http\"\ncheck_path = \"health\"", ["check_path", "\"health\"", "\"/health\""]),
        ("check = \"http\"\ncheck_path = \"/a b\"", ["check_path", "\"/a b\"", "%20"]),
        (
            "check = \"http\"\ncheck_host = \"a\\r\\nX: y\"",
            ["check_host", r"\r\n", "db.example.org"],
        ),
        ("check = \"http\"\ncheck_method = \"get\"", ["check_method", "\"get\"", "\"GET\""]),
        ("check = \"http\"\ncheck_status = \"2xx\"", ["check_status", "\"2xx\"", "200-299"]),
        ("check = \"http\"\ncheck_status = \"300-200\"", ["check_status", "300-200", "a list"]),
        (
            "check = \"http\"\ncheck_status = true",
            ["check_status", "a status such as 200", "range"],
        ),
        (
            "check = \"tls\"\ncheck_host = \"10.0.0.1\"",
            ["check_host", "10.0.0.1", "without a port"],
        ),
        ("check = \"expect\"", ["check_expect", "missing", "+PONG"]),
        ("check = \"expect\"\ncheck_expect = \"\"", ["check_expect", "0 bytes", "1 to 1024"]),
    ] {
        assert_contains(&checked(keys).unwrap_err().to_string(), &words);
    }
}

/// Nodes must agree on their checks. Without checks, the manifest must still match the previous release.
#[test]
fn nodes_compare_their_checks() {
    let backends = backend_table("pg1", "10.0.5.11:5432", "");
    let lines = |keys: &str| {
        let manifest = with_relay("", &format!("{keys}\n{backends}")).unwrap().manifest();
        let check_lines = manifest.text().lines().filter(|line| line.contains("cluster.check"));
        check_lines.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(lines(""), [""; 0]);
    let http = lines("check = \"http\"\ncheck_path = \"/primary\"");
    let path = "cluster.check[pg].kind.http.path = \"/primary\"".to_owned();
    assert!(http.contains(&path), "{http:?}");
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
