//! Tests the load generator with kernel sockets against small loopback servers.

#![allow(clippy::unwrap_used, reason = "a panic is the intended way for a test to fail")]

#[path = "../../probe/tests/probe/servers.rs"]
#[allow(dead_code, reason = "the remaining items are used by the holdfast-probe tests")]
mod servers;
mod sweep;

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use serde_json::Value;

fn perf(arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-perf"));
    command.args(arguments.split_whitespace());
    command
}

fn run(arguments: &str) -> Output {
    perf(arguments).output().unwrap()
}

/// Runs the generator and returns its exit code and JSON result.
fn result(arguments: &str) -> (Option<i32>, Value) {
    let output = run(arguments);
    let result = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        panic!("{error}: {}", String::from_utf8_lossy(&output.stderr));
    });
    (output.status.code(), result)
}

fn common(target: SocketAddr) -> String {
    format!("--kernel --target {target} --json -")
}

#[test]
fn rpc_writes_every_output_format() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let (hlog, svg, html) = (file("r.hlog"), file("r.svg"), file("r.html"));
    let common = common(servers::serve(servers::echo));
    let (code, result) = result(&format!(
        "rpc {common} -n 4 --pipeline 2 --request 1000 --duration 0.3 --label first \
         --hlog {hlog} --plot {svg} --html {html}"
    ));
    assert_eq!(code, Some(0), "{result}");
    let count = result["requests"].as_u64().unwrap();
    assert!(count > 0 && result["latency_ns"]["count"].as_u64().unwrap() >= count, "{result}");
    assert_eq!(result["connections"]["alive"], 4);
    assert_eq!((&result["command"], &result["backend"]), (&"rpc".into(), &"kernel".into()));
    assert_eq!((&result["label"], &result["stalls"]), (&"first".into(), &Value::Null));
    for file in [hlog, svg, html] {
        assert!(Path::new(&file).metadata().unwrap().len() > 500, "{file}");
    }
}

#[test]
fn probe_is_also_a_subcommand() {
    let target = servers::serve(servers::echo);
    let (code, verdict) = result(&format!("probe connect --json --target {target}"));
    assert_eq!((code, &verdict["ok"]), (Some(0), &true.into()), "{verdict}");
}

#[test]
fn rate_is_maintained_and_count_is_exact() {
    let common = common(servers::serve(servers::echo));
    let (code, result) = result(&format!("rpc {common} -n 3 --rate 500 --count 100"));
    assert_eq!((code, &result["requests"]), (Some(0), &100.into()), "{result}");
    let duration_us = result["duration_us"].as_u64().unwrap();
    assert!((198_000..1_000_000).contains(&duration_us), "{duration_us}");
}

#[test]
fn http_bodies_are_compared() {
    let serve = |second: &'static [u8]| {
        servers::serve(move |mut stream: TcpStream| {
            let mut buffer = [0; 4096];
            let mut is_second = false;
            while stream.read(&mut buffer).is_ok_and(|len| len > 0) {
                let body: &[u8] = if is_second { second } else { b"body" };
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
                stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
                is_second = true;
            }
        })
    };
    let arguments = |target| format!("rpc {} --protocol http --path /x --count 20", common(target));
    let (code, same_result) = result(&arguments(serve(b"body")));
    assert_eq!((code, &same_result["requests"]), (Some(0), &20.into()));
    let (code, different_result) = result(&arguments(serve(b"bode")));
    assert_eq!((code, &different_result["requests"]), (Some(1), &1.into()));
}

#[test]
fn bulk_counts_transferred_bytes() {
    let discard = |stream| servers::discard_with_pause(stream, u64::MAX, Duration::ZERO);
    for (direction, target) in [
        ("--down", servers::serve(servers::stream_endless)),
        ("--up", servers::serve(discard)),
        ("--both", servers::serve(servers::echo)),
    ] {
        let common = common(target);
        let (code, result) = result(&format!("bulk {common} {direction} --bytes 3000000"));
        assert_eq!(code, Some(0), "{result}");
        let transferred = |name: &str| result[name].as_u64().unwrap() >= 3_000_000;
        let expected = (direction != "--down", direction != "--up");
        assert_eq!(
            (transferred("bytes_up"), transferred("bytes_down")),
            expected,
            "{direction}: {result}"
        );
    }
}

#[test]
fn crr_and_idle_run_to_completion() {
    let common = common(servers::serve(servers::echo));
    let (code, crr_result) = result(&format!("crr {common} -n 2 --count 50"));
    assert_eq!((code, &crr_result["requests"]), (Some(0), &50.into()), "{crr_result}");
    let (code, idle_result) = result(&format!("idle {common} -n 20 --touch-rate 100 --hold 0.2"));
    assert_eq!(code, Some(0), "{idle_result}");
    assert_eq!(idle_result["connections"]["alive"], 20);
}

