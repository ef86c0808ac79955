mod checks;
mod direct;
mod edits;
mod groups;
mod last_release;
mod learners;
mod manual;
mod modes;
mod names;
mod networks;
mod relays;
mod reload;
mod replay;
mod services;
mod size;
mod standby;
mod tls;
mod typing;

use contract::Incarnation;
use engine::content::Content;
use engine::settings::{AtLimit, CommitRule, Rate, ServiceLimits};
use replication::Protection;
use worker_config::ConfirmLimits;

use super::{
    ConfigError, IngressSettings, NodeConfig, Register,
    testing::{GOOD, read, with},
};

/// The keys of the second service in [`GOOD`], and of an HTTP service to replace it.
const STREAM: &str = "name = \"stream\"\nkind = \"stream\"\nport = 19\n";
const HTTP: &str = "name = \"web\"\nkind = \"http\"\nport = 80\nroot = \"/\"\n";

/// Parses [`GOOD`] with `tables` inserted before its first service.
fn with_tables(tables: &str) -> Result<NodeConfig, ConfigError> {
    let head = "[[cluster.service]]\nname = \"echo\"";
    with(head, &format!("{tables}\n{head}"))
}

fn is_reloadable(old: &NodeConfig, new: &NodeConfig) -> bool {
    crate::changes::between(old, new).iter().all(|it| it.effect == crate::changes::Effect::Reload)
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, ConfigError>, parts: &[&str]) {
    assert_contains(&result.unwrap_err().to_string(), parts);
}

#[track_caller]
fn error_with(old: &str, new: &str) -> String {
    with(old, new).unwrap_err().to_string()
}

#[track_caller]
fn assert_contains(message: &str, parts: &[&str]) {
    for part in parts {
        assert!(message.contains(part), "{part:?} not found in: {message}");
    }
}

#[test]
fn defaults_come_from_the_profile() {
    let config = read(GOOD).unwrap();
    let timers = hw_profiles::load("af_packet", None).unwrap().timers;
    assert_eq!(config.cluster.detection_timeout_ms, timers.detection_timeout_ms);
    assert_eq!(config.cluster.heartbeat_ms, timers.heartbeat_ms);
    assert_eq!(config.admin_socket.to_str(), Some("/run/holdfast/a.sock"));
    assert_eq!(config.cluster.vmac.0[..3], [0x02, 0x48, 0x46]);
    assert_eq!(config.member().validate(), Ok(()));
    assert_eq!(config.cluster.engine(0).build().map(drop), Ok(()));
}

#[test]
fn holder_timeout_is_3_seconds_by_default_and_can_be_unlimited() {
    let timeout_us = |key: &str| with("cores = [0]", key).unwrap().member().holder_timeout_us;
    assert_eq!(timeout_us(""), Some(3_000_000));
    assert_eq!(timeout_us("holder_timeout_s = 60"), Some(60_000_000));
    assert_eq!(timeout_us("holder_timeout_s = 0"), None);
}

#[test]
fn unknown_key_reports_line_and_suggestion() {
    let message = error_with("vip =", "vipp =");
    assert_contains(
        &message,
        &["/etc/holdfast/node.toml:5", "`cluster.vipp`", "did you mean `vip`?"],
    );
}

#[test]
fn malformed_addresses_are_rejected() {
    let message = error_with("10.77.0.100/24", "10.77.0.300/24");
    assert_contains(&message, &["node.toml:5: cluster.vip[0]", "10.77.0.300/24", "prefix length"]);
    let message = error_with("\"10.78.0.1/24\"", "\"10.78.0.1\"");
    assert_contains(&message, &["node.link.address", "e.g. \"10.77.0.1/24\""]);
}

#[test]
fn port_conflict_names_both_services() {
    let message = error_with("port = 19", "port = 7");
    assert_contains(&message, &["cluster.service[1].port", "7", "\"echo\"", "its own port"]);
}

