//! Tests for services that terminate TLS.

use std::path::PathBuf;

use engine::{settings::ProxyHeader, tls::Version};

use super::{ConfigError, GOOD, NodeConfig, assert_contains, assert_rejected, read};
use crate::{changes::tls_obstacle, tests::is_reloadable};

pub(super) const FENCE: &str = "[register]\nfence = '/sbin/fence'";
const ECHO: &str = "kind = 'echo'\ntls_cert_file = 'a.pem'";
const HTTP: &str = "kind = 'http'\nroot = '/'\ntls_cert_file = 'a.pem'";
const RELAY: &str = "kind = 'relay'\npool = 'web'\ntls_cert_file = 'a.pem'";

/// Parses [`GOOD`] with more keys for `[cluster]`, a third service, and more tables.
fn with(cluster: &str, service: &str, tables: &str) -> Result<NodeConfig, ConfigError> {
    let head = GOOD.replacen("[cluster]", &format!("[cluster]\n{cluster}"), 1);
    read(&format!("{head}\n[[cluster.service]]\nname = 'tls'\nport = 443\n{service}\n{tables}"))
}

fn pool(name: &str, keys: &str) -> String {
    let backends = "{ name = 'a', address = '10.77.0.11' }, { name = 'b', address = '10.77.0.12' }";
    format!("[[cluster.pool]]\nname = '{name}'\n{keys}\nbackend = [{backends}]\n")
}

fn manifest(keys: &str) -> String {
    with("", &format!("kind = 'echo'\n{keys}"), FENCE).unwrap().manifest().text().to_owned()
}

#[test]
fn keys_become_options_and_files() {
    let keys = "tls_key_file = '/a.key'\ntls_min_version = '1.3'\ntls_handshake_ms = 500\ntls_max_handshakes = 100";
    let config = with("", &format!("{HTTP}\n{keys}"), FENCE).unwrap();
    let options = config.cluster.engine(0).services;
    let limits = options[2].tls.unwrap();
    // Each of the four shards gets a quarter and a statistical margin.
    assert_eq!((options[1].tls, limits.handshake_us, limits.max_handshakes), (None, 500_000, 46));
    let (tls, files) = (&config.cluster.tls["tls"], &config.tls_files["tls"]);
    assert_eq!((tls.min_version, &*tls.alpn.join(",")), (Version::Tls13, "http/1.1,http/1.0"));
    assert_eq!(files.certificates, [PathBuf::from("/etc/holdfast/a.pem")]);
    assert_eq!(files.keys, [PathBuf::from("/a.key")]);
    assert!(config.member().forward_secrecy);
    for service in [ECHO.to_owned(), format!("{HTTP}\ntls_alpn = []")] {
        let tls = &with("", &service, FENCE).unwrap().cluster.tls["tls"];
        assert_eq!((tls.min_version, tls.alpn.len()), (Version::Tls12, 0));
    }
}

#[test]
fn settings_are_compared_between_nodes_but_files_are_not() {
    let own = "tls_cert_file = 'a.pem'";
    assert!(!manifest("").contains("cluster.tls"));
    assert!(!manifest(own).contains("tickets"));
    assert_ne!(manifest(own), manifest(""));
    assert_eq!(manifest(own), manifest("tls_cert_file = ['b', 'c']\ntls_key_file = ['d', 'e']"));
    let with_ca = |keys: &str| manifest(&format!("{own}\ntls_client_ca_file = {keys}"));
    assert_eq!(with_ca("'a'"), with_ca("'b'\ntls_crl_file = 'c'"));
    for key in [
        "tls_min_version = '1.3'",
        "tls_alpn = 'h2'",
        "tls_session_tickets = false",
        "tls_client_ca_file = 'a'",
        "tls_handshake_ms = 500",
        "tls_max_handshakes = 5",
    ] {
        assert_ne!(manifest(own), manifest(&format!("{own}\n{key}")), "{key}");
    }
}