#[test]
fn corruption_is_detected_and_partial_results_are_reported() {
    let target = servers::serve(|stream| servers::echo_corrupted(stream, 64_000));
    let common = common(target);
    let (code, result) = result(&format!("rpc {common} --request 64 --duration 20"));
    assert_eq!((code, &result["requests"]), (Some(1), &1000.into()));
    let text = result["failures"][0]["text"].as_str().unwrap();
    assert_eq!(text, "wrong byte (first: connection 0, position 64000)");
}

#[test]
fn refusal_yields_a_result_but_usage_error_does_not() {
    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (code, result) = result(&format!("rpc {} -n 3", common(closed_port)));
    assert_eq!((code, &result["connections"]["opened"]), (Some(1), &0.into()));
    for invalid in ["--plot x.gif", "--bind 192.0.2.1", "--hlog /nowhere/x", "--device m"] {
        let output = run(&format!("rpc --kernel --target {closed_port} {invalid}"));
        assert_eq!(output.status.code(), Some(2), "{invalid}");
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{invalid}");
    }
}

#[test]
fn fault_is_marked_and_its_stalls_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("harm");
    let trigger = file.clone();
    let target = servers::serve(move |stream| {
        let paused = Cell::new(false);
        servers::echo_changed(stream, |_, _| {
            if !paused.get() && trigger.exists() {
                paused.set(true);
                std::thread::sleep(Duration::from_millis(1000));
            }
        });
    });
    let output = perf("failover --at 0.2 --command")
        .arg(format!("touch {}", file.display()))
        .args(format!("-- rpc {} -n 3 --duration 3", common(target)).split_whitespace())
        .output()
        .unwrap();
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{result}");
    assert_eq!(result["stalls"]["count"], 3);
    assert!(result["stalls"]["p50_us"].as_u64().unwrap() >= 150_000, "{}", result["stalls"]);
    let marks = result["marks"].as_array().unwrap();
    assert_eq!(marks.len(), 1);
    assert!(marks[0]["at_us"].as_u64().unwrap() >= 200_000);
}

#[test]
fn interrupted_run_fails_and_reports_partial_results() {
    let (sender, receiver) = channel();
    let target = servers::serve(move |stream| {
        let sender = sender.clone();
        servers::echo_changed(stream, move |at, _| {
            if at > 1000 {
                // Only the first notification matters.
                let _ = sender.send(());
            }
        });
    });
    let child = perf(&format!("rpc {} --duration 600", common(target)))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    receiver.recv_timeout(Duration::from_secs(60)).unwrap();
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{result}");
    assert!(result["requests"].as_u64().unwrap() > 10, "{result}");
    assert!(result["failures"].to_string().contains("interrupted"), "{result}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("interrupted"));
}

#[test]
fn fault_without_an_effect_fails() {
    // The long first stall keeps the noise of a busy machine from passing for a pause.
    let delay = |at, _: &mut [u8]| std::thread::sleep(Duration::from_secs(u64::from(at == 0)));
    let common = common(servers::serve(move |stream| servers::echo_changed(stream, delay)));
    let (code, result) =
        result(&format!("failover --at 1.5 --command true -- rpc {common} --duration 2.5"));

    assert_eq!(code, Some(1), "{result}");
    assert!(result["failures"].to_string().contains("no failover was observed"), "{result}");
}

#[test]
fn connections_end_with_a_fin() {
    let (sender, ends) = channel();
    let target = servers::serve(move |stream: TcpStream| {
        sender.send(std::io::copy(&mut &stream, &mut &stream).is_ok()).unwrap();
    });
    for load in
        ["rpc -n 3 --duration 0.2", "idle -n 3 --hold 0.1", "bulk --both --streams 3 --bytes 9999"]
    {
        assert_eq!(result(&format!("{load} {}", common(target))).0, Some(0), "{load}");
        assert_eq!(Vec::from_iter(ends.iter().take(3)), [true; 3], "{load}");
    }
}

#[test]
fn closed_pipes_change_neither_the_exit_code_nor_the_files() {
    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (target, code) in [(servers::serve(servers::echo), 0), (closed_port, 1)] {
        let dir = tempfile::tempdir().unwrap();
        for arguments in [
            "rpc --kernel --count 5 --json rpc.json",
            "sweep --kernel -n 1 --duration 0.2 --rates 100 --html sweep.html",
            "probe echo --duration 0.1 --live",
        ] {
            let (_, pipe) = std::io::pipe().unwrap();
            let mut command = perf(&format!("{arguments} --target {target}"));
            command.current_dir(&dir).stdout(pipe.try_clone().unwrap()).stderr(pipe);
            assert_eq!(command.status().unwrap().code(), Some(code), "{arguments}");
        }
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 2);
    }
}
