//! `holdfast check`: validates a configuration and prints a summary.

use std::{
    collections::HashMap,
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
};

use admin::ConnMode;
use anyhow::Context;
use config::content_loader;
use config::{
    self, Encryption, IngressSettings, LinkSettings, ModeReason, NodeConfig, Register,
    content_manifest, format_listeners,
};
use engine::{
    content::Content,
    settings::{CommitRule, PoolSettings, ServiceKind, ServiceSettings, StreamLength},
};
use serde::Serialize;

use crate::{
    certificates::{TlsServices, now_unix},
    cli::CheckArgs,
    output::{self, text, warnings},
};

/// Loads the configuration with its content directories and certificates, and prints a summary.
pub fn check(args: &CheckArgs) -> anyhow::Result<ExitCode> {
    if config::witness::is_witness_file(&args.config) && !(args.json || args.manifest) {
        let witness = config::witness::load(&args.config).context("invalid configuration")?;
        writeln!(
            output::stdout(),
            "witness {} of cluster {} at {}",
            witness.raft.name,
            witness.cluster,
            witness.raft.address
        )?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut remarks = Vec::new();
    let config = config::load_strict(&args.config, &mut remarks);
    warnings::print(&remarks);
    let config = config.context("invalid configuration")?;
    let content = content_loader::load(&config.content_roots, output::eprint_line)?;
    crate::run::check_commands::verify(&config)?;
    crate::run::detours::needs::verify(&config)?;
    let mut problems = Vec::new();
    let tls = TlsServices::load(&config, &mut problems);
    warnings::print(&problems);
    let tls = tls.map_err(anyhow::Error::msg)?;
    let text = if args.manifest {
        format!("{}{}", config.printable_manifest(), content_manifest(&content).text())
    } else if args.json {
        serde_json::to_string_pretty(&Plan::of(&config, &content, &tls))? + "\n"
    } else {
        render(&config, &content, &tls)
    };
    output::stdout().write_all(text.as_bytes())?;
    if let Some((service, _)) = tls.expired().next() {
        anyhow::bail!("clients will reject the expired certificate of service {service}");
    }
    if let Some((service, _)) = tls.client_trust().find(|(_, it)| it.refuses_all(now_unix())) {
        anyhow::bail!("service {service} has no usable root CA, so it will refuse all clients");
    }
    Ok(ExitCode::SUCCESS)
}

/// The output of `--json`.
#[derive(Serialize)]
struct Plan<'a> {
    cluster: &'a config::Cluster,
    node: &'a config::Node,
    peers: &'a [config::Peer],
    admin_socket: &'a PathBuf,
    profile: &'a str,
    link_profiles: Vec<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pool_modes: Vec<PoolMode<'a>>,
    content_roots: &'a [config::ContentRoot],
    content_files: usize,
    content_bytes: u64,
    /// Digest of the shared configuration, which must be identical on all nodes.
    manifest_digest: String,
    /// IDs of the shared keys. The first key is used for encryption.
    keys: Vec<String>,
    content_digest: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificates: Vec<admin::CertificateStatus>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    client_trust: Vec<admin::ClientTrustStatus>,
}

impl<'a> Plan<'a> {
    fn of(config: &'a NodeConfig, content: &Content, tls: &TlsServices) -> Self {
        let tls = tls.status(admin::TlsStatus::default());
        Self {
            cluster: &config.cluster,
            node: &config.node,
            peers: &config.peers,
            admin_socket: &config.admin_socket,
            profile: &config.profiles.lan.name,
            link_profiles: config.profiles.links.iter().map(|link| link.name.as_str()).collect(),
            pool_modes: pool_modes(&config.cluster).collect(),
            content_roots: &config.content_roots,
            content_files: content.len(),
            content_bytes: content.size(),
            manifest_digest: hex(config.manifest().digest()),
            keys: config.keys.ids().map(|key| key.to_string()).collect(),
            content_digest: hex(content_manifest(content).digest()),
            certificates: tls.certificates,
            client_trust: tls.client_trust,
        }
    }
}

#[derive(Serialize)]
struct PoolMode<'a> {
    pool: &'a str,
    mode: ConnMode,
    reason: String,
}

