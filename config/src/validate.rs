//! Validates a parsed file and converts it to a [`NodeConfig`]. All problems are reported together.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use contract::KeyRing;
use hw_profiles::Profile;

use super::addresses::{self, link_key};
use super::checker::Checker;
use super::error::Problem;
use super::schema::{LogSection, NodeFile};
use super::{
    Cluster, Host, KeySource, Log, LogFormat, Node, NodeConfig, Peer, Profiles, Register, cluster,
    conflicts, node, register,
};
use crate::cluster::groups;
use crate::node::{host, networks, ports};
use crate::pools::{direct, reachable, transparent};
use crate::services::tls;

/// Validates `file`. Relative paths are resolved against the directory `base`.
///
/// # Errors
/// Returns all problems found, in file order.
pub fn validate(
    file: &NodeFile,
    host: Option<Host>,
    base: &Path,
    profiles: Profiles,
) -> Result<NodeConfig, Vec<Problem>> {
    let mut check = Checker::default();
    let cluster = cluster::read(&file.cluster, file.peer.0.len(), base, &profiles, &mut check);
    let detection_timeout_ms =
        cluster.as_ref().map_or(0, |(cluster, _)| cluster.detection_timeout_ms);
    let node = node::read(&file.node, host, detection_timeout_ms, base, &mut check);
    let peers = node::peers(&file.peer.0, &mut check);
    let metrics = file.metrics.listen.as_ref().and_then(|text| metrics_address(text, &mut check));
    let admin_socket = match &file.admin.socket {
        Some(socket) => base.join(socket),
        None => PathBuf::from(format!("/run/holdfast/{}.sock", file.node.name)),
    };

    let others: Vec<&str> = file.peer.0.iter().map(|peer| peer.name.as_str()).collect();
    let nodes =
        register::Nodes { cluster: &file.cluster.name, me: &file.node.name, others: &others };
    let register = register::for_node(&file.register, &nodes, base, &mut check);
    let log = log(&file.log, &mut check);
    let key_file = file.node.key_file.as_ref().map(|path| base.join(path));
    let keys = cluster.as_ref().and_then(|(cluster, _)| keys(cluster, key_file, &mut check));

    // Validation stops only here, so that an unusable section does not hide the others' problems.
    let (Some(cluster), Some(node), Some(peers), Some(register), Some(log), Some(keys)) =
        (cluster, node, peers, register, log, keys)
    else {
        return Err(check.all());
    };
    let (cluster, content_roots) = cluster;
    let (keys, key_source) = keys;

    cross_check(file, &cluster, &node, &peers, &register, &profiles, &mut check);
    if !check.problems.is_empty() {
        return Err(check.all());
    }

    let config = NodeConfig {
        cluster,
        content_roots,
        tls_files: tls::files(&file.cluster.services, base),
        node,
        peers,
        register,
        admin_socket,
        metrics,
        log,
        profiles,
        keys,
        key_source,
        nonfatal: Vec::new(),
        source: super::Source::default(),
        has_default_vmac: file.cluster.vmac.is_none(),
        expects_tls: false,
    };

    ports::cross_check(&config, &mut check);
    networks::cross_check(&config, &mut check);
    if check.problems.is_empty() {
        reachable::source_networks(&config.cluster, &config.node, &mut check);
        transparent::cross_check(&config, &mut check);
    }
    if !check.problems.is_empty() {
        return Err(check.all());
    }
    Ok(NodeConfig { nonfatal: check.nonfatal, ..config })
}

/// Checks the rules that span several sections.
fn cross_check(
    file: &NodeFile,
    cluster: &Cluster,
    node: &Node,
    peers: &[Peer],
    register: &Register,
    profiles: &Profiles,
    check: &mut Checker,
) {
    addresses::cross_check(cluster, node, peers, check);

    let lone_start_ms = node.lone_start_ms;
    let message = format!(
        "{lone_start_ms} ms is so short that the node could become primary before it detects its peer"
    );
    let hint = "expected at least ten times cluster.detection_timeout_ms";
    let long_enough = lone_start_ms >= cluster.detection_timeout_ms * 10;
    check.require(long_enough, "node.lone_start_ms", message, hint);

    node::cores::check(cluster, node, check);
    conflicts::check(file, cluster, node, register, check);
    groups::cross_check(cluster, check);
    node::check_backup_timeout(cluster, node, register, check);

    for profile in [&profiles.lan].into_iter().chain(&profiles.networks) {
        check_mtu("cluster.mtu", cluster.mtu, profile, check);
    }
    for (index, (link, profile)) in node.links.iter().zip(&profiles.links).enumerate() {
        let key = format!("{}.mtu", link_key(index, node.links.len()));
        check_mtu(&key, link.mtu, profile, check);
    }

    if let Some(host) = &node.host {
        host::cross_check(host, cluster, check);
    } else {
        reachable::backends(&file.cluster.pools, node, check);
    }
    direct::pools(cluster, node, check);
    if check.problems.is_empty() {
        reachable::sources(cluster, check);
    }

    tls::cross_check(&file.cluster.services, cluster, node, check);
}

fn metrics_address(text: &str, check: &mut Checker) -> Option<SocketAddr> {
    let address = text.parse().ok();
    let message = format!("invalid socket address \"{text}\"");
    let hint = "expected e.g. \"127.0.0.1:9464\" or \"[::1]:9464\"";
    check.require(address.is_some(), "metrics.listen", message, hint);
    address
}

/// Loads the current keys, and returns them with their source.
fn keys(
    cluster: &Cluster,
    file: Option<PathBuf>,
    check: &mut Checker,
) -> Option<(KeyRing, KeySource)> {
    let (cluster, secret) = (cluster.name.clone(), cluster.secret.clone());
    let source = KeySource { cluster, secret, file };
    match source.read() {
        Ok(keys) => Some((keys, source)),
        Err(error) => {
            check.fail("node.key_file", error.to_string(), "both nodes need the same keys");
            None
        }
    }
}

pub fn log(section: &LogSection, check: &mut Checker) -> Option<Log> {
    let formats = [("text", LogFormat::Text), ("json", LogFormat::Json)];
    let format = check.choice("log.format", &section.format, &formats);
    let directives = section.level.parse::<tracing_subscriber::filter::Targets>().is_ok();
    let message = format!("invalid log level \"{}\"", section.level);
    let hint = "expected error, warn, info, debug or trace, or e.g. \"info,worker=debug\"";
    check.require(directives, "log.level", message, hint);
    Some(Log { level: section.level.clone(), format: format? })
}

/// Checks that the profile's device supports `mtu`.
fn check_mtu(key: &str, mtu: u16, profile: &Profile, check: &mut Checker) {
    let device = &profile.device;
    let largest = device.jumbo.as_ref().unwrap_or(&device.standard).mtu;
    let message =
        format!("profile \"{}\" does not support an MTU of {mtu} bytes", profile.display_name());
    let hint = format!("expected at most {largest}");
    check.require(device.frames(mtu).is_some(), key, message, &hint);
}
