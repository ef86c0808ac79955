//! Tests for the comparison of two configurations, and for the text that nodes share.

use crate::{
    NodeConfig,
    changes::{
        self,
        Effect::{self, Reload, Restart, Stop, Switchover},
    },
    testing::{GOOD, in_host_mode, read, with},
};

fn base() -> NodeConfig {
    read(GOOD).unwrap()
}

fn in_cluster(keys: &str) -> NodeConfig {
    with("[cluster]\n", &format!("[cluster]\n{keys}\n")).unwrap()
}

#[track_caller]
fn assert_changes(old: &NodeConfig, new: NodeConfig, expected: &[(&str, Effect)]) {
    let found = changes::between(old, &new.succeeding(old));
    assert_eq!(Vec::from_iter(found.iter().map(|it| (it.key.as_str(), it.effect))), expected);
}

#[test]
fn changes_are_named_as_in_the_file() {
    for (old, new, key, effect) in [
        ("port = 7\n", "port = 8\n", "cluster.service[echo].port", Reload),
        (
            "[cluster]\n",
            "[cluster]\nmax_connections = 5000\n",
            "cluster.max_connections",
            Switchover,
        ),
        ("100/24\"]", "100/24\", \"10.77.0.101/24\"]", "cluster.vip", Switchover),
        ("10.77.0.2", "10.77.0.3", "peer.lan", Reload),
        ("10.78.0.2", "10.78.0.3", "peer.link", Reload),
        ("10.77.0.1/", "10.77.0.3/", "node.lan.address", Restart),
        ("10.78.0.1/", "10.78.0.3/", "node.link.address", Restart),
        ("cores = [0]", "cores = [0, 1]", "node.cores", Restart),
        ("[peer]", "[log]\nformat = 'json'\n[peer]", "log.format", Restart),
        ("[peer]", "[metrics]\nlisten = '127.0.0.1:9000'\n[peer]", "metrics.listen", Restart),
        ("[cluster]\n", "[cluster]\nshards = 8\n", "cluster.shards", Stop),
        ("secret = \"00", "secret = \"01", "cluster.secret", Stop),
    ] {
        assert_changes(&base(), with(old, new).unwrap(), &[(key, effect)]);
    }
}

#[test]
fn writing_out_a_default_is_not_a_change() {
    let mtu = base().cluster.mtu;
    assert_changes(&base(), in_cluster(&format!("mtu = {mtu}\ningress = 'switch'")), &[]);
}

#[test]
fn some_values_have_a_greater_effect_than_their_key() {
    let rule = |rule: &str| with("[node]", &format!("[cluster.commit]\nrule = '{rule}'\n[node]"));
    assert_changes(&base(), rule("none").unwrap(), &[("cluster.commit.rule", Stop)]);
    assert_changes(&base(), in_cluster("mtu = 9000"), &[("cluster.mtu", Switchover)]);
    assert_changes(&base(), in_cluster("mtu = 1400"), &[("cluster.mtu", Switchover)]);
    assert_changes(&in_cluster("mtu = 9000"), base(), &[("cluster.mtu", Stop)]);
}

#[test]
fn a_second_link_needs_a_restart_unless_its_mtu_is_smaller() {
    for (mtu, effect) in [(9000, Restart), (1500, Stop)] {
        let text = GOOD
            .replace("[node.link]", "[[node.link]]")
            .replace("\"10.78.0.2\"", "['10.78.0.2', '10.80.0.2']");
        let second =
            format!("[[node.link]]\ndevice = 'link1'\naddress = '10.80.0.1/24'\nmtu = {mtu}");
        let found = changes::between(&base(), &read(&(text + &second)).unwrap());
        assert_eq!(found.iter().map(|it| it.effect).max(), Some(effect), "{found:?}");
    }
}

#[test]
fn local_settings_combine_with_the_running_cluster_table() {
    let path = std::path::Path::new("node.toml");
    let file = |peer| read(&GOOD.replace("100/24", "101/24").replace("10.77.0.2", peer)).unwrap();
    let combined = base().with_local_settings(&file("10.77.0.3"), path);
    for config in [read(&combined.to_toml()).unwrap(), combined] {
        assert_changes(&base(), config, &[("peer.lan", Reload)]);
    }
    assert_eq!(base().local_conflict(&file("10.77.0.3"), path), None);
    assert!(base().local_conflict(&file("10.77.0.100"), path).is_some());
}

#[test]
fn a_vip_must_stay_in_its_group() {
    let vips = |hosts: &[u8]| {
        let list = Vec::from_iter(hosts.iter().map(|host| format!("10.77.0.{host}/24")));
        with("[\"10.77.0.100/24\"]", &format!("{list:?}\ngroups = 2\ngroup_by = 'address'"))
            .unwrap()
    };
    assert_changes(&vips(&[100, 101]), vips(&[100, 101, 102]), &[("cluster.vip", Switchover)]);
    assert_changes(&vips(&[100, 101, 102]), vips(&[101, 102]), &[("cluster.vip", Stop)]);
}

#[test]
fn the_default_vmac_stays_unless_the_switch_must_flood_it() {
    let other_vip = with("100/24", "101/24").unwrap();
    assert_ne!(other_vip.cluster.vmac, base().cluster.vmac);
    assert_eq!(other_vip.succeeding(&base()).cluster.vmac, base().cluster.vmac);
    let flood = in_cluster("ingress = 'flood'").succeeding(&base());
    assert_ne!(flood.cluster.vmac, base().cluster.vmac);
    let same = format!("ingress = 'flood'\nvmac = '{}'", base().cluster.vmac);
    assert_changes(&base(), in_cluster(&same), &[("cluster.ingress", Stop)]);
}

#[test]
fn a_configuration_is_rebuilt_from_its_text() {
    let moved = with("100/24", "101/24").unwrap().succeeding(&base());
    for config in [moved, read(&in_host_mode()).unwrap()] {
        assert_eq!(read(&config.to_toml()).unwrap().manifest(), config.manifest());
    }
}

#[test]
fn a_peer_adopts_the_shared_table_and_keeps_its_secret_and_paths() {
    let node = |root: &str, keys: &str| {
        let web =
            format!("[[cluster.service]]\nname = 'w'\nkind = 'http'\nport = 80\nroot = '{root}'");
        let text = GOOD.replace("[node]", &format!("{web}\n[node]"));
        read(&text.replace("[cluster]\n", &format!("[cluster]\n{keys}\n"))).unwrap()
    };
    let (primary, peer) = (node("/usr", "max_connections = 5000"), node("/etc", ""));
    let shared = primary.shared_source();
    assert!(!shared.text().contains("00112233"), "{}", shared.text());
    for (own_paths, root) in [(true, "/etc"), (false, "/usr")] {
        let adopted = peer.with_cluster(shared.text(), own_paths).unwrap();
        assert_eq!(adopted.manifest(), primary.manifest());
        assert_eq!(adopted.content_roots[0].folder.to_str(), Some(root));
    }
    let error = peer.with_cluster(&shared.text().replace("5000", "0"), true).unwrap_err();
    assert!(error.contains("cluster.max_connections"), "{error}");
}
