//! The poll loop's sockets in host mode: the LAN heartbeats, and the requests to the [agent](host::agent).

use std::net::UdpSocket;
use std::os::unix::net::UnixStream;

use contract::{Directive, Path, PeerIndex, Report};
use controlplane::{AnyRegister, Node};
use host::LeaseClient;
use rustix::net::{SendFlags, send};

/// The heartbeat socket wakes no worker, because the same heartbeats arrive on the link. It is read at most this often.
const READ_INTERVAL_US: u64 = 1_000;
/// Bounds the time spent on a flood, but lets a node read all heartbeats that have arrived during a stall.
const US_PER_DATAGRAM: u64 = 50;
const MAX_DATAGRAMS: u64 = 16_384;

/// Connects the control plane to the host. The poll loop calls it, so none of its methods block.
#[derive(Debug)]
pub struct HostPlane {
    /// The path that replaces the LAN. The log cannot fill its queue, on which the post-stall quarantine relies.
    heartbeats: UdpSocket,
    port: u16,
    read_us: u64,
    agent: UnixStream,
    pub(crate) lease: LeaseClient,
}

impl HostPlane {
    /// `heartbeats` is bound to `port`, which the peers use too.
    pub fn new(heartbeats: UdpSocket, port: u16, agent: UnixStream, lease: LeaseClient) -> Self {
        HostPlane { heartbeats, port, read_us: 0, agent, lease }
    }

    pub(crate) fn poll(
        &mut self,
        now_us: u64,
        node: &mut Node<AnyRegister>,
        report: &Report,
        emit: &mut impl FnMut(Path, PeerIndex, &[u8]),
    ) -> Directive {
        if now_us >= self.read_us + READ_INTERVAL_US {
            self.read_heartbeats(now_us, node);
        }
        let peers = self.lease.peers();
        let directive = self.lease.poll(now_us, node, report, &mut |path, peer, datagram| {
            match (path, peers[peer.as_usize()]) {
                // The peer reports a path on which nothing arrives.
                (Path::Lan, Some(address)) => {
                    drop(self.heartbeats.send_to(datagram, (address, self.port)))
                }
                (Path::Lan, None) => {}
                (Path::Link(_), _) => emit(path, peer, datagram),
            }
        });
        if let Some(request) = self.lease.take_request(now_us) {
            let _repeated =
                send(&self.agent, &request.to_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
        }
        directive
    }

    fn read_heartbeats(&mut self, now_us: u64, node: &mut Node<AnyRegister>) {
        let (elapsed_us, mut datagram) =
            (now_us - std::mem::replace(&mut self.read_us, now_us), [0; 2048]);
        for _ in 0..MAX_DATAGRAMS.min(elapsed_us / US_PER_DATAGRAM) {
            let Ok(len) = self.heartbeats.recv(&mut datagram) else { break };
            let _counted = node.receive(now_us, 0, Path::Lan, &datagram[..len]);
        }
    }
}