#[test]
fn settings_that_could_expose_traffic_are_rejected() {
    let early = format!("{ECHO}\ncommit = 'early'");
    let no_commit = format!("{FENCE}\n[cluster.commit]\nrule = 'none'");
    let overridden = format!("{ECHO}\ncommit = 'all'");
    for (cluster, service, tables, words) in [
        ("", ECHO, "", ["service[2].tls_cert_file", "witness, etcd or a fence"]),
        ("", &early, FENCE, ["service[2].commit", "nonce"]),
        ("tls_without_fence = true", &early, "", ["service[2].commit", "nonce"]),
        ("", &overridden, &no_commit, ["cluster.commit.rule", "nonce"]),
        ("groups = 2", ECHO, &no_commit, ["cluster.commit.rule", "nonce"]),
        ("encryption = 'none'", ECHO, FENCE, ["cluster.encryption", "keys of all sessions"]),
    ] {
        assert_rejected(with(cluster, service, tables), &words);
    }
    let voters = "voters = { a = '10.0.0.1:7500', b = '10.0.0.2:7500', w = '10.0.0.3:7500' }";
    with("", ECHO, &format!("[register]\nkind = 'raft'\n{voters}")).unwrap();
    with("", ECHO, "[register]\nkind = 'etcd'\nendpoints = 'http://10.0.0.3:2379'").unwrap();
    with("tls_without_fence = true", ECHO, "").unwrap();
}

#[test]
fn contradictory_keys_are_rejected() {
    let route = "route = [{ server_name = 'example.org', pool = 'other' }]";
    for (service, keys, pool_keys, words) in [
        ("kind = 'echo'", "tls_key_file = 'a'", "", ["tls_key_file", "add tls_cert_file"]),
        (ECHO, "tls_key_file = ['a', 'b']", "", ["tls_key_file", "one key file for each"]),
        (ECHO, "tls_crl_file = 'a'", "", ["tls_crl_file", "add tls_client_ca_file"]),
        (ECHO, "tls_min_version = '1.1'", "", ["tls_min_version", "\"1.2\", \"1.3\""]),
        (ECHO, "tls_alpn = ['h2', '']", "", ["tls_alpn", "invalid protocol"]),
        (ECHO, "tls_max_handshakes = 0", "", ["tls_max_handshakes", "out of range"]),
        (HTTP, "tls_alpn = 'h2'", "", ["tls_alpn", "does not support HTTP/2"]),
        (RELAY, "tls_alpn = 'h2'", "replay = true", ["tls_alpn", "needs HTTP/1"]),
        (RELAY, "tls_alpn = 'h2'", "standby = 'http'", ["tls_alpn", "needs HTTP/1"]),
        (RELAY, "", "forward = true", ["(cluster.pool[0].forward)", "remove forward"]),
        (RELAY, route, "", ["(cluster.pool[1].forward)", "remove forward"]),
    ] {
        let tables = pool("web", pool_keys) + &pool("other", "forward = true") + FENCE;
        assert_rejected(with("", &format!("{service}\n{keys}"), &tables), &words);
    }
    with("", &format!("{RELAY}\ntls_alpn = 'h2'"), &(pool("web", "standby = true") + FENCE))
        .unwrap();
}

#[test]
fn only_v2_tls_extends_the_proxy_header() {
    for (word, is_extended) in [("v2", false), ("v2-tls", true)] {
        let tables = pool("web", &format!("proxy_header = '{word}'")) + FENCE;
        let cluster = with("", RELAY, &tables).unwrap().cluster;
        assert_eq!(cluster.pools[0].proxy_header, ProxyHeader::V2);
        assert_eq!(cluster.pools[0].proxy_tls, is_extended);
    }
}

#[test]
fn reload_adds_tls_only_if_the_running_node_is_prepared() {
    let plain = |node: &str, tables: &str| {
        read(&(GOOD.replacen("[node]", &format!("[node]\n{node}"), 1) + tables)).unwrap()
    };
    let (fenced, accepted) = (with("", ECHO, FENCE), with("tls_without_fence = true", ECHO, ""));
    let (fenced, accepted) = (fenced.unwrap(), accepted.unwrap());
    let obstacle = |started, new| tls_obstacle(&started, new).unwrap_or_default();
    assert_contains(obstacle(plain("", FENCE), &fenced), &["restart the nodes one at a time"]);
    assert!(
        !is_reloadable(&plain("forward_secrecy = true", ""), &fenced),
        "a fence needs a restart"
    );
    assert_eq!(obstacle(plain("forward_secrecy = true", FENCE), &fenced), "");
    assert_eq!(obstacle(plain("forward_secrecy = true", ""), &accepted), "");
    assert_eq!(obstacle(plain("", ""), &plain("", "")), "");
    assert!(is_reloadable(&plain("", ""), &accepted));
    assert_eq!(plain("forward_secrecy = true", "").manifest(), plain("", "").manifest());
}
