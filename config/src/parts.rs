//! Builds each component's configuration from a validated [`NodeConfig`].

use std::{net::IpAddr, sync::Arc};

use contract::Incarnation;
use controlplane::manifest::{RESOLVED, hide_credentials};
use controlplane::{Identity, Manifest, MemberConfig, NodeName, Offer};
use engine::{
    buffer::BLOCK_BYTES,
    content::Content,
    settings::{Settings, SettingsBuilder},
    wire::ethernet::Mac,
};
use replication::Protection;
use worker_config::{AddressConfig, CheckKind, ConfirmLimits, FloodLimits, Ingress, NetworkConfig};

use serde::Serialize;
use serde_json::json;

use super::register::Common;
use super::{
    Cidr, Cluster, CommitSettings, Encryption, IngressSettings, ModeReason, NodeConfig, Rule,
    versions,
};
use crate::cluster::limits;
use crate::node::MAX_BURST_SIZE;

/// The factor by which the failure detector may extend its timeout when heartbeats arrive irregularly.
const DETECTION_CEILING: u64 = 2;
const VIP_PROBE_US: u64 = 300_000;
/// How long a drain waits for the routers to stop using the withdrawn route.
const WITHDRAWAL_US: u64 = 1_000_000;

/// The settings that must be identical on all nodes.
#[derive(Serialize)]
struct Compared<'a> {
    cluster: &'a Cluster,
    register: Common,
    /// The buffer keys that are set to the value that otherwise stands for an automatic size.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fixed_buffers: Vec<String>,
}

impl Cluster {
    pub fn waits_for_majority(&self) -> bool {
        self.services.iter().any(|service| service.commit == engine::settings::CommitRule::Majority)
    }

    /// Returns the number of connections that fit into the tables of all shards.
    pub fn connection_capacity(&self) -> u64 {
        let shards = u32::from(self.shards) * u32::from(self.groups);
        u64::from(shard_connections(self.max_connections, shards)) * u64::from(shards)
    }

    /// Returns the configuration of a group's shards. It depends only on `[cluster]`, so it is identical on all nodes.
    pub fn engine(&self, group: u8) -> SettingsBuilder {
        let shards = u32::from(self.shards) * u32::from(self.groups);
        let service = |service: &engine::settings::ServiceSettings| {
            let groups = self.groups_at(|vip| service.has_vip(vip));
            let mut own = limits::service_of_group(
                service,
                limits::Portion::new(group, &groups),
                self.shards,
            );
            own.tls = self.tls.get(&service.name).map(|tls| tls.limits);
            if let Some(tls) = &mut own.tls {
                let shards = u32::from(self.shards) * groups.len().max(1) as u32;
                tls.max_handshakes = limits::share(tls.max_handshakes, shards);
            }
            own
        };
        let has_service = |vip| self.services.iter().any(|service| service.has_vip(vip));
        let portion = limits::Portion::new(group, &self.groups_at(has_service));
        let pools = self.pools_with_vips().map(|(pool, vips)| self.pool_of(group, pool, &vips));
        let mut isn_key = [0; 16];
        isn_key.copy_from_slice(&self.secret.derive("initial sequence numbers")[..16]);
        let blocks_per_mib = (1 << 20) / BLOCK_BYTES as u32;
        SettingsBuilder::default().with(|it| {
            it.vips = self.vips.iter().map(|vip| vip.address.into()).collect();
            it.shards = self.layout().shards;
            it.max_connections = shard_connections(self.max_connections, shards);
            it.pool_blocks = self.buffer_mib * blocks_per_mib / shards;
            it.mtu = self.mtu;
            it.isn_key = isn_key;
            it.tcp = self.tcp.clone();
            it.services = self.services.iter().map(service).collect();
            it.sources = limits::sources_of_group(&self.sources, portion);
            it.pools = pools.collect();
        })
    }
}

/// Returns a shard's connection capacity. The flow hash distributes connections unevenly, so each shard gets 50%
/// headroom, which lets the cluster reach its total before any shard is full.
fn shard_connections(total: u32, shards: u32) -> u32 {
    if shards == 1 { total } else { total.div_ceil(shards) * 3 / 2 + 16 }
}

