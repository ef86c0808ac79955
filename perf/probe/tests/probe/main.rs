//! Tests the probe against servers with known behavior. The probe must reach the correct verdict and detect the
//! servers' pauses.

#![allow(clippy::unwrap_used, reason = "a panic is the intended way for a test to fail")]

mod servers;

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use servers::*;

/// A pause too long to be caused by ordinary scheduling delays.
const PAUSE: Duration = Duration::from_millis(600);
/// Minimum stall that the probe must measure for `PAUSE`, in microseconds. Socket buffers and scheduling hide the start
/// of the pause.
const MIN_STALL_US: u64 = 300_000;

fn start(arguments: &[&str]) -> Child {
    Command::new(env!("CARGO_BIN_EXE_holdfast-probe"))
        .args(arguments)
        .arg("--json")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for the probe to exit. Returns the exit code and the report.
fn finish(child: Child) -> (i32, Value) {
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    let text = String::from_utf8(stdout).unwrap();
    let report = serde_json::from_str(&text)
        .unwrap_or_else(|error| panic!("{error}: {text}\n{}", String::from_utf8_lossy(&stderr)));
    (status.code().unwrap(), report)
}

fn run(command: &str, target: impl ToString, arguments: &[&str]) -> (i32, Value) {
    finish(start(&[&[command, "--target", &target.to_string()], arguments].concat()))
}

#[track_caller]
fn expect_success((code, report): (i32, Value)) -> Value {
    assert_eq!((code, &report["ok"]), (0, &Value::Bool(true)), "{report}");
    assert_eq!((&report["resets"], &report["errors"]), (&0.into(), &0.into()), "{report}");
    report
}

#[track_caller]
fn assert_failure(result: &(i32, Value), text: &str) {
    let (code, report) = result;
    assert_eq!((*code, &report["ok"]), (1, &Value::Bool(false)), "{report}");
    let failure = report["per_connection"][0]["failure"].as_str().unwrap();
    assert!(failure.contains(text), "{report}");
}

fn wait_for(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        thread::sleep(Duration::from_millis(2));
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn echo_measures_every_message() {
    let arguments = ["-n", "5", "--size", "100", "--interval", "10", "--duration", "0.5"];
    let report = expect_success(run("echo", serve(echo), &arguments));
    let messages = report["latency_us"]["count"].as_u64().unwrap();
    assert!(messages >= 5, "{report}");
    assert_eq!(report["bytes"].as_u64().unwrap(), messages * 100);
    assert_eq!(report["per_connection"].as_array().unwrap().len(), 5);
}

#[test]
fn echo_pause_affects_every_delayed_message() {
    let pausing = |stream| {
        echo_changed(stream, |at, _| {
            if at == 10 * 64 {
                thread::sleep(PAUSE);
            }
        });
    };
    let before = std::time::SystemTime::now();
    let report =
        expect_success(run("echo", serve(pausing), &["--interval", "20", "--duration", "1.5"]));
    assert!(report["longest_gap_us"].as_u64().unwrap() >= MIN_STALL_US, "{report}");
    assert!(report["latency_us"]["max"].as_u64().unwrap() >= MIN_STALL_US, "{report}");
    assert!(
        report["latency_us"]["p90"].as_u64().unwrap() >= 100_000,
        "open-loop p90 should reflect the pause: {report}"
    );
    let gap_start_us = u128::from(report["longest_gap_at_unix_us"].as_u64().unwrap());
    let start_us = before.duration_since(std::time::UNIX_EPOCH).unwrap().as_micros();
    assert!((start_us..start_us + 5_000_000).contains(&gap_start_us), "{report}");
}

#[test]
fn corrupted_echo_is_reported_with_its_position() {
    let corrupting = |stream| echo_corrupted(stream, 200);
    let result = run("echo", serve(corrupting), &["--duration", "1"]);
    assert_failure(&result, "wrong byte at position 200");
}

#[test]
fn reset_is_reported_as_a_reset() {
    // Closing a socket that has unread data sends a RST.
    let resetting = |stream: std::net::TcpStream| {
        while stream.peek(&mut [0; 64]).unwrap() < 64 {}
    };
    let result = run("echo", serve(resetting), &["--duration", "1"]);
    assert_failure(&result, "reset");
    assert_eq!((&result.1["resets"], &result.1["errors"]), (&1.into(), &0.into()));
}

#[test]
fn refused_connection_is_an_error() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let target = listener.local_addr().unwrap();
    drop(listener);
    assert_failure(&run("download", target, &["--endless"]), "refused");
}

#[test]
fn unresponsive_server_is_reported_as_unfinished() {
    let silent = |stream| {
        thread::sleep(Duration::from_secs(60));
        drop(stream);
    };
    let arguments = ["--duration", "0.5", "--grace", "1"];
    let result = run("echo", serve(silent), &arguments);
    assert_failure(&result, "not finished");
    assert!(result.1["longest_gap_us"].as_u64().unwrap() >= 300_000);
}

#[test]
fn download_verifies_all_bytes_and_the_fin() {
    let correct = serve(|stream| stream_n(stream, |_, _| {}));
    let report = expect_success(run("download", correct, &["--bytes", "20000000", "-n", "2"]));
    assert_eq!(report["bytes"], 40_000_000);

    let with_second_chunk = |change: fn(&mut Vec<u8>)| {
        serve(move |stream| {
            stream_n(stream, |end, chunk| {
                if end == 100_000 {
                    change(chunk);
                }
            });
        })
    };
    let corrupting = with_second_chunk(|chunk| chunk[7] ^= 0x80);
    let result = run("download", corrupting, &["--bytes", "1000000"]);
    assert_failure(&result, "wrong byte at position 50007");
    let short = with_second_chunk(Vec::clear);
    assert_failure(&run("download", short, &["--bytes", "100000"]), "FIN after 50000 bytes");
}

#[test]
fn endless_download_stops_at_the_time_limit() {
    let report =
        expect_success(run("download", serve(stream_endless), &["--endless", "--duration", "1"]));
    assert!(report["bytes"].as_u64().unwrap() > 100_000);
    assert!(
        report["duration_us"].as_u64().unwrap() < 10_000_000,
        "run should end without using the grace period"
    );
}

#[test]
fn upload_detects_a_receiver_pause() {
    let target =
        serve_with_receive_buffer(65_536, |stream| discard_with_pause(stream, 8_000_000, PAUSE));
    let report = expect_success(run("upload", target, &["--bytes", "16000000"]));
    assert_eq!(report["bytes"], 16_000_000);
    assert!(report["longest_gap_us"].as_u64().unwrap() >= MIN_STALL_US, "{report}");
}

#[test]
fn unbounded_upload_stops_at_the_time_limit() {
    let target = serve(|stream| discard_with_pause(stream, u64::MAX, PAUSE));
    let report = expect_success(run("upload", target, &["--duration", "1"]));
    assert!(report["bytes"].as_u64().unwrap() > 0);
}

#[test]
fn upload_echo_receives_the_full_echo() {
    let report = expect_success(run("upload-echo", serve(echo), &["--bytes", "10000000"]));
    assert_eq!(report["bytes"], 10_000_000);
}

#[test]
fn bulk_transfers_respect_the_rate_limit() {
    let stream = serve(|stream| stream_n(stream, |_, _| {}));
    let discard = serve(|stream| discard_with_pause(stream, u64::MAX, PAUSE));
    for (command, target) in
        [("download", stream), ("upload", discard), ("upload-echo", serve(echo))]
    {
        let report = expect_success(run(command, target, &["--bytes", "1000000", "--rate", "40"]));
        // The transfer takes 200 ms at this rate, minus an initial burst of up to 20 ms.
        assert!(report["duration_us"].as_u64().unwrap() >= 170_000, "{command}: {report}");
    }
}

#[test]
fn halfclose_reads_only_after_the_hold() {
    let directory = tempfile::tempdir().unwrap();
    let go = directory.path().join("go");
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    // The server reads until the FIN before it sends anything, which works only with a half-closed connection.
    let target = serve(move |mut stream| {
        let mut all = Vec::new();
        std::io::Read::read_to_end(&mut stream, &mut all).unwrap();
        counter.store(all.len() as u64, Ordering::SeqCst);
        std::io::Write::write_all(&mut stream, &all).unwrap();
    });
    let target = target.to_string();
    let child = start(&["halfclose", "--target", &target, "--hold-until-file", text(&go)]);
    wait_for("the server to receive the FIN", || received.load(Ordering::SeqCst) == 256 << 10);
    std::fs::write(&go, "").unwrap();
    let report = expect_success(finish(child));
    assert_eq!(report["bytes"], 256 << 10);
}

#[test]
fn idle_connections_exchange_a_second_message() {
    let directory = tempfile::tempdir().unwrap();
    let (ready, go) = (directory.path().join("ready"), directory.path().join("go"));
    let files = ["--ready-file", text(&ready), "--until-file", text(&go)];
    let target = serve(echo).to_string();
    let child = start(&[&["idle", "--target", &target, "-n", "200"][..], &files].concat());
    wait_for("the ready file", || ready.exists());
    std::fs::write(&go, "").unwrap();
    let report = expect_success(finish(child));
    assert_eq!((&report["alive"], &report["bytes"]), (&200.into(), &(200 * 128).into()));
}

#[test]
fn lost_idle_connection_is_counted() {
    let accepted = AtomicU64::new(0);
    let accepted = Arc::new(accepted);
    // The server closes the third connection right after the first echo.
    let target = serve(move |mut stream| {
        if accepted.fetch_add(1, Ordering::SeqCst) == 2 {
            let mut message = [0; 64];
            std::io::Read::read_exact(&mut stream, &mut message).unwrap();
            std::io::Write::write_all(&mut stream, &message).unwrap();
        } else {
            echo(stream);
        }
    });
    let (code, report) = run("idle", target, &["-n", "10", "--hold", "2"]);
    assert_eq!((code, &report["alive"], &report["errors"]), (1, &9.into(), &1.into()), "{report}");
}

#[test]
fn connect_measures_each_new_connection() {
    let report = expect_success(run("connect", serve(echo), &["-n", "20", "--interval", "5"]));
    assert_eq!(report["latency_us"]["count"], 20);
}

#[test]
fn meter_measures_piped_input() {
    let mut child = start(&["meter"]);
    let mut pipe = child.stdin.take().unwrap();
    for _ in 0..2 {
        std::io::Write::write_all(&mut pipe, &[0; 1000]).unwrap();
        thread::sleep(PAUSE);
    }
    drop(pipe);
    let report = expect_success(finish(child));
    assert_eq!(report["bytes"], 2000);
    assert!(report["longest_gap_us"].as_u64().unwrap() >= MIN_STALL_US, "{report}");
}

#[test]
fn usage_error_has_its_own_exit_code() {
    for arguments in [
        &["download", "--target", "127.0.0.1:9"][..],
        &["echo"],
        &["echo", "--target", "nonsense"],
        &["echo", "--target", "127.0.0.1:9", "--duration", "-1"],
    ] {
        let output = start(arguments).wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
    }
}
