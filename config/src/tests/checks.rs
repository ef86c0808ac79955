//! Tests for parsing, comparing and reloading health checks.

use std::path::Path;

use engine::addr::Endpoint;
use engine::settings::PoolSettings;
use worker::checks::{Bytes, CheckKind, Trust};

use super::super::{
    ConfigError, NodeConfig, checker::Checker, checks, reload::non_reloadable_changes,
    schema::PoolSection, testing::read,
};
use super::{GOOD, assert_contains};

/// Parses a configuration with a relay whose pool has the additional `keys`.
fn checked(keys: &str) -> Result<NodeConfig, ConfigError> {
    let head = "[[cluster.service]]\nname = \"echo\"";
    let tables = format!(
        "[[cluster.service]]\nname = \"db\"\nkind = \"relay\"\nport = 5432\npool = \"pg\"\n\
         [[cluster.pool]]\nname = \"pg\"\n{keys}\n\
         [[cluster.pool.backend]]\nname = \"pg1\"\naddress = \"10.0.5.11:5432\"\n"
    );
    read(&GOOD.replacen(head, &format!("{tables}\n{head}"), 1))
}

fn kind(keys: &str) -> CheckKind {
    checked(keys).unwrap().cluster.checks.remove(0).kind
}

/// Returns the manifest lines for the health check.
fn lines(keys: &str) -> Vec<String> {
    let manifest = checked(keys).unwrap().manifest();
    let lines = manifest.text().lines().filter(|line| line.starts_with("cluster.check"));
    lines.map(str::to_owned).collect()
}

#[test]
fn database_checks_require_a_user() {
    assert_eq!(kind("check = \"redis\""), CheckKind::Redis);
    assert_eq!(kind("check = \"smtp\""), CheckKind::Smtp);
    assert_eq!(kind("check = \"ldap\""), CheckKind::Ldap);
    let user = || "holdfast".to_owned();
    let mysql = kind("check = \"mysql\"\ncheck_user = \"holdfast\"");
    assert_eq!(mysql, CheckKind::MySql { user: user() });
    let postgres = kind("check = \"postgres\"\ncheck_user = \"holdfast\"");
    assert_eq!(postgres, CheckKind::Postgres { user: user() });
    for (keys, words) in [
        ("check = \"mysql\"", ["check_user", "missing", "without a password"]),
        (
            "check = \"postgres\"\ncheck_user = \"a\\u0000\"",
            ["check_user", "invalid user name", "\"holdfast\""],
        ),
        (
            "check = \"redis\"\ncheck_user = \"a\"",
            ["check_user", "does not apply", "\"mysql\" or \"postgres\""],
        ),
    ] {
        assert_contains(&checked(keys).unwrap_err().to_string(), &words);
    }
}

#[test]
fn https_accepts_any_certificate_without_a_ca_file() {
    let directory = tempfile::tempdir().unwrap();
    let (good, bad) = (directory.path().join("ca.pem"), directory.path().join("bad.pem"));
    let pem = include_bytes!("../../../dataplane/worker/src/checks/testdata/ca.pem");
    std::fs::write(&good, ["\u{feff}".as_bytes(), pem].concat()).unwrap();
    std::fs::write(&bad, "no certificate").unwrap();
    let trust = |keys: &str| match kind(&format!("check = \"https\"\n{keys}")) {
        CheckKind::Http { tls, .. } => tls,
        other => panic!("{other:?}"),
    };
    assert_eq!(trust(""), Some(Trust::Anyone));
    assert_eq!(trust("check_host = \"db.example.org:8443\""), Some(Trust::Anyone));
    let file = |path: &Path| format!("check_ca_file = \"{}\"", path.display());
    assert!(matches!(trust(&file(&good)), Some(Trust::Authorities(_))));
    for (keys, words) in [
        (file(&bad), ["check_ca_file", "bad.pem", "expected a PEM file"]),
        ("check_ca_file = \"no.pem\"".to_owned(), ["/etc/holdfast/no.pem", "No such file", "PEM"]),
        ("check_host = \"a/b\"".to_owned(), ["check_host", "a/b", "db.example.org"]),
    ] {
        let message = checked(&format!("check = \"https\"\n{keys}")).unwrap_err().to_string();
        assert_contains(&message, &words);
    }
}

