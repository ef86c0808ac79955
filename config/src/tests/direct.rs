//! Tests for pools with direct server return.

use super::relays::{backend_table, with_relay};
use super::{ConfigError, GOOD, NodeConfig, assert_rejected};

fn with_direct(service: &str, pool: &str, backends: &str) -> Result<NodeConfig, ConfigError> {
    with_relay(service, &format!("forward = \"direct\"\n{pool}\n{backends}"))
}

#[test]
fn direct_pool_accepts_backends_on_the_lan() {
    let backends =
        backend_table("pg1", "10.77.0.11:5432", "") + &backend_table("pg2", "10.77.0.12", "");
    let config = with_direct("", "", &backends).unwrap().cluster.engine(0);
    let pool = &config.pools[0];
    assert_eq!((pool.forwards(), pool.is_direct(), pool.can_relay()), (true, true, false));
    let service = config.services.iter().find(|service| service.name == "db").unwrap();
    assert!(!service.uses_cookies(), "a direct pool cannot relay a connection opened by a cookie");
}

#[test]
fn manifest_mentions_direct_only_for_direct_pools() {
    let backends = backend_table("pg1", "10.77.0.11:5432", "");
    let text = |config: NodeConfig| config.manifest().text().to_owned();
    assert!(text(with_direct("", "", &backends).unwrap()).contains("direct"));
    let forwarded = with_relay("", &format!("forward = true\n{backends}")).unwrap();
    assert!(!text(forwarded).contains("direct"));
    let relayed = with_relay("", &format!("forward = false\n{backends}")).unwrap();
    assert!(!text(relayed).contains("forward"));
}

#[test]
fn invalid_direct_pools_are_rejected() {
    let good = backend_table("pg1", "10.77.0.11:5432", "");
    for (address, words) in [
        ("10.0.5.11:5432", ["10.0.5.11 is in another network", "forward = true"]),
        ("10.77.0.11:5433", ["has port 5433", "without a port"]),
        ("db.example.org", ["by DNS name", "backends' IP addresses"]),
    ] {
        assert_rejected(with_direct("", "", &backend_table("pg1", address, "")), &words);
    }
    for (pool, words) in [
        ("proxy_header = \"v2\"", ["clients' original packets", "remove proxy_header"]),
        ("source = [\"10.77.0.100\"]", ["uses direct return on 10.77.0.100", "the service's vip"]),
    ] {
        assert_rejected(with_direct("", pool, &good), &words);
    }
    let cookies = with_direct("syn_cookies_above = 9", "", &good);
    assert_rejected(cookies, &["reply directly to clients", "set the pool's source"]);
    let unknown = with_relay("", &format!("forward = \"dsr\"\n{good}"));
    assert_rejected(unknown, &["\"dsr\"", "true, false or \"direct\""]);
}

#[test]
fn host_mode_accepts_direct_pools_within_its_limits() {
    let good = crate::testing::in_host_mode()
        .replace("10.77.0.1:80", "10.77.0.21:80")
        .replace(", 'fd77::100/64'", "")
        .replace("backend =", "forward = 'direct'\nbackend =");
    assert!(crate::testing::read(&good).unwrap().nonfatal.is_empty());

    let backend = |index| {
        format!("{{ name = 'b{index}', address = '10.1.{}.{}' }},", index / 64, index % 64 + 1)
    };
    let many = format!("backend = [{}", String::from_iter((0..1024).map(backend)));
    for (old, new, reason) in [
        (
            "vip = [",
            "ingress = 'routed'\nvip = [",
            "direct server return cannot be combined with routed",
        ),
        ("10.77.0.21", "10.77.0.2", "is a node's machine"),
        ("10.77.0.21", "web.example", "by DNS name"),
        ("21:80", "21:81", "keep the service's port"),
        ("backend = [", &many, "at most 1024 addresses"),
    ] {
        let message = crate::testing::read(&good.replace(old, new)).unwrap_err().to_string();
        assert!(message.contains(reason), "{reason}: {message}");
    }
}

#[test]
fn other_pool_needs_a_source_that_the_direct_backends_lack() {
    let problems = |service: &str, pool: &str| {
        let tables = format!(
            "[[cluster.service]]\nname = 'old'\nkind = 'relay'\nport = 80\npool = 'old'\nvip = '10.77.0.100'\n\
             [[cluster.pool]]\nname = 'old'\nforward = 'direct'\nbackend = [{{ name = 'one', address = '10.77.0.21' }}]\n\
             [[cluster.service]]\nname = 'new'\nkind = 'relay'\nport = 81\npool = 'new'\n{service}\n\
             [[cluster.pool]]\nname = 'new'\nbackend = [{{ name = 'one', address = '10.77.0.21' }}]\n{pool}\n"
        );
        let text =
            GOOD.replace("\"10.77.0.100/24\"", "\"10.77.0.100/24\", \"10.77.0.101/24\"") + &tables;
        format!("{:?}", crate::testing::read(&text).unwrap().nonfatal)
    };

    for (service, pool, conflicts) in [
        ("", "", true),
        ("", "forward = true\nsource = '10.77.0.101'", true),
        ("vip = '10.77.0.101'", "source = '10.77.0.100'\nsource_only = true", true),
        ("", "source = '10.77.0.101'\nsource_only = true", false),
        ("vip = '10.77.0.101'", "", false),
        ("", "transparent = true", false),
    ] {
        let found = problems(service, pool);
        assert_eq!(
            found.contains("cannot reply to the source address 10.77.0.100"),
            conflicts,
            "{pool}: {found}"
        );
    }
}
