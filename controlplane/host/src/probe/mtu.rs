//! Tests which packet sizes the host and its switch port pass.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use contract::Outcomes;
use rustix::net::sockopt;

use super::{PORT, echo, stand_ins};
use crate::{Plan, Topology};

const MIN_MTU: u32 = 1280;

/// Tests 32 packet sizes, up to the cluster's MTU, against the routes to the stand-ins. A switch port can have a
/// smaller MTU than the host, so the largest size must also reach a neighbor.
pub fn scale(plan: &Plan, backends: &[SocketAddr], topology: &Topology) -> Outcomes {
    let largest = u32::from(plan.mtu);
    let both = |vip: &IpAddr| [stand_ins::near(*vip, topology), stand_ins::distant(*vip, topology)];
    let mut outcomes = Outcomes::default();
    if let Some(mtu) = plan.vips.iter().flat_map(both).flatten().filter_map(path_mtu).min() {
        let span = largest.saturating_sub(MIN_MTU);
        for step in 0..32 {
            outcomes.add(step as usize, mtu >= largest - span * step / 31);
        }
    }

    let gateways = topology.gateways(&plan.vips, plan.address).into_iter();
    let mut neighbors = gateways
        .map(|(_, gateway)| gateway)
        .chain(backends.iter().map(SocketAddr::ip))
        .filter(|address| topology.facing(*address).is_some());
    if let Some((neighbor, mtu)) = neighbors.find_map(|address| Some((address, path_mtu(address)?)))
        && echo::drops_only_large(neighbor, mtu.min(largest) as usize).unwrap_or(false)
    {
        outcomes.add(0, false);
    }
    outcomes
}

fn path_mtu(remote: IpAddr) -> Option<u32> {
    let socket = connect(remote).ok()?;
    if remote.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }.ok()
}

/// Makes the kernel select a route, without sending anything.
pub fn connect(remote: IpAddr) -> io::Result<UdpSocket> {
    let any = if remote.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((remote, PORT))?;
    Ok(socket)
}
