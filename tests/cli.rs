//! Tests of the CLI as scripts use it: exit codes, standard output and standard error.

#![allow(clippy::unwrap_used, reason = "this file contains only tests and their helpers")]

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use tempfile::TempDir;

/// Runs the `holdfast` binary without `HOLDFAST_SOCKET`, to isolate it from any node running on this machine.
fn holdfast(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(args).env_remove("HOLDFAST_SOCKET").output().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[track_caller]
fn assert_code(output: &Output, code: i32) {
    let (out, err) = (stdout(output), stderr(output));
    assert_eq!(output.status.code(), Some(code), "stdout: {out}\nstderr: {err}");
}

const NODE: &str = r#"
[cluster]
name = "lab"
secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"
vip = ["10.77.0.100/24"]

[[cluster.service]]
name = "web"
kind = "http"
port = 80
root = "www"

[node]
name = "a"
profile = "af_packet"

[node.lan]
device = "lan0"
address = "10.77.0.1/24"

[node.link]
device = "link0"
address = "10.78.0.1/24"

[peer]
name = "b"
lan = "10.77.0.2"
link = "10.78.0.2"
"#;

/// Creates a temporary directory with a node configuration file and a document root.
fn write_config(text: &str) -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("www")).unwrap();
    fs::write(directory.path().join("www/index.html"), "<p>It holds.").unwrap();
    let file = directory.path().join("node.toml");
    fs::write(&file, text).unwrap();
    (directory, file)
}

fn check(text: &str, extra_args: &[&str]) -> Output {
    let (_directory, file) = write_config(text);
    let mut args = vec!["check", "-c", file.to_str().unwrap()];
    args.extend(extra_args);
    holdfast(&args)
}

#[test]
fn check_prints_a_configuration_summary() {
    let output = check(NODE, &[]);
    assert_code(&output, 0);
    let text = stdout(&output);
    for part in ["10.77.0.100/24", "web", "files: 1", "manifest"] {
        assert!(text.contains(part), "{part} not found in:\n{text}");
    }
}

#[test]
fn check_json_reports_content_files_and_digest() {
    let output = check(NODE, &["--json"]);
    assert_code(&output, 0);
    let plan: serde_json::Value = serde_json::from_str(&stdout(&output)).unwrap();
    assert_eq!(plan["content_files"], 1);
    assert_eq!(plan["manifest_digest"].as_str().unwrap().len(), 64);
    assert!(!stdout(&output).contains("00112233"), "the secret must not be shown");
}

#[test]
fn check_explains_certificate_problems() {
    let read = |name: &str| {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("dataplane/handshake/testdata");
        fs::read_to_string(directory.join(name)).unwrap()
    };
    let (good, expired) = (read("ecdsa.pem"), read("expired.pem"));
    let leaf = good.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap();
    let keys = "port = 443\ntls_cert_file = 'cert.pem'\ntls_key_file = 'key.pem'";
    let (directory, file) =
        write_config(&(NODE.replace("port = 80", keys) + "[register]\nfence = '/f'"));
    for (certificate, key, code, message) in [
        (&*good, &good, 0, "ECDSA P-256  2120-01-01  localhost"),
        (leaf, &good, 0, "add the intermediate certificates"),
        (&good, &expired, 1, "key.pem does not match the certificate"),
        (&expired, &expired, 1, "cert.pem expired at 2021-01-01"),
    ] {
        fs::write(directory.path().join("cert.pem"), certificate).unwrap();
        fs::write(directory.path().join("key.pem"), key).unwrap();
        let output = holdfast(&["check", "-c", file.to_str().unwrap()]);
        assert_code(&output, code);
        let text = stdout(&output) + &stderr(&output);
        assert!(text.contains(message), "{message} not found in:\n{text}");
    }
}

#[test]
fn check_fails_if_the_client_ca_file_has_no_root() {
    let chain = concat!(env!("CARGO_MANIFEST_DIR"), "/dataplane/handshake/testdata/ecdsa.pem");
    for (file, code) in [(chain.replace("ecdsa.pem", "ca.pem"), 0), (chain.to_owned(), 1)] {
        let keys = format!("port = 443\ntls_cert_file = '{chain}'\ntls_client_ca_file = '{file}'");
        let output = check(&(NODE.replace("port = 80", &keys) + "[register]\nfence = '/f'"), &[]);
        assert_code(&output, code);
        assert_eq!(stderr(&output).contains("including the self-signed root"), code == 1);
    }
}

