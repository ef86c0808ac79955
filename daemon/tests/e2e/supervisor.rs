//! A node's notifications to systemd, and rolling restarts that rely on them.

use crate::switchover::in_sync;
use crate::takeover::{survives, survives_in};
use crate::trio::wait_until_in_sync;
use crate::unit::{Unit, restart_like_systemd};
use crate::upgrade::{SLOW_DETECTION, build, restart_without_warnings};
use harness::Lab;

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

#[test]
fn node_with_another_file_is_ready_only_when_in_sync() {
    let lab = Lab::with_pair();
    lab.run(&["kill", "b"]);
    Unit::new(&lab, "b").start(&[("LAB_EXTRA", "[cluster.per_source]\nmax_connections = 7")]);
    assert_eq!(lab.node("b").role, "backup");
}

#[test]
fn planned_restarts_log_no_warnings() {
    for (count, order) in [("2", &["a", "b"][..]), ("3", &["a", "b", "c"])] {
        let lab = Lab::up_with(&["--nodes", count]);
        lab.start_with(&[SLOW_DETECTION]);
        lab.settle();
        restart_without_warnings(&lab, order, &[SLOW_DETECTION]);
    }
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn clients_survive_a_rolling_restart() {
    survives(
        &[],
        |lab| {
            for node in ["b", "a", "b"] {
                restart_like_systemd(lab, node, &[]);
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
            std::thread::scope(|scope| {
                for node in ["a", "b"] {
                    scope.spawn(move || restart_like_systemd(lab, node, &[]));
                }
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
                restart_like_systemd(lab, node, &[]);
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
                    restart_like_systemd(lab, node, &[("LAB_HOLDFAST", &other)]);
                }
            },
            in_sync,
        );
    }
}
