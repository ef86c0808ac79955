//! Restarts and reloads as playbooks and hooks run them: all at once, for unrelated reasons, and trusting exit codes.

use std::process::Command;
use std::time::{Duration, Instant};

use harness::{Lab, VIP, elapse, holdfast_path, wait_for};

use crate::changes::{MORE_CONNECTIONS, await_change, connect, edit, reload, services, start};
use crate::host::verify;
use crate::troubleshooting::await_symptoms;
use crate::unit::{Unit, restart_like_systemd};

const NEW_PORT: &str = "s/^port = 7$/port = 8/";

#[track_caller]
fn await_port(lab: &Lab, port: u16) {
    wait_for("the port to open", 30, || {
        lab.succeeds(&format!("echo x | socat -t 5 - TCP:{VIP}:{port} | grep x"))
    });
}

fn status(lab: &Lab, node: &str) -> String {
    String::from_utf8(lab.try_holdfast("status", node, &[]).stdout).unwrap()
}

fn restart_all_at_once(options: &[&str], start_ms: u64) {
    let (lab, clients) = start(options);
    std::thread::scope(|scope| {
        for node in lab.nodes() {
            let lab = &lab;
            scope.spawn(move || {
                lab.holdfast("drain", node, &["--wait=60"]);
                lab.terminate(node);
                elapse(start_ms);
                lab.start_node(node, &[]);
            });
        }
    });
    lab.settle();
    verify(&lab, &clients);
}

#[test]
#[ignore = "waits for two slow starts"]
fn last_node_waits_for_a_peer_that_starts_slowly() {
    restart_all_at_once(&[], 12_000);
}

#[test]
fn primaries_of_different_groups_take_turns() {
    restart_all_at_once(&["--groups", "2"], 0);
}

#[test]
#[ignore = "starts three nodes several times"]
fn three_nodes_take_turns() {
    restart_all_at_once(&["--nodes", "3", "--groups", "3"], 2_000);
}

#[test]
fn start_fails_if_the_node_cannot_join() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "b"]);
    let unit = Unit::new(&lab, "b");
    unit.launch(&[("LAB_EDIT", "s/^shards = 4/shards = 8/")]);
    let error = "cannot join the cluster: spare: cannot run the primary's configuration: the file differs in cluster.shards";
    wait_for("the node to exit", 30, || lab.log("b").contains(error));
    await_symptoms(|| lab.log("b"), &["which needs a restart of all nodes at once"]);
    assert!(!unit.received().contains(&"READY=1".to_owned()));
}

#[test]
fn node_joins_without_a_retired_certificate_and_with_shorter_timers() {
    let lab =
        Lab::up_with(&["--tls"]).set("LAB_DETECTION_MS", "900").set("LAB_LONE_START_MS", "9000");
    let services = services(&lab);
    let lab = lab.serving(services);
    let clients = connect(&lab, true);
    std::fs::rename(lab.file("tls"), lab.file("retired")).unwrap();
    let settings = [("LAB_DETECTION_MS", "700"), ("LAB_LONE_START_MS", "7000")];
    for node in ["a", "b"] {
        restart_like_systemd(&lab, node, &settings);
    }
    await_change(&lab);
    verify(&lab, &clients);
}

#[test]
fn outdated_file_takes_effect_only_on_purpose() {
    let lab = Lab::with_pair();
    wait_for("a to store its history", 10, || lab.file("state/a/configuration.json").exists());
    lab.run(&["kill", "a"]);
    wait_for("b to serve", 20, || lab.node("b").serving);
    edit(&lab, "b", NEW_PORT);
    assert!(reload(&lab, "b", &["--wait"]).0);

    // After a power cut, node a cannot know of the change until b returns.
    lab.run(&["kill", "b"]);
    lab.start_node("a", &[("LAB_LONE_START_MS", "3000")]);
    await_port(&lab, 7);
    lab.start_node("b", &[("LAB_EDIT", NEW_PORT)]);
    await_port(&lab, 8);
    lab.settle();
    assert!(status(&lab, "a").contains("THIS NODE'S FILE IS OUTDATED"));
    assert!(status(&lab, "b").contains("THE FILE OF a IS OUTDATED"));

    // From now on, it knows. A certificate hook changes nothing, and neither does a restart without the peer.
    assert!(reload(&lab, "a", &[]).1.contains("older than the configuration in effect"));
    lab.nodes().for_each(|node| drop(lab.run(&["kill", node])));
    lab.start_node("a", &[("LAB_LONE_START_MS", "3000")]);
    await_port(&lab, 8);
    let (succeeded, text) = reload(&lab, "a", &[]);
    assert!(!succeeded && text.contains("reload --force"), "{text}");
    await_port(&lab, 8);
    assert!(reload(&lab, "a", &["--force", "--wait"]).0);
    await_port(&lab, 7);
}

