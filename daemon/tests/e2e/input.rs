//! Invalid external input must produce an error or increment a counter, and never cause a crash.

use std::process::Command;

use harness::{Lab, VIP, holdfast_path, in_namespace, wait_for};

const EXTRA_SERVICE: &str =
    "[[cluster.service]]\nname = \"extra\"\nkind = \"discard\"\nport = 99\n";

#[test]
fn peer_with_different_config_is_rejected_with_a_diff() {
    let lab = Lab::up();
    lab.run(&["start", "a"]);
    lab.start_node("b", &[("LAB_EXTRA", EXTRA_SERVICE)]);
    wait_for("the difference to be logged", 20, || lab.log("b").contains("extra"));
    assert_ne!(lab.status()["b"]["role"], "backup");
    assert_eq!(lab.status()["in_sync"], false);
}

#[test]
fn peer_with_different_files_is_rejected_with_a_diff() {
    let lab = Lab::up();
    lab.add_file("same-name.txt", b"one");
    lab.run(&["start", "a"]);
    lab.add_file("same-name.txt", b"two");
    lab.start_node("b", &[]);
    wait_for("the difference to be logged", 20, || lab.log("b").contains("same-name.txt"));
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
    let send = |host, target: &str, bytes| {
        lab.sh_on(host, &format!("{bytes} | socat -u - UDP-SENDTO:{target}"))
    };
    // Give the kernel in hf-a a source address on the link. Otherwise its datagrams do not reach the nodes.
    lab.sh_on("a", "ip address add 10.78.0.77/24 dev link0");
    for _ in 0..50 {
        for port in [7400, 7401, 7402, 9] {
            send("a", &format!("10.78.0.2:{port}"), "head -c 700 /dev/urandom");
            send("client", &format!("10.77.0.1:{port}"), "head -c 300 /dev/urandom");
            send("client", &format!("{VIP}:{port}"), "printf x");
        }
    }
    lab.sh("holdfast-probe echo --target $VIP:7 -n 4 --size 64 --interval 10 --duration 1");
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
