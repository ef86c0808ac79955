//! Tests for clusters with several groups.

use super::super::{
    ConfigError, NodeConfig,
    changes::{self, Effect},
    testing::{GOOD, read},
};

const SECOND: &str = ", \"10.77.0.101/24\"";
const RELAY: &str = r#"groups = 2
[[cluster.service]]
name = "db"
kind = "relay"
port = 5432
pool = "db"
connections_per_s = 800
[[cluster.pool]]
name = "db"
backend = [{ name = "one", address = "10.77.0.11:5432", max_connections = 101 }]
"#;

/// Parses the base configuration with additional VIPs and additional keys in `[cluster]` and `[node]`.
fn file(vips: &str, cluster: &str, node: &str) -> Result<NodeConfig, ConfigError> {
    let text = GOOD.replace("100/24\"]", &format!("100/24\"{vips}]\n{cluster}"));
    read(&text.replace("[node]", &format!("[node]\n{node}")))
}

#[test]
fn one_group_is_not_in_manifest_and_more_need_restart() {
    let one = file("", "groups = 1\ngroup_by = \"hash\"", "").unwrap();
    assert!(!one.manifest().text().contains("group"));
    let found = changes::between(&one, &file("", "groups = 2", "").unwrap());
    assert!(found.iter().any(|it| it.key == "cluster.groups" && it.effect == Effect::Stop));
}

#[test]
fn groups_by_hash_share_one_configuration() {
    let (two, one) = (file("", "groups = 2", "").unwrap(), file("", "shards = 8", "").unwrap());
    assert_eq!(two.cluster.engine(1), one.cluster.engine(0));
    assert_eq!(two.cluster.vmacs().count(), 1);
}

#[test]
fn limits_are_divided_among_the_groups_that_have_the_service() {
    let shares = |text: &str, group: u8| {
        let engine = file(SECOND, text, "").unwrap().cluster.engine(group);
        assert_eq!((engine.clone().build().map(drop), engine.shards), (Ok(()), 4));
        assert_eq!(engine.pools[0].sources, [engine.vips[usize::from(group)]]);
        (
            engine.services[0].limits.rate.unwrap().per_second,
            engine.pools[0].backends[0].max_connections.unwrap(),
        )
    };
    assert_eq!([shares(RELAY, 0), shares(RELAY, 1)], [(400, 50), (400, 51)]);
    assert_eq!(shares(&RELAY.replace("port =", "vip = [\"10.77.0.101\"]\nport ="), 1), (800, 101));
}

#[test]
fn invalid_group_settings_are_rejected() {
    for (cluster, node, words) in [
        ("groups = 3", "", "the number of nodes"),
        ("copies = 1", "", "cluster.copies"),
        ("groups = 2\ngroup_by = \"address\"", "", "group 1 would have no address"),
        ("groups = 2\nshards = 2049", "", "at most 2048"),
        ("groups = 2\ncontrol_port = 63487", "", "at most 63486"),
        ("groups = 2", "claim = [\"/bin/true\"]", "node.claim"),
        ("", "backup_timeout_ms = 20", "not safe in a pair"),
        ("", "backup_timeout_ms = 1", "two heartbeats"),
        (&RELAY.replace("101", "1"), "", "2 groups"),
        (
            &format!("{RELAY}balance = \"single_writer\"\ncheck = \"connect\""),
            "",
            "different writers",
        ),
    ] {
        let error = file("", cluster, node).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}
