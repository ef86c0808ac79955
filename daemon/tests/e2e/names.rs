//! Backends that share a DNS name, as in a headless Kubernetes service, come and go without affecting clients.

use std::fs::Permissions;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::Value;

use crate::relay::serve;
use crate::reload::reload;
use harness::{Lab, VIP, holdfast_path, wait_for};

const PORT: u16 = 9100;
/// The A records of a name, each given as the last octet of its address.
type Records = Arc<Mutex<Vec<u8>>>;

/// Starts a DNS server on the loopback interface of `node`. It resolves every name to `records` with a TTL of one
/// second, and returns no AAAA records.
fn start_name_server(lab: &Lab, node: &str, records: &Records) {
    let bind = || UdpSocket::bind("127.0.0.1:53").expect("cannot bind the listening socket");
    let (socket, records) = (lab.within(&format!("hf-{node}"), bind), Arc::clone(records));
    std::thread::spawn(move || {
        let mut query = [0; 1500];
        while let Ok((_, from)) = socket.recv_from(&mut query) {
            let len = query[12..]
                .iter()
                .position(|&byte| byte == 0)
                .expect("the query name is not terminated");
            let query_section = &query[12..12 + len + 5];
            let is_a = query_section[len + 2] == 1;
            let addresses = if is_a { records.lock().unwrap().clone() } else { Vec::new() };
            let counts = [0, 1, 0, addresses.len() as u8, 0, 0, 0, 0];
            let mut response = [&query[..2], &[0x81, 0x80], &counts, query_section].concat();
            for last_octet in addresses {
                response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 10, 77, 0, last_octet]);
            }
            let _result = socket.send_to(&response, from);
        }
    });
}

/// Returns the name and address of each backend in the pool of `node`, in index order.
fn backend_list(lab: &Lab, node: &str) -> Vec<String> {
    let pools: Value = serde_json::from_str(&lab.holdfast("backends", node, &["--json"]))
        .expect("the output is not valid JSON");
    let backends = pools[0]["backends"].as_array().expect("the pool has no backend list").iter();
    let describe = |backend: &Value| {
        let text = |key: &str| backend[key].as_str().expect("the field is not a string").to_owned();
        format!("{} {}", text("name"), text("address"))
    };
    backends.map(describe).collect()
}

fn connect(lab: &Lab) -> TcpStream {
    let mut stream =
        lab.as_client(|| TcpStream::connect((VIP, PORT))).expect("cannot connect to the service");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("cannot set the read timeout");
    assert_echoes(&mut stream);
    stream
}

/// Sends a message and asserts that the backend echoes it.
fn assert_echoes(stream: &mut TcpStream) {
    let mut response = [0; 5];
    stream.write_all(b"hello").expect("cannot send the request");
    stream.read_exact(&mut response).expect("cannot read the echo");
    assert_eq!(&response, b"hello");
}

#[test]
fn dns_backends_change_without_affecting_clients() {
    let lab = Lab::up();
    let backends = [21, 22, 23, 24].map(|last_octet| {
        let address = format!("10.77.0.{last_octet}");
        let add = ["address", "add", &format!("{address}/24"), "dev", "lan"];
        assert!(lab.client("ip").args(add).status().expect("cannot run ip").success());
        serve(&lab, &format!("{address}:9000"))
    });
    let clients = || backends.each_ref().map(|backend| backend.connections.load(Ordering::Relaxed));
    let records: Records = Arc::new(Mutex::new(vec![21, 22, 23]));
    ["a", "b"].iter().for_each(|node| start_name_server(&lab, node, &records));
    // A mount in a node's namespace is visible only there, and disappears with the namespace.
    let (script, resolv_conf) = (lab.scratch("holdfast"), lab.scratch("resolv.conf"));
    std::fs::write(&resolv_conf, "nameserver 127.0.0.1 # this machine\n")
        .expect("cannot write resolv.conf");
    let mount = format!("mount --bind {} /etc/resolv.conf", resolv_conf.display());
    let text = format!("#!/bin/sh\n{mount}\nexec {} \"$@\"\n", holdfast_path());
    std::fs::write(&script, text).expect("cannot write the wrapper script");
    std::fs::set_permissions(&script, Permissions::from_mode(0o755))
        .expect("cannot make the wrapper script executable");
    let extra = format!(
        "[[cluster.service]]\nname = \"web-relay\"\nkind = \"relay\"\nport = {PORT}\npool = \"web\"\n\
         [[cluster.pool]]\nname = \"web\"\nforward = false\n[[cluster.pool.backend]]\nname = \"web\"\n\
         address = \"web.example.org:9000\"\nservers = 4\n"
    );
    let lab = lab
        .with_binary(script.to_str().expect("the path is not valid UTF-8"))
        .set("LAB_EXTRA", extra);
    lab.run(&["start"]);

    let expected = |hosts: &[&str]| -> Vec<String> {
        let numbered = (1..).zip(hosts);
        numbered.map(|(number, host)| format!("web-{number} {host}:9000")).collect()
    };
    let initial = expected(&["10.77.0.21", "10.77.0.22", "10.77.0.23", "web.example.org"]);
    wait_for("three backends to be resolved", 20, || backend_list(&lab, "a") == initial);
    let mut connections: Vec<TcpStream> = (0..12).map(|_| connect(&lab)).collect();
    let before = clients();
    assert!(before[..3].iter().all(|&clients| clients > 0) && before[3] == 0, "{before:?}");

    *records.lock().unwrap() = vec![21, 23, 24];
    let configured = expected(&["10.77.0.21", "web.example.org", "10.77.0.23", "10.77.0.24"]);
    // The old address is listed as a removed backend while it has connections.
    let removed = vec!["web-2 10.77.0.22:9000".to_owned()];
    wait_for("one backend to be removed and another to be added", 20, || {
        backend_list(&lab, "a") == [configured.clone(), removed.clone()].concat()
    });
    connections.extend((0..12).map(|_| connect(&lab)));
    let after = clients();
    assert!(after[1] == before[1] && after[3] > 0, "{before:?}, then {after:?}");

    for node in ["a", "b"] {
        let path = lab.file(&format!("{node}.toml"));
        let text = std::fs::read_to_string(&path).expect("cannot read the configuration file");
        std::fs::write(&path, text.replace("servers = 4", "servers = 5"))
            .expect("cannot write the configuration file");
        let (code, text) = reload(&lab, node);
        assert_eq!(code, Some(0), "{text}");
    }
    let updated = [configured, vec!["web-5 web.example.org:9000".to_owned()], removed].concat();
    wait_for("the additional backend slot to appear", 20, || backend_list(&lab, "b") == updated);
    connections.iter_mut().for_each(assert_echoes);

    lab.fail_over_from("a");
    connections.iter_mut().for_each(assert_echoes);
    connections.extend((0..4).map(|_| connect(&lab)));
    assert_eq!((backend_list(&lab, "b"), clients()[1]), (updated, before[1]));
}
