//! Tests for backend address formats, and for host names that expand to several backends.

use engine::settings::BackendConfig;

use super::assert_rejected;
use super::relays::{backend_table, with_relay};

fn backends(backends: &str) -> Vec<BackendConfig> {
    with_relay("", backends).unwrap().cluster.pools.remove(0).backends
}

#[track_caller]
fn assert_invalid(address: &str, words: &[&str]) {
    assert_rejected(with_relay("", &backend_table("pg1", address, "")), words);
}

#[test]
fn backend_may_have_a_host_name_and_no_port() {
    for (address, host, endpoint) in [
        ("DB.example.org:5432", "db.example.org", "0.0.0.0:5432"),
        ("db.example.org.:5432", "db.example.org", "0.0.0.0:5432"),
        ("db.example.org", "db.example.org", "0.0.0.0:0"),
        ("db", "db", "0.0.0.0:0"),
        ("10.0.0.11", "", "10.0.0.11:0"),
    ] {
        let backend = backends(&backend_table("pg1", address, "")).remove(0);
        assert_eq!((&*backend.host, &*backend.endpoint.to_string()), (host, endpoint), "{address}");
    }
}

#[test]
fn malformed_address_is_rejected() {
    let invalid =
        ["db:", "db:0", "db:+1", "10.0.5:5432", "10.0.5.300:5432", "a..b:1", ":1", "", ".", "a.."];
    for invalid in invalid {
        assert_invalid(invalid, &["invalid backend address", "db.example.org:5432"]);
    }
    let same = backend_table("pg1", "db.example.org:1", "")
        + &backend_table("pg2", "db.example.org.:1", "");
    assert_rejected(
        with_relay("", &same),
        &["backend[1].address", "already the address of \"pg1\""],
    );
}

#[test]
fn url_or_bare_ipv6_address_gets_a_suggestion() {
    for (invalid, suggestion) in [
        ("2001:db8::11", "\"[2001:db8::11]:5432\""),
        ("2001:db8::11:5432", "\"[2001:db8::11]:5432\" or "),
        ("2001:db8:0:0:0:0:0:11:5432", "\"[2001:db8:0:0:0:0:0:11]:5432\""),
        ("http://10.0.0.11:8080/health", "\"10.0.0.11:8080\""),
        ("https://web.example.org", "\"web.example.org:443\""),
        ("postgres://me:secret@db.example.org:5432/mine", "\"db.example.org:5432\""),
        ("http://", "\"10.0.5.11:80\""),
    ] {
        assert_invalid(invalid, &["backend[0].address", "invalid backend address", suggestion]);
    }
}

#[test]
fn localhost_and_loopback_are_rejected() {
    for name in
        ["localhost:5432", "LocalHost.:5432", "db.localhost:5432", "127.0.0.1:5432", "0.1.2.3:5432"]
    {
        assert_invalid(name, &["not the address of a remote host"]);
    }
}

#[test]
fn check_needs_a_port() {
    let backends = backend_table("pg1", "10.0.5.11", "");
    let checked = |keys| with_relay("", &format!("check = \"connect\"\n{keys}{backends}"));
    assert_rejected(checked(""), &["backend[0].address", "no port", "check_port"]);
    assert!(checked("check_port = 8008\n").is_ok());
}

#[test]
fn host_name_may_expand_to_several_backends() {
    let host = "web.example.org:80";
    let web = |keys| backend_table("web", host, keys);
    let more = "servers = 3\nweight = 2\nbackup = true\nmax_connections = 40";
    let all = backends(&(web(more) + &backend_table("old", "10.0.5.9:80", "")));
    let names: Vec<&str> = all.iter().map(|backend| backend.name.as_str()).collect();
    assert_eq!(names, ["web-1", "web-2", "web-3", "old"]);
    assert_eq!(all.iter().map(|backend| backend.place).collect::<Vec<_>>(), [0, 1, 2, 0]);
    for backend in &all[..3] {
        assert_eq!((backend.weight, backend.backup, backend.max_connections), (2, true, Some(40)));
    }
    let one = backends(&web("servers = 1"));
    assert_eq!(one, backends(&web("")));
    for (name, address, keys, words) in [
        ("web", host, "servers = 0", ["backend[0].servers", "1 to 64"]),
        ("web", host, "servers = 65", ["backend[0].servers", "1 to 64"]),
        ("web", "10.0.5.9:80", "servers = 2", ["backend[0].address", "a single address"]),
        (&"w".repeat(31), host, "servers = 2", ["backend[0].name", "1 to 32"]),
    ] {
        assert_rejected(with_relay("", &backend_table(name, address, keys)), &words);
    }
    for (name, address, words) in [
        ("web-2", "10.0.5.9:80", ["backend[1].name", "\"web-2\" is already"]),
        ("own", "10.77.0.1:80", ["backend[1].address", "a node's own"]),
    ] {
        let tables = web("servers = 2") + &backend_table(name, address, "");
        assert_rejected(with_relay("", &tables), &words);
    }
}

/// Nodes compare the manifest during an upgrade.
#[test]
fn single_backend_manifest_is_unchanged() {
    let text = |more| {
        let config = with_relay("", &backend_table("web", "web.example.org:80", more)).unwrap();
        config.manifest().text().to_owned()
    };
    assert!(!text("").contains("place"), "{}", text(""));
    assert!(text("servers = 2").contains("place"));
}
