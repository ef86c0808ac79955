//! Assembles the workers' configuration from the node's file and the state that they share.

use std::sync::Arc;

use config::{Host, NodeConfig};
use contract::Incarnation;
use engine::{content::Content, wire::ethernet::Mac};
use worker::{GroupConfig, WorkerConfig, checks::Findings};

pub fn build(
    config: &NodeConfig,
    incarnation: Incarnation,
    content: Arc<Content>,
    checks: Arc<Findings>,
) -> WorkerConfig {
    let group = |group| GroupConfig {
        shard: config.settings(group),
        content: Arc::clone(&content),
        checks: Arc::clone(&checks),
    };

    WorkerConfig {
        incarnation,
        ingress: config.cluster.ingress.into(),
        lan: config.lan_port(),
        links: config.link_ports().collect(),
        control_port: config.cluster.control_port,
        commit: config.cluster.commit.into(),
        protection: config.protection(),
        detection_timeout_us: config.member().stall_threshold_us(),
        idle: config.profiles.lan.idle,
        burst_size: config.burst_size().into(),
        pending_log_bytes: WorkerConfig::DEFAULT_PENDING_LOG_BYTES,
        acceptor: Arc::default(),
        flow_cache: None,
        transfer_bytes_per_second: config.handover_bytes_per_second(),
        queue_frames: WorkerConfig::DEFAULT_QUEUE_FRAMES,
        gate_frames: match config.node.host {
            Some(_) => Host::GATE_FRAMES as usize,
            None => WorkerConfig::DEFAULT_GATE_FRAMES,
        },
        vmac: Mac(config.cluster.vmac.0),
        split: config.cluster.layout().split,
        groups: (0..config.cluster.groups).map(group).collect(),
    }
}
