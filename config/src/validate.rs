//! Validates a parsed file and converts it to a [`NodeConfig`]. All problems are reported together.

use std::{
    collections::HashSet,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use contract::KeyRing;
use engine::settings::{Ecn, PoolSettings, ServiceSettings, TcpConfig};
use hw_profiles::Profile;
use worker_config::PoolCheck;

use super::{
    Cluster, CommitSettings, ContentRoot, Host, IngressSettings, KeySource, Lan, LinkSettings, Log,
    LogFormat, Node, NodeConfig, Peer, Profiles, Register, Rule,
    addresses::{self, ADDRESS, link_key, peer_key},
    checker::Checker,
    checks, direct,
    error::Problem,
    groups, host, limits, networks, older, pools, ports, reachable, register,
    schema::{
        ClusterSection, CommitSection, LogSection, NodeFile, NodeSection, PeerSection, TcpSection,
    },
    services,
    size::Size,
    tls,
    types::{Cidr, Encryption, MacAddress, Secret},
};

/// Minimum MTU of a link that carries IPv6 (RFC 8200 section 5).
const MIN_MTU_IPV6: u16 = 1280;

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
    let cluster = cluster(&file.cluster, file.peer.0.len(), base, &profiles, &mut check);
    let node = node(&file.node, host, base, &mut check);
    let peers = peers(&file.peer.0, &mut check);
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
        older_defaults: older::Defaults::of(&file.cluster),
        nonfatal: Vec::new(),
        source: super::Source::default(),
        has_default_vmac: file.cluster.vmac.is_none(),
        expects_tls: false,
    };

    ports::cross_check(&config, &mut check);
    networks::cross_check(&config, &mut check);
    if check.problems.is_empty() {
        reachable::source_networks(&config.cluster, &config.node, &mut check);
        super::transparent::cross_check(&config, &mut check);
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

    workers(cluster, node, check);
    groups::cross_check(cluster, node, check);
    super::routed::cross_check(cluster, node, register, check);
    backup_timeout(cluster, node, register, check);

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

    tls::cross_check(&file.cluster.services, (cluster, node, register), check);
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

/// Validates `[cluster]`, and returns it with the directories of its `http` services. Returns
/// `None` if a key has no usable value, but only after it has checked all other keys.
fn cluster(
    section: &ClusterSection,
    peers: usize,
    base: &Path,
    profiles: &Profiles,
    check: &mut Checker,
) -> Option<(Cluster, Vec<ContentRoot>)> {
    let name = check.name("cluster.name", &section.name);
    let secret = secret(&section.secret, check);
    let encryption = check.choice("cluster.encryption", &section.encryption, &Encryption::CHOICES);
    let vips = addresses::vips(&section.vip, check);

    let detection_timeout_ms = detection_timeout_ms(section, &profiles.lan, check);
    let ingress = ingress(section, detection_timeout_ms, &profiles.lan, check);
    let vmac = match &section.vmac {
        Some(text) => vmac(text, ingress, check),
        None => vips.as_ref().map(|vips| derived_vmac(&name, vips)),
    };
    let heartbeat_ms = heartbeat_ms(section, detection_timeout_ms, &profiles.lan, check);

    let (groups, group_by, copies) = groups::keys(section, vips.as_deref(), peers, check);
    let size = Size::parse(section.size.as_deref(), check);
    let shards = check.range("cluster.shards", section.shards.unwrap_or(size.shards()), 1, 4096);
    let max_connections = section.max_connections.unwrap_or(size.max_connections());
    let max_connections = check.range("cluster.max_connections", max_connections, 1, 16_000_000);
    let buffer_mib = check.range("cluster.buffer_mib", section.buffer_mib, 1, 1 << 20);
    memory(buffer_mib, shards * u16::from(groups), check);

    let control_port = check.range("cluster.control_port", section.control_port, 1, 65_000);
    let mtu = lan_mtu(section.mtu, vips.as_deref().unwrap_or_default(), check);
    let tcp = tcp(&section.tcp, check);
    let commit = commit(&section.commit, check);
    let sources = limits::sources(&section.per_source, check);

    let rule = commit.map_or(Rule::Swmu, |commit| commit.rule);
    let is_partial = groups > 1 && copies.is_some_and(|copies| usize::from(copies) <= peers);
    let context = ServiceContext { vips: vips.as_deref(), rule, size, max_connections, is_partial };
    let Services { pools, checks, services, roots } = read_services(section, &context, base, check);
    let tls = tls::services(&section.services, check);

    let cluster = Cluster {
        name,
        secret: secret?,
        encryption: encryption?,
        vips: vips?,
        vmac: vmac?,
        ingress: ingress?,
        detection_timeout_ms,
        heartbeat_ms,
        lan_watch: section.lan_watch,
        groups,
        group_by,
        copies,
        size,
        shards,
        max_connections,
        buffer_mib,
        control_port,
        mtu,
        tcp,
        commit: commit?,
        sources,
        services,
        pools,
        checks,
        absolute_names: pools::absolute_names(&section.pools),
        dotfiles: roots.iter().filter(|root| root.dotfiles).map(|root| root.name.clone()).collect(),
        tls,
        tls_without_fence: section.tls_without_fence,
    };
    Some((cluster, roots))
}

fn detection_timeout_ms(section: &ClusterSection, lan: &Profile, check: &mut Checker) -> u32 {
    let timeout_ms = section.detection_timeout_ms.unwrap_or(lan.timers.detection_timeout_ms);
    check.range("cluster.detection_timeout_ms", timeout_ms, 5, 60_000)
}

fn heartbeat_ms(
    section: &ClusterSection,
    detection_timeout_ms: u32,
    lan: &Profile,
    check: &mut Checker,
) -> u32 {
    let default_ms = lan.timers.heartbeat_ms.min((detection_timeout_ms / 4).max(1));
    let heartbeat_ms = section.heartbeat_ms.unwrap_or(default_ms);
    let heartbeat_ms = check.range("cluster.heartbeat_ms", heartbeat_ms, 1, 10_000);

    let message = format!("with {heartbeat_ms} ms, two lost heartbeats would look like a crash");
    let hint = "expected at most a quarter of cluster.detection_timeout_ms";
    check.require(heartbeat_ms * 4 <= detection_timeout_ms, "cluster.heartbeat_ms", message, hint);
    heartbeat_ms
}

fn lan_mtu(mtu: u16, vips: &[Cidr], check: &mut Checker) -> u16 {
    let mtu = check.range("cluster.mtu", mtu, 576, 9216);
    let has_ipv6 = vips.iter().any(|vip| vip.address.is_ipv6());
    if has_ipv6 && mtu < MIN_MTU_IPV6 {
        let message = format!("{mtu} is too small for the IPv6 address in cluster.vip");
        check.fail("cluster.mtu", message, "expected 1280 to 9216");
    }
    mtu
}

/// The cluster's settings on which its services and pools depend.
struct ServiceContext<'a> {
    /// `None` if `cluster.vip` is invalid.
    vips: Option<&'a [Cidr]>,
    rule: Rule,
    size: Size,
    max_connections: u32,
    /// Whether some nodes do not hold every group.
    is_partial: bool,
}

