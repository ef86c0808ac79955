//! A node's notifications to systemd, and rolling restarts that rely on them.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use crate::switchover::in_sync;
use crate::takeover::{survives, survives_in};
use crate::trio::wait_until_in_sync;
use crate::upgrade::build;
use harness::{Lab, holdfast_path, wait_for};

/// A node that is run the way systemd runs it with the packaged unit file.
struct Unit<'a> {
    lab: &'a Lab,
    node: &'static str,
    socket: UnixDatagram,
    path: String,
}

impl<'a> Unit<'a> {
    fn new(lab: &'a Lab, node: &'static str) -> Self {
        let path = lab.scratch(&format!("{node}.notify"));
        let socket = UnixDatagram::bind(&path).expect("cannot bind the notification socket");
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("cannot set the read timeout");
        Self {
            lab,
            node,
            socket,
            path: path.to_str().expect("the path is not valid UTF-8").to_owned(),
        }
    }

    /// Starts the node with `settings`. Returns its notifications up to and including `READY=1`.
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
        let len = self.socket.recv(&mut text).expect("no notification received from the node");
        String::from_utf8_lossy(&text[..len]).trim_end().to_owned()
    }

    /// Runs the `ExecStop=` command, then sends SIGTERM regardless of the result. Returns the command's output.
    fn stop(&self) -> String {
        let config = self.lab.file(&format!("{}.toml", self.node));
        let mut drain = Command::new(holdfast_path());
        let drain = drain.args(["drain", "--wait=60", "-c"]).arg(config).output().unwrap();
        let process = format!("/proc/{}", self.lab.pid(self.node).unwrap());
        self.lab.signal(self.node, harness::Signal::TERM);
        wait_for("the node to exit", 20, || !std::path::Path::new(&process).exists());
        String::from_utf8_lossy(&[drain.stdout, drain.stderr].concat()).into_owned()
    }

    /// Emulates `systemctl restart`, starting the node with `settings`.
    fn restart(&self, settings: &[(&str, &str)]) {
        let messages = self.stop();
        assert_eq!(messages, "drained: the node can be stopped\n", "node {}", self.node);
        while self.socket.set_nonblocking(true).is_ok() && self.socket.recv(&mut [0; 1024]).is_ok()
        {
        }
        self.socket.set_nonblocking(false).expect("cannot make the socket blocking");
        self.start(settings);
    }
}

#[test]
fn node_is_ready_when_serving_and_then_pings_the_watchdog() {
    let lab = Lab::up();
    let unit = Unit::new(&lab, "a");
    let messages = unit.start(&[("LAB_LONE_START_MS", "5000")]);
    assert!(messages.contains(&"EXTEND_TIMEOUT_USEC=60000000".to_owned()), "{messages:?}");
    assert!(messages.contains(&"STATUS=starting: waiting for its peer".to_owned()), "{messages:?}");
    assert_eq!(lab.primary(), "a");
    let messages = [unit.next(), unit.next()];
    assert_eq!(messages, ["WATCHDOG=1", "WATCHDOG=1"]);
}

/// A rejected node must neither be restarted in an endless loop nor delay the boot of its machine.
#[test]
fn node_rejected_by_its_peer_is_ready_and_reports_the_reason() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "b"]);
    let messages = Unit::new(&lab, "b").start(&[("LAB_EDIT", "s/^shards = 4/shards = 8/")]);
    let reason =
        "STATUS=spare: cannot run the primary's configuration: the file differs in cluster.shards";
    assert!(messages.iter().any(|line| line.starts_with(reason)), "{messages:?}");
}

#[test]
fn node_with_another_file_is_ready_only_when_in_sync() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "b"]);
    Unit::new(&lab, "b").start(&[("LAB_EXTRA", "[cluster.per_source]\nmax_connections = 7")]);
    assert_eq!(lab.node("b").role, "backup");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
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
#[ignore = "slow: run with scripts/test --all"]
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
#[ignore = "slow: run with scripts/test --all"]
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

/// The first upgraded node cannot follow the log of the other nodes, but must still report that it is ready.
#[test]
#[ignore = "slow: run with scripts/test --all"]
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
