//! Tests for warnings about ignored lines.

use std::{fs, path::Path};

use super::super::{parse, witness};
use super::{GOOD, assert_contains};

#[test]
fn ignored_setting_is_reported_with_its_table() {
    for (line, remedy) in [
        ("encryption none", "write encryption = \"none\" in [cluster]"),
        ("lan_watch off", "write lan_watch = false in [cluster]"),
        ("ecn no", "write ecn = false in [cluster.tcp]"),
        ("balance source", "write balance = \"source\" in [[cluster.pool]]"),
        ("backup yes", "write backup = true in [[cluster.pool.backend]]"),
        ("fence /sbin/off", "write fence = [\"/sbin/off\"] in [register]"),
        (
            "device lan",
            "write device = \"lan\" in [node.lan] or in [[node.network]] or in [node.link]",
        ),
        ("secret hunter", "write secret = \"…\" in [cluster]"),
        ("frontend web", "use `[[cluster.service]]` instead"),
    ] {
        let mut warnings = Vec::new();
        parse(&format!("{line}\n{GOOD}"), Path::new("node.toml"), &mut warnings).unwrap();
        let [warning] = &warnings[..] else { panic!("{line}: {warnings:?}") };
        assert!(warning.starts_with("node.toml:1: ") && warning.ends_with(remedy), "{warning}");
    }
}

#[test]
fn profile_and_witness_files_have_warnings() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::write(path("site.toml"), "\nstrategy spin\n").unwrap();
    let shared = "profile_file = \"site.toml\"";
    let node = GOOD.replace("cores = [0]", shared).replace("mtu = 9000", shared);
    let mut warnings = Vec::new();
    parse(&node, &path("node.toml"), &mut warnings).unwrap();
    fs::write(path("witness.toml"), "level debug\n").unwrap();
    witness::load(&path("witness.toml"), &mut warnings).unwrap_err();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert_contains(&warnings[0], &["site.toml:2: ", "strategy = \"spin\" in [idle]"]);
    assert_contains(&warnings[1], &["witness.toml:1: ", "level = \"debug\" in [log]"]);
}
