//! The lab's nodes have the settings that `holdfast init` writes, so that the tests run what users install.

use std::fs;

use harness::Lab;
use toml::{Table, Value};

/// The keys of `holdfast init` to which a lab may give other values.
const OWN_VALUES: [&str; 10] = [
    "cluster.name",
    "cluster.secret",
    "cluster.vip",
    "cluster.detection_timeout_ms",
    "node.profile",
    "node.cores",
    "node.lan.address",
    "node.link.mtu",
    "register.voters",
    "register.folder",
];
/// The example, which the tests replace with their own services.
const REPLACED: [&str; 2] = ["cluster.service", "cluster.pool"];

const HOST: &str = "--vip $VIP/24";
const APPLIANCE: &str = "--vip $VIP/24 --address 10.77.0.1 --lan lan0 --link link0";

/// Returns the keys in `expected` that `actual` lacks, or to which it gives another value.
fn lost_keys(path: &str, expected: &Value, actual: Option<&Value>) -> Vec<String> {
    if REPLACED.contains(&path) || actual.is_some() && OWN_VALUES.contains(&path) {
        return Vec::new();
    }

    // In `node.toml`, a single value is the same as a list of one.
    let actual = match actual {
        Some(Value::Array(list)) if !expected.is_array() => list.first(),
        other => other,
    };
    let Value::Table(table) = expected else {
        return Vec::from_iter((actual != Some(expected)).then(|| path.to_owned()));
    };

    let mut lost = Vec::new();
    for (key, value) in table {
        let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        lost.extend(lost_keys(&path, value, actual.and_then(|actual| actual.get(key))));
    }
    lost
}

/// Starts node a, and asserts that its file has the settings of `expected`.
#[track_caller]
fn assert_node_keeps(lab: &Lab, expected: &str) {
    lab.start_node("a", &[]);
    let actual = fs::read_to_string(lab.file("a.toml")).unwrap();

    let [expected, parsed] =
        [expected, &actual].map(|text| Value::Table(text.parse::<Table>().unwrap()));
    let lost = lost_keys("", &expected, Some(&parsed));
    assert!(lost.is_empty(), "the lab has lost {lost:?} of `holdfast init`:\n{actual}");
}

#[test]
fn every_mode_has_the_settings_of_init() {
    let modes: [(&[&str], _, _); 5] = [
        (&[], APPLIANCE, ""),
        (&["--register", "raft"], APPLIANCE, "--witness 10.79.0.9 --peer-management 10.79.0.2"),
        (&["--host"], HOST, ""),
        (&["--host", "--register", "raft"], HOST, "--witness 10.77.0.9"),
        (&["--routed"], HOST, "--routed --witness 10.77.0.9"),
    ];
    for (lab_options, machine, cluster) in modes {
        let lab = Lab::up_with(lab_options);
        let options = format!("{machine} {cluster} --peer 10.77.0.2 --port 7 --backend 10.77.0.20");
        lab.sh_on("a", &format!("holdfast init --directory init {options}"));
        assert_node_keeps(&lab, &lab.sh("cat init/node.toml"));
    }
}

#[test]
fn settings_that_init_gains_reach_the_nodes() {
    let lab = Lab::up();
    let path = lab.file("init.toml");
    let keys = "[node]\nholder_timeout_s = 7\nclaim = [\n    \"/bin/true\",\n]\n";
    let text = fs::read_to_string(&path).unwrap().replace("[node]\n", keys)
        + "\n[cluster.tcp]\n# A comment.\nttl = 99\n";
    fs::write(&path, &text).unwrap();
    assert_node_keeps(&lab, &text);
}
