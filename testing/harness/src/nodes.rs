//! Queries and signals for the nodes of a lab.

use std::path::Path;
use std::process::{Command, Output};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde_json::Value;

use crate::{Lab, count, holdfast_path, items, wait_for};

/// The name of a node or of the witness.
pub type Node = &'static str;

pub fn peer_of(node: &str) -> Node {
    if node == "a" { "b" } else { "a" }
}

/// The output of `holdfast status --json`. A node that does not respond has the default.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Status {
    pub role: String,
    pub serving: bool,
    pub in_sync: bool,
    pub epoch: u64,
    pub connections: u64,
    pub groups: Value,
    pub memory: Value,
    pub takeover: Value,
    pub details: Value,
}

impl Status {
    /// Returns the sum of a counter over all workers.
    pub fn worker_counter(&self, name: &str) -> u64 {
        crate::items(&self.details["workers"])
            .iter()
            .map(|worker| crate::count(&worker["counters"][name]))
            .sum()
    }

    pub fn serves_all_groups(&self) -> bool {
        self.serving
            && self.role == "primary"
            && items(&self.groups).iter().all(|it| it["role"] == "primary")
    }
}

impl Lab {
    pub fn nodes(&self) -> impl Iterator<Item = Node> + use<> {
        let number = std::fs::read_to_string(self.file("nodes")).unwrap();
        ["a", "b", "c", "d"].into_iter().take(number.trim().parse().unwrap())
    }

    /// Runs `holdfast` against `node`.
    pub fn try_holdfast(&self, command: &str, node: &str, arguments: &[&str]) -> Output {
        let mut holdfast = Command::new(holdfast_path());
        holdfast.arg(command).arg("-s").arg(self.file(&format!("{node}.sock"))).args(arguments);
        holdfast.output().expect("cannot run holdfast")
    }

    /// Like [`Lab::try_holdfast`], but returns the standard output. Panics if there is an error message.
    pub fn holdfast(&self, command: &str, node: &str, arguments: &[&str]) -> String {
        let Output { stdout, stderr, .. } = self.try_holdfast(command, node, arguments);
        assert!(
            stderr.is_empty(),
            "holdfast {command} {arguments:?}: {}",
            String::from_utf8_lossy(&stderr)
        );
        String::from_utf8_lossy(&stdout).into()
    }

    /// Returns the rows of `holdfast COMMAND --json`.
    pub fn rows(&self, command: &str, node: &str) -> Vec<Value> {
        serde_json::from_str(&self.holdfast(command, node, &["--json"]))
            .expect("expected a JSON array")
    }

    pub fn node(&self, node: &str) -> Status {
        let json = self.try_holdfast("status", node, &["--json"]).stdout;
        if json.is_empty() { Status::default() } else { serde_json::from_slice(&json).unwrap() }
    }

    /// Returns the output of `scripts/lab status --json`.
    pub fn status(&self) -> Value {
        serde_json::from_str(&self.run(&["status", "--json"]))
            .expect("the status is not valid JSON")
    }

    /// Returns the first node that is serving, and waits for one if necessary.
    pub fn primary(&self) -> Node {
        let mut primary = None;
        wait_for("a node to become primary", 20, || {
            primary = self.nodes().find(|node| self.node(node).serving);
            primary.is_some()
        });
        primary.unwrap()
    }

    pub fn backup(&self) -> Node {
        peer_of(self.primary())
    }

    /// Waits until all nodes hold the same state, and all voters reach each other.
    #[track_caller]
    pub fn settle(&self) {
        wait_for("all nodes to be in sync and all voters to be reachable", 60, || {
            self.nodes().map(|node| self.node(node)).all(|Status { in_sync, details, .. }| {
                in_sync
                    && items(&details["member"]["in_sync"]).len() == self.nodes().count()
                    && details["member"]["takeover_obstacle"].is_null()
                    && items(&details["register"]["others"]).iter().all(|it| it["heard"] == true)
            })
        });
    }

    /// Waits until the running nodes find every checked backend up, in the pools whose names start with `prefix`.
    #[track_caller]
    pub fn await_backends(&self, prefix: &str) {
        let is_up =
            |backend: &Value| backend["health"].is_null() || backend["health"]["state"] == "up";
        for node in self.nodes().filter(|node| !self.node(node).role.is_empty()) {
            wait_for("the backends to be up", 30, || {
                let pools = self.rows("backends", node);
                let own = pools.iter().filter(|it| crate::text(&it["name"]).starts_with(prefix));
                own.flat_map(|pool| items(&pool["backends"])).all(is_up)
            });
        }
    }

    /// Returns the primary's status of a pool.
    pub fn pool(&self, name: &str) -> Value {
        self.rows("backends", self.primary())
            .into_iter()
            .find(|pool| pool["name"] == name)
            .expect("unknown pool")
    }

    /// Returns the sum of the counter `name` over the workers of node a.
    pub fn counter(&self, name: &str) -> u64 {
        let details = self.node("a").details;
        let workers = details["workers"].as_array().expect("the status has no worker list");
        workers.iter().map(|worker| count(&worker["counters"][name])).sum()
    }

    pub fn log(&self, node: &str) -> String {
        std::fs::read_to_string(self.file(&format!("{node}.log"))).expect("cannot read the log")
    }

    /// Waits until the router of `--routed` spreads both VIPs over this many nodes.
    #[track_caller]
    pub fn await_next_hops(&self, nodes: usize) {
        wait_for(&format!("{nodes} next hops"), 30, || {
            ["ip route show 10.81.0.100", "ip -6 route show fd81::100"]
                .iter()
                .all(|line| self.sh_on("router", line).matches("via").count() == nodes)
        });
    }

    pub fn pid(&self, node: &str) -> Option<i32> {
        let line = std::fs::read_to_string(self.file(&format!("{node}.pid"))).ok()?;
        line.split(' ').next()?.parse().ok()
    }

    pub fn resident_kib(&self, node: &str) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid(node)?)).ok()?;
        status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()
    }

    /// Kills the primary of a pair, and waits until its peer is serving.
    #[track_caller]
    pub fn fail_over_from(&self, node: &str) {
        self.run(&["kill", node]);
        wait_for("the backup to take over", 10, || self.node(peer_of(node)).serves_all_groups());
    }

    /// Signals a node without the delay of `scripts/lab`.
    pub fn signal(&self, node: &str, signal: Signal) {
        let pid = self.pid(node).and_then(Pid::from_raw).expect("the node is not running");
        kill_process(pid, signal).expect("cannot signal the node");
    }

    /// Sends SIGTERM to a node, and waits until its process is gone.
    #[track_caller]
    pub fn terminate(&self, node: &str) {
        let process = format!("/proc/{}", self.pid(node).expect("the node is not running"));
        self.signal(node, Signal::TERM);
        wait_for("the node to exit", 20, || !Path::new(&process).exists());
    }
}