impl NodeConfig {
    /// Returns the manifest that nodes compare: one line per setting, keyed by its path in the file. The secret appears
    /// only as a fingerprint, but the checks' credentials must be [hidden](controlplane::manifest::hide_credentials).
    pub fn manifest(&self) -> Manifest {
        let mut fixed_buffers = Vec::new();
        for service in &self.cluster.services {
            let key = |buffer| format!("cluster.service[{}].{buffer}_buffer_kib", service.name);
            fixed_buffers.extend(service.fixes_send_buffer.then(|| key("send")));
            fixed_buffers.extend(service.fixes_recv_buffer.then(|| key("recv")));
        }

        let compared =
            Compared { cluster: &self.cluster, register: self.register.common(), fixed_buffers };
        let mut settings = json!(compared);
        for (index, check) in self.cluster.checks.iter().enumerate() {
            let kind = &mut settings["cluster"]["check"][index]["kind"];
            match &check.kind {
                CheckKind::Http { path, .. } => kind["http"]["path"] = json!(path.expose()),
                CheckKind::Expect { send, .. } => kind["expect"]["send"] = json!(send.expose()),
                _ => {}
            }
        }

        // The last release relays these pools, so their mode is not part of the base manifest.
        let mut resolved = String::new();
        for (index, pool) in self.cluster.pools.iter().enumerate() {
            if self.cluster.mode_reasons[index] == ModeReason::Default
                && let Some(keys) = settings["cluster"]["pool"][index].as_object_mut()
            {
                keys.remove("forward");
                resolved += &format!("{RESOLVED}pool[{}].forward = true\n", pool.name);
            }
        }

        Manifest::from_settings(&settings).extended(&resolved)
    }

    /// Returns the text of the manifest for people to compare. Only the cluster's secret could reveal its credentials.
    pub fn printable_manifest(&self) -> String {
        let key = self.cluster.secret.derive("fingerprints of credentials");
        let fingerprint = |line: &str| {
            format!("(hidden {})", &blake3::keyed_hash(&key, line.as_bytes()).to_hex()[..8])
        };
        hide_credentials(self.manifest().text(), fingerprint)
    }

    /// Returns whether the log may carry TLS secrets, and therefore needs forward secrecy.
    pub fn has_forward_secrecy(&self) -> bool {
        self.node.forward_secrecy || self.expects_tls || !self.cluster.tls.is_empty()
    }

    /// Returns the settings of a group's shards on this node.
    pub fn settings(&self, group: u8) -> Arc<Settings> {
        let allows_tls = self.register.prevents_split_brain() || self.cluster.allow_split_brain;
        let builder = self.cluster.engine(group).with(|it| it.forbids_tls = !allows_tls);
        builder.build().expect("a validated file should give valid settings")
    }

    /// Returns this configuration as an operator's offer that the log can carry.
    pub fn offer(&self, content: &Content) -> Offer {
        Offer {
            source: Some(self.shared_source()),
            ..Offer::new(self.manifest(), content_manifest(content))
        }
    }

    /// Returns the control plane's configuration.
    pub fn member(&self) -> MemberConfig {
        let us = |ms: u32| u64::from(ms) * 1000;
        let detection_timeout_us = us(self.cluster.detection_timeout_ms);
        MemberConfig {
            heartbeat_us: us(self.cluster.heartbeat_ms),
            detection_timeout_us,
            detection_ceiling_us: detection_timeout_us * DETECTION_CEILING,
            lone_start_us: us(self.node.lone_start_ms),
            priority: self.node.priority,
            links: u8::try_from(self.node.links.len()).unwrap_or(u8::MAX),
            lan_watch: self.cluster.lan_watch,
            is_lan_bonded: self.node.lan.bond.is_some(),
            has_gateway: !self.node.lan.gateways.is_empty(),
            by_majority: self.cluster.waits_for_majority(),
            group: 0,
            groups: self.cluster.groups,
            copies: self.cluster.copies,
            home_after_us: Some(us(self.node.home_after_s) * 1000).filter(|after| *after > 0),
            backup_timeout_us: self.node.backup_timeout_ms.map(us),
            forward_secrecy: self.has_forward_secrecy(),
            vip_probe_us: self.probes_vips().then_some(VIP_PROBE_US),
            checks_invariants: cfg!(debug_assertions),
            shared_path: self.node.host.is_some(),
            withdrawal_us: (self.cluster.ingress == IngressSettings::Routed)
                .then_some(WITHDRAWAL_US),
            holder_timeout_us: self.node.holder_timeout_s.map(|seconds| us(seconds) * 1000),
        }
    }