#[test]
fn http_needs_a_directory_that_exists() {
    let http = "name = \"web\"\nkind = \"http\"\nport = 80\n";
    let message = error_with(STREAM, http);
    assert_contains(&message, &["cluster.service[1].root", "missing", "directory"]);
    let message = error_with(STREAM, &format!("{http}root = \"no/such\"\n"));
    assert_contains(&message, &["/etc/holdfast/no/such is not a directory"]);
}

#[test]
fn key_for_another_service_kind_is_rejected() {
    let message = error_with("kind = \"echo\"", "kind = \"echo\"\nrate_bps = 1000000");
    assert_contains(&message, &["cluster.service[0].rate_bps", "kind = \"stream\""]);
}

#[test]
fn errors_never_quote_the_secret() {
    let message = error_with("00112233445566778899aabbccddeeff0", "not-hex-but-secret");
    assert_contains(&message, &["cluster.secret", "64 hexadecimal digits", "openssl rand -hex 32"]);
    let secret = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
    assert_rejected(with(secret, ""), &["cluster.secret", "is empty"]);
    assert!(!message.contains("not-hex"), "{message}");
}

#[test]
fn all_problems_are_reported_together() {
    let text = GOOD.replace("port = 7", "port = 0").replace("cores = [0]", "cores = [1, 1]");
    let message = read(&text).unwrap_err().to_string();
    assert_contains(&message, &["cluster.service[0].port", "node.cores: core 1 is listed twice"]);
}

#[test]
fn node_and_peer_addresses_must_be_consistent() {
    let message = error_with("lan = \"10.77.0.2\"", "lan = \"10.79.0.2\"");
    assert_contains(&message, &["peer.lan", "10.79.0.2 is not in the network", "10.77.0.1/24"]);
    let message = error_with("\"10.77.0.100/24\"", "\"10.77.0.2/24\"");
    assert_contains(&message, &["cluster.vip[0]", "10.77.0.2 is also a node's own address"]);
    let message = error_with("name = \"b\"", "name = \"a\"");
    assert_contains(&message, &["peer.name", "must differ"]);
}

#[test]
fn dual_stack_lan_is_supported() {
    let text = GOOD
        .replace("[\"10.77.0.100/24\"]", "[\"10.77.0.100/24\", \"fd77::100/64\"]")
        .replace("\"10.77.0.1/24\"", "[\"10.77.0.1/24\", \"fd77::1/64\"]\ngateway = \"fe80::1\"");
    let config = read(&text).unwrap();
    assert_eq!(config.cluster.vips.len(), 2);
    let lan = config.lan_port();
    let hop = |text: &str| lan.next_hop(text.parse().unwrap()).to_string();
    assert_eq!(hop("fd77::9"), "fd77::9");
    assert_eq!(hop("2001:db8::9"), "fe80::1");
    assert_eq!(hop("192.0.2.9"), "192.0.2.9");
}

#[test]
fn lan_may_be_ipv6_only() {
    let text = GOOD
        .replace("10.77.0.100/24", "fd77::100/64")
        .replace("10.77.0.1/24", "fd77::1/64")
        .replace("10.77.0.2", "fd77::2");
    let config = read(&text).unwrap();
    assert_eq!(config.peers[0].lan.to_string(), "fd77::2");
    let other_text = text.replace("fd77::100", "fd77:0:0::0:100");
    let derived = |text: &str| read(text).unwrap().cluster.vmac;
    assert_eq!(derived(&other_text), derived(&text), "equivalent addresses must give the same MAC");
    let small_mtu = read(&text.replace("name = \"lab\"", "name = \"lab\"\nmtu =1000"));
    assert_rejected(small_mtu, &["cluster.mtu", "1000", "1280"]);
}

#[test]
fn link_may_be_ipv6() {
    let text = GOOD.replace("10.78.0.1/24", "fd78::1/64").replace("10.78.0.2", "fd78::2");
    let config = read(&text).unwrap();
    let link = config.link_ports().next().unwrap();
    assert_eq!((link.addresses.len(), link.peers[0]), (1, "fd78::2".parse().unwrap()));
    let message = read(&text.replace("\"fd78::2\"", "\"10.78.0.2\"")).unwrap_err().to_string();
    assert_contains(&message, &["peer.link", "10.78.0.2 is not in the network", "fd78::1/64"]);
    let message = read(&text.replace("fd78::1/64", "fe80::1/64")).unwrap_err().to_string();
    assert_contains(&message, &["node.link.address", "fe80::1 is not a valid host address"]);
}

