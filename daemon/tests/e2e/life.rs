//! Holds connections through a cluster's whole life, until none of its original machines remains.

use harness::{Client, Lab, Scenario, Signal, wait_for};

use crate::changes::{
    MORE_CONNECTIONS, SECOND_VIP, await_change, connect, edit, reload, reload_all, services,
};
use crate::host::verify;
use crate::keys::{OLD, rotate_keys, write_keys};
use crate::unit::restart_like_systemd;
use crate::upgrade::build;

/// A fence that always fails, so that no step can depend on it. It permits TLS in a pair.
const FENCE: &str = r#"/^\[admin\]/i [register]\nfence = ["/bin/false"]"#;
const WITHOUT_REGISTER: &str = r"/^\[register\]/,/^fence/d";

/// A cluster with served, relayed, forwarded and TLS connections.
struct Cluster {
    clients: Vec<Client>,
    services: String,
    /// The sed script that turns the lab's file into the current one.
    edits: String,
    lab: Lab,
}

impl Cluster {
    /// Starts a fenced pair, in a lab that also has a machine for a witness.
    fn pair(options: &[&str], binary: &str) -> Cluster {
        let lab = Lab::up_with(&[&["--tls"], options].concat());
        std::fs::write(lab.file("register"), "pair\n").unwrap();
        lab.nodes().for_each(|node| write_keys(&lab, node, &[OLD]));
        let (clients, services, edits) = (Vec::new(), services(&lab), FENCE.into());
        let mut cluster = Cluster { clients, services, edits, lab };
        let settings = [&cluster.settings()[..], &[("LAB_HOLDFAST", binary)]].concat();
        cluster.lab.run_with(&settings, &["start"]);
        cluster.clients = connect(&cluster.lab, true);
        cluster
    }

    fn settings(&self) -> [(&'static str, &str); 4] {
        // The last release is built without optimization, so it needs a long detection timeout.
        let timeout = ("LAB_DETECTION_MS", "1000");
        [("LAB_EXTRA", &self.services), ("LAB_EDIT", &self.edits), ("LAB_NO_INIT", "1"), timeout]
    }

    fn passes_check(&self, node: &str) -> bool {
        self.lab.try_holdfast("status", node, &["--check"]).status.success()
    }

    #[track_caller]
    fn await_protection(&self) {
        wait_for("status --check to pass", 60, || self.lab.nodes().all(|it| self.passes_check(it)));
        Scenario::new(&self.lab, &self.clients).await_progress();
    }

    fn restart_nodes(&self) {
        for node in self.lab.nodes() {
            restart_like_systemd(&self.lab, node, &self.settings());
        }
        await_change(&self.lab);
        self.await_protection();
    }

    fn change(&mut self, script: &str) {
        self.edits += &format!("\n{script}");
        reload_all(&self.lab, script);
        self.await_protection();
    }

    fn start_witness(&mut self) {
        std::fs::write(self.lab.file("register"), "raft\n").unwrap();
        self.edits = self.edits.replace(FENCE, "");
        self.lab.start_node("w", &self.settings());
    }

    /// Replaces the fence in a node's file with the witness's `[register]` table.
    fn copy_register(&self, node: &str) {
        edit(&self.lab, node, WITHOUT_REGISTER);
        self.lab.sh(&format!(
            r"cd $LAB_DIR; sed -n 's/w\.register/{node}.register/;/^\[register/,/^folder/p' w.toml >>{node}.toml"
        ));
    }

    fn add_witness(&mut self) {
        self.start_witness();
        self.lab.nodes().for_each(|node| self.copy_register(node));
        self.change("");
        assert_eq!(self.lab.node("a").details["register"]["kind"], "raft");
    }

    fn renew_certificate(&self) {
        let serial =
            "openssl s_client $VIP:7007 </dev/null 2>/dev/null | openssl x509 -noout -serial";
        let before = self.lab.sh(serial);
        self.lab.run(&["renew"]);
        reload_all(&self.lab, "");
        assert_ne!(self.lab.sh(serial), before);
    }

    /// Destroys a machine with its disk, and starts another with the given host number.
    fn replace(&self, machine: &str, number: &str) {
        let lab = &self.lab;
        let survivors = || lab.nodes().filter(|node| *node != machine);
        lab.run(&["kill", machine]);
        std::fs::remove_dir_all(lab.file(&format!("{machine}.register"))).unwrap();
        wait_for("status --check to fail", 10, || survivors().all(|it| !self.passes_check(it)));
        Scenario::new(lab, &self.clients).await_progress();
        lab.run(&["renumber", machine, number]);
        lab.start_node(machine, &self.settings());
        for node in survivors() {
            wait_for("the new addresses to be accepted", 10, || reload(lab, node, &[]).0);
        }
        if machine != "w" {
            lab.signal("w", Signal::HUP);
        }
        self.await_protection();
    }

    fn live(mut self) {
        self.change(SECOND_VIP);
        self.change(&format!("{MORE_CONNECTIONS};s/^buffer_mib = .*/buffer_mib = 300/"));
        self.add_witness();
        rotate_keys(&self.lab);
        self.renew_certificate();
        for (machine, number) in [("a", "31"), ("w", "39"), ("b", "32")] {
            self.replace(machine, number);
        }
        self.lab.sh("echo new | socat -t 5 - TCP:10.77.0.101:1007 | grep new");
        self.survive_a_crash();
    }

    fn survive_a_crash(self) {
        self.lab.fail_over_from(self.lab.primary());
        verify(&self.lab, &self.clients);
    }
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn connections_outlive_an_upgrade_and_all_machines() {
    let cluster = Cluster::pair(&[], &build("last-release"));
    cluster.restart_nodes();
    cluster.live();
}

#[test]
fn connections_outlive_all_machines_in_host_mode() {
    Cluster::pair(&["--host"], &harness::holdfast_path()).live();
}

#[test]
fn pair_with_groups_gains_a_witness_by_a_rolling_restart() {
    let mut cluster = Cluster::pair(&["--groups", "2"], &harness::holdfast_path());
    cluster.start_witness();
    cluster.lab.run(&["kill", "w"]);
    cluster.copy_register("a");
    let (succeeded, text) = reload(&cluster.lab, "a", &[]);
    assert!(!succeeded && text.contains("witness at 10.79.0.9:7500 does not respond"), "{text}");

    cluster.start_witness();
    cluster.edits = r#"/^voters/a fence = ["/bin/false"]"#.into();
    cluster.restart_nodes();
    cluster.survive_a_crash();
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn voters_of_a_version_1_register_can_be_replaced_after_an_upgrade() {
    let lab = Lab::up_with(&["--tls"]);
    for voter in ["a", "b", "w"] {
        let stored = format!("{}/tests/stored/0.1.0/register/{voter}", env!("CARGO_MANIFEST_DIR"));
        lab.sh(&format!("cp -r '{stored}' $LAB_DIR/{voter}.register"));
    }
    let (clients, services, edits) = (Vec::new(), services(&lab), String::new());
    let mut cluster = Cluster { clients, services, edits, lab };
    let last_release = build("last-release");
    let settings = [&cluster.settings()[..], &[("LAB_HOLDFAST", &last_release)]].concat();
    cluster.lab.run_with(&settings, &["start"]);
    cluster.clients = connect(&cluster.lab, true);

    // The witness keeps running the last release until it is replaced.
    cluster.restart_nodes();
    assert_eq!(cluster.lab.node("a").details["register"]["state_version"], 3);
    cluster.replace("w", "39");
    cluster.replace("b", "32");
    cluster.survive_a_crash();
}
