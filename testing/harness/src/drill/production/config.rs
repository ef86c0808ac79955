//! The `[cluster]` table: the one from `holdfast init`, with a copy of its service and its pool for
//! each further load.

use std::path::Path;
use std::process::Command;

use harness::{Lab, VIP};
use toml::{Table, Value, toml};

use super::relayed::Transport;
use super::{Size, batch};

/// The pool that `holdfast init` writes.
pub const MAIN_POOL: &str = "backends";
/// Starts the names of the pools that are transparent and sticky.
pub const STICKY_PREFIX: &str = "sticky-";
/// The number of clients that the file from `holdfast init` must hold without a change.
const DEFAULT_CLIENTS: u64 = 100_000;

pub const ECHO_PORT: u16 = 7;
pub const DOWNLOAD_PORT: u16 = 19;
pub const BUSY_PORT: u16 = 80;
pub const BUSY_HEADER_PORT: u16 = 81;
pub const REPORTER_PORT: u16 = 6000;
/// The first service is forwarded, and the second is relayed.
pub const STICKY_PORTS: [u16; 2] = [6001, 6002];
pub const WRITER_PORT: u16 = 5432;
pub const BYSTANDER_PORT: u16 = 7000;
pub const FEED_PORT: u16 = 7001;
pub const STORM_PORT: u16 = 7002;

pub const OLD_WRITER: &str = "10.77.0.31";
pub const NEW_WRITER: &str = "10.77.0.32";
/// This backend has the download and the overloaded listeners. The reload adds it to the main
/// pool and the sticky ones.
pub const SPARE: &str = "10.77.0.33";
pub const STICKY_BACKENDS: [&str; 2] = ["10.77.0.34", "10.77.0.35"];

/// Returns enough backends for the limits on source ports and on open files.
pub fn main_backends(size: Size) -> Vec<String> {
    let backends = size.idle_connections.div_ceil(batch::MAX_CONNECTIONS);
    (1..=backends).map(|number| format!("10.77.0.{}", 100 + number)).collect()
}

/// Makes the lab's nodes use the drill's table whenever they start.
pub fn install(lab: Lab, size: Size, overrides: &[Table]) -> Lab {
    let mut cluster = run_init(&lab, size);
    add_services(&mut cluster);
    add_relayed_services(&mut cluster, &lab);
    add_sticky_services(&mut cluster);
    add_surge_services(&mut cluster, &lab);
    if size.idle_connections > DEFAULT_CLIENTS {
        let limit = size.idle_connections as i64 * 5 / 4;
        cluster.insert("max_connections".into(), limit.into());
    }
    cluster.extend(overrides.iter().flat_map(Table::clone));

    // The lab's name and secret remain, because its witness uses them. Its services do not.
    cluster.remove("name");
    cluster.remove("secret");
    let lines: String = cluster.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    lab.write("cluster.toml", &lines);
    let edit = format!(
        "/^secret =/r {}\n/^secret =/,/^\\[node]/{{ /^secret =\\|^\\[node]/!d }}\n/^\\[\\[cluster.service/,$d",
        lab.scratch("cluster.toml").display()
    );
    lab.set("LAB_EDIT", edit)
}

/// Edits the files of the running nodes.
pub fn add_spare_backend(lab: &Lab) {
    for node in lab.nodes() {
        let path = lab.file(&format!("{node}.toml"));
        let mut file: Table = std::fs::read_to_string(&path).unwrap().parse().unwrap();
        for pool in file["cluster"]["pool"].as_array_mut().unwrap() {
            let port = match pool["name"].as_str().unwrap() {
                MAIN_POOL => ECHO_PORT,
                name if name.starts_with(STICKY_PREFIX) => REPORTER_PORT,
                _ => continue,
            };
            pool["backend"].as_array_mut().unwrap().push(backend("spare", SPARE, port));
        }
        std::fs::write(path, file.to_string()).unwrap();
    }
}

fn run_init(lab: &Lab, size: Size) -> Table {
    // The kernel of an appliance has no address on the LAN, so another machine runs the command.
    let file = lab.sh(&format!(
        "holdfast init --directory init --vip {VIP} --peer 10.77.0.2 --witness 10.77.0.9 \
            --port {ECHO_PORT} --backend {} >/dev/null
        cat init/node.toml",
        main_backends(size).join(" ")
    ));
    file.parse::<Table>().unwrap()["cluster"].as_table().unwrap().clone()
}

