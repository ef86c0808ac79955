//! A broken setup shows the symptoms that `docs/troubleshooting.md` quotes.

use harness::{Lab, eventually};

use crate::host::up;

const PAGE: &str = include_str!("../../../docs/troubleshooting.md");

/// Waits until `output` has all the symptoms at once. The page must quote each of them.
#[track_caller]
pub fn await_symptoms(output: impl Fn() -> String, symptoms: &[&str]) {
    for symptom in symptoms {
        assert!(PAGE.contains(symptom), "the manual does not quote {symptom:?}");
    }

    let has_all = || {
        let text = output();
        symptoms.iter().all(|symptom| text.contains(symptom))
    };
    assert!(eventually(30, has_all), "expected {symptoms:?} in:\n{}", output());
}

/// Returns what `holdfast status` prints, including any error.
pub fn status(lab: &Lab, node: &str) -> String {
    let output = lab.try_holdfast("status", node, &[]);
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

pub fn doctor(lab: &Lab, node: &str) -> String {
    lab.sh_on(node, &format!("holdfast doctor -c $LAB_DIR/{node}.toml || true"))
}

fn add_rule(lab: &Lab, node: &str, hook: &str, rule: &str) {
    let chain = format!("chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}");
    lab.sh_on(node, &format!("nft 'table inet filter {{ {chain}; }}'"));
}

#[test]
fn new_cluster_names_the_machines_that_it_waits_for() {
    let lab = up(&["--register", "raft"]).set("LAB_NO_WAIT", "1").set("LAB_NO_INIT", "1");
    await_symptoms(|| status(&lab, "a"), &["no admin socket"]);

    lab.run(&["start", "a"]);
    await_symptoms(|| status(&lab, "a"), &["b, never seen", "NO LEADER", "b UNREACHABLE"]);

    lab.run(&["start", "b"]);
    let waiting = "waiting for the register's approval to form a pair: no response for";
    await_symptoms(|| status(&lab, "a"), &[waiting, "b reachable (this node does not vote yet)"]);
    await_symptoms(|| lab.log("a") + &lab.log("b"), &["register_delays"]);

    lab.run(&["start", "w"]);
    lab.settle();
}

#[test]
fn firewall_that_blocks_the_link_or_forwarding_is_diagnosed() {
    let lab = up(&[]).set("LAB_NO_WAIT", "1");
    add_rule(&lab, "b", "input", "udp dport 7401 drop");
    lab.run(&["start"]);
    await_symptoms(|| status(&lab, "b"), &["link       never seen", "LAN        last seen"]);
    await_symptoms(|| lab.log("a"), &["link is down in at least one direction"]);
    await_symptoms(
        || doctor(&lab, "b"),
        &["the firewall may block the node", "udp dport 7401 accept"],
    );

    lab.sh_on("b", "nft delete table inet filter");
    lab.settle();

    add_rule(&lab, "b", "forward", "drop");
    let error = || String::from_utf8(lab.try_holdfast("status", "b", &["--check"]).stderr).unwrap();
    await_symptoms(error, &["fails the forwarding test"]);
}
