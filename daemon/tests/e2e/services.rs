//! Tests the built-in services with standard tools while the pair is in sync.

use std::io::Write as _;
use std::process::{Output, Stdio};

use harness::{Lab, STREAM_N, VIP};

fn curl(lab: &Lab, arguments: &[&str]) -> Output {
    lab.client("curl")
        .args(["--silent", "--show-error", "--max-time", "20"])
        .args(arguments)
        .output()
        .expect("cannot run curl")
}

fn status_of(lab: &Lab, arguments: &[&str]) -> String {
    let output = curl(lab, &[&["-o", "/dev/null", "-w", "%{http_code}"], arguments].concat());
    String::from_utf8(output.stdout).expect("the status code is not valid UTF-8")
}

fn socat(lab: &Lab, target: &str, input: &[u8]) -> Vec<u8> {
    let mut child = lab
        .client("socat")
        .args(["-t", "10", "-", &format!("TCP:{target}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("cannot start socat");
    child
        .stdin
        .take()
        .expect("socat has no stdin")
        .write_all(input)
        .expect("cannot write to socat");
    child.wait_with_output().expect("cannot wait for socat").stdout
}

/// Returns byte `i` of the documented stream pattern.
fn pattern(i: u64) -> u8 {
    (i.wrapping_mul(2_654_435_761) >> 16) as u8
}

#[test]
fn http_serves_files_ranges_and_conditional_requests() {
    let lab = Lab::up();
    let bytes: Vec<u8> = (0..300_000u64).map(pattern).collect();
    lab.add_file("file.bin", &bytes);
    lab.run(&["start"]);
    let url = format!("http://{VIP}/file.bin");

    assert_eq!(curl(&lab, &[&url]).stdout, bytes, "full download");
    assert_eq!(curl(&lab, &["-r", "1000-1999", &url]).stdout, &bytes[1000..2000], "range request");
    assert_eq!(
        curl(&lab, &["-r", "-5", &url]).stdout,
        &bytes[bytes.len() - 5..],
        "suffix range request"
    );
    assert_eq!(status_of(&lab, &["-r", "300000-", &url]), "416");
    assert_eq!(status_of(&lab, &["--head", &url]), "200");
    assert_eq!(status_of(&lab, &[&format!("http://{VIP}/none")]), "404");
    assert_eq!(status_of(&lab, &["-X", "DELETE", &url]), "405");
    let traversal = format!("http://{VIP}/../../etc/passwd");
    assert!(status_of(&lab, &["--path-as-is", &traversal]).starts_with('4'));

    let head = String::from_utf8(curl(&lab, &["--head", &url]).stdout)
        .expect("the response header is not valid UTF-8");
    let tag = head
        .lines()
        .find_map(|line| {
            line.split_once(": ").filter(|(name, _)| name.eq_ignore_ascii_case("etag"))
        })
        .map(|(_, value)| value.trim().to_owned())
        .expect("the response has no ETag");
    assert_eq!(status_of(&lab, &["-H", &format!("If-None-Match: {tag}"), &url]), "304");

    let twice =
        curl(&lab, &["-w", "%{num_connects} ", "-o", "/dev/null", &url, "-o", "/dev/null", &url]);
    assert_eq!(
        String::from_utf8_lossy(&twice.stdout),
        "1 0 ",
        "the second request should reuse the connection"
    );
}

#[test]
fn changing_a_file_on_disk_does_not_affect_responses() {
    let lab = Lab::up();
    let bytes: Vec<u8> = (0..2_000_000u64).map(pattern).collect();
    let path = lab.add_file("file.bin", &bytes);
    lab.run(&["start"]);
    std::fs::write(&path, b"short").expect("cannot overwrite the file");
    assert_eq!(curl(&lab, &[&format!("http://{VIP}/file.bin")]).stdout, bytes);
}

#[test]
fn echo_stream_and_ping_work() {
    let lab = Lab::with_pair();
    assert_eq!(socat(&lab, &format!("{VIP}:7"), b"hello\n"), b"hello\n");
    let expected: Vec<u8> = (0..123_456).map(pattern).collect();
    assert_eq!(socat(&lab, STREAM_N, b"123456\n"), expected);
    let ping =
        lab.client("ping").args(["-c", "2", "-W", "2", VIP]).output().expect("cannot run ping");
    assert!(ping.status.success(), "{}", String::from_utf8_lossy(&ping.stdout));
}

#[test]
fn closed_port_refuses_immediately() {
    let lab = Lab::with_pair();
    let output = lab
        .client("socat")
        .args(["-T", "5", "-", &format!("TCP:{VIP}:4242,connect-timeout=5")])
        .stdin(Stdio::null())
        .output()
        .expect("cannot run socat");
    assert!(String::from_utf8_lossy(&output.stderr).contains("Connection refused"));
}
