//! Valid forms of a server's `address`, and several servers of one name.

use engine::config::BackendConfig;

use super::{
    assert_says,
    relays::{server, with_relay},
};

fn backends(servers: &str) -> Vec<BackendConfig> {
    with_relay("", servers).unwrap().cluster.pools.remove(0).backends
}

#[track_caller]
fn refused(servers: &str, words: &[&str]) {
    assert_says(&with_relay("", servers).unwrap_err().to_string(), words);
}

#[test]
fn server_may_go_by_a_name_and_without_a_port() {
    for (address, host, endpoint) in [
        ("DB.example.org:5432", "db.example.org", "0.0.0.0:5432"),
        ("db.example.org.:5432", "db.example.org", "0.0.0.0:5432"),
        ("db.example.org", "db.example.org", "0.0.0.0:0"),
        ("db", "db", "0.0.0.0:0"),
        ("10.0.0.11", "", "10.0.0.11:0"),
    ] {
        let backend = backends(&server("pg1", address, "")).remove(0);
        assert_eq!((&*backend.host, &*backend.endpoint.to_string()), (host, endpoint), "{address}");
    }
}

#[test]
fn address_that_is_none_is_refused() {
    let wrong =
        ["db:", "db:0", "db:+1", "10.0.5:5432", "10.0.5.300:5432", "a..b:1", ":1", "", ".", "a.."];
    for wrong in wrong {
        refused(&server("pg1", wrong, ""), &["no address", "db.example.org:5432"]);
    }
    let same = server("pg1", "db.example.org:1", "") + &server("pg2", "db.example.org.:1", "");
    refused(&same, &["backend[1].address", "already the address of \"pg1\""]);
}

#[test]
fn address_in_another_form_is_shown_in_the_right_one() {
    for (wrong, right) in [
        ("2001:db8::11", "\"[2001:db8::11]:5432\""),
        ("2001:db8::11:5432", "\"[2001:db8::11]:5432\" or "),
        ("2001:db8:0:0:0:0:0:11:5432", "\"[2001:db8:0:0:0:0:0:11]:5432\""),
        ("http://10.0.0.11:8080/health", "\"10.0.0.11:8080\""),
        ("https://web.example.org", "\"web.example.org:443\""),
        ("postgres://me:secret@db.example.org:5432/mine", "\"db.example.org:5432\""),
        ("http://", "\"10.0.5.11:80\""),
    ] {
        refused(
            &server("pg1", wrong, ""),
            &["backend[0].address", "no address of a server", right],
        );
    }
}

#[test]
fn names_of_the_own_machine_are_refused_as_its_address_is() {
    for name in
        ["localhost:5432", "LocalHost.:5432", "db.localhost:5432", "127.0.0.1:5432", "0.1.2.3:5432"]
    {
        refused(&server("pg1", name, ""), &["no address by which another host is reached"]);
    }
}

#[test]
fn check_needs_a_port() {
    let servers = server("pg1", "10.0.5.11", "");
    refused(
        &format!("check = \"connect\"\n{servers}"),
        &["backend[0].address", "no port", "check_port"],
    );
    assert!(with_relay("", &format!("check = \"connect\"\ncheck_port = 8008\n{servers}")).is_ok());
}

#[test]
fn addresses_of_a_name_may_be_servers_of_their_own() {
    let more = "servers = 3\nweight = 2\nbackup = true\nmax_connections = 40";
    let all =
        backends(&(server("web", "web.example.org:80", more) + &server("old", "10.0.5.9:80", "")));
    let names: Vec<&str> = all.iter().map(|server| server.name.as_str()).collect();
    assert_eq!(names, ["web-1", "web-2", "web-3", "old"]);
    assert_eq!(all.iter().map(|server| server.place).collect::<Vec<_>>(), [0, 1, 2, 0]);
    for server in &all[..3] {
        assert_eq!((server.weight, server.backup, server.max_connections), (2, true, Some(40)));
    }
    let one = backends(&server("web", "web.example.org:80", "servers = 1"));
    assert_eq!(one, backends(&server("web", "web.example.org:80", "")));
    let name = "web.example.org:80";
    for (servers, words) in [
        (server("web", name, "servers = 0"), ["backend[0].servers", "1 to 64"]),
        (server("web", name, "servers = 65"), ["backend[0].servers", "1 to 64"]),
        (server("web", "10.0.5.9:80", "servers = 2"), ["backend[0].address", "one address"]),
        (server(&"w".repeat(31), name, "servers = 2"), ["backend[0].name", "1 to 32"]),
        (
            server("web", name, "servers = 2") + &server("web-2", "10.0.5.9:80", ""),
            ["backend[1].name", "\"web-2\" is already"],
        ),
        (
            server("web", name, "servers = 2") + &server("own", "10.77.0.1:80", ""),
            ["backend[1].address", "a node's own"],
        ),
    ] {
        refused(&servers, &words);
    }
}

/// Nodes of the release before compare it.
#[test]
fn single_server_is_written_as_before() {
    let text = |more| {
        let config = with_relay("", &server("web", "web.example.org:80", more)).unwrap();
        config.manifest().text().to_owned()
    };
    assert!(!text("").contains("place"), "{}", text(""));
    assert!(text("servers = 2").contains("place"));
}