#[test]
fn reload_reports_each_part_and_all_nodes_show_its_failure() {
    let lab = Lab::up_with(&["--tls", "--register", "raft"]).with_slow_detection();
    lab.run(&["start"]);
    let file = std::fs::read(lab.file("a.toml")).unwrap();
    lab.sh(r#"eval "$(sed -n 's/^tls_\(cert\|key\)_file = /\1=/p' "$LAB_DIR/a.toml" | head -2)"
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=new -addext subjectAltName=DNS:new \
            -keyout "$key" -out "$cert" 2>&1"#);
    edit(&lab, "a", "1i [half-written");
    let (succeeded, error) = reload(&lab, "a", &[]);
    assert!(
        !succeeded && error.contains("a.toml:1") && error.contains("now uses its new TLS files"),
        "{error}"
    );
    wait_for("b to show the failure", 10, || {
        status(&lab, "b").contains("THE LAST RELOAD FAILED on a")
    });
    std::fs::write(lab.file("a.toml"), file).unwrap();
    assert!(reload(&lab, "a", &[]).0);
    wait_for("the failure to be cleared", 10, || !status(&lab, "b").contains("FAILED"));

    let reload_witness = || {
        Command::new(holdfast_path())
            .args(["reload", "-c"])
            .arg(lab.file("w.toml"))
            .output()
            .unwrap()
    };
    assert_eq!(reload_witness().stdout, b"no changes\n");
    lab.sh("cd $LAB_DIR; sed '$a # edited' w.toml >other.toml");
    let mut other = Command::new(holdfast_path());
    let other = other.args(["reload", "-c"]).arg(lab.file("other.toml")).output().unwrap();
    assert_eq!(other.status.code(), Some(1), "{other:?}");
    for (script, reason) in
        [(r#"s/^name = "lab"/name = "new"/"#, "cluster.name"), ("s/^voters/votrs/", "votrs")]
    {
        edit(&lab, "w", script);
        let output = reload_witness();
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(reason),
            "{output:?}"
        );
    }
}

#[test]
fn wait_fails_if_the_change_is_undone() {
    let lab = Lab::with_pair();
    let file = std::fs::read(lab.file("a.toml")).unwrap();
    edit(&lab, "a", NEW_PORT);
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| reload(&lab, "a", &["--wait"]));
        wait_for("the change to be pending", 10, || {
            lab.node("a").details["member"]["reload"].is_object()
        });
        std::fs::write(lab.file("a.toml"), file).unwrap();
        assert!(reload(&lab, "a", &[]).0);
        let (succeeded, error) = waiting.join().unwrap();
        assert!(!succeeded && error.contains("undone"), "{error}");
    });
}

#[test]
fn commands_wait_for_a_node_that_restarts_itself() {
    let (lab, clients) = start(&[]);
    let deadline = Instant::now() + Duration::from_secs(60);
    let lab = &lab;
    lab.nodes().for_each(|node| edit(lab, node, MORE_CONNECTIONS));
    std::thread::scope(|scope| {
        for (node, command) in lab.nodes().flat_map(|node| [(node, "backends"), (node, "reload")]) {
            // A node lacks its socket only briefly, so the commands follow each other without a pause.
            scope.spawn(move || {
                while lab.log(node).matches("node started").count() < 2 {
                    assert!(Instant::now() < deadline, "{node} did not restart");
                    let output = lab.try_holdfast(command, node, &[]);
                    assert!(output.status.success(), "{command} on {node}: {output:?}");
                }
            });
        }
    });
    await_change(lab);
    verify(lab, &clients);
}

#[test]
fn drain_finds_a_socket_that_was_deleted_and_renamed_in_the_file() {
    let lab = Lab::with_pair();
    restart_like_systemd(&lab, "b", &[]);
    std::fs::remove_file(lab.file("b.sock")).unwrap();
    wait_for("the socket to return", 10, || lab.file("b.sock").exists());
    edit(&lab, "b", "s/b.sock/other.sock/");
    restart_like_systemd(&lab, "b", &[]);
}

#[test]
fn primary_does_not_switch_over_to_a_backup_without_the_register() {
    let lab = crate::host::up(&["--register", "raft"]);
    lab.run(&["start"]);
    lab.sh_on("b", "nft 'table inet site { chain in { type filter hook input priority 0; udp dport 7500 drop; }; }'");
    wait_for("the test to fail", 20, || status(&lab, "a").contains("fails the register test"));
    assert!(!lab.try_holdfast("switchover", "a", &[]).status.success());
}
