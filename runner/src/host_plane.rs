//! The poll loop's side of host mode: the LAN heartbeats, and the requests to the [agent](host::agent).

use std::net::UdpSocket;
use std::os::unix::net::UnixStream;

use controlplane::{AnyRegister, Member};
use engine::{addr::Addr, wire::ethernet::Mac};
use host::{Lease, Peers, Request, Status};
use replication::{Directive, Path, PeerIndex, Report, Role};
use rustix::net::{SendFlags, send};

/// The heartbeat socket wakes no worker, because the same heartbeats arrive on the link. It is read at most this often.
const READ_INTERVAL_US: u64 = 1_000;
/// Bounds the time spent on a flood, but lets a node read all heartbeats that have arrived during a stall.
const US_PER_DATAGRAM: u64 = 50;
const MAX_DATAGRAMS: u64 = 16_384;
const RENEWALS_PER_LEASE: u64 = 5;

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
    /// `heartbeats` is bound to `port`, which the peers use too. The agent's lease lasts for `lease_us`.
    pub fn new(
        heartbeats: UdpSocket,
        port: u16,
        agent: UnixStream,
        peers: Peers,
        lease_us: u64,
    ) -> Self {
        HostPlane {
            heartbeats,
            port,
            read_us: 0,
            agent,
            request: Request { peers, ..Request::default() },
            next_request_us: 0,
            renewal_us: lease_us / RENEWALS_PER_LEASE,
            status: Status::default(),
            served_elsewhere_us: None,
        }
    }

    pub(crate) fn note_status(
        &mut self,
        now_us: u64,
        status: Status,
        member: &mut Member<AnyRegister>,
    ) {
        member.note_carrier(now_us, status.has_carrier);
        self.served_elsewhere_us =
            status.saw_announcement.then_some(now_us).or(self.served_elsewhere_us);
        if status.serial == self.request.serial {
            status.is_connected.into_iter().for_each(|it| member.note_connectivity(now_us, it));
            self.status = Status { conflict: status.conflict.or(self.status.conflict), ..status };
        }
    }

    pub(crate) fn set_peers(&mut self, now_us: u64, peers: Peers) {
        self.send(now_us, Request { peers, ..self.request });
    }

    pub(crate) fn take_conflict(&mut self) -> Option<(Addr, Mac)> {
        self.status.conflict.take().map(|(vip, mac)| (vip.into(), Mac(mac)))
    }

    /// Polls the member, and delays the parts of its directive for which the host's routes are not ready.
    pub(crate) fn poll(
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
