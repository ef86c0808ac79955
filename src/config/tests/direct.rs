//! Pools whose servers answer clients themselves.

use super::relays::{server, with_relay};
use super::{ConfigError, NodeConfig, assert_says};

fn with_direct(service: &str, pool: &str, servers: &str) -> Result<NodeConfig, ConfigError> {
    with_relay(service, &format!("forward = \"direct\"\n{pool}\n{servers}"))
}

#[test]
fn servers_on_the_lan_may_answer_clients_themselves() {
    let servers = server("pg1", "10.77.0.11:5432", "") + &server("pg2", "10.77.0.12", "");
    let config = with_direct("", "", &servers).unwrap().cluster.engine(0);
    let pool = &config.pools[0];
    assert_eq!((pool.forward, pool.direct, pool.can_relay()), (true, true, false));
    let service = config.services.iter().find(|service| service.name == "db").unwrap();
    assert!(!service.uses_cookies(), "nobody could go on from one");
}

/// Nodes of the last release do not know it.
#[test]
fn nodes_are_told_of_direct_pools_alone() {
    let servers = server("pg1", "10.77.0.11:5432", "");
    let text = |config: NodeConfig| config.manifest().text().to_owned();
    assert!(text(with_direct("", "", &servers).unwrap()).contains("direct"));
    let forwarded = with_relay("", &format!("forward = true\n{servers}")).unwrap();
    assert!(!text(forwarded).contains("direct"));
    let relayed = with_relay("", &format!("forward = false\n{servers}")).unwrap();
    assert!(!text(relayed).contains("forward"));
}

#[test]
fn direct_pools_that_cannot_work_are_refused() {
    let good = server("pg1", "10.77.0.11:5432", "");
    let elsewhere = server("pg1", "10.0.5.11:5432", "");
    for (service, pool, servers, words) in [
        ("", "", &elsewhere, ["10.0.5.11 is in another network", "forward = true"]),
        ("", "", &server("pg1", "10.77.0.11:5433", ""), ["has port 5433", "without a port"]),
        ("", "", &server("pg1", "db.example.org", ""), ["goes by a name", "server's address"]),
        ("", "proxy_header = \"v2\"", &good, ["clients' own packets", "remove proxy_header"]),
        ("", "source = [\"10.77.0.100\"]", &good, ["is at 10.77.0.100", "vip of the service"]),
        ("syn_cookies_above = 9", "", &good, ["answer clients themselves", "add source"]),
    ] {
        let error = with_direct(service, pool, servers).unwrap_err().to_string();
        assert_says(&error, &words);
    }
    let error = with_relay("", &format!("forward = \"dsr\"\n{good}")).unwrap_err().to_string();
    assert_says(&error, &["\"dsr\"", "true, false or \"direct\""]);
}
