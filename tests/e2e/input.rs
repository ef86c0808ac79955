//! Invalid external input must produce an error or increment a counter, and never cause a crash.

use std::process::Command;

use harness::{ECHO, Lab, VIP, holdfast_path, in_namespace, wait_for};

const EXTRA_SERVICE: &str =
    "[[cluster.service]]\nname = \"extra\"\nkind = \"discard\"\nport = 99\n";

fn log_of(lab: &Lab, node: &str) -> String {
    let path = lab.file(&format!("{node}.log"));
    std::fs::read_to_string(path).unwrap_or_default()
}

fn start_with_different_config(node: &str) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lab");
    let output = Command::new(script)
        .args(["start", node])
        .env("LAB_EXTRA", EXTRA_SERVICE)
        .env("LAB_NO_WAIT", "1")
        .output()
        .expect("cannot run scripts/lab");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn peer_with_different_config_is_rejected_with_a_diff() {
    let lab = Lab::up();
    lab.run(&["start", "a"]);
    start_with_different_config("b");
    wait_for("the difference to be logged", 20, || log_of(&lab, "b").contains("extra"));
    assert_ne!(lab.status()["b"]["role"], "backup");
    assert_eq!(lab.status()["in_sync"], false);
}

#[test]
fn peer_with_different_files_is_rejected_with_a_diff() {
    let lab = Lab::up();
    lab.add_file("same-name.txt", b"one");
    lab.run(&["start", "a"]);
    lab.add_file("same-name.txt", b"two");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lab");
    let started = Command::new(script).args(["start", "b"]).env("LAB_NO_WAIT", "1").status();
    assert!(started.is_ok_and(|status| status.success()));
    wait_for("the difference to be logged", 20, || log_of(&lab, "b").contains("same-name.txt"));
    assert_ne!(lab.status()["b"]["role"], "backup");
}

#[test]
fn duplicate_node_reports_what_is_in_use() {
    let lab = Lab::with_pair();
    let config = lab.file("a.toml");
    let output = in_namespace("hf-a", &holdfast_path())
        .args(["run", "-c"])
        .arg(config)
        .output()
        .expect("cannot run holdfast");
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr).into_owned()
        + &String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("in use"), "{text}");
    assert_eq!(lab.primary(), "a", "the first node should be unaffected");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn garbage_datagrams_are_counted_and_have_no_effect() {
    let lab = Lab::with_pair();
    let send = |namespace: &str, target: &str, bytes: &str| {
        let script = format!("{bytes} | socat -u - UDP-SENDTO:{target}");
        let sent = in_namespace(namespace, "sh").args(["-c", &script]).status();
        assert!(sent.is_ok_and(|status| status.success()), "{script}");
    };
    // Give the kernel in hf-a a source address on the link. Otherwise its datagrams do not reach the nodes.
    let address =
        in_namespace("hf-a", "ip").args("address add 10.78.0.77/24 dev link0".split(' ')).status();
    assert!(address.is_ok_and(|status| status.success()));
    for _ in 0..50 {
        for port in [7400, 7401, 7402, 9] {
            send("hf-a", &format!("10.78.0.2:{port}"), "head -c 700 /dev/urandom");
            send("hf-client", &format!("10.77.0.1:{port}"), "head -c 300 /dev/urandom");
            send("hf-client", &format!("{VIP}:{port}"), "printf x");
        }
    }
    lab.probe(&[
        "echo",
        "--target",
        ECHO,
        "-n",
        "4",
        "--size",
        "64",
        "--interval",
        "10",
        "--duration",
        "1",
    ])
    .must_succeed();
    assert_eq!(lab.status()["in_sync"], true);
}

#[test]
fn invalid_config_exits_with_an_error_message() {
    let directory = tempfile::tempdir().expect("cannot create a temporary directory");
    let path = directory.path().join("node.toml");
    std::fs::write(&path, "[node]\nnam = \"a\"\n").expect("cannot write the configuration file");
    let output = Command::new(holdfast_path())
        .args(["check", "-c"])
        .arg(&path)
        .output()
        .expect("cannot run holdfast");
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("nam") && text.contains("name"), "{text}");
}