/// The validated `[[cluster.service]]` and `[[cluster.pool]]` tables.
struct Services {
    pools: Vec<PoolSettings>,
    checks: Vec<PoolCheck>,
    services: Vec<ServiceSettings>,
    roots: Vec<ContentRoot>,
}

/// Validates the pools, and then the services that refer to them.
fn read_services(
    section: &ClusterSection,
    context: &ServiceContext<'_>,
    base: &Path,
    check: &mut Checker,
) -> Services {
    let ServiceContext { vips, rule, size, max_connections, is_partial } = *context;

    let pools = pools::pools(&section.pools, vips, check);
    super::standby::check_copies(&pools, is_partial, check);
    let checks = checks::checks(&section.pools, &pools, base, check);

    let pool_index = pools::PoolIndex::new(&pools);
    let known = (vips, &pool_index);
    let (mut services, roots) = services::services(&section.services, known, rule, base, check);
    services::relays(&section.services, &pool_index, max_connections, check);

    // The lists differ only if a service is invalid, in which case the file is rejected.
    for (service, section) in services.iter_mut().zip(&section.services) {
        if services::forwards(section, &pool_index) {
            size.allow_storms(service, section, max_connections);
        }
    }
    let services = direct::without_cookies(services, &section.services, &pools, check);

    Services { pools, checks, services, roots }
}

pub fn secret(text: &str, check: &mut Checker) -> Option<Secret> {
    let secret = text.parse::<Secret>().ok();
    if secret.is_none() {
        // Do not quote the value, since it may be a real secret with a typo.
        let message = match text.chars().count() {
            0 => "is empty".to_owned(),
            count => format!("invalid secret of {count} characters"),
        };
        let hint = "expected 64 hexadecimal digits; generate them with: openssl rand -hex 32";
        check.fail("cluster.secret", message, hint);
    }
    secret
}

