//! Validates `[cluster]`, whose settings are the same on all nodes.

pub(crate) mod groups;
pub(crate) mod limits;
pub(crate) mod size;

use std::path::Path;

use engine::settings::{Ecn, PoolSettings, ServiceSettings, TcpConfig};
use hw_profiles::Profile;
use worker_config::PoolCheck;

use self::size::Size;
use super::checker::Checker;
use super::schema::{ClusterSection, CommitSection, TcpSection};
use super::types::{Cidr, Encryption, MacAddress, Secret};
use super::{
    Cluster, CommitSettings, ContentRoot, IngressSettings, Profiles, Rule, addresses, pools,
    services,
};
use crate::pools::mode::{self, ModeReason};
use crate::pools::{checks, direct};
use crate::services::tls;

/// Minimum MTU of a link that carries IPv6 (RFC 8200 section 5).
const MIN_MTU_IPV6: u16 = 1280;

/// Validates `[cluster]`, and returns it with the directories of its `http` services. Returns
/// `None` if a key has no usable value, but only after it has checked all other keys.
pub fn read(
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
    let mode_reasons = mode::reasons(&section.pools, &section.services, tcp != default_tcp());
    let context = ServiceContext {
        vips: vips.as_deref(),
        rule,
        size,
        max_connections,
        mode_reasons: &mode_reasons,
    };
    let Services { pools, checks, services, roots } = read_services(section, &context, base, check);
    let tls = tls::services(&section.services, check);

    let name_servers = pools::name_servers(&section.pools, check);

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
        mode_reasons,
        checks,
        absolute_names: pools::absolute_names(&section.pools),
        name_servers,
        dotfiles: roots.iter().filter(|root| root.dotfiles).map(|root| root.name.clone()).collect(),
        tls,
        allow_split_brain: section.allow_split_brain,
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
    mode_reasons: &'a [ModeReason],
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
    let ServiceContext { vips, rule, size, max_connections, mode_reasons } = *context;

    let pools = pools::pools(&section.pools, mode_reasons, vips, check);
    let checks = checks::checks(&section.pools, &pools, base, check);

    let pool_index = pools::PoolIndex::new(&pools);
    let known = (vips, &pool_index);
    let (mut services, roots) = services::services(&section.services, known, rule, base, check);
    services::relays(&section.services, &pool_index, max_connections, check);

    // The lists differ only if a service is invalid, in which case the file is rejected.
    for (service, section) in services.iter_mut().zip(&section.services) {
        // The last release keeps the small defaults for a pool without a `forward` key, and nodes compare them.
        let is_explicit =
            |pool: u16| mode_reasons.get(usize::from(pool)) == Some(&ModeReason::Explicit);
        if services::forwards(section, &pool_index) && service.pools().all(is_explicit) {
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
pub fn derived_vmac(name: &str, vips: &[Cidr]) -> MacAddress {
    let vips: Vec<String> = vips.iter().map(ToString::to_string).collect();
    let hash = blake3::hash(format!("{name} {}", vips.join(" ")).as_bytes());
    let [a, b, c, ..] = *hash.as_bytes();
    MacAddress([0x02, 0x48, 0x46, a, b, c])
}

fn default_tcp() -> TcpConfig {
    // With the engine's default TIME-WAIT duration, clients that reuse a port would have to wait.
    TcpConfig { msl_us: 1_000_000, ..TcpConfig::default() }
}

fn tcp(section: &TcpSection, check: &mut Checker) -> TcpConfig {
    let mut tcp = default_tcp();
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
