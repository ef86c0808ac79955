//! Tests `holdfast-perf sweep`. The kill commands create a file, to which the servers react.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Once, mpsc::channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::tempdir;

use super::{perf, servers};

const SHORT: &str = "-n 2 --duration 0.2 --rates 200";

fn sweep(dir: &Path, target: SocketAddr, options: &str) -> Command {
    let mut command = perf(&format!("sweep --kernel --target {target} {options}"));
    command.current_dir(dir);
    command
}

struct Outputs {
    code: Option<i32>,
    text: String,
    html: String,
    runs: Vec<Value>,
}

fn outputs(dir: &Path, command: &mut Command) -> Outputs {
    let output = command.args(["--html", "r.html", "--json", "r.json"]).output().unwrap();
    let read =
        |name| fs::read_to_string(dir.join(name)).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    Outputs {
        code: output.status.code(),
        html: read("r.html"),
        runs: serde_json::from_str(&read("r.json")).unwrap(),
        text: String::from_utf8(output.stdout).unwrap(),
    }
}

#[test]
fn steps_follow_the_maximum_and_the_kill_runs_once_at_the_end() {
    let dir = tempdir().unwrap();
    let (kills, pause) = (dir.path().join("kills"), Arc::new(Once::new()));
    let target = servers::serve(move |stream| {
        servers::echo_changed(stream, |_, _| {
            if kills.exists() {
                pause.call_once(|| std::thread::sleep(Duration::from_secs(1)));
            }
        });
    });
    let options = "-n 2 --duration 0.2 --failover-duration 3 --label <script>x";
    let mut command = sweep(dir.path(), target, options);
    let out = outputs(dir.path(), command.args(["--kill", "echo '<img>' >> kills"]));
    assert_eq!(out.code, Some(0), "{}", out.text);
    assert_eq!(fs::read_to_string(dir.path().join("kills")).unwrap(), "<img>\n");
    let maximum = out.runs[0]["requests_per_second"].as_f64().unwrap();
    for (run, fraction) in out.runs[1..].iter().zip([0.1, 0.25, 0.5, 0.75, 0.9, 1.0, 0.5]) {
        let offered = run["parameters"]["rate"].as_f64().unwrap();
        assert!(
            (offered - maximum * fraction).abs() < 1.01,
            "{offered} is not {fraction} of {maximum}"
        );
    }
    let marks: Vec<usize> =
        out.runs.iter().map(|run| run["marks"].as_array().unwrap().len()).collect();
    assert_eq!(marks, [0, 0, 0, 0, 0, 0, 0, 1]);
    for part in ["PASSED", "Connections lost: 0", "p99.9"] {
        assert!(out.text.contains(part) && out.html.contains(part), "{part}: {}", out.text);
    }
    for part in
        ["Achieved against", "Latency against", "Latency by percentile", "s pause", "&lt;img&gt;"]
    {
        assert!(out.html.contains(part), "{part}");
    }
    assert!(
        !out.html.contains("<script") && !out.html.contains("<img"),
        "user text was not escaped"
    );
    assert!(perf("report r.json").current_dir(&dir).output().unwrap().status.success());
}

#[test]
fn given_rates_are_used_and_a_skipped_kill_is_reported() {
    let dir = tempdir().unwrap();
    let target = servers::serve(|mut stream: TcpStream| {
        while stream.read(&mut [0; 4096]).is_ok_and(|len| len > 0) {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
        }
    });
    let options = "-n 2 --duration 0.2 --protocol http --rates 300,100,300";
    let out = outputs(dir.path(), &mut sweep(dir.path(), target, options));
    assert_eq!(out.code, Some(0), "{}", out.text);
    let rates: Vec<_> = out.runs.iter().map(|run| run["parameters"]["rate"].as_f64()).collect();
    assert_eq!(rates, [None, Some(100.0), Some(300.0)]);
    assert!(out.html.contains("skipped because --kill was not given"));
}

#[test]
fn closed_and_silent_connections_count_as_lost() {
    for is_silent in [false, true] {
        let dir = tempdir().unwrap();
        let killed = dir.path().join("killed");
        let target = servers::serve(move |mut stream: TcpStream| {
            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = stream.read(&mut buffer) {
                match (killed.exists(), is_silent) {
                    (false, _) => drop(stream.write_all(&buffer[..len])),
                    (true, false) => return,
                    (true, true) => {}
                }
            }
        });
        let options = format!("{SHORT} --failover-duration 1 --timeout 1");
        let out =
            outputs(dir.path(), sweep(dir.path(), target, &options).args(["--kill", ": > killed"]));
        assert_eq!((out.code, out.runs.len()), (Some(1), 3), "{}", out.text);
        for part in ["FAILED: failover", "Connections lost: 2", "no connection survived"] {
            assert!(out.html.contains(part), "{part}: {}", out.text);
        }
    }
}

