//! Opens the configurations, keys and views that releases have written. `README.md` lists the other formats' tests.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::{Path, PathBuf};

use config::{KeySource, NodeConfig, Raft};
use engine::settings::{PoolMode, ServiceKind};
use etcd::{Operation, Proposer, Reply};

fn stored(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored").join(name)
}

/// Loads a node's file, which must not cause a warning.
fn load(name: &str) -> NodeConfig {
    let mut warnings = Vec::new();
    let config = config::load_strict(&stored(name), &mut warnings).unwrap();
    assert!(warnings.is_empty(), "{name}: {warnings:?}");
    config
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(" ")
}

/// Describes what clients see. That includes the virtual MAC address, which is derived from the file.
fn describe_cluster(config: &NodeConfig) -> Vec<String> {
    let cluster = &config.cluster;
    let mut lines = vec![format!("{} at {}, {}", cluster.name, list(&cluster.vips), cluster.vmac)];

    for service in &cluster.services {
        let target = match &service.kind {
            ServiceKind::Relay { pool } => &cluster.pools[usize::from(*pool)].name,
            ServiceKind::Http { .. } => "files",
            other => panic!("unexpected service: {other:?}"),
        };
        lines.push(format!("service {} on port {} to {target}", service.name, service.port));
    }
    for backend in cluster.pools.iter().flat_map(|pool| &pool.backends) {
        lines.push(format!("backend {} at {}", backend.name, backend.endpoint));
    }
    lines
}

fn describe_machines(config: &NodeConfig) -> Vec<String> {
    let (node, peer) = (&config.node, &config.peers[0]);
    if let Some(host) = &node.host {
        return vec![
            format!("node {} at {}", node.name, host.address),
            format!("peer {} at {}", peer.name, list(&host.peers)),
        ];
    }

    let (lan, link) = (&node.lan, &node.links[0]);
    vec![
        format!("node {} on core {}", node.name, list(&node.cores)),
        format!("lan {} at {} via {}", lan.device, list(&lan.addresses), list(&lan.gateways)),
        format!("link {} at {}", link.device, link.address),
        format!("peer {} at {} and {}", peer.name, peer.lan, list(&peer.links)),
    ]
}

fn describe_voter(raft: &Raft) -> String {
    let others = list(raft.others.iter().map(|(name, address)| format!("{name}={address}")));
    format!("{}={} in {}, with {others}", raft.name, raft.address, raft.directory.display())
}

/// The cluster for which every release's `init` was run.
const CLUSTER_OF_INIT: [&str; 4] = [
    "holdfast at 192.0.2.100/24, 02:48:46:ee:65:32",
    "service port-5432 on port 5432 to backends",
    "backend backend1 at 192.0.2.21:5432",
    "backend backend2 at 192.0.2.22:5433",
];

#[test]
fn host_files_of_init_open() {
    for (release, detection_timeout_ms) in
        [("0.4.0", 500), ("0.5.0", 500), ("0.6.0", 300), ("0.7.0", 300)]
    {
        let first = load(&format!("{release}/host.toml"));
        assert_eq!(describe_machines(&first), ["node a at 192.0.2.11", "peer b at 192.0.2.12"]);
        assert_eq!(
            describe_voter(first.register.raft().unwrap()),
            "a=192.0.2.11:7500 in /var/lib/holdfast/a, with b=192.0.2.12:7500 witness=192.0.2.13:7500"
        );

        let joined = load(&format!("{release}/host-joined.toml"));
        assert_eq!(describe_machines(&joined), ["node b at 192.0.2.12", "peer a at 192.0.2.11"]);
        assert_eq!(
            describe_voter(joined.register.raft().unwrap()),
            "b=192.0.2.12:7500 in /var/lib/holdfast/b, with a=192.0.2.11:7500 witness=192.0.2.13:7500"
        );

        for config in [first, joined] {
            assert_eq!(describe_cluster(&config), CLUSTER_OF_INIT, "{release}");
            assert_eq!(config.cluster.detection_timeout_ms, detection_timeout_ms, "{release}");
            assert_eq!(config.cluster.pools[0].mode, PoolMode::Forward, "{release}");
        }
    }
}