#[test]
fn check_warns_about_ignored_lines_and_succeeds() {
    let output = check(&format!("encryption none\n{NODE}"), &["--json"]);
    assert_code(&output, 0);
    assert!(serde_json::from_str::<serde_json::Value>(&stdout(&output)).is_ok());
    let text = stderr(&output);
    assert!(text.starts_with("warning: ") && text.contains("node.toml:1: ignored"), "{text}");
    assert!(text.ends_with("write encryption = \"none\" in [cluster]\n"), "{text}");
    assert_eq!(stderr(&check(NODE, &[])), "");
}

#[test]
fn ignored_lines_of_an_invalid_file_are_reported() {
    let (_directory, file) = write_config("cluster\n");
    for command in ["check", "run", "witness", "doctor"] {
        let output = holdfast(&[command, "-c", file.to_str().unwrap()]);
        assert_code(&output, 1);
        assert!(stderr(&output).contains("node.toml:1: ignored the line"), "{command}");
    }
}

#[test]
fn oversized_file_is_rejected() {
    let padded = |bytes: usize| format!("{NODE}#{}", "-".repeat(bytes - NODE.len() - 1));
    assert_code(&check(&padded(4 << 20), &[]), 0);
    assert_code(&check(&padded((4 << 20) + 1), &[]), 1);
    for command in ["check", "run", "witness", "reload"] {
        let output = holdfast(&[command, "-c", "/dev/zero"]);
        assert_code(&output, 1);
        let text = stderr(&output);
        assert!(text.contains("/dev/zero: the file exceeds the limit of 4 MiB; check"), "{text}");
    }
}

#[test]
fn check_reports_errors_and_exits_with_1() {
    let output = check(&NODE.replace("vip =", "vipp ="), &[]);
    assert_code(&output, 1);
    let text = stderr(&output);
    assert!(text.contains("did you mean `vip`?"), "{text}");
    let output = check(&NODE.replace("root = \"www\"", "root = \"nowhere\""), &[]);
    assert_code(&output, 1);
    assert!(stderr(&output).contains("is not a directory"), "{}", stderr(&output));
    assert_code(&holdfast(&["check", "-c", "/no/such/file.toml"]), 1);
}

#[test]
fn equal_clusters_have_equal_manifests() {
    let other = NODE
        .replace("name = \"a\"", "name = \"x\"")
        .replace("name = \"b\"", "name = \"a\"")
        .replace("10.77.0.2\"", "10.77.0.3\"");
    let settings = |text: &str| {
        let output = check(text, &["--manifest"]);
        assert_code(&output, 0);
        let lines: Vec<String> = stdout(&output).lines().map(ToOwned::to_owned).collect();
        lines.into_iter().filter(|line| line.contains(" = ")).collect::<Vec<_>>()
    };
    assert_eq!(settings(NODE), settings(&other));
    assert_ne!(settings(NODE), settings(&NODE.replace("port = 80", "port = 81")));
}

#[test]
fn doctor_reports_missing_interfaces() {
    let (_directory, file) = write_config(&NODE.replace("lan0", "no-such-lan"));
    let output = holdfast(&["doctor", "--json", "-c", file.to_str().unwrap()]);
    assert_code(&output, 1);
    let summary: serde_json::Value = serde_json::from_str(&stdout(&output)).unwrap();
    let findings = summary["findings"].as_array().unwrap();
    let missing = |finding: &&serde_json::Value| {
        finding["severity"] == "error"
            && finding["message"].as_str().unwrap().contains("no-such-lan")
    };
    assert!(findings.iter().find(missing).unwrap()["fix"].is_string());
}

#[test]
fn usage_errors_exit_with_2() {
    assert_code(&holdfast(&["chek"]), 2);
    assert_code(&holdfast(&["run"]), 2);
    assert_code(&holdfast(&["doctor", "--fix"]), 2);
    assert_code(&holdfast(&["doctor", "-c", "node.toml", "--take", "eth0"]), 2);
    assert_code(&holdfast(&["profiles", "no-such-profile"]), 2);
    assert_code(&holdfast(&["status", "--reset"]), 2);
}

#[test]
fn unreachable_node_exits_with_3() {
    let commands =
        ["status", "conns", "events", "reload", "switchover", "drain", "undrain", "upgrade-check"];
    for command in commands {
        let output = holdfast(&[command, "-s", "/no/such/node.sock"]);
        assert_code(&output, 3);
        assert!(stderr(&output).contains("/no/such/node.sock"), "{}", stderr(&output));
    }
}

#[test]
fn top_without_a_terminal_suggests_status_json() {
    let output = holdfast(&["top", "-s", "/no/such/node.sock"]);
    assert_code(&output, 2);
    assert!(stderr(&output).contains("`holdfast status --json`"), "{}", stderr(&output));
}