fn add_services(cluster: &mut Table) {
    add_service(cluster, "download", DOWNLOAD_PORT, pool_of(&[SPARE], DOWNLOAD_PORT));

    let mut writers = pool_of(&[OLD_WRITER, NEW_WRITER], ECHO_PORT);
    writers.extend(toml! { balance = "single_writer" });
    add_service(cluster, "writer", WRITER_PORT, writers);

    for (port, header) in [(BUSY_PORT, "none"), (BUSY_HEADER_PORT, "v1")] {
        let mut pool = pool_of(&[SPARE], port);
        pool.insert("proxy_header".into(), header.into());
        // A check of the overloaded port would be right to fail.
        pool.insert("check_port".into(), i64::from(ECHO_PORT).into());
        add_service(cluster, &format!("busy-{port}"), port, pool);
    }
}

fn add_relayed_services(cluster: &mut Table, lab: &Lab) {
    for transport in Transport::ALL {
        for backend_port in [ECHO_PORT, DOWNLOAD_PORT] {
            let port = transport.service_port(backend_port);
            let mut pool = pool_of(&[SPARE], backend_port);
            pool.insert("forward".into(), false.into());
            add_service(cluster, &format!("relay-{port}"), port, pool);

            if transport == Transport::Tls {
                add_tls(cluster, &lab.file("tls/fullchain.pem"), &lab.file("tls/privkey.pem"));
            }
        }
    }
}

fn add_surge_services(cluster: &mut Table, lab: &Lab) {
    let services = [
        ("bystander", BYSTANDER_PORT, NEW_WRITER, ECHO_PORT),
        ("feed", FEED_PORT, SPARE, FEED_PORT),
        ("storm", STORM_PORT, SPARE, ECHO_PORT),
    ];
    for (name, port, backend, backend_port) in services {
        let mut pool = pool_of(&[backend], backend_port);
        pool.insert("forward".into(), false.into());
        // The feed listens only during a surge.
        pool.insert("check_port".into(), i64::from(ECHO_PORT).into());
        add_service(cluster, name, port, pool);
    }

    let [authority, authority_key, certificate, key] =
        ["ca.pem", "ca.key", "rsa.pem", "rsa.key"].map(|name| lab.file(&format!("tls/{name}")));
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey rsa:2048 -nodes -config /dev/null -subj /CN=storm".split(' '));
    openssl.args(["-addext", &format!("subjectAltName = IP:{VIP}")]);
    openssl.arg("-CA").arg(&authority).arg("-CAkey").arg(authority_key);
    harness::stdout_of(openssl.arg("-out").arg(&certificate).arg("-keyout").arg(&key));

    // The node warns about a certificate that is not followed by its issuer.
    let read = |path| std::fs::read(path).expect("the certificate was just written");
    let chain = [read(&certificate), read(&authority)].concat();
    std::fs::write(&certificate, chain).expect("the lab's directory is writable");
    add_tls(cluster, &certificate, &key);
}

/// Makes the service that was added last terminate TLS.
fn add_tls(cluster: &mut Table, certificate: &Path, key: &Path) {
    let [certificate, key] = [certificate, key].map(|path| path.display().to_string());
    let service = cluster["service"].as_array_mut().unwrap().last_mut().unwrap();
    service.as_table_mut().unwrap().extend(toml! {
        tls_cert_file = certificate
        tls_key_file = key
    });
}

fn add_sticky_services(cluster: &mut Table) {
    for (port, is_forwarded) in STICKY_PORTS.into_iter().zip([true, false]) {
        let mut pool = pool_of(&STICKY_BACKENDS, REPORTER_PORT);
        pool.extend(toml! {
            forward = is_forwarded
            transparent = true
            sticky_s = 86400
        });
        add_service(cluster, &format!("{STICKY_PREFIX}{port}"), port, pool);
    }
}

fn add_service(cluster: &mut Table, name: &str, port: u16, pool_keys: Table) {
    let mut service = cluster["service"][0].clone();
    service["name"] = name.into();
    service["pool"] = name.into();
    service["port"] = i64::from(port).into();
    cluster["service"].as_array_mut().unwrap().push(service);

    let mut pool = cluster["pool"][0].clone();
    pool["name"] = name.into();
    pool.as_table_mut().unwrap().extend(pool_keys);
    cluster["pool"].as_array_mut().unwrap().push(pool);
}

fn pool_of(hosts: &[&str], port: u16) -> Table {
    let backends: Vec<Value> = (1..)
        .zip(hosts)
        .map(|(number, host)| backend(&format!("backend{number}"), host, port))
        .collect();
    toml! { backend = backends }
}

fn backend(name: &str, host: &str, port: u16) -> Value {
    let address = format!("{host}:{port}");
    Value::Table(toml! {
        name = name
        address = address
    })
}
