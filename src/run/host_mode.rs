//! The node's side of host mode: the heartbeat socket, the link's tunnel, and the requests to the [agent](host::agent).

use std::{
    net::{IpAddr, UdpSocket},
    os::unix::net::UnixStream,
    process::ExitCode,
    time::Duration,
};

use config::{Host, NodeConfig};
use controlplane::{AnyRegister, Member};
use dpdk::Mbuf;
use engine::{addr::Addr, wire::ethernet::Mac};
use host::{Attachment, Lease, Peers, Plan, Request, Status};
use replication::{Directive, Path, PeerIndex, Report, Role};
use rustix::net::{SendFlags, send};
use worker::{WakingSender, nic::tunnel::Tunnel};

use super::{Signals, member::MemberQuery};

/// The heartbeat socket wakes no worker, because the same heartbeats arrive on the link. It is read at most this often.
const READ_INTERVAL_US: u64 = 1_000;
/// Bounds the time spent on a flood, but lets a node read all heartbeats that have arrived during a stall.
const US_PER_DATAGRAM: u64 = 50;
const MAX_DATAGRAMS: u64 = 16_384;
const RENEWALS_PER_LEASE: u64 = 5;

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
    let plane = HostPlane {
        heartbeats,
        port,
        read_us: 0,
        agent: attachment.requests()?,
        request: Request { peers: peers(host), ..Request::default() },
        next_request_us: 0,
        renewal_us: config.member().detection_timeout_us / RENEWALS_PER_LEASE,
        status: Status::default(),
        served_elsewhere_us: None,
    };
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

/// Connects the member to the host. The poll loop calls it, so none of its methods block.
#[derive(Debug)]
pub struct HostPlane {
    /// The path that replaces the LAN. The log cannot fill its queue, on which the post-stall quarantine relies.
    heartbeats: UdpSocket,
    port: u16,
    read_us: u64,
    agent: UnixStream,
    request: Request,
    next_request_us: u64,
    renewal_us: u64,
    status: Status,
    served_elsewhere_us: Option<u64>,
}

impl HostPlane {
    pub fn note_status(&mut self, now_us: u64, status: Status, member: &mut Member<AnyRegister>) {
        member.note_carrier(now_us, status.has_carrier);
        self.served_elsewhere_us =
            status.saw_announcement.then_some(now_us).or(self.served_elsewhere_us);
        if status.serial == self.request.serial {
            status.is_connected.into_iter().for_each(|it| member.note_connectivity(now_us, it));
            self.status = Status { conflict: status.conflict.or(self.status.conflict), ..status };
        }
    }

    pub fn set_peers(&mut self, now_us: u64, peers: Peers) {
        self.send(now_us, Request { peers, ..self.request });
    }

    pub fn take_conflict(&mut self) -> Option<(Addr, Mac)> {
        self.status.conflict.take().map(|(vip, mac)| (vip.into(), Mac(mac)))
    }

    /// Polls the member, and delays the parts of its directive for which the host's routes are not ready.
    pub fn poll(
        &mut self,
        now_us: u64,
        member: &mut Member<AnyRegister>,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        if now_us >= self.read_us + READ_INTERVAL_US {
            self.read_heartbeats(now_us, member);
        }
        let report = &Report { served_elsewhere_us: self.served_elsewhere_us, ..*report };
        let mut directive =
            member.poll(now_us, report, &mut |path, peer: PeerIndex, datagram: &[u8]| match path {
                // The peer reports a path on which nothing arrives.
                Path::Lan => {
                    if let Some(address) = self.request.peers[peer.as_usize()] {
                        drop(self.heartbeats.send_to(datagram, (address, self.port)));
                    }
                }
                Path::Link(_) => emit(path, peer, datagram),
            });
        let lease = match directive.role {
            Role::Primary(_) if directive.silent => Lease::Lapse,
            Role::Primary(_) => Lease::Renew,
            _ => Lease::Release,
        };
        self.send(
            now_us,
            Request {
                lease,
                tests_connectivity: member.tests_connectivity(),
                probes_vips: member.probes_vips(),
                ..self.request
            },
        );
        self.status.holds_vips &= lease != Lease::Release;
        self.status.can_redirect &= lease == Lease::Release;
        directive.silent |= lease == Lease::Renew && !self.status.holds_vips;
        directive.forward_to.take_if(|_| !self.status.can_redirect);
        directive
    }

    fn read_heartbeats(&mut self, now_us: u64, member: &mut Member<AnyRegister>) {
        let (elapsed_us, mut datagram) =
            (now_us - std::mem::replace(&mut self.read_us, now_us), [0; 2048]);
        for _ in 0..MAX_DATAGRAMS.min(elapsed_us / US_PER_DATAGRAM) {
            let Ok(len) = self.heartbeats.recv(&mut datagram) else { break };
            let _counted = member.receive(now_us, Path::Lan, &datagram[..len]);
        }
    }

    fn send(&mut self, now_us: u64, request: Request) {
        if request != self.request {
            (self.request, self.next_request_us) =
                (Request { serial: request.serial.wrapping_add(1), ..request }, now_us);
        }
        if now_us >= self.next_request_us {
            self.next_request_us = now_us + self.renewal_us;
            let _repeated = send(
                &self.agent,
                &self.request.to_bytes(),
                SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
            );
        }
    }
}