/// Starts a mock node that sends each of `responses` in turn on an admin socket and then exits. The thread returns the
/// request lines that it received.
fn mock_node(socket: &Path, responses: &'static [&str]) -> thread::JoinHandle<Vec<String>> {
    let listener = UnixListener::bind(socket).unwrap();
    thread::spawn(move || {
        let respond = |body: &&str| {
            let (mut stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            let request_line = lines.next().unwrap().unwrap();
            while !lines.next().unwrap().unwrap().is_empty() {}
            let length = body.len();
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
            request_line
        };
        responses.iter().map(respond).collect()
    })
}

const EVENTS: &str = r#"[
    {"seq": 4, "unix_ms": 1000, "severity": "info", "name": "peer_heard", "text": "node b"},
    {"seq": 5, "unix_ms": 2500, "severity": "error", "name": "refused", "text": "a\n\u001b[2J"}
]"#;

#[test]
fn events_are_printed_as_text_or_json_lines() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("a.sock");
    let requests = mock_node(&socket, &[EVENTS, EVENTS]);
    let output = holdfast(&["events", "-s", socket.to_str().unwrap()]);
    assert_code(&output, 0);
    assert_eq!(
        stdout(&output),
        "1970-01-01T00:00:01.000Z  peer_heard           node b\n\
         1970-01-01T00:00:02.500Z  refused              a\\n\\u{1b}[2J\n"
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let output = command.args(["events", "--json"]).env("HOLDFAST_SOCKET", &socket).output();
    let text = stdout(&output.unwrap());
    let events: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events.len(), 2);
    assert_eq!(events[1]["name"], "refused");
    assert!(requests.join().unwrap()[0].starts_with("GET /v1/events?after=0&"));
}

#[test]
fn events_are_followed_until_the_node_exits() {
    const LATER: &str = r#"[
        {"seq": 5, "unix_ms": 2500, "severity": "error", "name": "refused", "text": "a\n\u001b[2J"},
        {"seq": 6, "unix_ms": 3000, "severity": "info", "name": "drained", "text": "by order"}
    ]"#;
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("a.sock");
    let requests = mock_node(&socket, &[EVENTS, LATER]);
    let output = holdfast(&["events", "--follow", "-s", socket.to_str().unwrap()]);
    assert_code(&output, 3);
    let lines = stdout(&output);
    let names: Vec<&str> =
        lines.lines().filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert_eq!(names, ["peer_heard", "refused", "drained"]);
    assert!(requests.join().unwrap()[1].starts_with("GET /v1/events?after=4&"));
}

#[test]
fn profiles_are_listed_and_shown() {
    let output = holdfast(&["profiles"]);
    assert_code(&output, 0);
    for name in ["af_packet", "tap", "memif", "ring", "i40e", "mlx5", "virtio"] {
        assert!(stdout(&output).contains(name), "{name}");
    }
    let shown = holdfast(&["profiles", "af_packet"]);
    let profile: toml::Value = toml::from_str(&stdout(&shown)).unwrap();
    assert_eq!(profile["device"]["driver"].as_str(), Some("packet_socket"));
    let all: serde_json::Value =
        serde_json::from_str(&stdout(&holdfast(&["profiles", "--json"]))).unwrap();
    assert!(all.as_array().unwrap().len() >= 10);
}

#[test]
fn every_shell_has_completions() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = holdfast(&["completions", shell]);
        assert_code(&output, 0);
        assert!(stdout(&output).contains("doctor"), "{shell}");
    }
}

#[test]
fn every_command_has_a_manual_page_and_help_with_examples() {
    let directory = tempfile::tempdir().unwrap();
    assert_code(&holdfast(&["man", directory.path().to_str().unwrap()]), 0);
    let commands = [
        "doctor",
        "check",
        "run",
        "status",
        "top",
        "conns",
        "events",
        "reload",
        "switchover",
        "drain",
        "undrain",
        "upgrade-check",
        "profiles",
        "completions",
        "man",
    ];
    for command in commands {
        let page =
            fs::read_to_string(directory.path().join(format!("holdfast-{command}.1"))).unwrap();
        assert!(page.contains("Examples:"), "{command}");
        let help = holdfast(&[command, "--help"]);
        assert_code(&help, 0);
        assert!(stdout(&help).contains("Examples:"), "{command}");
    }
    let page = holdfast(&["man"]);
    assert!(stdout(&page).contains(".TH holdfast 1"), "{}", stdout(&page));
    assert!(stdout(&holdfast(&["--help"])).contains("Exit codes:"));
}
