//! Reloads services and files while clients are connected.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Output;

use crate::takeover::endless_clients;
use harness::{Client, Lab, Scenario, VIP, wait_for};

pub const SERVICE: &str = "[[cluster.service]]\nname = \"late\"\nkind = \"echo\"\nport = 8007\n";
const LEN: usize = 6_000_000;

/// Appends lines to the configuration file of `node`.
pub fn append_config(lab: &Lab, node: &str, lines: &str) {
    let path = lab.file(&format!("{node}.toml"));
    let mut file =
        OpenOptions::new().append(true).open(path).expect("cannot open the configuration file");
    write!(file, "\n{lines}\n").expect("cannot write the configuration file");
}

pub fn reload(lab: &Lab, node: &str) -> (Option<i32>, String) {
    let Output { status, stdout, stderr } = lab.try_holdfast("reload", node, &[]);
    (status.code(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

/// Starts a download of the test file. Returns the client and the destination path.
fn download(lab: &Lab, name: &str, arguments: &[&str]) -> (Client, PathBuf) {
    let (mut curl, to) = (lab.client("curl"), lab.scratch(name));
    curl.args(["--silent", "--show-error", "--max-time", "60", &format!("http://{VIP}/file.bin")]);
    curl.args(arguments).arg("-o").arg(&to);
    (Client::start("curl", curl), to)
}

/// Asserts that the download is complete and consists only of `byte`.
fn assert_download((curl, path): (Client, PathBuf), byte: u8) {
    curl.must_succeed();
    let bytes = std::fs::read(path).unwrap();
    assert!(bytes.len() == LEN && bytes.iter().all(|found| *found == byte), "{}", byte as char);
}

#[test]
fn candidate_is_previewed_but_not_reloaded() {
    let lab = Lab::up().with_slow_detection();
    lab.run(&["start"]);
    let own = std::fs::read_to_string(lab.file("a.toml")).unwrap();
    let path = lab.file("candidate.toml");
    let reload_file = |text: &str, options: &[&str]| {
        std::fs::write(&path, text).unwrap();
        crate::changes::reload(&lab, "a", &[options, &["-c", path.to_str().unwrap()]].concat())
    };

    let more_shards = own.replace("shards = 4", "shards = 8");
    let (succeeded, text) = reload_file(&more_shards, &["--dry-run"]);
    assert!(!succeeded && text.contains("connections\n    changed from 4 to 8\n"), "{text}");
    let (succeeded, text) = reload_file(&more_shards, &[]);
    assert!(!succeeded && text.contains("a.toml, which differs"), "{text}");
    let (succeeded, text) = reload_file(&format!("[broken\n{own}"), &["--dry-run"]);
    assert!(!succeeded && text.contains("candidate.toml:1: "), "{text}");

    let (succeeded, text) = reload_file(&format!("{own}\n{SERVICE}"), &["--dry-run"]);
    assert!(
        succeeded && text.contains("added as 8007") && text.contains("waiting for b"),
        "{text}"
    );
    assert_eq!(reload_file(&own, &["--dry-run"]), (true, "no changes\n".into()));
    assert!(reload_file(&own, &[]).0);

    for node in lab.nodes() {
        append_config(&lab, node, SERVICE);
        assert_eq!(reload(&lab, node).0, Some(0));
    }
    wait_for("the events to name the change", 10, || {
        let names_it =
            |node| lab.holdfast("events", node, &[]).contains("cluster.service[late] added");
        lab.nodes().all(names_it)
    });
}

#[test]
fn reloading_services_and_files_keeps_all_connections() {
    let lab = Lab::up().with_slow_detection();
    let file = lab.add_file("file.bin", &vec![b'o'; LEN]);
    lab.run(&["start"]);
    let clients = endless_clients(&lab);
    // Limit the rate, so that most of the file is not yet buffered when it changes.
    let old = download(&lab, "old", &["--limit-rate", "1M"]);
    wait_for("the download to begin", 10, || old.1.metadata().is_ok_and(|file| file.len() > 0));
    std::fs::write(&file, vec![b'n'; LEN]).unwrap();
    append_config(&lab, "a", SERVICE);
    let (code, text) = reload(&lab, "a");
    assert!(
        code == Some(0) && text.contains("waiting for b to load the same configuration"),
        "{text}"
    );
    // Give node b a configuration with a mistyped port, and then an invalid one.
    append_config(&lab, "b", &SERVICE.replace("8007", "8008"));
    let (code, text) = reload(&lab, "b");
    assert!(code == Some(1) && text.contains("a has loaded a different configuration"), "{text}");
    assert!(
        text.contains("- cluster.service[late].port = 8008\n+ cluster.service[late].port = 8007")
    );
    append_config(&lab, "b", "[cluster.commit]\nrule = \"quorum\"");
    let (code, text) = reload(&lab, "b");
    assert!(code == Some(1) && text.contains("duplicate table [cluster.commit]"), "{text}");
    let path = lab.file("b.toml");
    let invalid = std::fs::read_to_string(&path).unwrap();
    let (valid, _) = invalid.split_once("[[cluster.service]]\nname = \"late\"").unwrap();
    std::fs::write(&path, valid.to_owned() + SERVICE).unwrap();
    let (code, text) = reload(&lab, "b");
    assert!(
        code == Some(0) && text.ends_with("the changes now apply to new connections\n"),
        "{text}"
    );
    let late = format!("{VIP}:8007");
    let late =
        lab.probe(&["echo", "--target", &late, "-n", "5", "--interval", "5", "--duration", "10"]);
    assert_download(download(&lab, "new", &[]), b'n');
    // The next primary must behave the same way, for both old and new connections.
    let dead = lab.primary();
    lab.run(&["kill", dead]);
    assert_download(old, b'o');
    late.must_succeed();
    let lab = lab.set("LAB_EXTRA", SERVICE);
    lab.run(&["start", dead]);
    wait_for("the pair to be in sync", 30, || lab.status()["a"]["in_sync"] == true);
    Scenario::new(&lab, &clients).verify();
}

#[test]
fn reload_rejects_a_line_that_is_not_toml() {
    let lab = Lab::up().with_slow_detection();
    lab.run(&["start"]);
    let path = lab.file("a.toml");
    let original = std::fs::read_to_string(&path).unwrap();

    std::fs::write(&path, format!("encryption none\n{original}")).unwrap();
    let (code, text) = reload(&lab, "a");
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("a.toml:1: expected `key = value`"), "{text}");

    std::fs::write(&path, original).unwrap();
    assert_eq!(reload(&lab, "a").0, Some(0));
}