#[test]
fn appliance_files_of_init_open() {
    for release in ["0.6.0", "0.7.0"] {
        let config = load(&format!("{release}/appliance.toml"));
        let machines = [
            "node a on core 1",
            "lan eth1 at 192.0.2.11/24 via 192.0.2.1",
            "link eth2 at 10.78.0.1/24",
            "peer b at 192.0.2.12 and 10.78.0.2",
        ];
        assert_eq!(describe_cluster(&config), CLUSTER_OF_INIT, "{release}");
        assert_eq!(describe_machines(&config), machines, "{release}");
    }
}

#[test]
fn example_of_0_1_0_opens() {
    let config = load("0.1.0/example.toml");
    let cluster = [
        "shop at 192.0.2.100/24 2001:db8::100/64, 02:48:46:de:d6:cb",
        "service web on port 80 to files",
    ];
    let machines = [
        "node left on core 2",
        "lan eth1 at 192.0.2.11/24 2001:db8::11/64 via 192.0.2.1 fe80::1",
        "link eth2 at 10.78.0.1/24",
        "peer right at 192.0.2.12 and 10.78.0.2",
    ];
    assert_eq!(describe_cluster(&config), cluster);
    assert_eq!(describe_machines(&config), machines);
}

#[test]
fn example_of_0_3_0_opens() {
    let config = load("0.3.0/example.toml");
    let cluster = [
        "shop at 192.0.2.100/24, 02:48:46:fa:88:fe",
        "service db on port 5432 to postgres",
        "backend pg1 at 192.0.2.21:5432",
    ];
    let machines = [
        "node left on core 2",
        "lan eth1 at 192.0.2.11/24 via 192.0.2.1",
        "link eth2 at 10.78.0.1/24",
        "peer right at 192.0.2.12 and 10.78.0.2",
    ];
    assert_eq!(describe_cluster(&config), cluster);
    assert_eq!(describe_machines(&config), machines);
}

#[test]
fn witness_files_open() {
    let of_example = "witness=10.0.0.3:7500 in /var/lib/holdfast/witness, with left=10.0.0.1:7500 right=10.0.0.2:7500";
    let of_init = "witness=192.0.2.13:7500 in /var/lib/holdfast/witness, with a=192.0.2.11:7500 b=192.0.2.12:7500";

    for (release, cluster, voter) in [
        ("0.1.0", "shop", of_example),
        ("0.4.0", "holdfast", of_init),
        ("0.5.0", "holdfast", of_init),
        ("0.6.0", "holdfast", of_init),
        ("0.7.0", "holdfast", of_init),
    ] {
        let witness = config::witness::load(&stored(&format!("{release}/witness.toml"))).unwrap();
        assert_eq!(witness.cluster, cluster, "{release}");
        assert_eq!(describe_voter(&witness.raft), voter, "{release}");
    }
}

#[test]
fn key_file_yields_the_keys_that_0_1_0_reported() {
    let source = KeySource {
        cluster: "lab".into(),
        secret: "00".repeat(32).parse().unwrap(),
        file: Some(stored("0.1.0/keys")),
    };
    assert_eq!(list(source.read().unwrap().ids()), "47c261df ea14c12b");
}

#[test]
fn view_in_etcd_opens() {
    let value = std::fs::read(stored("0.1.0/etcd-view.json")).unwrap();
    let mut proposer = Proposer::new(Default::default());
    proposer.handle_reply(&Operation::Read, Reply::Value(Some(value)));

    let view = proposer.view();
    let in_sync = view.in_sync.iter().map(|node| format!("{}:{}", node.name, node.incarnation));
    assert_eq!(view.epoch.0, 2);
    assert_eq!(view.primary, Some(view.in_sync[0]));
    assert_eq!(list(in_sync), "b:6385f08a557b639c a:11a2bf61893aa051");
}