#[test]
fn each_vip_version_needs_a_node_address() {
    let message = error_with("[\"10.77.0.100/24\"]", "[\"10.77.0.100/24\", \"fd77::100/64\"]");
    assert_contains(&message, &["cluster.vip[1]", "fd77::100 is IPv6", "node.lan.address"]);
    let message = error_with("\"10.77.0.1/24\"", "[\"10.77.0.1/24\", \"10.77.0.3/24\"]");
    assert_contains(&message, &["node.lan.address", "2 addresses of the same IP version"]);
    let message = error_with("\"10.77.0.1/24\"", "[]");
    assert_contains(&message, &["node.lan.address", "is empty"]);
    let message = error_with("\"10.77.0.1/24\"", "7");
    assert_contains(&message, &["node.lan.address", "cannot parse \"7\"", "10.77.0.1/24"]);
}

#[test]
fn commit_rule_and_limits_are_validated() {
    let with = |keys: &str| with_tables(&format!("[cluster.commit]\n{keys}"));
    let worker = |config: NodeConfig| ConfirmLimits::from(config.cluster.commit);
    assert_eq!(worker(read(GOOD).unwrap()), ConfirmLimits::default());
    let keys = "rule = \"none\"\nconfirm_bytes = 1000\nconfirm_delay_us = 7";
    let expected = ConfirmLimits { waits: false, confirm_every_bytes: 1000, confirm_delay_us: 7 };
    assert_eq!(worker(with(keys).unwrap()), expected);
    for (keys, key) in [
        ("rule = \"some\"", "cluster.commit.rule"),
        ("confirm_bytes = 0", "cluster.commit.confirm_bytes"),
        ("confirm_delay_us = 10001", "cluster.commit.confirm_delay_us"),
    ] {
        assert_rejected(with(keys), &[key]);
    }
}

