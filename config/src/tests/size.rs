//! Tests for large configurations.

use strict_toml::MAX_MESSAGES;

use super::{GOOD, assert_contains, error_with, read};

fn repeated(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect()
}

fn pool(number: usize) -> String {
    format!(
        "[[cluster.pool]]\nname = 'p{number}'\nbackend = {{ name = 'b', address = '10.77.0.9:1' }}\n"
    )
}

fn relay(number: usize, port: usize, pool: &str) -> String {
    format!(
        "[[cluster.service]]\nname = 's{number}'\nkind = 'relay'\nport = {port}\npool = '{pool}'\n"
    )
}

#[test]
fn error_output_grows_linearly() {
    let message = |count| {
        let items = repeated(count, |number| pool(number) + &relay(number, 80, "missing"));
        read(&format!("{GOOD}{items}")).unwrap_err().to_string()
    };
    assert!(message(200).len() < 3 * message(100).len());
    let many = message(MAX_MESSAGES);
    assert_eq!(many.lines().count(), MAX_MESSAGES + 1);
    assert_contains(&many, &["\"p9\" and 990 more", "too many errors"]);
}

#[test]
fn too_many_pools_or_backends_are_rejected() {
    let pools = format!("pool = [{}]\nvip =", "{name='p'},".repeat(65_536));
    assert_contains(&error_with("vip =", &pools), &["has 65536 pools", "at most 65535"]);
    let backends = "{name='b',address='db.example.org:1',servers=64},".repeat(2049);
    let pool = format!("pool = {{ name = 'p', backend = [{backends}] }}\nvip =");
    assert_contains(&error_with("vip =", &pool), &["has 131136 backends", "at most 131072"]);
}

#[test]
fn port_count_does_not_overflow() {
    let ports = format!("port = [{}]", "'1-32768',".repeat(1 << 17));
    let text = GOOD.replace("port = 7", &ports) + &pool(0) + &relay(0, 40_000, "p0");
    assert_contains(&read(&text).unwrap_err().to_string(), &["listen on 4294967298 ports"]);
}

#[test]
fn referenced_files_have_a_size_limit() {
    let etcd = "[register]\nkind = 'etcd'\nendpoints = 'http://10.77.0.9:2379'\nuser = 'u'";
    let https = pool(0) + "check = 'https'";
    for (old, new) in [
        ("cores = [0]", "key_file = '/dev/zero'".to_owned()),
        ("cores = [0]", "profile_file = '/dev/zero'".to_owned()),
        ("[peer]", format!("{etcd}\npassword_file = '/dev/zero'\n[peer]")),
    ] {
        assert_contains(&error_with(old, &new), &["/dev/zero", "limit of 4 MiB"]);
    }
    let pem = format!("{https}\ncheck_ca_file = '/dev/zero'\n[peer]");
    assert_contains(&error_with("[peer]", &pem), &["/dev/zero", "not a regular file"]);
}