/// Checks that each shard's share of the buffer memory is within bounds.
fn memory(buffer_mib: u32, shards: u16, check: &mut Checker) {
    let share_kib = (u64::from(buffer_mib) << 10) / u64::from(shards);
    let message = format!("{buffer_mib} MiB gives {share_kib} KiB for each of {shards} shards");
    let hint = "expected 32 KiB to 128 GiB for each shard";
    check.require((32..=128 << 20).contains(&share_kib), "cluster.buffer_mib", message, hint);
}

/// The default `flood_keep_ms` as a multiple of the detection timeout. It must cover the duration of a takeover.
const KEEP_TIMEOUTS: u32 = 4;
const DEFAULT_KEEP_FRAMES: u32 = 8192;

fn ingress(
    section: &ClusterSection,
    detection_timeout_ms: u32,
    lan: &Profile,
    check: &mut Checker,
) -> Option<IngressSettings> {
    let modes = [
        ("switch", Some(IngressSettings::Switch)),
        ("flood", None),
        ("routed", Some(IngressSettings::Routed)),
    ];
    let without_flooding = check.choice("cluster.ingress", &section.ingress, &modes)?;
    let (keep_ms, keep_frames) = (section.flood_keep_ms, section.flood_keep_frames);
    if without_flooding.is_some() {
        let hint = "remove it, or set ingress = \"flood\"";
        for (key, value) in
            [("cluster.flood_keep_ms", keep_ms), ("cluster.flood_keep_frames", keep_frames)]
        {
            check.require(value.is_none(), key, "has no effect without flooding", hint);
        }
        return without_flooding;
    }
    let message = format!("profile \"{}\" is for networks that never flood", lan.name);
    let hint =
        "expected \"switch\", because such networks deliver frames only to the destination address";
    check.require(lan.device.flooded, "cluster.ingress", message, hint);
    let keep_ms = keep_ms.unwrap_or(detection_timeout_ms.saturating_mul(KEEP_TIMEOUTS));
    let keep_ms = check.range("cluster.flood_keep_ms", keep_ms, 1, 240_000);
    let message = format!("{keep_ms} ms may be shorter than a takeover");
    let hint = "expected at least twice cluster.detection_timeout_ms";
    let enough = keep_ms >= detection_timeout_ms.saturating_mul(2);
    check.require(enough, "cluster.flood_keep_ms", message, hint);
    let keep_frames = keep_frames.unwrap_or(DEFAULT_KEEP_FRAMES);
    let keep_frames = check.range("cluster.flood_keep_frames", keep_frames, 64, 1 << 20);
    Some(IngressSettings::Flood { keep_ms, keep_frames })
}

/// Multicast prefixes that switches treat specially: IPv4 and IPv6 multicast, which they forward only to listeners, and
/// addresses that bridges never forward (RFC 1112 6.4, RFC 2464 7, IEEE 802.1D 7.12.6).
const RESERVED_MULTICAST: [&[u8]; 4] =
    [&[0x01, 0x00, 0x5e], &[0x33, 0x33], &[0x01, 0x80, 0xc2], &[0xff, 0xff]];

fn vmac(text: &str, ingress: Option<IngressSettings>, check: &mut Checker) -> Option<MacAddress> {
    let expected = "six bytes in hex, e.g. \"02:48:46:00:00:64\"";
    let mac: MacAddress = check.parse("cluster.vmac", text, expected)?;
    if mac.is_multicast() && matches!(ingress, Some(IngressSettings::Flood { .. })) {
        let is_reserved = RESERVED_MULTICAST.iter().any(|prefix| mac.0.starts_with(prefix));
        let message = format!("{mac} is a multicast address that switches treat specially");
        let hint = "expected an unreserved address, e.g. \"03:48:46:00:00:64\"";
        check.require(!is_reserved, "cluster.vmac", message, hint);
    } else {
        let message = format!("{mac} is a multicast address");
        let hint =
            "expected an even first byte, e.g. \"02:48:46:00:00:64\", or ingress = \"flood\"";
        check.require(!mac.is_multicast(), "cluster.vmac", message, hint);
    }
    Some(mac)
}

/// Derives the virtual MAC address: `02:48:46` (locally administered, "HF") and three cluster-specific hash bytes.
pub(super) fn derived_vmac(name: &str, vips: &[Cidr]) -> MacAddress {
    let vips: Vec<String> = vips.iter().map(ToString::to_string).collect();
    let hash = blake3::hash(format!("{name} {}", vips.join(" ")).as_bytes());
    let [a, b, c, ..] = *hash.as_bytes();
    MacAddress([0x02, 0x48, 0x46, a, b, c])
}

