//! Tests for parsing, comparing and reloading health checks.

use std::path::Path;

use engine::addr::Endpoint;
use engine::settings::PoolSettings;
use worker_config::{CheckKind, Trust};

use super::super::checker::Checker;
use super::super::schema::PoolSection;
use super::super::{ConfigError, NodeConfig};
use super::relays::{backend_table, with_relay};
use super::{assert_contains, assert_rejected, is_reloadable};
use crate::pools::checks;

/// Parses a configuration with a relay whose pool has the additional `keys`.
fn checked(keys: &str) -> Result<NodeConfig, ConfigError> {
    with_relay("", &format!("{keys}\n{}", backend_table("pg1", "10.0.5.11:5432", "")))
}

fn kind(keys: &str) -> CheckKind {
    checked(keys).unwrap().cluster.checks.remove(0).kind
}

/// Returns the manifest lines for the health check.
fn lines(keys: &str) -> Vec<String> {
    let manifest = checked(keys).unwrap().manifest();
    let lines = manifest.text().lines().filter(|line| line.contains("cluster.check"));
    lines.map(str::to_owned).collect()
}

#[test]
fn check_keys_are_validated_per_kind() {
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
        ("check = \"expect\"", ["check_expect", "missing", "+PONG"]),
    ] {
        assert_rejected(checked(keys), &words);
    }
    for (kind, keys, words) in [
        (
            "connect",
            "check_host = \"a\"",
            ["check_host", "does not apply to check \"connect\"", "\"http\" or \"tls\""],
        ),
        (
            "tls",
            "check_expect = \"a\"",
            ["check_expect", "does not apply to check \"tls\"", "check = \"expect\""],
        ),
        ("connect", "check_every_ms = 99", ["check_every_ms", "99", "100 to 600000"]),
        ("connect", "check_timeout_ms = 600001", ["check_timeout_ms", "600001", "50 to 600000"]),
        ("connect", "check_fast_ms = 2001", ["check_fast_ms", "2001", "50 to 2000"]),
        ("command", "", ["check_command", "missing", "node.check_directory"]),
        ("command", "check_command = '/bin/sh'", ["check_command", "invalid", "without a path"]),
        ("command", "check_command = 'a/../../sh'", ["check_command", "invalid", "without a path"]),
        ("command", "check_command = '..'", ["check_command", "invalid", "without a path"]),
        ("connect", "check_port = 65536", ["check_port", "65536", "1 to 65535"]),
        ("connect", "check_fall = 0", ["check_fall", "0 is", "1 to 100"]),
        ("connect", "when_down = \"drop\"", ["when_down", "\"drop\"", "\"keep\", \"reset\""]),
        ("http", "check_path = \"health\"", ["check_path", "\"health\"", "\"/health\""]),
        ("http", "check_path = \"/a b\"", ["check_path", "\"/a b\"", "%20"]),
        ("http", "check_host = \"a\\r\\nX: y\"", ["check_host", r"\r\n", "db.example.org"]),
        ("http", "check_method = \"get\"", ["check_method", "\"get\"", "\"GET\""]),
        ("http", "check_status = \"2xx\"", ["check_status", "\"2xx\"", "200-299"]),
        ("http", "check_status = \"300-200\"", ["check_status", "300-200", "a list"]),
        ("http", "check_status = true", ["check_status", "a status such as 200", "range"]),
        ("tls", "check_host = \"10.0.0.1\"", ["check_host", "10.0.0.1", "without a port"]),
        ("expect", "check_expect = \"\"", ["check_expect", "0 bytes", "1 to 1024"]),
        ("mysql", "", ["check_user", "missing", "without a password"]),
        (
            "postgres",
            "check_user = \"a\\u0000\"",
            ["check_user", "invalid user name", "\"holdfast\""],
        ),
        (
            "redis",
            "check_user = \"a\"",
            ["check_user", "does not apply", "\"mysql\" or \"postgres\""],
        ),
    ] {
        assert_rejected(checked(&format!("check = \"{kind}\"\n{keys}")), &words);
    }
}

/// Nodes must agree on their checks.
#[test]
fn nodes_compare_their_checks() {
    assert_eq!(lines(""), [""; 0]);
    let http = lines("check = \"http\"\ncheck_path = \"/primary\"");
    let path = "cluster.check[pg].kind.http.path = \"/primary\"".to_owned();
    assert!(http.contains(&path), "{http:?}");
}

#[test]
fn protocol_checks_are_parsed() {
    assert_eq!(kind("check = \"redis\""), CheckKind::Redis);
    assert_eq!(kind("check = \"smtp\""), CheckKind::Smtp);
    assert_eq!(kind("check = \"ldap\""), CheckKind::Ldap);
    let user = || "holdfast".to_owned();
    let mysql = kind("check = \"mysql\"\ncheck_user = \"holdfast\"");
    assert_eq!(mysql, CheckKind::MySql { user: user() });
    let postgres = kind("check = \"postgres\"\ncheck_user = \"holdfast\"");
    assert_eq!(postgres, CheckKind::Postgres { user: user() });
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
        assert_rejected(checked(&format!("check = \"https\"\n{keys}")), &words);
    }
}

#[test]
fn payload_is_a_byte_list_or_utf8_string() {
    let expect = |send: &str| {
        let keys = format!("check = \"expect\"\ncheck_send = {send}\ncheck_expect = \"a\"");
        checked(&keys).map(|mut config| match config.cluster.checks.remove(0).kind {
            CheckKind::Expect { send, .. } => send.expose().0.clone(),
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(expect("[0x30, 0x80, 255]").unwrap(), [0x30, 0x80, 0xff]);
    assert_eq!(expect(r#""\u0080é""#).unwrap(), "\u{80}é".as_bytes());
    assert_rejected(expect("[256]"), &["check_send", "256", "255"]);
    assert!(!expect("['AUTH hunter2']").unwrap_err().to_string().contains("hunter2"));
    assert_rejected(expect("7"), &["check_send", "a list of bytes such as [0x30, 0x0c]"]);
}

/// Nodes compare these lines during an upgrade.
#[test]
fn check_manifest_is_stable() {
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
    let configs = all.map(|keys| checked(keys).unwrap());
    for before in &configs {
        for after in &configs {
            assert!(is_reloadable(before, after));
        }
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

#[test]
fn credentials_are_compared_but_never_printed() {
    for keys in [
        "check = 'expect'\ncheck_send = 'AUTH WORD'\ncheck_expect = 'OK'",
        "check = 'http'\ncheck_path = '/health?token=WORD'",
    ] {
        let [old, new] =
            ["hunter2", "hunter3"].map(|word| checked(&keys.replace("WORD", word)).unwrap());
        assert_ne!(old.manifest().digest(), new.manifest().digest());
        assert_ne!(old.printable_manifest(), new.printable_manifest());

        let edits = crate::edits::of(&old, &new, &crate::changes::between(&old, &new));
        for text in [
            crate::edits::diff(&edits),
            crate::edits::summary(&edits),
            old.printable_manifest(),
            format!("{old:?}"),
        ] {
            assert!(text.contains("(hidden") && !text.contains("hunter"), "{text}");
        }
    }
}