#[test]
fn failed_kill_command_fails_the_sweep_and_does_not_corrupt_the_json() {
    let dir = tempdir().unwrap();
    let options = format!("{SHORT} --failover-duration 1 --html r.html --json -");
    let mut command = sweep(dir.path(), servers::serve(servers::echo), &options);
    let output = command.args(["--kill", "echo noise; exit 3"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let runs: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(runs[2]["failures"][0]["text"].as_str().unwrap().contains("exit status: 3"), "{runs}");
    let html = fs::read_to_string(dir.path().join("r.html")).unwrap();
    assert!(html.contains("FAILED") && !html.contains("PASSED"));
}

#[test]
fn corruption_ends_the_sweep_before_the_kill() {
    let dir = tempdir().unwrap();
    // The first response is correct, because a maximum of zero would also end the sweep.
    let corrupt = |at: u64, bytes: &mut [u8]| bytes[0] ^= u8::from(at > 0);
    let target = servers::serve(move |stream| servers::echo_changed(stream, corrupt));
    let out = outputs(dir.path(), sweep(dir.path(), target, SHORT).args(["--kill", ": > killed"]));
    assert_eq!((out.code, out.runs.len()), (Some(1), 1), "{}", out.text);
    assert!(out.html.contains("wrong byte") && out.html.contains("the sweep ended early"));
    assert!(!dir.path().join("killed").exists());
}

#[test]
fn interrupt_ends_the_sweep_before_the_kill() {
    let dir = tempdir().unwrap();
    let (sender, receiver) = channel();
    let target = servers::serve(move |stream| {
        // Only the first notification matters.
        let _ = sender.send(());
        servers::echo(stream);
    });
    let mut command = sweep(dir.path(), target, "-n 1 --duration 600 --html r.html --json r.json");
    let child = command.args(["--kill", ": > killed"]).stdout(Stdio::piped()).spawn().unwrap();
    receiver.recv_timeout(Duration::from_secs(60)).unwrap();
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(child.wait_with_output().unwrap().status.code(), Some(1));
    assert!(fs::read_to_string(dir.path().join("r.json")).unwrap().contains("interrupted"));
    assert!(fs::read_to_string(dir.path().join("r.html")).unwrap().contains("INCOMPLETE"));
    assert!(!dir.path().join("killed").exists());
}

#[test]
fn invalid_arguments_are_refused_without_side_effects() {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join("old.html"), "old").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    for invalid in [
        "--html missing/r.html",
        "--html .",
        "--html old.html --json missing/r.json",
        "--html r.html --json ./r.html",
        "--html r.html --rates 100,nan",
        "--html r.html --duration 0",
        "--html r.html --kill=",
        "--html r.html --threads 65",
        "--html r.html --threads 3 -n 2",
        "--html r.html --service web=7,9",
        "--html r.html --service =7",
        "--html r.html --service web=7 --service web=9",
        "--html r.html --also web=7,9,19",
        "--html r.html --also web=7 --kill true",
        "--html r.html --packets 7",
        "--html r.html --node false",
        "--html r.html --node echo",
        "--html r.html -n 16000000 --pipeline 65536",
    ] {
        let options = format!("--timeout 0.1 {invalid}");
        let output = sweep(dir.path(), listener.local_addr().unwrap(), &options).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{invalid}: {output:?}");
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "{invalid}");
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(dir.path().join("old.html")).unwrap(), "old");
}

/// A node whose gate held 1,000 packets for 1 s before the sweep, and holds 10 for 3 µs between two readings.
const NODE: &str = r#"
    [ ! -e killed ] || exit 3
    [ "$2" != --settings ] || exec echo '{"node.burst_size": "4"}'
    [ "$2" = --latency ] || exec echo '{"node": "<i>", "role": "primary", "details": {}}'
    echo >>readings
    n=$(wc -l <readings)
    [ "$n" != "$FAIL_AT" ] || exit 3
    printf '{"now_us": 9, "since_us": 0, "untimed_packets": %s, "all": {"gate_ns": {"buckets":
        [{"from": 3000, "count": %s0}, {"from": 1000000000, "count": 1000}]}}}' "$n" "$n"
"#;

fn sweep_with_node(dir: &Path, failing_reading: &str) -> Outputs {
    fs::write(dir.join("node"), NODE).unwrap();
    let options = format!("{SHORT} --failover-duration 1");
    let mut command = sweep(dir, servers::serve(servers::echo), &options);
    command.args(["--node", "sh node", "--kill", ": > killed"]).env("FAIL_AT", failing_reading);
    outputs(dir, &mut command)
}