fn tcp(section: &TcpSection, check: &mut Checker) -> TcpConfig {
    // With the engine's default TIME-WAIT duration, clients that reuse a port would have to wait.
    let mut tcp = TcpConfig { msl_us: 1_000_000, ..TcpConfig::default() };
    let keys = [
        ("cluster.tcp.min_rto_ms", section.min_rto_ms, 1, 10_000, &mut tcp.min_rto_us),
        ("cluster.tcp.delayed_ack_ms", section.delayed_ack_ms, 0, 499, &mut tcp.delayed_ack_us),
        ("cluster.tcp.msl_ms", section.msl_ms, 1, 240_000, &mut tcp.msl_us),
    ];
    for (key, value_ms, min, max, into_us) in keys {
        if let Some(value_ms) = value_ms {
            *into_us = u64::from(check.range(key, value_ms, min, max)) * 1000;
        }
    }
    if section.ecn == Some(false) {
        tcp.ecn = Ecn::Off;
    }
    if let Some(ttl) = section.ttl {
        tcp.ttl = check.range("cluster.tcp.ttl", ttl, 1, 255);
    }
    tcp
}

/// The default of `node.holder_timeout_s`.
const HOLDER_TIMEOUT_S: u32 = (controlplane::config::DEFAULT_HOLDER_TIMEOUT_US / 1_000_000) as u32;

fn node(
    section: &NodeSection,
    host: Option<Host>,
    base: &Path,
    check: &mut Checker,
) -> Option<Node> {
    let lan = section.lan.as_ref()?;
    let name = check.name("node.name", &section.name);

    let lone_start_ms = check.range("node.lone_start_ms", section.lone_start_ms, 100, 3_600_000);
    let shortest_s = (controlplane::config::MIN_HOLDER_TIMEOUT_US / 1_000_000) as u32;
    let holder_timeout_s = match section.holder_timeout_s.unwrap_or(HOLDER_TIMEOUT_S) {
        // Zero means that the node waits without a limit.
        0 => None,
        seconds => Some(check.range("node.holder_timeout_s", seconds, shortest_s, 86_400)),
    };
    let handover_mbit = check.range("node.handover_mbit", section.handover_mbit, 1, 1_000_000);
    let home_after_s = section.home_after_s.unwrap_or(groups::HOME_AFTER_S);
    let home_after_s = check.range("node.home_after_s", home_after_s, 0, 86_400);

    let lan_device = ports::device(&lan.device.0, "node.lan", check);
    let bond = ports::bond(&lan.device.0, lan.bond.as_deref(), "node.lan", check);
    let vlan = ports::vlan(lan.vlan, &lan_device, "node.lan", check);
    let addresses = addresses::own_addresses("node.lan", &lan.address.0, check);
    let gateways = addresses::gateways("node.lan", &lan.gateway.0, check);
    let links = links(section, &lan_device, check);
    let lan = Lan {
        device: lan_device,
        bond,
        bridge: lan.bridge.clone(),
        vlan,
        addresses: addresses?,
        gateways: gateways?,
    };
    let networks = networks::networks(&section.network, &lan, check);
    let routes = networks::routes(&section.route, check);

    let hint =
        "expected an absolute program path and its arguments, e.g. [\"/usr/local/sbin/claim\"]";
    let is_absolute = section.claim.first().is_none_or(|program| program.starts_with('/'));
    check.require(is_absolute, "node.claim", format!("{:?}", section.claim), hint);
    let claim = if section.claim.is_empty() { None } else { Some(section.claim.clone()) };

    Some(Node {
        name,
        priority: section.priority,
        lone_start_ms,
        holder_timeout_s,
        handover_mbit,
        home_after_s,
        backup_timeout_ms: section.backup_timeout_ms,
        forward_secrecy: section.forward_secrecy,
        claim,
        vip_probe: section.vip_probe,
        check_directory: base
            .join(section.check_directory.as_deref().unwrap_or("/usr/local/libexec/holdfast")),
        check_run_as: section.check_run_as.clone().unwrap_or_else(|| "nobody".into()),
        host,
        cores: section.cores.clone(),
        lan,
        networks: networks?,
        routes: routes?,
        links: links?,
    })
}

fn backup_timeout(cluster: &Cluster, node: &Node, register: &Register, check: &mut Checker) {
    let Some(ms) = node.backup_timeout_ms else { return };
    let key = "node.backup_timeout_ms";
    let message = "is not safe in a pair without a third vote";
    let hint = "remove it, or set register.kind to \"raft\" or \"etcd\"";
    check.require(!matches!(register, Register::Pair(_)), key, message, hint);
    let (min, limit) = (2 * cluster.heartbeat_ms, cluster.detection_timeout_ms);
    let hint = format!(
        "expected at least {min} ms (two heartbeats), and less than {limit} ms (the detection timeout)"
    );
    check.require((min..limit).contains(&ms), key, format!("{ms} is out of range"), &hint);
}

