//! A node's notifications to systemd, and rolling restarts that rely on them.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use crate::lab::{Lab, holdfast_path, wait_for};
use crate::switchover::in_sync;
use crate::takeover::{survives, survives_in};
use crate::trio::wait_until_in_sync;
use crate::upgrade::build;

/// A node as systemd runs it by the package's unit.
struct Unit<'a> {
    lab: &'a Lab,
    node: &'static str,
    socket: UnixDatagram,
    path: String,
}

impl<'a> Unit<'a> {
    fn new(lab: &'a Lab, node: &'static str) -> Self {
        let path = lab.scratch(&format!("{node}.notify"));
        let socket = UnixDatagram::bind(&path).expect("a free name");
        socket.set_read_timeout(Some(Duration::from_secs(60))).expect("it can");
        Self { lab, node, socket, path: path.to_str().expect("UTF-8").to_owned() }
    }

    /// Starts the node with these settings. Returns what it says until it has started.
    fn start(&self, settings: &[(&str, &str)]) -> Vec<String> {
        let notify = [("NOTIFY_SOCKET", self.path.as_str()), ("WATCHDOG_USEC", "400000")];
        self.lab.start_node(self.node, &[settings, &notify].concat());
        let mut messages = Vec::new();
        while messages.last().is_none_or(|last| last != "READY=1") {
            messages.push(self.next());
        }
        messages
    }

    fn next(&self) -> String {
        let mut text = [0; 1024];
        let len = self.socket.recv(&mut text).expect("the node says something");
        String::from_utf8_lossy(&text[..len]).trim_end().to_owned()
    }

    /// `ExecStop=`, and then SIGTERM, whatever came of that. Returns what the first one said.
    fn stop(&self) -> String {
        let directory = self.lab.www();
        let file = |kind: &str| directory.with_file_name(format!("{}.{kind}", self.node));
        let mut drain = Command::new(holdfast_path());
        let drain = drain.args(["drain", "--wait=60", "-c"]).arg(file("toml")).output();
        let drain = drain.expect("holdfast runs");
        let pid = std::fs::read_to_string(file("pid")).expect("the node runs");
        let pid = pid.split(' ').next().expect("an id").to_owned();
        let killed = Command::new("kill").args(["-TERM", &pid]).status();
        assert!(killed.expect("kill runs").success());
        wait_for("the node to end", 20, || !std::path::Path::new("/proc").join(&pid).exists());
        String::from_utf8_lossy(&[drain.stdout, drain.stderr].concat()).into_owned()
    }

    /// `systemctl restart`, after which the node has these settings.
    fn restart(&self, settings: &[(&str, &str)]) {
        let messages = self.stop();
        assert_eq!(messages, "drained: the node can be stopped\n", "node {}", self.node);
        while self.socket.set_nonblocking(true).is_ok() && self.socket.recv(&mut [0; 1024]).is_ok()
        {
        }
        self.socket.set_nonblocking(false).expect("it can");
        self.start(settings);
    }
}

#[test]
fn node_is_ready_when_serving_and_then_pings_the_watchdog() {
    let lab = Lab::up();
    let unit = Unit::new(&lab, "a");
    let messages = unit.start(&[("LAB_LONE_START_MS", "5000")]);
    assert!(messages.contains(&"EXTEND_TIMEOUT_USEC=60000000".to_owned()), "{messages:?}");
    assert!(messages.contains(&"STATUS=starting: listens for its peer".to_owned()), "{messages:?}");
    assert_eq!(lab.primary(), "a");
    let messages = [unit.next(), unit.next()];
    assert_eq!(messages, ["WATCHDOG=1", "WATCHDOG=1"]);
}

/// It must not be ended and started again for ever, nor hold up the start of its machine.
#[test]
fn node_rejected_by_its_peer_is_ready_and_reports_the_reason() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "b"]);
    let pool = "[cluster.per_source]\nmax_connections = 7";
    let messages = Unit::new(&lab, "b").start(&[("LAB_EXTRA", pool)]);
    let line = "STATUS=spare: it differs from its peer, see the refusal".to_owned();
    assert!(messages.contains(&line), "{messages:?}");
}

#[test]
#[ignore = "long: scripts/test --all"]
fn clients_survive_a_rolling_restart() {
    survives(
        &[],
        |lab| {
            let units = ["a", "b"].map(|node| Unit::new(lab, node));
            for unit in [&units[1], &units[0], &units[1]] {
                unit.restart(&[]);
            }
        },
        in_sync,
    );
}

#[test]
#[ignore = "long: scripts/test --all"]
fn clients_survive_a_simultaneous_restart_of_both_nodes() {
    survives(
        &[],
        |lab| {
            let units = ["a", "b"].map(|node| Unit::new(lab, node));
            std::thread::scope(|scope| {
                units.iter().for_each(|unit| drop(scope.spawn(|| unit.restart(&[]))));
            });
        },
        in_sync,
    );
}

#[test]
#[ignore = "long: scripts/test --all"]
fn clients_survive_a_rolling_restart_of_three_nodes() {
    survives_in(
        Lab::up_with(&["--nodes", "3"]),
        &[],
        |lab| {
            let nodes = ["a", "b", "c"];
            for node in nodes {
                Unit::new(lab, node).restart(&[]);
            }
            wait_until_in_sync(lab, &nodes);
        },
        in_sync,
    );
}

/// The first node that is upgraded cannot follow the others, and has started all the same.
#[test]
#[ignore = "long: scripts/test --all"]
fn clients_survive_a_log_version_upgrade_by_rolling_restart() {
    let other = build("other-log");
    for nodes in [&["b", "a"][..], &["c", "b", "a"]] {
        let count = nodes.len().to_string();
        survives_in(
            Lab::up_with(&["--nodes", &count]),
            &[],
            |lab| {
                for node in nodes.iter().copied() {
                    Unit::new(lab, node).restart(&[("LAB_HOLDFAST", &other)]);
                }
            },
            in_sync,
        );
    }
}