#[test]
fn node_histograms_cover_only_the_runs_before_the_kill() {
    let dir = tempdir().unwrap();
    let out = sweep_with_node(dir.path(), "none");
    assert_eq!(out.code, Some(0), "{}", out.text);
    assert_eq!(out.runs[1]["nodes"][0]["histograms"]["gate_ns"]["count"], 10);
    for part in
        [": 20 packets", "max 3.00 µs", "100.000 %", "2 packets that the kernel", "burst size 4"]
    {
        assert!(out.text.contains(part) && out.html.contains(part), "{part}: {}", out.text);
    }
    assert!(out.html.contains("Node &lt;i&gt; (primary)"));
    assert!(perf("report r.json").current_dir(&dir).output().unwrap().status.success());
}

#[test]
fn unreadable_node_ends_the_sweep_before_the_kill() {
    let dir = tempdir().unwrap();
    let out = sweep_with_node(dir.path(), "5");
    assert_eq!((out.code, out.runs.len()), (Some(1), 2), "{}", out.text);
    assert!(out.html.contains("exit status: 3") && out.html.contains(": 10 packets"));
    assert!(!dir.path().join("killed").exists());
}

#[test]
fn failover_fails_if_the_primary_survives() {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join("node"), NODE).unwrap();
    let options = format!("{SHORT} --failover-duration 1 --kill true");
    let mut command = sweep(dir.path(), servers::serve(servers::echo), &options);
    let out = outputs(dir.path(), command.args(["--node", "sh node"]));

    assert_eq!(out.code, Some(1), "{}", out.text);
    for part in ["is still the primary", "Failover pause: not measured"] {
        assert!(out.text.contains(part) && out.html.contains(part), "{part}: {}", out.text);
    }
}

#[test]
fn each_further_port_gets_its_own_steps_and_failover() {
    let dir = tempdir().unwrap();
    fs::write(dir.path().join("node"), NODE).unwrap();
    let other = servers::serve(servers::echo);
    let options = format!("{SHORT} --failover-duration 1 --also other={}", other.port());
    let mut command = sweep(dir.path(), servers::serve(servers::echo), &options);
    command.args(["--node", "sh node", "--kill", ": > killed", "--restart", "rm killed"]);
    let out = outputs(dir.path(), &mut command);
    assert_eq!(out.code, Some(0), "{}", out.text);

    let labels = Vec::from_iter(out.runs.iter().map(|run| run["label"].as_str().unwrap()));
    assert_eq!(labels[2..], ["failover", "other closed loop", "other 200/s", "other failover"]);
    assert_eq!(out.runs[5]["parameters"]["target"], other.to_string());
    assert!(out.text.contains("Failover pause (other)") && out.html.contains("Failover (other)"));
}

#[test]
fn threads_share_the_connections_and_the_rate() {
    let dir = tempdir().unwrap();
    let target = servers::serve(servers::echo);
    let options =
        format!("-n 5 --threads 2 --duration 1 --rates 500 --service <b>={}", target.port());
    let out = outputs(dir.path(), &mut sweep(dir.path(), target, &options));
    assert_eq!(out.code, Some(0), "{}", out.text);

    let commands: Vec<_> = out.runs.iter().map(|run| run["command"].as_str().unwrap()).collect();
    assert_eq!(commands, ["rpc", "rpc", "rpc", "crr"]);
    let step = &out.runs[1];
    assert_eq!(
        (&step["connections"]["alive"], &step["generator"]["threads"]),
        (&5.into(), &2.into())
    );
    // Even the requests that a slow machine never sends are in the histogram.
    assert!((301..=502).contains(&step["latency_ns"]["count"].as_u64().unwrap()), "{step}");
    assert!(out.html.contains("&lt;b&gt; connections"));
}

#[test]
fn slow_server_is_marked_as_unsustained_and_the_generator_is_not_blamed() {
    let dir = tempdir().unwrap();
    let delay = |_, _: &mut [u8]| std::thread::sleep(Duration::from_millis(20));
    let target = servers::serve(move |stream| servers::echo_changed(stream, delay));
    let out = outputs(dir.path(), &mut sweep(dir.path(), target, "-n 1 --duration 2 --rates 200"));

    assert!(
        out.html.contains("200/s (not sustained)") && out.text.contains(" NO\n"),
        "{}",
        out.text
    );
    let limit = out.runs[1]["limited_by"].as_str().unwrap();
    assert!(["other", "shared_cores"].contains(&limit), "{limit}: {}", out.text);
}

#[test]
fn frozen_generator_reports_itself() {
    let dir = tempdir().unwrap();
    let options = format!("{SHORT} --failover-duration 4");
    let mut command = sweep(dir.path(), servers::serve(servers::echo), &options);
    let freeze = "kill -STOP $PPID; sleep 0.5; kill -CONT $PPID";
    let out = outputs(dir.path(), command.args(["--kill", freeze]));

    assert!(out.runs[2]["generator"]["late_ns"].as_u64() >= Some(400_000_000), "{}", out.runs[2]);
    assert!(out.html.contains("failover: the generator was up to"));
}
