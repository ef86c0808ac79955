//! `holdfast init` sets up a pair and a witness that start cleanly and fail over.

use harness::{Backend, Lab, Scenario, VIP, count, items, wait_for};

use crate::host::{echo_client, verify};

#[test]
fn one_command_on_each_machine_makes_a_pair() {
    let lab = Lab::up_with(&["--host", "--backend", "--register", "raft"]);
    let _backend = Backend::echo(&lab, "backend", 9000);
    let init = "holdfast init --directory a --vip $VIP --vip fd77::100 --peer 10.77.0.2 \
         --witness 10.77.0.9 --port 9000 --backend";
    let error = |host, line: &str| lab.sh_on(host, &format!("! {line} 2>&1"));
    assert!(error("a", &format!("{init} 127.0.0.1")).contains("cannot fail over"));
    assert!(
        lab.sh_on("a", &format!("{init} 10.77.0.20"))
            .contains("ssh root@10.77.0.2 holdfast init --join")
    );
    for unusable in ["10.77.0.255", "10.77.0.10", "10.77.0.9"] {
        assert!(
            error("a", &format!("{init} 10.77.0.20 --vip {unusable}")).contains("invalid --vip")
        );
    }
    let file = lab.read("a/node.toml");
    let text = String::from_utf8_lossy(&file);
    assert!(text.contains("size = \"large\"") && text.contains("detection_timeout_ms = 300"));
    assert!(
        error("a", &format!("{init} 10.77.0.21")).contains("already exists")
            && lab.read("a/node.toml") == file
    );
    assert!(
        error("backend", "holdfast init --directory x --join a/node.toml").contains("has neither")
    );
    for host in ["b", "w"] {
        lab.sh_on(host, &format!("holdfast init --directory {host} --join - <a/node.toml"));
    }
    assert_eq!(lab.sh("stat -c %a ?/*.toml | uniq"), "600");

    // Other labs start their nodes on the same cores, and a stall would cause a warning.
    lab.sh("sed -i 's/^detection_timeout_ms = 300/detection_timeout_ms = 500/' ?/node.toml");

    let _witness =
        lab.spawn_on("w", "witness", "exec nice -n -20 holdfast witness -c w/witness.toml");
    let [first, _second] = ["a", "b"].map(|it| {
        lab.sh(&format!("printf '[admin]\\nsocket = \"%s\"' $LAB_DIR/{it}.sock >>{it}/node.toml"));
        lab.spawn_on(
            it,
            "node",
            &format!("exec nice -n -20 holdfast run -c {it}/node.toml 2>$LAB_DIR/{it}.log"),
        )
    });
    lab.settle();
    lab.await_backends("");
    let clients = [echo_client(&lab, "client", &format!("TCP:{VIP}:9000"))];
    Scenario::new(&lab, &clients).await_progress();
    for node in lab.nodes() {
        assert!(
            !lab.log(node).lines().any(|line| line.contains("WARN") && !line.contains("stall"))
        );
        let details = lab.node(node).details;
        let counters = items(&details["workers"])[0]["counters"].as_object().unwrap();
        let drops =
            counters.iter().filter(|(name, _)| name.starts_with("drop_")).map(|(_, it)| count(it));
        // On a busy machine, the primary retransmits the log before the backup has had time to confirm it.
        assert!(
            drops.sum::<u64>() <= count(&details["link"]["counters"]["rejected_duplicate"]),
            "{counters:?}"
        );
    }
    first.kill();
    wait_for("the takeover", 10, || lab.node("b").serving);
    verify(&lab, &clients);
}