/// The hint for running the LAN and the link over a single cable.
const ONE_NIC: &str = "a NIC can be opened only once. Create VLAN interfaces in the kernel instead: \
    ip link add link eth0 name eth0.120 \
     type vlan id 120; then set device = \"eth0.120\" and profile = \"af_packet\", omit vlan, and do the same for \
     the other port";

/// Validates the replication links. Each link needs its own port.
fn links(
    section: &NodeSection,
    lan_device: &str,
    check: &mut Checker,
) -> Option<Vec<LinkSettings>> {
    let sections = &section.link.0;
    let mut links: Vec<LinkSettings> = Vec::new();
    for (index, section) in sections.iter().enumerate() {
        let key = link_key(index, sections.len());
        let device_key = format!("{key}.device");
        let device = ports::device(std::slice::from_ref(&section.device), &key, check);
        let vlan = ports::vlan(section.vlan, &device, &key, check);
        let message = format!("\"{device}\" is also the LAN's device");
        let hint = match vlan {
            Some(_) => ONE_NIC,
            None => "the link needs its own port, so that the two paths fail independently",
        };
        check.require(lan_device != device, &device_key, message, hint);
        let message = format!("\"{device}\" is also the first link's device");
        let is_unique = links.iter().all(|other| other.device != device);
        check.require(is_unique, &device_key, message, hint);
        let mtu = check.range(&format!("{key}.mtu"), section.mtu, 1280, 9600);
        let address = addresses::link_address(&key, &section.address, check)?;
        links.push(LinkSettings { device, bridge: section.bridge.clone(), vlan, address, mtu });
    }
    Some(links)
}

fn commit(section: &CommitSection, check: &mut Checker) -> Option<CommitSettings> {
    let defaults = worker_config::ConfirmLimits::default();
    let rules = [("all", Rule::Swmu), ("majority", Rule::Quorum), ("none", Rule::None)];
    let aliases = [("swmu", Rule::Swmu), ("quorum", Rule::Quorum)];
    let word = section.rule.as_deref().unwrap_or("all");
    let rule = check.choice("cluster.commit.rule", word, &[&rules[..], &aliases].concat());
    let confirm_bytes = section.confirm_bytes.unwrap_or(defaults.confirm_every_bytes as u32);
    let confirm_delay_us = section.confirm_delay_us.unwrap_or(defaults.confirm_delay_us as u32);
    Some(CommitSettings {
        rule: rule?,
        confirm_bytes: check.range("cluster.commit.confirm_bytes", confirm_bytes, 1, 1 << 20),
        confirm_delay_us: check.range(
            "cluster.commit.confirm_delay_us",
            confirm_delay_us,
            1,
            10_000,
        ),
    })
}

fn peers(sections: &[PeerSection], check: &mut Checker) -> Option<Vec<Peer>> {
    let peer = |(index, section)| peer(section, &peer_key(index, sections.len()), check);
    sections.iter().enumerate().map(peer).collect()
}

fn peer(section: &PeerSection, key: &str, check: &mut Checker) -> Option<Peer> {
    let name = check.name(&format!("{key}.name"), &section.name);
    let lan = check.parse(&format!("{key}.lan"), &section.lan, ADDRESS);
    let key = format!("{key}.link");
    let link = section.link.0.iter().map(|link| check.parse(&key, link, ADDRESS));
    let links: Option<Vec<_>> = link.collect();
    Some(Peer { name, lan: lan?, links: links? })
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
    let message = format!("profile \"{}\" does not support an MTU of {mtu} bytes", profile.name);
    let hint = format!("expected at most {largest}");
    check.require(device.frames(mtu).is_some(), key, message, &hint);
}

fn workers(cluster: &Cluster, node: &Node, check: &mut Checker) {
    let hint = "expected at least one core number, e.g. cores = [1]";
    check.require(!node.cores.is_empty(), "node.cores", "is empty", hint);
    let mut seen = HashSet::new();
    for core in &node.cores {
        let message = format!("core {core} is listed twice");
        check.require(seen.insert(core), "node.cores", message, "give each worker its own core");
    }
    let message = format!("{} cores but only {} shards", node.cores.len(), cluster.shards);
    let hint = "raise cluster.shards (on both nodes) or list fewer cores";
    check.require(node.cores.len() <= usize::from(cluster.shards), "node.cores", message, hint);
}
