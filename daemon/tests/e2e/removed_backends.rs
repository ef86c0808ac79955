//! Operators can see and end the connections of backends that a reload has removed.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;

use crate::relay::{serve, with_mode};
use harness::{Lab, VIP, wait_for};

const FIRST: &str = "10.77.0.10:9000";
const SECOND: &str = "10.77.0.10:9001";
const CHECK: &str = "check = \"connect\"\ncheck_every_ms = 200\nwhen_down = \"reset\"\n";

/// Replaces text in the files of both nodes, and reloads them.
pub fn edit(lab: &Lab, replacements: &[(&str, &str)]) {
    for (node, arguments) in [("a", &[][..]), ("b", &["--wait"])] {
        let path = lab.file(&format!("{node}.toml"));
        let mut text = std::fs::read_to_string(&path).unwrap();
        for (old, new) in replacements {
            text = text.replace(old, new);
        }
        std::fs::write(path, text).unwrap();
        lab.holdfast("reload", node, arguments);
    }
}

fn echo(mut client: &TcpStream) {
    client.write_all(b"x").unwrap();
    client.read_exact(&mut [0]).unwrap();
}

fn connect(lab: &Lab) -> [TcpStream; 3] {
    [(); 3].map(|()| {
        let client = lab.as_client(|| TcpStream::connect(format!("{VIP}:5432")).unwrap());
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        echo(&client);
        client
    })
}

#[track_caller]
fn assert_reset(clients: [TcpStream; 3]) {
    for mut client in clients {
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

fn removed_rows(lab: &Lab) -> Vec<String> {
    let text = lab.holdfast("backends", "b", &[]);
    let rows = text.lines().filter(|row| row.contains("removed"));
    rows.map(|row| Vec::from_iter(row.split_whitespace()).join(" ")).collect()
}

#[test]
fn commands_fail_while_no_backup_can_confirm_them() {
    let table = with_mode(5432, "swmu", &[FIRST], "forward = false\nsticky_s = 300");
    let lab = Lab::up().set("LAB_EXTRA", table);
    let _backend = serve(&lab, FIRST);
    lab.run_with(&[("LAB_DETECTION_MS", "10000"), ("LAB_LONE_START_MS", "100000")], &["start"]);
    let _clients = connect(&lab);

    for (command, arguments) in
        [("sticky", ["--clear", "--all"]), ("backends", ["drain", "5432/server-0"])]
    {
        lab.run(&["freeze", "b"]);
        let refusal = lab.try_holdfast(command, "a", &arguments);
        lab.run(&["thaw", "b"]);
        let message = String::from_utf8_lossy(&refusal.stderr);
        assert!(
            !refusal.status.success() && message.contains("no backup has confirmed"),
            "{refusal:?}"
        );
        lab.holdfast(command, "a", &arguments);
    }
}

fn stay_under_control(forward: bool) {
    let table = with_mode(5432, "swmu", &[FIRST], &format!("forward = {forward}"))
        .replace("[[cluster.pool]]\n", &format!("[[cluster.pool]]\n{CHECK}"))
        .replace("kind = \"relay\"\n", "kind = \"relay\"\nlog_connections = true\n");
    let lab = Lab::up().with_slow_detection().set("LAB_EXTRA", table);
    let _backends = [FIRST, SECOND].map(|address| serve(&lab, address));
    lab.run(&["start"]);

    // The address selects only the connections from before a move. The backup passes the command on.
    let before = connect(&lab);
    edit(&lab, &[(FIRST, SECOND)]);
    let after = connect(&lab);
    assert_eq!(removed_rows(&lab), [format!("5432 server-0 {FIRST} 0 removed - 3 - - - -")]);
    lab.holdfast("backends", "b", &["disable", &format!("5432/{FIRST}")]);
    assert_reset(before);
    after.iter().for_each(echo);

    // The name selects the connections to both addresses.
    edit(&lab, &[(SECOND, FIRST)]);
    let latest = connect(&lab);
    lab.holdfast("backends", "a", &["disable", "5432/server-0"]);
    assert_reset(after);
    assert_reset(latest);
    lab.holdfast("backends", "a", &["enable", "5432/server-0"]);

    // A backend that returns and fails its first check has never been up, but `when_down` applies.
    let clients = connect(&lab);
    let failing = format!("{CHECK}check_port = 9002\n");
    edit(&lab, &[(FIRST, SECOND)]);
    clients.iter().for_each(echo);
    edit(&lab, &[(SECOND, FIRST), (CHECK, &failing)]);
    assert_reset(clients);
    edit(&lab, &[(FIRST, SECOND), (&failing, CHECK)]);

    // A whole pool is replaced, and the primary fails.
    let clients = connect(&lab);
    edit(&lab, &[(SECOND, FIRST), ("\"5432\"", "\"other\""), ("server-0", "new")]);
    lab.fail_over_from("a");
    lab.holdfast("backends", "b", &["drain", "5432/server-0"]);
    clients.iter().for_each(echo);
    let pools: Value = serde_json::from_str(&lab.holdfast("backends", "b", &["--json"])).unwrap();
    assert_eq!(pools[1]["backends"][0]["removed"], true, "{pools}");
    assert_eq!(pools[1]["backends"][0]["connections"], 3, "{pools}");
    assert!(lab.holdfast("conns", "b", &["--json"]).contains("\"server-0\""));

    let refused = lab.try_holdfast("backends", "b", &["enable", "5432/server-0"]);
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("a reload has removed it"));

    lab.holdfast("backends", "b", &["disable", "5432/server-0"]);
    assert_reset(clients);
    assert_eq!(removed_rows(&lab), [""; 0]);
    wait_for("the connections to be logged with their backend", 10, || {
        let is_entry =
            |line: &&str| line.contains("connection_ended") && line.contains("5432/server-0");
        lab.log("b").lines().filter(is_entry).count() >= 3
    });
}

#[test]
fn relayed_connections_stay_under_control() {
    stay_under_control(false);
}

#[test]
fn forwarded_connections_stay_under_control() {
    stay_under_control(true);
}
