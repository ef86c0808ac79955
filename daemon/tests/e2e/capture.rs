//! A capture has both sides of the selected connections, and nothing of the others.

use std::io::Write;

use harness::{Lab, wait_for};

use crate::disconnect::{PORTS, host_filter, open, start};
use crate::fast_path::Connection;
use crate::replay::expect;

/// Sends a text in both directions. A capture of both sides sees it four times, or twice with a direct backend.
fn exchange(connection: &Connection, text: &str) {
    let Connection { client, backend } = connection;
    for (mut from, to) in [(client, backend), (backend, client)] {
        from.write_all(text.as_bytes()).unwrap();
        expect(to, text.as_bytes());
    }
}

/// Captures while `work` runs, and returns the file.
fn capture(lab: &Lab, filter: &str, work: impl FnOnce()) -> String {
    let started = || lab.log("a").matches("packet capture started").count();
    let before = started();
    let command =
        format!("holdfast capture -s $LAB_DIR/a.sock -w frames.pcapng --duration 3 '{filter}'");
    let capture = lab.spawn("capture", &command);
    wait_for("the capture to start", 10, || started() > before);
    work();
    capture.must_succeed();
    String::from_utf8_lossy(&lab.read("frames.pcapng")).into_owned()
}

#[track_caller]
fn assert_both_sides(file: &str, text: &str, port: u16) {
    let expected = if port == 9000 { 2 } else { 4 };
    assert!(file.matches(text).count() >= expected, "{text}: {}", file.matches(text).count());
}

fn capture_both_sides(options: &[&str]) {
    let (lab, listener) = start(options, "");
    let [selected, others] = [(); 2].map(|()| PORTS.map(|port| open(&lab, &listener, port)));
    (0..20).for_each(|_| selected.iter().for_each(|connection| connection.exchange(1, 1)));

    let hosts = Vec::from_iter(selected.iter().map(|connection| host_filter(&connection.client)));
    let file = capture(&lab, &hosts.join(" or "), || {
        for (connection, port) in selected.iter().zip(PORTS) {
            exchange(connection, &format!("existing {port}"));
        }
        others.iter().for_each(|connection| exchange(connection, "unrelated"));
    });
    PORTS.iter().for_each(|port| assert_both_sides(&file, &format!("existing {port}"), *port));
    assert!(!file.contains("unrelated"));

    let file = capture(
        &lab,
        "service s1000 or service s1002 or service s9000 or (src 10.77.0.10 and port 1001)",
        || {
            for port in PORTS {
                exchange(&open(&lab, &listener, port), &format!("new {port}"));
            }
        },
    );
    PORTS.iter().for_each(|port| assert_both_sides(&file, &format!("new {port}"), *port));

    let file = capture(&lab, "backend s1000/x and not service s1001", || {
        exchange(&selected[0], "by backend");
        exchange(&selected[1], "excluded");
    });
    assert_both_sides(&file, "by backend", 1000);
    assert!(!file.contains("excluded"));
}

#[test]
fn both_sides_are_captured_on_an_appliance() {
    capture_both_sides(&[]);
}

#[test]
fn both_sides_are_captured_in_host_mode() {
    capture_both_sides(&["--host"]);
}
