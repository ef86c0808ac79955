//! Tests of the CLI as scripts use it: exit codes, standard output and standard error.

#![allow(clippy::unwrap_used, reason = "this file contains only tests and their helpers")]

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use tempfile::TempDir;

struct Output {
    stdout: String,
    stderr: String,
}

/// Runs `holdfast` and asserts its exit code. Unsets `HOLDFAST_SOCKET` to isolate it from any node on this machine.
#[track_caller]
fn holdfast(args: &[&str], code: i32) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let output = command.args(args).env_remove("HOLDFAST_SOCKET").output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Output { stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// Runs `holdfast` with standard output and standard error connected to a pipe without a reader.
fn exit_code_without_reader(args: &[&str]) -> Option<i32> {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.args(args).stdout(writer.try_clone().unwrap()).stderr(writer);
    command.status().unwrap().code()
}

/// Commands that send a request to a running node.
const NODE_COMMANDS: [&str; 8] =
    ["status", "conns", "events", "reload", "switchover", "drain", "undrain", "upgrade-check"];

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

#[track_caller]
fn check(text: &str, extra_args: &[&str], code: i32) -> Output {
    let (_directory, file) = write_config(text);
    holdfast(&[&["check", "-c", file.to_str().unwrap()], extra_args].concat(), code)
}

#[test]
fn check_prints_a_configuration_summary() {
    let text = check(NODE, &[], 0).stdout;
    for part in ["10.77.0.100/24", "web", "files: 1", "manifest"] {
        assert!(text.contains(part), "{part} not found in:\n{text}");
    }
}

#[test]
fn check_json_reports_content_files_and_digest() {
    let output = check(NODE, &["--json"], 0);
    let plan: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(plan["content_files"], 1);
    assert_eq!(plan["manifest_digest"].as_str().unwrap().len(), 64);
    assert!(!output.stdout.contains("00112233"), "the secret must not be shown");
}

#[test]
fn check_explains_certificate_problems() {
    let read = |name: &str| {
        let directory =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../dataplane/handshake/testdata");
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
        let output = holdfast(&["check", "-c", file.to_str().unwrap()], code);
        let text = output.stdout + &output.stderr;
        assert!(text.contains(message), "{message} not found in:\n{text}");
    }
}

#[test]
fn check_fails_if_the_client_ca_file_has_no_root() {
    let chain = concat!(env!("CARGO_MANIFEST_DIR"), "/../dataplane/handshake/testdata/ecdsa.pem");
    for (file, code) in [(chain.replace("ecdsa.pem", "ca.pem"), 0), (chain.to_owned(), 1)] {
        let keys = format!("port = 443\ntls_cert_file = '{chain}'\ntls_client_ca_file = '{file}'");
        let output =
            check(&(NODE.replace("port = 80", &keys) + "[register]\nfence = '/f'"), &[], code);
        assert_eq!(output.stderr.contains("including the self-signed root"), code == 1);
    }
}

#[test]
fn line_that_is_not_toml_fails_every_command() {
    assert_eq!(check(NODE, &[], 0).stderr, "");

    let (_directory, file) = write_config(&format!("encryption none\n{NODE}"));
    for command in ["check", "run", "witness", "doctor"] {
        let output = holdfast(&[command, "-c", file.to_str().unwrap()], 1);
        assert!(output.stderr.contains("node.toml:1: expected `key = value`"), "{command}");
    }
}

#[test]
fn oversized_file_is_rejected() {
    let padded = |bytes: usize| format!("{NODE}#{}", "-".repeat(bytes - NODE.len() - 1));
    check(&padded(4 << 20), &[], 0);
    check(&padded((4 << 20) + 1), &[], 1);
    for command in ["check", "run", "witness", "reload"] {
        let text = holdfast(&[command, "-c", "/dev/zero"], 1).stderr;
        assert!(text.contains("/dev/zero: the file exceeds the limit of 4 MiB; check"), "{text}");
    }
}

#[test]
fn check_reports_errors_and_exits_with_1() {
    let text = check(&NODE.replace("vip =", "vipp ="), &[], 1).stderr;
    assert!(text.contains("did you mean `vip`?"), "{text}");
    let output = check(&NODE.replace("root = \"www\"", "root = \"nowhere\""), &[], 1);
    assert!(output.stderr.contains("is not a directory"), "{}", output.stderr);
    holdfast(&["check", "-c", "/no/such/file.toml"], 1);
}

#[test]
fn check_shows_the_mode_of_each_pool() {
    let pools = "[[cluster.pool]]\nname = 'plain'\n\
                 [[cluster.pool]]\nname = 'replayed'\nreplay = true\n\
                 [[cluster.pool]]\nname = 'chosen'\nforward = false\n";
    let table = "POOL      MODE       REASON\n\
                 plain     forwarded  the default\n\
                 replayed  relayed    replay needs a relay\n\
                 chosen    relayed    forward = false\n";
    let text = check(&format!("{NODE}{pools}"), &[], 0).stdout;
    assert!(text.contains(table), "{text}");
}

#[test]
fn equal_clusters_have_equal_manifests() {
    let other = NODE
        .replace("name = \"a\"", "name = \"x\"")
        .replace("name = \"b\"", "name = \"a\"")
        .replace("10.77.0.2\"", "10.77.0.3\"");
    let settings = |text: &str| {
        let output = check(text, &["--manifest"], 0);
        let lines = output.stdout.lines().filter(|line| line.contains(" = "));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(settings(NODE), settings(&other));
    assert_ne!(settings(NODE), settings(&NODE.replace("port = 80", "port = 81")));
}

#[test]
fn doctor_reports_missing_interfaces() {
    let (_directory, file) = write_config(&NODE.replace("lan0", "no-such-lan"));
    let output = holdfast(&["doctor", "--json", "-c", file.to_str().unwrap()], 1);
    let summary: serde_json::Value = serde_json::from_str(&output.stdout).unwrap();
    let findings = summary["findings"].as_array().unwrap();
    let missing = |finding: &&serde_json::Value| {
        finding["severity"] == "error"
            && finding["message"].as_str().unwrap().contains("no-such-lan")
    };
    assert!(findings.iter().find(missing).unwrap()["fix"].is_string());
}

#[test]
fn usage_errors_exit_with_2() {
    holdfast(&["chek"], 2);
    holdfast(&["run"], 2);
    holdfast(&["doctor", "--fix"], 2);
    holdfast(&["doctor", "-c", "node.toml", "--take", "eth0"], 2);
    holdfast(&["profiles", "no-such-profile"], 2);
    holdfast(&["status", "--reset"], 2);
}

#[test]
fn unreachable_node_exits_with_3() {
    for command in NODE_COMMANDS {
        let output = holdfast(&[command, "-s", "/no/such/node.sock"], 3);
        assert!(output.stderr.contains("/no/such/node.sock"), "{}", output.stderr);
    }
}

#[test]
fn rejected_command_exits_with_1() {
    let commands: [&[&str]; 3] =
        [&["backends", "drain", "db/db1"], &["sticky", "--clear", "--all"], &["keys", "reload"]];

    for command in commands {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("a.sock");
        mock_node_with_status(&socket, "409 Conflict", &[r#"{"error": "try again later"}"#]);

        let output = holdfast(&[command, &["-s", socket.to_str().unwrap()]].concat(), 1);
        assert_eq!(output.stderr, "holdfast: try again later\n");
    }
}

#[test]
fn top_without_a_terminal_suggests_status_json() {
    let output = holdfast(&["top", "-s", "/no/such/node.sock"], 2);
    assert!(output.stderr.contains("`holdfast status --json`"), "{}", output.stderr);
}

/// Starts a mock node that sends each of `responses` in turn on an admin socket and then exits. The thread returns the
/// request lines that it received.
fn mock_node(socket: &Path, responses: &'static [&str]) -> thread::JoinHandle<Vec<String>> {
    mock_node_with_status(socket, "200 OK", responses)
}

fn mock_node_with_status(
    socket: &Path,
    status: &'static str,
    responses: &'static [&str],
) -> thread::JoinHandle<Vec<String>> {
    let listener = UnixListener::bind(socket).unwrap();
    thread::spawn(move || {
        let respond = |body: &&str| {
            let (mut stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
            let request_line = lines.next().unwrap().unwrap();
            while !lines.next().unwrap().unwrap().is_empty() {}
            let length = body.len();
            write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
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
    let output = holdfast(&["events", "-s", socket.to_str().unwrap()], 0);
    assert_eq!(
        output.stdout,
        "1970-01-01T00:00:01.000Z  peer_heard           node b\n\
         1970-01-01T00:00:02.500Z  refused              a\\n\\u{1b}[2J\n"
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    let output = command.args(["events", "--json"]).env("HOLDFAST_SOCKET", &socket).output();
    let text = String::from_utf8(output.unwrap().stdout).unwrap();
    let events: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(events.len(), 2);
    assert_eq!(events[1]["name"], "refused");
    assert!(requests.join().unwrap()[0].starts_with("GET /v1/events?after=0&"));
}

#[test]
fn closed_pipe_does_not_change_the_exit_code() {
    const REFUSED: &str = r#"{"outcome": {"state": "in_effect"}, "keys": [], "refusal": "no",
        "has_new_files": false, "warnings": []}"#;
    let (directory, file) = write_config(&NODE.replace("lan0", "no-such-lan"));
    let socket = directory.path().join("a.sock");
    mock_node(&socket, &[REFUSED, EVENTS]);

    let [file, socket] = [&file, &socket].map(|path| path.to_str().unwrap());
    for (args, code) in [
        (&["check", "-c", file][..], 0),
        (&["man"], 0),
        (&["doctor", "-c", file], 1),
        (&["reload", "--dry-run", "-s", socket], 1),
        (&["events", "--follow", "-s", socket], 0),
        (&["status", "-s", "/no/such/node.sock"], 3),
    ] {
        assert_eq!(exit_code_without_reader(args), Some(code), "{args:?}");
    }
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
    let lines = holdfast(&["events", "--follow", "-s", socket.to_str().unwrap()], 3).stdout;
    let names: Vec<&str> =
        lines.lines().filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert_eq!(names, ["peer_heard", "refused", "drained"]);
    assert!(requests.join().unwrap()[1].starts_with("GET /v1/events?after=4&"));
}

#[test]
fn profiles_are_listed_and_shown() {
    let output = holdfast(&["profiles"], 0);
    for name in ["packet_socket", "net_af_packet", "net_tap", "ring", "i40e", "mlx5", "virtio"] {
        assert!(output.stdout.contains(name), "{name}");
    }
    assert!(!output.stdout.lines().any(|line| line.starts_with("af_packet")));

    // The older names remain as aliases, and in JSON.
    let shown = holdfast(&["profiles", "af_packet"], 0);
    let profile: toml::Value = toml::from_str(&shown.stdout).unwrap();
    assert_eq!(profile["device"]["driver"].as_str(), Some("packet_socket"));
    let all: serde_json::Value =
        serde_json::from_str(&holdfast(&["profiles", "--json"], 0).stdout).unwrap();
    assert!(all.as_array().unwrap().len() >= 10);
    assert_eq!([&all[0]["name"], &all[1]["name"]], ["af_packet", "af_packet_dpdk"]);
}

#[test]
fn every_shell_has_completions() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = holdfast(&["completions", shell], 0);
        assert!(output.stdout.contains("doctor"), "{shell}");
    }
}

#[test]
fn every_command_has_a_manual_page_and_help_with_examples() {
    let directory = tempfile::tempdir().unwrap();
    holdfast(&["man", directory.path().to_str().unwrap()], 0);
    let others = ["doctor", "check", "run", "top", "profiles", "completions", "man"];
    for command in NODE_COMMANDS.into_iter().chain(others) {
        let page =
            fs::read_to_string(directory.path().join(format!("holdfast-{command}.1"))).unwrap();
        assert!(page.contains("Examples:"), "{command}");
        let help = holdfast(&[command, "--help"], 0);
        assert!(help.stdout.contains("Examples:"), "{command}");
    }
    let page = holdfast(&["man"], 0);
    assert!(page.stdout.contains(".TH holdfast 1"), "{}", page.stdout);
    assert!(holdfast(&["--help"], 0).stdout.contains("Exit codes:"));
}
