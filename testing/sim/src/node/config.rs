//! Builds the configuration of a node from its plan.

use std::sync::Arc;

use contract::{Incarnation, KeyRing};
use controlplane::{Identity, Manifest, MemberConfig, NodeName};
use crossbeam::channel::Sender;
use engine::settings::{Settings, TlsSettings};
use engine::shard::SNAPSHOT_VERSION;
use handshake::{Acceptor, Service, ServiceSettings};
use replication::{Protection, frame};
use worker::checks::{CommandJob, Findings};
use worker::networks::{Attachment, Network, Topology};
use worker::{AddressConfig, Ingress, NetworkConfig, WorkerConfig};

use super::NAMES;
use crate::crypto;
use crate::host::Address;
use crate::plan::misconfig::Misconfig;
use crate::plan::networks::{FIRST_HOST, GATEWAY, HOST_BITS};
use crate::plan::{ALPN, LAN, LINKS, Machine, Version};

fn keys(misconfig: Option<Misconfig>) -> KeyRing {
    KeyRing::single("sim", if misconfig == Some(Misconfig::Key) { b"another" } else { b"sim" })
}

pub(super) fn identity(
    machine: &Machine,
    incarnation: Incarnation,
    misconfig: Option<Misconfig>,
) -> Identity {
    let name = |index: usize| {
        NodeName::new(NAMES[index]).expect("a single letter should be a valid node name")
    };
    let manifest = |kind: Misconfig, default: &str| {
        Manifest::new(if misconfig == Some(kind) { "another\n" } else { default })
    };
    Identity {
        name: name(machine.index),
        incarnation,
        peers: machine.others().map(name).collect(),
        keys: keys(misconfig),
        config: manifest(Misconfig::Configuration, &machine.source()),
        content: manifest(Misconfig::Content, ""),
        source: machine.sizing.map(|_| Manifest::new(machine.source())),
        log_version: machine.log_version,
        link_version: frame::VERSION.into(),
        snapshot_version: SNAPSHOT_VERSION,
        workers: machine.workers,
    }
}

pub(super) fn config(
    machine: &Machine,
    incarnation: Incarnation,
    misconfig: Option<Misconfig>,
    acceptor: &Arc<Acceptor>,
    check_queue: &Sender<CommandJob>,
) -> WorkerConfig {
    install_certificates(machine, acceptor);
    let address_of = |version: Version, net: u8, node: usize| version.address(net, 1 + node as u8);
    let port = |versions: &[Version], net| {
        let address = |version: &Version| AddressConfig {
            address: address_of(*version, net, machine.index).into(),
            prefix_len: version.prefix_len(),
            gateway: machine
                .gateway
                .filter(|_| net == LAN)
                .map(|host| Address::of(host, *version).ip.into()),
        };
        NetworkConfig {
            router: None,
            topology: None,
            addresses: versions.iter().map(address).collect(),
            peers: machine
                .others()
                .map(|other| address_of(versions[0], net, other).into())
                .collect(),
        }
    };
    let checks = Arc::new(
        Findings::new(&machine.checks, &machine.shard.pools).with_commands(check_queue.clone()),
    );
    let group = |group| worker::GroupConfig {
        shard: settings(machine, group),
        content: Arc::clone(&machine.content),
        checks: Arc::clone(&checks),
    };
    WorkerConfig {
        incarnation,
        ingress: match machine.member.withdrawal_us {
            Some(_) => Ingress::Routed,
            None => machine.flood_buffer.map_or(Ingress::Switch, Ingress::Flood),
        },
        lan: with_second_network(port(&machine.lan, LAN), machine),
        links: LINKS.iter().take(machine.links()).map(|net| port(&[machine.link], *net)).collect(),
        control_port: 7400,
        commit: machine.commit,
        protection: Protection::Sealed(keys(misconfig)),
        detection_timeout_us: machine.resized_member().stall_threshold_us(),
        idle: hw_profiles::Idle {
            strategy: match machine.has_sockets {
                true => hw_profiles::IdleStrategy::Sleep,
                false => hw_profiles::IdleStrategy::Spin,
            },
            spin_polls: 0,
            yield_polls: 0,
            sleep_us: 30,
            coalesce_us: 20,
        },
        pending_log_bytes: machine.pending_log_bytes,
        burst_size: worker::nic::BURST,
        transfer_bytes_per_second: WorkerConfig::DEFAULT_TRANSFER_BYTES_PER_SECOND,
        gate_frames: machine.gate_frames,
        queue_frames: machine.queue_frames,
        vmac: crate::plan::VMAC,
        split: machine.split,
        acceptor: Arc::clone(acceptor),
        flow_cache: None,
        groups: (0..machine.member.groups).map(group).collect(),
    }
}

fn with_second_network(lan: NetworkConfig, machine: &Machine) -> NetworkConfig {
    let Some(second) = machine.second_network else { return lan };
    let own = |version: &Version| AddressConfig {
        address: version.address(LAN, FIRST_HOST + 1 + machine.index as u8).into(),
        prefix_len: if *version == Version::V4 { 32 } else { 128 } - HOST_BITS,
        gateway: (second.routed_client.is_some() && *version == Version::V4)
            .then(|| version.address(LAN, GATEWAY).into()),
    };

    let network = |attachment, addresses| Network { attachment, addresses, is_bonded: false };
    let networks = vec![
        network(Attachment { nic: 0, vlan: second.lan_vlan }, lan.addresses.clone()),
        network(second.attachment, machine.lan.iter().map(own).collect()),
    ];
    NetworkConfig {
        topology: Some(Arc::new(Topology::new(networks, &[], &machine.shard.vips))),
        ..lan
    }
}

pub(super) fn settings(machine: &Machine, group: u8) -> Arc<Settings> {
    let (mut builder, mut tls) =
        (Arc::unwrap_or_clone(machine.shard_of(group)), TlsSettings::default());
    // Lossy links can delay a handshake for longer than any realistic limit, but the checker expects it to succeed.
    (tls.max_handshakes, tls.handshake_us) =
        machine.tls.handshake_limits.unwrap_or((tls.max_handshakes, 3_600_000_000));
    for service in &mut builder.services {
        service.tls = machine.tls.ports.contains(&service.port).then_some(tls);
    }
    for check in &machine.checks {
        builder.pools[usize::from(check.pool)].is_checked = true;
    }
    machine.resize(&mut builder);
    builder.build().expect("a plan should have valid settings")
}

fn tls_settings(machine: &Machine) -> ServiceSettings {
    use engine::tls::Version::{Tls12, Tls13};
    ServiceSettings {
        min_version: if machine.tls.requires_tls13 { Tls13 } else { Tls12 },
        alpn: machine.tls.has_alpn.then(|| ALPN.to_owned()).into_iter().collect(),
        disables_tickets: machine.tls.disables_tickets,
        ..ServiceSettings::default()
    }
}

fn install_certificates(machine: &Machine, acceptor: &Acceptor) {
    let services = machine.shard.services.iter().filter(|it| machine.tls.ports.contains(&it.port));
    let load = |service: &engine::settings::ServiceSettings| {
        let keys = vec![crypto::certificate(machine.tls.certificate_len)];
        let loaded = Service::from_keys(keys, &tls_settings(machine), &crypto::environment());
        (service.name.clone(), loaded.expect("a service with a certificate should be valid"))
    };
    acceptor.install(services.map(load).collect());
}

/// Returns the failure detection timing of simulated nodes.
#[must_use]
pub fn member_config() -> MemberConfig {
    MemberConfig { lone_start_us: 600_000, ..MemberConfig::default() }
}

#[cfg(test)]
mod tests;
