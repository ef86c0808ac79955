//! A TLS session survives a certificate renewal and the failure of its primary. Checks what the client and operators
//! see.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use serde_json::{Value, json};

use crate::reload::reload;
use harness::{Lab, VIP, wait_for};

#[test]
fn session_survives_a_renewal_and_a_takeover() {
    let lab = Lab::up_with(&["--tls"]).with_slow_detection();
    let file = |name: &str| lab.file("tls").join(name);
    lab.run(&["start"]);
    let mut openssl = lab.client("timeout");
    openssl.args(["30", "openssl", "s_client", "-brief", "-verify_return_error", "-CAfile"]);
    openssl.arg(file("ca.pem")).args(["-servername", "localhost", &format!("{VIP}:7007")]);
    let mut openssl = openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = openssl.stdin.take().unwrap();
    let mut echoes = BufReader::new(openssl.stdout.take().unwrap()).lines();
    let mut echo = |line: &str| {
        writeln!(input, "{line}").unwrap();
        assert_eq!(echoes.next().expect("the session ended").unwrap(), line);
    };
    echo("first");

    let old_key = std::fs::read(file("privkey.pem")).unwrap();
    lab.run(&["renew"]);
    for node in ["a", "b"] {
        let (code, text) = reload(&lab, node);
        assert!(code == Some(0) && text.contains("https now uses its new TLS files"), "{text}");
    }
    std::fs::write(file("privkey.pem"), old_key).unwrap();
    let (code, text) = reload(&lab, "b");
    assert!(code == Some(1) && text.contains("does not match the certificate"), "{text}");
    echo("renewed");

    lab.run(&["kill", "a"]);
    echo("after the takeover");
    let rows: Value = serde_json::from_str(&lab.holdfast("conns", "b", &["--json"])).unwrap();
    let tls = &rows[0]["tls"];
    assert_eq!([&tls["version"], &tls["server_name"]], [&json!("TLSv1.3"), &json!("localhost")]);
    let curl = |scheme: &str| {
        let mut curl = lab.client("curl");
        curl.args(["--silent", "--fail", "--max-time", "10", &format!("{scheme}://{VIP}:443/")]);
        curl.arg("--cacert").arg(file("ca.pem")).output().unwrap().status.success()
    };
    assert!(curl("https") && !curl("http"));
    let status = || lab.status()["b"]["details"].clone();
    wait_for("the failure to be counted", 10, || status()["tls"]["failures"]["not_tls"] == 1);
    assert_eq!(status()["tls"]["handshakes"], 2);

    let limits = std::fs::read_to_string(format!("/proc/{}/limits", status()["pid"])).unwrap();
    let words: Vec<_> = limits.split_whitespace().collect();
    assert!(words.join(" ").contains("Max core file size 0 0 "), "{limits}");
    drop(input);
    openssl.wait().unwrap();
}