#[test]
fn service_may_use_the_early_commit_rule() {
    let commit = |word: &str| {
        let config = with("name = \"echo\"", &format!("name = \"echo\"\n{word}"))?;
        Ok::<_, ConfigError>(config.cluster.services[0].commit)
    };
    assert_eq!(commit("").unwrap(), CommitRule::All);
    assert_eq!(commit("commit = \"swfr\"").unwrap(), CommitRule::Early);
    let message = commit("commit = \"none\"").unwrap_err().to_string();
    assert_contains(
        &message,
        &["cluster.service[0].commit", r#"expected "all", "majority", "early""#],
    );
}

#[test]
fn both_spellings_of_a_commit_rule_give_the_released_manifest() {
    let service = |word: &str| with("port = 7", &format!("port = 7\ncommit = \"{word}\""));
    let cluster = |word: &str| read(&format!("{GOOD}[cluster.commit]\nrule = \"{word}\"\n"));
    let assert_same = |new: NodeConfig, released: NodeConfig, line: String| {
        assert_eq!(new.manifest().digest(), released.manifest().digest(), "{line}");
        assert_contains(new.manifest().text(), &[&line]);
    };
    for (new, released) in [("all", "swmu"), ("majority", "quorum"), ("early", "swfr")] {
        let line = format!("cluster.service[echo].commit = \"{released}\"");
        assert_same(service(new).unwrap(), service(released).unwrap(), line);
    }
    for (new, released) in [("all", "swmu"), ("majority", "quorum")] {
        let line = format!("cluster.commit.rule = \"{released}\"");
        assert_same(cluster(new).unwrap(), cluster(released).unwrap(), line);
    }
    for word in ["early", "swfr"] {
        assert_rejected(cluster(word), &[r#"expected "all", "majority", "none""#]);
    }
}

#[test]
fn majority_rule_is_set_per_service_or_by_default() {
    let read = |rule: &str, word: &str| {
        let head = "[[cluster.service]]\nname = \"echo\"";
        let rule = format!("[cluster.commit]\nrule = \"{rule}\"\n");
        with(head, &format!("{rule}{head}\n{word}")).unwrap()
    };
    let first = |config: &NodeConfig| config.cluster.services[0].commit;
    for (rule, word, expected) in [
        ("swmu", "", CommitRule::All),
        ("swmu", "commit = \"quorum\"", CommitRule::Majority),
        ("quorum", "", CommitRule::Majority),
        ("quorum", "commit = \"swfr\"", CommitRule::Early),
        ("quorum", "commit = \"swmu\"", CommitRule::All),
    ] {
        assert_eq!(first(&read(rule, word)), expected, "{rule} {word}");
    }
    let (all, some) = (read("swmu", ""), read("swmu", "commit = \"quorum\""));
    assert!(!all.member().by_majority && some.member().by_majority);
    assert_ne!(
        all.manifest().digest(),
        some.manifest().digest(),
        "the commit rule must be in the manifest"
    );
    let limits = ConfirmLimits::from(read("quorum", "").cluster.commit);
    assert!(limits.waits, "packets must wait as each service's rule requires");
}

/// Parses the base configuration with an additional peer for each node number in `more`.
fn with_nodes(more: &[u8], register: &str) -> Result<NodeConfig, ConfigError> {
    read(&text_with_nodes(more, register))
}

fn text_with_nodes(more: &[u8], register: &str) -> String {
    let peer = |number: u8| {
        let name = char::from(b'a' + number - 1);
        format!(
            "[[peer]]\nname = \"{name}\"\nlan = \"10.77.0.{number}\"\nlink = \"10.78.0.{number}\"\n"
        )
    };
    let more: String = more.iter().copied().map(peer).collect();
    GOOD.replace("[peer]", "[[peer]]") + &more + register
}

const THREE_VOTERS: &str = r#"
[register]
kind = "raft"
voters = { a = "10.79.0.1:7500", b = "10.79.0.2:7500", c = "10.79.0.3:7500" }
"#;

#[test]
fn cluster_may_have_more_than_two_nodes() {
    let config = with_nodes(&[3], THREE_VOTERS).unwrap();
    assert_eq!(config.peers.len(), 2);
    let Register::Raft(raft) = &config.register else { panic!("raft") };
    assert_eq!((raft.others.len(), &raft.witness), (2, &None));
    let identity = config.identity(Incarnation(1), &Content::default()).unwrap();
    assert_eq!(identity.peers.iter().map(|name| name.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    let link = config.link_ports().next().unwrap();
    assert_eq!((config.lan_port().peers.len(), link.peers.len()), (2, 2));
    assert_eq!(link.peers[1], "10.78.0.3".parse().unwrap());
}

#[test]
fn more_than_two_nodes_need_voters_and_unique_names() {
    assert_rejected(with_nodes(&[3], ""), &["register.kind", "3 nodes", "\"raft\""]);
    assert!(with_nodes(&[3, 4], THREE_VOTERS).is_ok(), "d is a learner");
    assert_rejected(with_nodes(&[3, 4, 5], THREE_VOTERS), &["peer", "has 4", "1 to 3"]);
    assert_rejected(with_nodes(&[2], THREE_VOTERS), &["peer[1].name", "\"b\" is listed twice"]);
    let witness = THREE_VOTERS.replace(" }", ", w = \"10.79.0.4:7500\" }");
    let four_voters = with_nodes(&[3], &witness);
    assert_rejected(four_voters, &["register.voters", "has 4 voters", "three or five"]);
    let unknown = "[[peer]]\nname = \"c\"\nlan = \"10.77.0.3\"\nlink = \"10.78.0.3\"\nlnk = 1\n";
    let message = read(&(GOOD.replace("[peer]", "[[peer]]") + unknown)).unwrap_err().to_string();
    assert_contains(&message, &["`peer[1].lnk`", "`link`"]);
}

#[test]
fn non_host_addresses_are_rejected() {
    for vip in ["ff02::1/64", "fe80::1/64", "::ffff:10.77.0.9/96", "::1/128", "224.0.0.1/24"] {
        let message = error_with("10.77.0.100/24", vip);
        assert_contains(&message, &["cluster.vip[0]", "is not a valid host address"]);
    }
    let gateway = "\"10.77.0.1/24\"\ngateway = \"10.79.0.1\"";
    let message = error_with("\"10.77.0.1/24\"", gateway);
    assert_contains(&message, &["node.lan.gateway", "10.79.0.1 is not in the network"]);
}

#[test]
fn timers_must_be_consistent() {
    let good = "name = \"lab\"\n";
    let message =
        error_with(good, "name = \"lab\"\ndetection_timeout_ms = 50\nheartbeat_ms = 20\n");
    assert_contains(&message, &["cluster.heartbeat_ms", "a quarter"]);

    let slow = GOOD.replace(good, "name = \"lab\"\ndetection_timeout_ms = 5000\n");
    assert_eq!(read(&slow).unwrap().node.lone_start_ms, 50_000);
    let message =
        read(&slow.replace("[node]", "[node]\nlone_start_ms = 10000")).unwrap_err().to_string();
    assert_contains(&message, &["node.lone_start_ms", "ten times"]);
}

#[test]
fn mtu_must_be_supported_by_the_profile() {
    let message = error_with("profile = \"af_packet\"", "profile = \"tap\"");
    assert_contains(&message, &["node.link.mtu", "9000", "\"net_tap\"", "at most 1500"]);
}

#[test]
fn unknown_profile_suggests_closest_name() {
    let message = error_with("profile = \"af_packet\"", "profile = \"packetsocket\"");
    assert_contains(&message, &["node.profile", "did you mean `packet_socket`?"]);
}

#[test]
fn manifest_has_shared_settings_but_not_the_secret() {
    let config = read(GOOD).unwrap();
    let manifest = config.manifest();
    assert_contains(
        manifest.text(),
        &["cluster.max_connections = 20000", "cluster.service[echo].port = 7"],
    );
    assert!(!manifest.text().contains("00112233"), "{}", manifest.text());
    let digest = |old: &str, new: &str| *with(old, new).unwrap().manifest().digest();
    assert_eq!(digest("cores = [0]", "cores = [1]"), *manifest.digest());
    assert_ne!(digest("port = 19", "port = 20"), *manifest.digest());
    assert_ne!(digest("vip =", "encryption = \"none\"\nvip ="), *manifest.digest());
    assert_contains(manifest.text(), &["cluster.encryption = \"aes-256-gcm\""]);
    assert_ne!(digest("vip =", "lan_watch = false\nvip ="), *manifest.digest());
    assert!(config.member().lan_watch);
    assert_ne!(digest("0011", "1111"), *manifest.digest());
}

#[test]
fn log_is_encrypted_by_default() {
    let protection = |config: NodeConfig| config.protection();
    assert!(matches!(protection(read(GOOD).unwrap()), Protection::Sealed(_)));
    let off = with("vip =", "encryption = \"none\"\nvip =").unwrap();
    assert_eq!(protection(off), Protection::Checksum);
    let message = error_with("vip =", "encryption = \"rot13\"\nvip =");
    assert_contains(&message, &["cluster.encryption", "\"aes-256-gcm\", \"none\""]);
    let message = error_with("cores =", "key_file = \"missing.keys\"\ncores =");
    assert_contains(&message, &["node.key_file", "/etc/holdfast/missing.keys"]);
}

#[test]
fn cluster_resources_are_divided_among_shards() {
    let engine = read(GOOD).unwrap().cluster.engine(0);
    assert_eq!(engine.shards, 4);
    assert!(engine.max_connections * 4 >= 20_000);
    assert_eq!(engine.pool_blocks * 4 * 2048, 256 << 20);
    assert_ne!(engine.isn_key, [0; 16]);
}

#[test]
fn only_backlog_and_memory_are_divided_among_shards() {
    let keys = "port = 7\nbacklog = 1000\nmax_connections = 8000\nmax_buffer_mib = 8\n\
                connections_per_s = 400\nat_limit = \"reset\"\n";
    let config = with("port = 7", keys).unwrap();
    let engine = config.cluster.engine(0);
    assert_eq!(engine.clone().build().map(drop), Ok(()));
    let service = &engine.services[0];
    assert_eq!(service.limits.max_connections, Some(8000));
    assert_eq!(service.limits.rate, Some(Rate { per_second: 400, burst: 400 }));
    assert_eq!(service.limits.max_blocks, Some(8 * 512 / 4));
    assert_eq!(service.limits.at_limit, AtLimit::Reset);
    assert_eq!((service.backlog, service.cookies_above), (250 + 60 + 1, 63));
    assert_eq!(engine.services[1].limits, ServiceLimits::default());
    assert!(engine.services[1].uses_cookies());
    let off = with("port = 7", "port = 7\nbacklog = 100\nsyn_cookies_above = 100").unwrap();
    assert!(!off.cluster.engine(0).services[0].uses_cookies());
    let always = with("port = 7", "port = 7\nsyn_cookies_above = 0").unwrap();
    assert_eq!(always.cluster.engine(0).services[0].cookies_above, 0);
}

#[test]
fn per_source_limits_are_validated() {
    let section = |keys: &str| with_tables(&format!("[cluster.per_source]\n{keys}"));
    let config = section("ipv4_prefix = 24\nmax_connections = 10\nconnections_per_s = 8").unwrap();
    let sources = config.cluster.engine(0).sources;
    assert_eq!((sources.ipv4_prefix, sources.ipv6_prefix), (24, 64));
    assert_eq!(sources.max_connections, Some(10));
    assert_eq!(sources.rate, Some(Rate { per_second: 8, burst: 8 }));
    assert_rejected(section("ipv4_prefix = 33"), &["cluster.per_source.ipv4_prefix", "1 to 32"]);
    let message = section("connections_burst = 5").unwrap_err().to_string();
    assert_contains(
        &message,
        &["cluster.per_source.connections_burst", "set connections_per_s too"],
    );
    let message = error_with("port = 7", "port = 7\nat_limit = \"refuse\"");
    assert_contains(&message, &["cluster.service[0].at_limit", "\"drop\", \"reset\""]);
}

#[test]
fn out_of_range_buffer_sizes_are_rejected() {
    let message =
        error_with("[[cluster.service]]", "shards = 64\nbuffer_mib = 1\n[[cluster.service]]");
    assert_contains(&message, &["cluster.buffer_mib", "16 KiB for each of 64 shards", "32 KiB"]);
    let message =
        error_with("[[cluster.service]]", "shards = 1\nbuffer_mib = 1048576\n[[cluster.service]]");
    assert_contains(&message, &["cluster.buffer_mib", "128 GiB for each shard"]);
    let http = "kind = \"http\"\nroot = \"/\"\nrecv_buffer_kib = 8";
    let message = error_with("kind = \"echo\"", http);
    assert_contains(&message, &["cluster.service[0].recv_buffer_kib", "expected 16 to"]);
}

#[test]
fn too_many_vips_are_rejected() {
    let many: Vec<String> = (100..117).map(|last| format!("\"10.77.0.{last}/24\"")).collect();
    let message = error_with("\"10.77.0.100/24\"", &many.join(", "));
    assert_contains(&message, &["cluster.vip", "17 addresses", "at most 16"]);
}

/// Parses [`GOOD`] with `lines` added to `[cluster]`.
fn with_cluster(lines: &str) -> Result<super::NodeConfig, super::ConfigError> {
    with("name = \"lab\"\n", &format!("name = \"lab\"\n{lines}\n"))
}

#[test]
fn ingress_may_be_switch_or_flood() {
    assert_eq!(read(GOOD).unwrap().cluster.ingress, IngressSettings::Switch);
    let flood = |lines: &str| {
        let config = with_cluster(&format!("ingress = \"flood\"\n{lines}")).unwrap();
        config.cluster.ingress
    };
    assert_eq!(flood(""), IngressSettings::Flood { keep_ms: 200, keep_frames: 8192 });
    let lines = "flood_keep_ms = 500\nflood_keep_frames = 100";
    assert_eq!(flood(lines), IngressSettings::Flood { keep_ms: 500, keep_frames: 100 });
    let manifest = |lines: &str| with_cluster(lines).unwrap().manifest();
    assert_ne!(
        manifest("ingress = \"flood\"").digest(),
        manifest("ingress = \"flood\"\nflood_keep_ms = 500").digest()
    );
}

#[test]
fn invalid_ingress_settings_are_rejected() {
    for (lines, words) in [
        ("ingress = \"hub\"", ["cluster.ingress", "unknown value \"hub\"", "\"flood\""]),
        ("flood_keep_ms = 500", ["cluster.flood_keep_ms", "no effect", "ingress = \"flood\""]),
        (
            "ingress = \"flood\"\nflood_keep_ms = 99",
            ["cluster.flood_keep_ms", "99 ms", "twice cluster.detection_timeout_ms"],
        ),
        ("ingress = \"flood\"\nflood_keep_frames = 1", ["cluster.flood_keep_frames", "1 is", "64"]),
        (
            "ingress = \"flood\"\nvmac = \"01:00:5e:01:02:03\"",
            ["cluster.vmac", "01:00:5e:01:02:03", "03:48:46"],
        ),
        ("vmac = \"03:48:46:00:00:64\"", ["cluster.vmac", "is a multicast address", "flood"]),
    ] {
        assert_rejected(with_cluster(lines), &words);
    }
    assert!(with_cluster("ingress = \"flood\"\nvmac = \"03:48:46:00:00:64\"").is_ok());
    let cloud = GOOD
        .replace("name = \"lab\"\n", "name = \"lab\"\ningress = \"flood\"\n")
        .replace("profile = \"af_packet\"", "profile = \"ena\"");
    assert_rejected(read(&cloud), &["cluster.ingress", "\"ena\"", "switch"]);
}

/// Parses the base configuration with a second link, given its table and the peer's link addresses.
fn with_links(second: &str, peer_links: &str) -> Result<NodeConfig, ConfigError> {
    let text = GOOD.replace("[node.link]", "[[node.link]]");
    let text = text.replace("\n[peer]", &format!("\n[[node.link]]\n{second}\n\n[peer]"));
    read(&text.replace("link = \"10.78.0.2\"", &format!("link = {peer_links}")))
}

const SECOND: &str = "device = \"link1\"\naddress = \"10.80.0.1/24\"\nmtu = 8000";
const PEER_LINKS: &str = r#"["10.78.0.2", "10.80.0.2"]"#;

#[test]
fn second_link_has_its_own_port_and_addresses() {
    let config = with_links(SECOND, PEER_LINKS).unwrap();
    assert_eq!(config.member().links, 2);
    assert_eq!((config.profiles.links.len(), config.node.links[1].mtu), (2, 8000));
    let links = Vec::from_iter(config.link_ports());
    let seen: Vec<_> =
        links.iter().map(|link| (link.addresses[0].address, link.peers[0])).collect();
    let expected = [("10.78.0.1", "10.78.0.2"), ("10.80.0.1", "10.80.0.2")]
        .map(|(own, peer)| (own.parse::<engine::addr::Addr>().unwrap(), peer.parse().unwrap()));
    assert_eq!(seen, expected);
}

#[test]
fn invalid_second_link_is_rejected() {
    for (peer_links, words) in [
        ("\"10.78.0.2\"", &["peer.link", "1 addresses for 2 links", "same order"][..]),
        (r#"["10.78.0.2", "10.78.0.3"]"#, &["peer.link[1]", "node.link[1].address"]),
    ] {
        assert_rejected(with_links(SECOND, peer_links), words);
    }
    for (old, new, words) in [
        ("link1", "link0", ["node.link[1].device", "is also the first link's device"]),
        ("10.80.0.1", "10.78.0.9", ["node.link[1].address", "overlaps the first link's network"]),
        ("8000", "9700", ["node.link[1].mtu", "9700 is out of range"]),
    ] {
        assert_rejected(with_links(&SECOND.replace(old, new), PEER_LINKS), &words);
    }
    let three = format!("{SECOND}\n\n[[node.link]]\n{}", SECOND.replace("80", "81"));
    let three_links = with_links(&three, PEER_LINKS);
    assert_rejected(three_links, &["node.link", "has 3", "expected 1 to 2 links"]);
}

#[test]
fn http_defaults_to_idle_timeout_and_hidden_dotfiles() {
    let config = with(STREAM, HTTP).unwrap();
    let idle = |config: &NodeConfig| config.cluster.services[1].idle_timeout_us;
    assert_eq!(
        (idle(&config), config.cluster.services[0].idle_timeout_us),
        (Some(75_000_000), None)
    );
    assert!(!config.content_roots[0].dotfiles);
    let other = with(STREAM, &format!("{HTTP}idle_timeout_s = 0\ndotfiles = true\n")).unwrap();
    assert_eq!((idle(&other), other.content_roots[0].dotfiles), (None, true));
    assert_contains(other.manifest().text(), &["cluster.dotfiles[0] = \"web\""]);
    assert_rejected(with("port = 19", "port = 19\ndotfiles = true"), &["does not apply", "http"]);
}

#[test]
fn byte_order_mark_is_ignored() {
    assert_eq!(read(&format!("\u{feff}{GOOD}")).unwrap().node.name, "a");
}

#[test]
fn explicit_buffer_size_differs_from_the_automatic_one() {
    let automatic = read(&crate::testing::in_host_mode()).unwrap();
    for key in ["send_buffer_kib = 256", "recv_buffer_kib = 1024"] {
        let pool = "[[cluster.pool]]";
        let text = crate::testing::in_host_mode().replace(pool, &format!("{key}\n{pool}"));
        assert_ne!(read(&text).unwrap().manifest(), automatic.manifest(), "{key}");
    }
}

/// Parses the base configuration with the `device` lines of `[node.lan]` and `[node.link]` replaced.
fn with_vlans(lan: &str, link: &str) -> Result<NodeConfig, ConfigError> {
    let lan = GOOD.replace("device = \"lan0\"", lan);
    read(&lan.replace("device = \"link0\"", link))
}

#[test]
fn lan_and_link_may_be_tagged_vlans() {
    let config = with_vlans("device = \"lan0\"\nvlan = 120", "device = \"link0\"").unwrap();
    assert_eq!((config.node.lan.vlan, config.node.links[0].vlan), (Some(120), None));
    // In a PCI address, the number after the dot is the function, not a VLAN ID.
    let nic = "device = \"0000:3b:00.1\"\nvlan = 1";
    assert!(with_vlans("device = \"lan0\"\nvlan = 4094", nic).is_ok());
}

#[test]
fn invalid_vlan_is_rejected() {
    let check =
        |lan: &str, link: &str, words: &[&str]| assert_rejected(with_vlans(lan, link), words);
    let (lan, link) = ("device = \"lan0\"", "device = \"link0\"");
    check(&format!("{lan}\nvlan = 4095"), link, &["node.lan.vlan", "expected 1 to 4094"]);
    check(lan, &format!("{link}\nvlan = 0"), &["node.link.vlan", "expected 1 to 4094"]);
    check(lan, &format!("{link}\nvlan_id = 5"), &["node.link", "set `vlan = 120`"]);
    let twice = "device = \"lan0.120\"\nvlan = 120";
    check(twice, link, &["node.lan.vlan", "untagged", "write device = \"lan0\""]);
    let one_nic = format!("{lan}\nvlan = 121");
    let words = ["node.link.device", "opened only once", "ip link add link eth0 name eth0.120"];
    check(&format!("{lan}\nvlan = 120"), &one_nic, &words);
}
