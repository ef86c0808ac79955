//! The files that `holdfast init` writes for the lab's machines, with a relayed copy of their service.

use harness::{BACKEND_HOST, Lab};
use toml::{Table, Value, toml};

use super::site::{BACKEND_PORTS, FORWARDED_PORT, Product, RELAYED_PORT};

const HOST_OPTIONS: &str = "--vip $VIP --witness 10.77.0.9";
/// The peer gets the last core.
const APPLIANCE_OPTIONS: &str = "--vip $VIP/24 --address 10.77.0.1 --gateway 10.77.0.10 \
    --lan lan0 --link link0 --cores 0 --witness 10.79.0.9 --peer-management 10.79.0.2";

/// Makes the nodes and the witness use these files whenever they start.
pub fn install(lab: &Lab, product: Product, detection_ms: u32) {
    let (options, peer_options) = match product {
        Product::Appliance => (APPLIANCE_OPTIONS, "--cores $(($(nproc) - 1))"),
        _ => (HOST_OPTIONS, ""),
    };
    let backends = BACKEND_PORTS.map(|port| format!("{BACKEND_HOST}:{port}")).join(" ");
    let join = "--join init-a/node.toml";

    for (machine, options) in [
        ("a", format!("{options} --peer 10.77.0.2 --port {FORWARDED_PORT} --backend {backends}")),
        ("b", format!("{join} {peer_options}")),
        ("w", join.into()),
    ] {
        lab.sh_on(machine, &format!("holdfast init --directory init-{machine} {options}"));
        let mut file: Table = lab.sh(&format!("cat init-{machine}/*.toml")).parse().unwrap();

        let path = |suffix| lab.file(&format!("{machine}.{suffix}")).display().to_string();
        set(&mut file["register"], "folder", path("register"));
        if machine != "w" {
            let socket = path("sock");
            file.extend(toml! { admin = { socket = socket } });
            set(&mut file["cluster"], "detection_timeout_ms", detection_ms);
            add_relayed_service(&mut file["cluster"]);
        }
        std::fs::write(path("custom.toml"), file.to_string()).unwrap();
    }
}

fn add_relayed_service(cluster: &mut Value) {
    let mut service = cluster["service"][0].clone();
    set(&mut service, "name", "relayed");
    set(&mut service, "pool", "relayed");
    set(&mut service, "port", u32::from(RELAYED_PORT));
    cluster["service"].as_array_mut().unwrap().push(service);

    let mut pool = cluster["pool"][0].clone();
    set(&mut pool, "name", "relayed");
    set(&mut pool, "forward", false);
    cluster["pool"].as_array_mut().unwrap().push(pool);
}

fn set(table: &mut Value, key: &str, value: impl Into<Value>) {
    table.as_table_mut().unwrap().insert(key.into(), value.into());
}
