//! A pool with a hot standby loses its primary node and its active backend. Checks what the client and operators see.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use serde_json::{Value, json};

use crate::relay::relay;
use crate::replay::{TIMEOUT, accept, expect};
use harness::{Lab, VIP, wait_for};

const BACKENDS: [&str; 2] = ["10.77.0.10:9000", "10.77.0.10:9001"];

#[test]
fn standby_continues_and_the_lost_backend_is_stale_until_it_is_enabled() {
    let table = relay(8080, "swmu", &BACKENDS)
        .replace("[[cluster.pool]]\n", "[[cluster.pool]]\nstandby = true\n")
        .replace("kind = \"relay\"\n", "kind = \"relay\"\nlog_connections = true\n");
    let lab = Lab::up().with_slow_detection().set("LAB_EXTRA", table);
    let lab = lab.set("LAB_EDIT", "/^shards/a allow_split_brain = true");
    let listeners = BACKENDS.map(|address| lab.as_client(|| TcpListener::bind(address).unwrap()));
    listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
    lab.run(&["start"]);
    let first_of = |command: &str, node: &str| {
        serde_json::from_str::<Value>(&lab.holdfast(command, node, &["--json"])).unwrap()[0].clone()
    };
    let connect = || {
        let client = lab.as_client(|| TcpStream::connect((VIP, 8080)).unwrap());
        client.set_read_timeout(TIMEOUT).unwrap();
        client
    };
    let mut client = connect();
    let [mut active, mut standby] = listeners.each_ref().map(accept);
    client.write_all(b"write").unwrap();
    [&active, &standby].into_iter().for_each(|backend| expect(backend, b"write"));
    [&mut active, &mut standby].into_iter().for_each(|backend| backend.write_all(b"do").unwrap());
    expect(&client, b"do");
    let pool = first_of("backends", "a");
    let name_of = |index: usize| pool["backends"][index]["name"].as_str().unwrap();
    assert_eq!(
        first_of("conns", "a")["standby"],
        json!({ "state": "protected", "backend": name_of(1) })
    );

    lab.run(&["kill", "a"]);
    drop(active);
    standby.write_all(b"ne").unwrap();
    expect(&client, b"ne");
    assert_eq!(
        first_of("conns", "b")["standby"],
        json!({ "state": "unprotected", "cause": "active_lost" })
    );
    drop((client, standby));
    wait_for("the connection to be logged", 10, || {
        let log = lab.log("b");
        log.replace('"', "").contains("standby=unprotected standby_cause=active_lost")
    });
    assert!(lab.holdfast("events", "b", &[]).contains("is stale (active_lost)"));

    // Node a was down when the mark was set, so the mark can only come from the disk of node b.
    lab.run(&["stop"]);
    lab.run(&["start"]);
    wait_for("the stored mark", 10, || {
        first_of("backends", "a")["backends"][0]["stale"].is_string()
    });
    lab.run(&["kill", "b"]);
    let backend = format!("{}/{}", pool["name"].as_str().unwrap(), name_of(0));
    assert!(lab.holdfast("backends", "a", &["undrain", &backend]).contains("but is stale"));
    assert_eq!(first_of("backends", "a")["backends"][0]["stale"], "active_lost");
    // These clients hash to several shards, and none of them may use the stale backend.
    for _ in 0..8 {
        let mut client = connect();
        drop(accept(&listeners[1]));
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
    assert_eq!(first_of("backends", "a")["backends"][0]["opened"], 0);

    lab.holdfast("backends", "a", &["enable", &backend]);
    let _open = (connect(), listeners.each_ref().map(accept));
    assert_eq!(first_of("backends", "a")["standby"]["protected"], 1);
}
