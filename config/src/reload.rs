//! Determines which settings a reload can change.

use std::collections::BTreeMap;

use controlplane::{Manifest, manifest::difference};
use engine::settings::SourceLimits;
use serde::Serialize;

use super::{Cluster, Node, NodeConfig, Peer, register::Common};

#[derive(Serialize)]
struct Fixed<'a> {
    cluster: Cluster,
    register: Common,
    node: &'a Node,
    peer: &'a [Peer],
}

/// Returns a diff of the settings that require a restart, or an empty string if they are unchanged.
pub fn non_reloadable_changes(running: &NodeConfig, new: &NodeConfig) -> String {
    let text = |config: &NodeConfig| {
        let cluster = without_reloadable(config.cluster.clone());
        let register = config.register.common();
        let fixed = Fixed { cluster, register, node: &config.node, peer: &config.peers };
        Manifest::from_settings(&fixed).expect("the configuration serializes with string keys")
    };
    difference(text(running).text(), text(new).text())
}

/// Returns the reason, if any, why a node that was started with `started` cannot safely run the TLS services of `new`.
pub fn tls_obstacle(started: &NodeConfig, new: &NodeConfig) -> Option<&'static str> {
    if new.cluster.tls.is_empty() {
        None
    } else if !started.has_forward_secrecy() {
        Some(
            "cannot add TLS: this node was started without forward secrecy on the link; remove the tls keys, set \
             forward_secrecy = true in [node] and restart the nodes one at a time, then add the keys and reload",
        )
    } else if !started.register.prevents_split_brain() && !new.cluster.tls_without_fence {
        Some(
            "cannot use TLS: this node was started without a fence, and a reload does not change [register]; restart \
             the nodes one at a time with only the fence added, then reload the other changes",
        )
    } else {
        None
    }
}

/// Clears the reloadable settings. Every field is listed, so that adding one fails to compile until it is classified.
fn without_reloadable(cluster: Cluster) -> Cluster {
    let Cluster {
        // A reload can change these fields.
        sources: _,
        services: _,
        pools: _,
        checks: _,
        dotfiles: _,
        tls: _,
        tls_without_fence: _,
        // These fields require a restart.
        name: _,
        secret: _,
        encryption: _,
        vips: _,
        vmac: _,
        ingress: _,
        detection_timeout_ms: _,
        heartbeat_ms: _,
        lan_watch: _,
        groups: _,
        group_by: _,
        copies: _,
        shards: _,
        max_connections: _,
        buffer_mib: _,
        control_port: _,
        mtu: _,
        tcp: _,
        commit: _,
    } = cluster;
    Cluster {
        sources: SourceLimits::default(),
        services: Vec::new(),
        pools: Vec::new(),
        checks: Vec::new(),
        dotfiles: Vec::new(),
        tls: BTreeMap::new(),
        tls_without_fence: false,
        ..cluster
    }
}