    /// Returns whether a response for a VIP indicates a conflict. Clouds and routers with proxy ARP respond for any
    /// address.
    pub fn probes_vips(&self) -> bool {
        let node = &self.node;
        let is_on_link = |vip: &Cidr| node.own_addresses().any(|own| own.contains(vip.address));
        // In host mode, the subnets are known only at run time.
        node.vip_probe.unwrap_or(
            node.claim.is_none()
                && (node.host.is_some() || self.cluster.vips.iter().all(is_on_link)),
        )
    }

    /// In host mode, the host's end of the node's device has the virtual MAC address.
    fn router(&self) -> Option<Mac> {
        self.node.host.as_ref().map(|_| Mac(self.cluster.vmac.0))
    }

    /// Returns the identity of this incarnation of the node, including the manifests that its peers must match.
    ///
    /// # Errors
    /// Fails if a node name is invalid.
    pub fn identity(
        &self,
        incarnation: Incarnation,
        content: &Content,
    ) -> Result<Identity, controlplane::NameError> {
        let versions = versions::own();
        let peers = self.peers.iter().map(|peer| NodeName::new(&peer.name));
        Ok(Identity {
            name: NodeName::new(&self.node.name)?,
            incarnation,
            peers: peers.collect::<Result<_, _>>()?,
            keys: self.keys.clone(),
            config: self.manifest(),
            content: content_manifest(content),
            source: Some(self.shared_source()),
            log_version: versions.log,
            link_version: versions.link,
            snapshot_version: versions.snapshot,
            workers: u16::try_from(self.node.cores.len()).unwrap_or(u16::MAX),
        })
    }

    /// Returns how the log is protected on the link.
    pub fn protection(&self) -> Protection {
        match self.cluster.encryption {
            Encryption::Aes256Gcm => Protection::Sealed(self.keys.clone()),
            Encryption::None => Protection::Checksum,
        }
    }

    /// Returns the state transfer rate per worker and group. They transfer concurrently, so they share the limit.
    pub fn handover_bytes_per_second(&self) -> u64 {
        let shares = self.node.cores.len().max(1) as u64 * u64::from(self.cluster.groups);
        u64::from(self.node.handover_mbit) * 1_000_000 / 8 / shares
    }

    pub fn burst_size(&self) -> u16 {
        self.node.burst_size.unwrap_or(self.profiles.lan.burst_size).min(MAX_BURST_SIZE)
    }

    pub fn lan_port(&self) -> NetworkConfig {
        let node = &self.node;
        let has_topology = !node.networks.is_empty() || !node.routes.is_empty();
        let peers = self.peers.iter().map(|peer| peer.lan.into());
        NetworkConfig {
            addresses: node.lan.address_configs().collect(),
            topology: has_topology.then(|| Arc::new(node.topology(&self.cluster.vips))),
            peers: peers.collect(),
            router: self.router(),
        }
    }

    pub fn link_ports(&self) -> impl Iterator<Item = NetworkConfig> {
        self.node.links.iter().enumerate().map(|(index, link)| {
            let peers = self.peers.iter().map(|peer| peer.links[index]);
            NetworkConfig {
                router: self.router(),
                ..NetworkConfig::new(on_network(&link.address, None), peers)
            }
        })
    }
}

impl From<CommitSettings> for ConfirmLimits {
    fn from(commit: CommitSettings) -> Self {
        Self {
            // Each service's own commit rule determines which confirmations a packet waits for.
            waits: commit.rule != Rule::None,
            confirm_every_bytes: commit.confirm_bytes as usize,
            confirm_delay_us: commit.confirm_delay_us.into(),
        }
    }
}

impl From<IngressSettings> for Ingress {
    fn from(ingress: IngressSettings) -> Self {
        match ingress {
            IngressSettings::Switch => Self::Switch,
            IngressSettings::Routed => Self::Routed,
            IngressSettings::Flood { keep_ms, keep_frames } => Self::Flood(FloodLimits {
                max_age_us: u64::from(keep_ms) * 1000,
                frames: keep_frames as usize,
            }),
        }
    }
}

pub(super) fn on_network(address: &Cidr, gateway: Option<IpAddr>) -> AddressConfig {
    AddressConfig {
        address: address.address.into(),
        prefix_len: address.prefix,
        gateway: gateway.map(Into::into),
    }
}

/// Returns the manifest of served files, which nodes compare.
pub fn content_manifest(content: &Content) -> Manifest {
    Manifest::new(content.manifest().map(|line| line + "\n").collect::<String>())
}
