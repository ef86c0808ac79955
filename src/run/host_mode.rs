//! Sets up a node in host mode: the heartbeat socket, the link's tunnel and the [agent](host::agent).

use std::{net::IpAddr, process::ExitCode, time::Duration};

use config::{Host, NodeConfig};
use dpdk::Mbuf;
use engine::addr::Addr;
use host::{Attachment, Peers, Plan};
use runner::{HostPlane, MemberQuery};
use worker::{WakingSender, nic::tunnel::Tunnel};

use super::Signals;

/// Runs `holdfast host-agent`.
pub fn agent(plan: Option<&str>) -> anyhow::Result<ExitCode> {
    // systemd signals all processes of the service, but the agent must outlive its node.
    let _ignored = Signals::catch()?;
    plan.map_or_else(host::clean_up, host::agent::run)?;
    Ok(ExitCode::SUCCESS)
}

/// Opens the sockets, and then prepares the host.
pub fn attach(
    config: &NodeConfig,
    host: &Host,
) -> anyhow::Result<(Attachment, (HostPlane, Tunnel<Mbuf>))> {
    let (cluster, node, port) = (&config.cluster, &config.node, config.cluster.control_port);
    let heartbeats = host::bind((host.address, port).into(), true)?;
    let socket = host::bind((host.address, port + 1).into(), false)?;
    let inner =
        |address: IpAddr| Addr::from(address).as_ipv4().expect("the internal link uses IPv4");
    let ends = config.peers.iter().map(|peer| inner(peer.links[0])).zip(host.peers_at(port + 1));
    let tunnel = Tunnel::new(socket, inner(node.links[0].address.address), ends);
    let plan = Plan {
        device: node.lan.device.clone(),
        mac: cluster.vmac.0,
        mtu: cluster.mtu,
        vips: cluster.vips.iter().map(|vip| vip.address).collect(),
        internal: node.lan.addresses.iter().map(|own| own.address).collect(),
        address: host.address,
        timeout: Duration::from_millis(cluster.detection_timeout_ms.into()),
        detects_conflicts: config.probes_vips(),
    };
    let attachment = Attachment::new(&plan, "host-agent")?;
    let lease_us = config.member().detection_timeout_us;
    let plane = HostPlane::new(heartbeats, port, attachment.requests()?, peers(host), lease_us);
    Ok((attachment, (plane, tunnel)))
}

pub fn peers(host: &Host) -> Peers {
    std::array::from_fn(|index| host.peers.get(index).copied())
}

/// Returns the MAC address with which a node in host mode announces `vip`.
pub fn mac_of(config: &NodeConfig, vip: IpAddr) -> Option<config::MacAddress> {
    let own = config.node.host.as_ref()?.address;
    host::Topology::read().ok()?.interface_for(vip, own)?.mac().map(config::MacAddress)
}

/// Passes the agent's reports to the member. A node without its agent is unreachable, so it then exits.
pub fn watch(attachment: &Attachment, member: WakingSender<MemberQuery>) -> std::io::Result<()> {
    attachment.watch(move |status| match status {
        Some(status) => {
            drop(member.send_timeout(MemberQuery::Host(status), Duration::from_secs(1)))
        }
        None => {
            eprintln!(
                "holdfast: the host agent has failed; exiting so that the peer can take over"
            );
            // Exit handlers must not run while the workers do.
            signal_hook::low_level::exit(crate::exit::PROBLEM.into())
        }
    })
}