#[test]
fn payload_is_a_byte_list_or_utf8_string() {
    let expect = |send: &str| {
        let keys = format!("check = \"expect\"\ncheck_send = {send}\ncheck_expect = \"a\"");
        match checked(&keys).map(|config| config.cluster.checks[0].kind.clone()) {
            Ok(CheckKind::Expect { send: Bytes(send), .. }) => Ok(send),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.to_string()),
        }
    };
    assert_eq!(expect("[0x30, 0x80, 255]").unwrap(), [0x30, 0x80, 0xff]);
    assert_eq!(expect(r#""\u0080é""#).unwrap(), "\u{80}é".as_bytes());
    let message = expect("[256]").unwrap_err();
    assert_contains(&message, &["check_send", "256", "255"]);
    assert_contains(
        &expect("7").unwrap_err(),
        &["check_send", "a list of bytes such as [0x30, 0x0c]"],
    );
}

/// Nodes running the previous release compare these lines during an upgrade.
#[test]
fn check_manifest_matches_the_previous_release() {
    let common = |rest: &[&str]| {
        let all = ["every_us = 2000000", "fall = 3"].iter().chain(rest);
        let all = all.chain(&[
            "name = \"pg\"",
            "port = null",
            "resets = false",
            "rise = 2",
            "timeout_us = 2000000",
        ]);
        all.map(|line| format!("cluster.check[pg].{line}")).collect::<Vec<_>>()
    };
    assert_eq!(lines("check = \"connect\"\nwhen_up = \"keep\""), common(&["kind = \"connect\""]));
    let http = [
        "kind.http.host = null",
        "kind.http.method = \"GET\"",
        "kind.http.path = \"/\"",
        "kind.http.status[0][0] = 200",
        "kind.http.status[0][1] = 399",
    ];
    assert_eq!(lines("check = \"http\""), common(&http));
    let expect = ["kind.expect.expect = \"é\"", "kind.expect.send = \"PING\\r\\n\""];
    let keys = "check = \"expect\"\ncheck_send = \"PING\\r\\n\"\ncheck_expect = \"é\"";
    assert_eq!(lines(keys), common(&expect));
    let up = lines("check = \"connect\"\nwhen_up = \"reset_backups\"");
    assert!(up.contains(&"cluster.check[pg].resets_backups = true".to_owned()), "{up:?}");
}

#[test]
fn health_checks_are_reloadable() {
    let all = [
        "",
        "check = \"connect\"",
        "check = \"connect\"\ncheck_every_ms = 500",
        "check = \"http\"\ncheck_port = 8008",
        "check = \"http\"\ncheck_port = 8008\nwhen_down = \"reset\"",
        "check = \"redis\"\nwhen_up = \"reset_backups\"",
    ];
    for (before, after) in
        all.iter().flat_map(|before| all.iter().map(move |after| (before, after)))
    {
        let (before, after) = (checked(before).unwrap(), checked(after).unwrap());
        assert_eq!(non_reloadable_changes(&before, &after), "");
    }
}

#[test]
fn backends_without_a_port_require_check_port() {
    let problems = |keys: &str| {
        let text = format!("name = \"pg\"\n{keys}");
        let section: PoolSection = strict_toml::from_toml(&text, "pool").unwrap();
        let backend: Endpoint =
            Endpoint::new("10.0.5.11".parse::<engine::addr::Addr>().unwrap(), 0);
        let mut pool = PoolSettings::new("pg", &[backend]);
        pool.backends[0].name = "pg1".into();
        let mut check = Checker::default();
        checks::checks(&[section], &[pool], Path::new(""), &mut check);
        check.problems
    };
    assert!(problems("").is_empty());
    assert!(problems("check = \"connect\"\ncheck_port = 80").is_empty());
    let missing = problems("check = \"connect\"");
    assert_eq!((missing.len(), &*missing[0].key), (1, "cluster.pool[0].check_port"));
    assert_contains(&missing[0].message, &["\"pg1\" has no port"]);
}
