//! Tests for service ports, addresses and connection logging.

use super::super::{format_listeners, testing::GOOD};
use super::{ConfigError, NodeConfig, assert_contains, read};

/// Parses [`GOOD`] with two VIPs of each IP version, and with its services replaced by `services`.
fn with_services(services: &str) -> Result<NodeConfig, ConfigError> {
    let (head, rest) = GOOD.split_once("[[cluster.service]]").unwrap();
    let node = &rest[rest.find("[node]").unwrap()..];
    let vips = "\"10.77.0.100/24\", \"10.77.0.101/24\", \"fd77::100/64\", \"fd77::101/64\"";
    let text = head.replace("\"10.77.0.100/24\"", vips) + services + "\n" + node;
    read(&text.replace("\"10.77.0.1/24\"", "[\"10.77.0.1/24\", \"fd77::1/64\"]"))
}

fn service(name: &str, keys: &str) -> String {
    format!("[[cluster.service]]\nname = \"{name}\"\nkind = \"echo\"\n{keys}\n")
}

fn error_with(services: &[String]) -> String {
    with_services(&services.concat()).unwrap_err().to_string()
}

#[test]
fn services_may_share_a_port_at_different_addresses() {
    let vip = "port = 5432\nvip = [\"10.77.0.100\", \"fd77::100\"]";
    let (orders, billing) =
        (service("orders", vip), service("billing", &vip.replace("100", "101")));
    let config = with_services(&format!("{orders}{billing}")).unwrap();
    let services = &config.cluster.engine(0).services;
    assert_eq!(config.cluster.engine(0).build().map(drop), Ok(()));
    assert_eq!(format_listeners(&services[0]), "5432 at 10.77.0.100, fd77::100");
    assert_eq!(format_listeners(&services[1]), "5432 at 10.77.0.101, fd77::101");
    let everywhere = service("all", "port = 5432");
    for (other, words) in [
        (
            everywhere,
            ["service[1].port", "\"orders\" and \"all\" both use port 5432", "its own vip"],
        ),
        (
            service("both", "port = \"5000-6000\"\nvip = \"fd77::100\""),
            ["service[1].port", "\"orders\" and \"both\" both use port 5432", "its own port"],
        ),
    ] {
        assert_contains(&error_with(&[orders.clone(), other]), &words);
    }
    for invalid in ["10.77.0.102", "10.77.0.100/24", "vip"] {
        let keys = format!("port = 1\nvip = \"{invalid}\"");
        let other = "port = 1\nvip = \"10.77.0.101/24\"";
        let message = error_with(&[service("a", &keys), service("b", other)]);
        let words = ["service[0].vip", invalid, "an address in cluster.vip, without prefix length"];
        assert_contains(&message, &words);
        assert_eq!(message.lines().count(), 2, "{message}");
    }
}

#[test]
fn service_has_one_port_a_range_or_a_list() {
    for (port, expected) in [
        ("5432", "5432"),
        ("\"5432\"", "5432"),
        ("\"50000-50100\"", "50000-50100"),
        ("[80, 443]", "80, 443"),
        ("[21, \"50000-50100\"]", "21, 50000-50100"),
    ] {
        let config = with_services(&service("a", &format!("port = {port}"))).unwrap();
        assert_eq!(format_listeners(&config.cluster.services[0]), expected);
    }
    for port in ["0", "65536", "-1", "\"9-8\"", "\"http\"", "[80, \"1-\"]", "[]", "true", "1.5"] {
        let message = error_with(&[service("a", &format!("port = {port}"))]);
        assert_contains(&message, &["service[0].port", "5432", "\"50000-50100\""]);
    }
}

/// Nodes compare the manifest during an upgrade.
#[test]
fn manifest_omits_the_optional_keys_at_their_defaults() {
    let basic = with_services(&service("a", "port = 7\nlog_connections = true")).unwrap();
    let text = basic.manifest();
    for word in ["ports", "service[a].vip", "log_skips_empty"] {
        assert!(!text.text().contains(word), "{word}: {}", text.text());
    }
    let all = "port = [7, \"9-10\"]\nvip = \"fd77::100\"\nlog_connections = \"with_bytes\"";
    let all = with_services(&service("a", all)).unwrap();
    let lines = [
        "cluster.service[a].port = 7\n",
        "cluster.service[a].ports[0] = \"7\"\n",
        "cluster.service[a].ports[1] = \"9-10\"\n",
        "cluster.service[a].vip[0] = \"fd77::100\"\n",
        "cluster.service[a].clients.log = true\n",
        "cluster.service[a].clients.log_skips_empty = true\n",
    ];
    assert_contains(all.manifest().text(), &lines);
}

#[test]
fn relays_reserve_source_ports() {
    let relay = service("db", "port = \"20000-52767\"\npool = \"pg\"").replace("echo", "relay");
    let pool = "[[cluster.pool]]\nname = \"pg\"\n[[cluster.pool.backend]]\nname = \"pg1\"\n\
                address = \"10.77.0.20:5432\"\n";
    assert!(
        with_services(&format!("{relay}{pool}")).is_ok(),
        "exactly 32768 ports must be accepted"
    );
    let one_more = service("more", "port = 7\nvip = \"fd77::101\"");
    let message = error_with(&[relay, one_more.clone(), pool.to_owned()]);
    assert_contains(&message, &["32769 ports of fd77::101", "at most 32768", "relay"]);
    assert_eq!(message.lines().count(), 1, "{message}");
    let without = service("all", "port = \"8-65535\"");
    assert!(
        with_services(&format!("{without}{one_more}")).is_ok(),
        "the limit applies only if there is a relay"
    );
}

#[test]
fn log_connections_accepts_only_known_values() {
    let logged = |value: &str| {
        let config = with_services(&service("a", &format!("port = 7\nlog_connections = {value}")));
        config.map(|config| config.cluster.services[0].clients.clone())
    };
    for (value, log, log_skips_empty) in
        [("false", false, false), ("true", true, false), ("\"with_bytes\"", true, true)]
    {
        let clients = logged(value).unwrap();
        assert_eq!((clients.log, clients.log_skips_empty), (log, log_skips_empty), "{value}");
    }
    for value in ["\"yes\"", "1"] {
        let message = logged(value).unwrap_err().to_string();
        assert_contains(
            &message,
            &["service[0].log_connections", "\"with_bytes\" or \"start_and_end\""],
        );
    }
}