fn pool_modes(cluster: &config::Cluster) -> impl Iterator<Item = PoolMode<'_>> {
    cluster.pools.iter().zip(&cluster.mode_reasons).map(|(pool, reason)| {
        let (mode, value) = match (pool.forwards(), pool.is_direct()) {
            (_, true) => (ConnMode::Direct, "\"direct\""),
            (true, _) => (ConnMode::Forwarded, "true"),
            _ => (ConnMode::Relayed, "false"),
        };
        let reason = match reason {
            ModeReason::Explicit => format!("forward = {value}"),
            ModeReason::Default => "the default".into(),
            ModeReason::NeededBy(setting) => format!("{setting} needs a relay"),
        };
        PoolMode { pool: &pool.name, mode, reason }
    })
}

fn commit(cluster: &config::Cluster) -> String {
    let commit = &cluster.commit;
    let rule = match commit.rule {
        config::Rule::Swmu | config::Rule::Quorum => {
            "packets wait until all in-sync nodes have confirmed the log"
        }
        config::Rule::None => {
            "packets do NOT wait for confirmation, so a crash can lose acknowledged data"
        }
    };
    let (bytes, delay_us) = (commit.confirm_bytes, commit.confirm_delay_us);
    let with = |rule: CommitRule| {
        let services = cluster.services.iter().filter(move |service| service.commit == rule);
        services.map(|service| service.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let exceptions: String = [
        (CommitRule::Early, "payload is sent early"),
        (CommitRule::Majority, "a majority suffices"),
    ]
    .into_iter()
    .filter(|(rule, _)| !with(*rule).is_empty())
    .map(|(rule, effect)| format!("; {effect} for {}", with(rule)))
    .collect();
    format!(
        "{rule}{exceptions}; backups confirm after {bytes} bytes or {delay_us} µs, or when idle"
    )
}

fn register(register: &Register) -> String {
    match register {
        Register::Pair(None) => {
            "no witness, etcd or fence, so both nodes become primary if they lose contact".into()
        }
        Register::Pair(Some(fence)) => {
            format!("pair; an unresponsive peer is fenced with: {}", fence.command.program())
        }
        Register::Raft(raft) => {
            let others: Vec<String> =
                raft.others.iter().map(|(name, address)| format!("{name} at {address}")).collect();
            let directory = raft.directory.display();
            format!(
                "Raft voter at {}, with {}; state in {directory}",
                raft.address,
                others.join(", ")
            )
        }
        Register::Learner(voters) => format!("Raft learner; the voters are {}", voters.join(", ")),
        Register::Etcd(etcd) => {
            let endpoints: Vec<String> = etcd.endpoints.iter().map(ToString::to_string).collect();
            let user = etcd.login.as_ref().map(|login| format!(" as {}", login.user));
            let user = user.unwrap_or_default();
            format!("{} in etcd at {}{user}", etcd.key, endpoints.join(", "))
        }
    }
}

fn render(config: &NodeConfig, content: &Content, tls: &TlsServices) -> String {
    let (cluster, node) = (&config.cluster, &config.node);
    let cores: Vec<String> = node.cores.iter().map(ToString::to_string).collect();
    let mut table = text::Table::default();
    let mut line = |name: &str, value: String| table.row([name.into(), value]);
    line("node", format!("{} of cluster {}, priority {}", node.name, cluster.name, node.priority));
    match &node.host {
        Some(host) => host_lines(config, host, &mut line),
        None => port_lines(config, &mut line),
    }
    line("commit", commit(cluster));
    let workers = format!("{} on core {}", node.cores.len(), cores.join(","));
    let each = if cluster.groups > 1 { " in each group" } else { "" };
    line("workers", format!("{workers}, {} shards{each}", cluster.shards));
    let [planned, limit] =
        [cluster.max_connections.into(), cluster.connection_capacity()].map(text::count);
    line("connections", format!("{planned}; limit {limit}, with headroom for uneven shards"));
    line("buffers", text::bytes(u64::from(cluster.buffer_mib) << 20));
    let timers = format!("after {} ms without a heartbeat", cluster.detection_timeout_ms);
    line("takeover", format!("{timers}; heartbeat every {} ms", cluster.heartbeat_ms));
    line("register", register(&config.register));
    let keys: Vec<String> = config.keys.ids().map(|key| key.to_string()).collect();
    let log = match cluster.encryption {
        Encryption::Aes256Gcm => "log encrypted",
        Encryption::None => "log NOT encrypted",
    };
    let order = if keys.len() > 1 { " (the first key encrypts)" } else { "" };
    line("keys", format!("{}{order}; {log}", keys.join(", ")));
    line("admin", config.admin_socket.display().to_string());
    let mut text = table.render(0) + "\n";
    text.push_str(&services(config));
    text.push_str(&pools(cluster));
    text.push_str(&certificates(tls));
    text.push_str(&format!(
        "\nmanifest  {}\ncontent   {}  (files: {}, {})\n",
        hex(config.manifest().digest()),
        hex(content_manifest(content).digest()),
        text::count(content.len() as u64),
        text::bytes(content.size()),
    ));
    text.push_str("Both digests must be identical on all nodes.\n");
    text
}

fn host_lines(config: &NodeConfig, host: &config::Host, mut line: impl FnMut(&str, String)) {
    let port = config.cluster.control_port;
    line("host", format!("{}, UDP ports {port} and {}", host.address, port + 1));
    for (peer, address) in config.peers.iter().zip(&host.peers) {
        line("peer", format!("{} at {address}", peer.name));
    }
    let vips: Vec<String> = config.cluster.vips.iter().map(ToString::to_string).collect();
    line("vip", format!("{}, routed to {}", vips.join(", "), config.node.lan.device));
}

fn port_lines(config: &NodeConfig, mut line: impl FnMut(&str, String)) {
    let (cluster, node, lan, profiles) =
        (&config.cluster, &config.node, &config.node.lan, &config.profiles);
    let vips: Vec<String> = cluster.vips.iter().map(ToString::to_string).collect();
    for peer in &config.peers {
        let links: Vec<String> = peer.links.iter().map(ToString::to_string).collect();
        let links = links.join(", ");
        line("peer", format!("{} at {} (LAN) and {links} (link)", peer.name, peer.lan));
    }
    let vmacs: Vec<String> = cluster.vmacs().map(|vmac| vmac.to_string()).collect();
    line("vip", format!("{} with MAC {}", vips.join(", "), vmacs.join(", ")));
    for number in (0..cluster.groups).filter(|_| cluster.groups > 1) {
        line(&format!("group {number}"), group(config, number));
    }
    cluster.copies.into_iter().for_each(|copies| line("copies", copies.to_string()));
    line("ingress", ingress(cluster.ingress));
    let addresses: Vec<String> = lan.addresses.iter().map(ToString::to_string).collect();
    let addresses = addresses.join(", ");
    let vlan = |vlan: Option<u16>| vlan.map_or(String::new(), |vlan| format!("VLAN {vlan} of "));
    let device = vlan(lan.vlan) + &lan.device;
    line("lan", format!("{device} (profile {}), {addresses}", profiles.lan.display_name()));
    for network in &node.networks {
        let addresses = Vec::from_iter(network.addresses.iter().map(ToString::to_string));
        let device = vlan(network.vlan) + &network.device;
        line("network", format!("{} on {device}, {}", network.name, addresses.join(", ")));
    }
    for route in &node.routes {
        line("route", format!("{} via {}", route.to, route.via));
    }
    for (index, (link, profile)) in node.links.iter().zip(&profiles.links).enumerate() {
        let LinkSettings { device, address, mtu, .. } = link;
        let device = vlan(link.vlan) + device;
        let description =
            format!("{device} (profile {}), {address}, MTU {mtu}", profile.display_name());
        line(LinkSettings::name(index), description);
    }
}

fn group(config: &NodeConfig, group: u8) -> String {
    let cluster = &config.cluster;
    let mut nodes: Vec<_> =
        config.peers.iter().map(|peer| &peer.name).chain([&config.node.name]).collect();
    nodes.sort();
    let home = nodes[usize::from(group)];
    if cluster.group_by == Some(config::GroupBy::Hash) {
        return format!("home {home}, by flow hash");
    }
    let vips: Vec<String> = cluster.vips_of(group).map(|vip| vip.to_string()).collect();
    format!("home {home}, {} with MAC {}", vips.join(", "), cluster.vmac_of(group))
}

fn services(config: &NodeConfig) -> String {
    let mut table = text::Table::with_headings(&["PORT", "SERVICE", "DESCRIPTION"]);
    let roots = config.content_roots.iter().map(|root| (&*root.name, &*root.folder)).collect();
    for service in &config.cluster.services {
        let has_tls = config.cluster.tls.contains_key(&service.name);
        let prefix = if has_tls { "terminates TLS and " } else { "" };
        let description = prefix.to_owned() + &describe_service(service, config, &roots);
        table.row([format_listeners(service), service.name.clone(), description]);
    }
    table.render(0)
}

fn pools(cluster: &config::Cluster) -> String {
    let mut table = text::Table::with_headings(&["POOL", "MODE", "REASON"]);
    for PoolMode { pool, mode, reason } in pool_modes(cluster) {
        table.row([pool.into(), mode.name().into(), reason]);
    }
    if cluster.pools.is_empty() { String::new() } else { format!("\n{}", table.render(0)) }
}

fn certificates(tls: &TlsServices) -> String {
    let mut table =
        text::Table::with_headings(&["SERVICE", "CERTIFICATE", "KEY", "EXPIRES", "NAMES"]);
    for (service, certificate) in tls.certificates() {
        table.row([
            service.clone(),
            text::printable(&certificate.file.display().to_string()),
            certificate.key_type.to_string(),
            text::utc_ms(certificate.not_after * 1000)[.."YYYY-MM-DD".len()].into(),
            text::printable(&certificate.names.join(", ")),
        ]);
    }
    tls.certificates().next().map_or(String::new(), |_| format!("\n{}", table.render(0)))
}

fn ingress(ingress: IngressSettings) -> String {
    match ingress {
        IngressSettings::Switch => "switch: only the primary receives client frames".into(),
        IngressSettings::Routed => "routed: every node announces the VIPs and forwards".into(),
        IngressSettings::Flood { keep_ms, keep_frames } => format!(
            "flood: a backup buffers the last {keep_ms} ms of client frames, up to {} per worker",
            text::count(keep_frames.into())
        ),
    }
}

fn describe_service(
    service: &ServiceSettings,
    config: &NodeConfig,
    roots: &HashMap<&str, &Path>,
) -> String {
    match &service.kind {
        ServiceKind::Echo => "echoes received data".into(),
        ServiceKind::Discard => "discards received data".into(),
        ServiceKind::Stream { length, rate_bps, .. } => {
            let length = match length {
                StreamLength::Endless => "an endless pattern",
                StreamLength::Requested => "the requested number of pattern bytes",
            };
            let pace = rate_bps.map(|rate| format!(" at {} bit/s", text::count(rate)));
            format!("sends {length}{}", pace.unwrap_or_default())
        }
        ServiceKind::Http { root, .. } => {
            let directory =
                roots.get(&**root).map_or("?".into(), |path| path.display().to_string());
            format!("serves {directory} over HTTP")
        }
        ServiceKind::External => "is handled by an external program".into(),
        ServiceKind::Relay { pool } => {
            let pool = config.cluster.pools.get(usize::from(*pool));
            let name = pool.map_or("", |pool| &pool.name);
            let action = match pool.is_some_and(|pool| pool.forwards()) {
                true => "forwards packets",
                false => "proxies connections",
            };
            let features = pool.map(pool_features).unwrap_or_default();
            format!("{action} to the backends of pool {name}{features}")
        }
    }
}

fn pool_features(pool: &PoolSettings) -> String {
    let mut features = Vec::new();
    features.extend(pool.is_direct().then(|| "direct server return".to_owned()));
    features.extend(pool.is_transparent.then(|| "transparent".to_owned()));
    features
        .extend(pool.is_sticky().then(|| format!("sticky for {} s", pool.sticky_us / 1_000_000)));
    if features.is_empty() { String::new() } else { format!(" ({})", features.join(", ")) }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
