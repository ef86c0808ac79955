//! Connections as the admin API lists them.

use std::net::SocketAddr;

use admin::{BackendLeg, ConnRow, TcpState};
use engine::{addr::Endpoint, shard::ConnectionInfo, tcp::State};
use worker::query::{Listed, ListedForwarded};

use crate::config::Cluster;

/// What the admin API tells of a connection.
pub fn row(shard: u16, listed: &Listed, cluster: &Cluster) -> ConnRow {
    let info = &listed.client;
    let (rtt_us, rtt_var_us) = rtt(info);
    ConnRow {
        shard,
        state: state(info.state),
        local: socket_address(&info.flow.local),
        remote: socket_address(&info.flow.remote),
        service: info.service_name.clone(),
        recv_queue: info.recv_queue,
        send_queue: info.send_queue,
        rtt_us,
        rtt_var_us,
        rto_us: info.rto_us,
        cwnd: info.cwnd.into(),
        mss: info.mss.into(),
        retransmissions: info.retransmissions.into(),
        bytes_in: info.bytes_in,
        bytes_out: info.bytes_out,
        idle_us: Some(info.idle_us),
        client: listed.behind.as_ref().map(socket_address),
        backend: listed.server.as_ref().map(|info| {
            let name = listed.server_place.and_then(|place| backend_name(place, cluster));
            Box::new(backend_leg(info, name))
        }),
        forwarded: false,
    }
}

/// The same of a forwarded connection. Its ends alone know of queues and round-trip times.
pub fn forwarded_row(shard: u16, listed: &ListedForwarded, cluster: &Cluster) -> ConnRow {
    let ListedForwarded { info, state: known, idle_us } = listed;
    let (bytes_in, bytes_out) = (info.reported.bytes_in, info.reported.bytes_out);
    let backend = BackendLeg {
        name: backend_name(info.server_place, cluster)
            .unwrap_or_else(|| info.server.remote.to_string()),
        state: state(*known),
        local: socket_address(&info.server.local),
        remote: socket_address(&info.server.remote),
        recv_queue: 0,
        send_queue: 0,
        rtt_us: None,
        rtt_var_us: None,
        rto_us: 0,
        cwnd: 0,
        mss: 0,
        retransmissions: 0,
        bytes_in: bytes_out,
        bytes_out: bytes_in,
        idle_us: *idle_us,
    };
    ConnRow {
        shard,
        state: state(*known),
        local: socket_address(&info.client.local),
        remote: socket_address(&info.client.remote),
        service: info.service_name.clone(),
        recv_queue: 0,
        send_queue: 0,
        rtt_us: None,
        rtt_var_us: None,
        rto_us: 0,
        cwnd: 0,
        mss: 0,
        retransmissions: 0,
        bytes_in,
        bytes_out,
        idle_us: *idle_us,
        client: None,
        backend: Some(Box::new(backend)),
        forwarded: true,
    }
}

fn backend_leg(info: &ConnectionInfo, name: Option<String>) -> BackendLeg {
    let (rtt_us, rtt_var_us) = rtt(info);
    BackendLeg {
        name: name.unwrap_or_else(|| info.flow.remote.to_string()),
        state: state(info.state),
        local: socket_address(&info.flow.local),
        remote: socket_address(&info.flow.remote),
        recv_queue: info.recv_queue,
        send_queue: info.send_queue,
        rtt_us,
        rtt_var_us,
        rto_us: info.rto_us,
        cwnd: info.cwnd.into(),
        mss: info.mss.into(),
        retransmissions: info.retransmissions.into(),
        bytes_in: info.bytes_in,
        bytes_out: info.bytes_out,
        idle_us: Some(info.idle_us),
    }
}

/// The server's name. `None`: the pool has it no more.
fn backend_name((pool, server): (u16, u16), cluster: &Cluster) -> Option<String> {
    let backends = &cluster.pools.get(usize::from(pool))?.backends;
    Some(backends.get(usize::from(server))?.name.clone())
}

/// Round-trip time and its variation, once measured.
fn rtt(info: &ConnectionInfo) -> (Option<u64>, Option<u64>) {
    let measured = |us: u32| (info.srtt_us > 0).then_some(us.into());
    (measured(info.srtt_us), measured(info.rttvar_us))
}

fn socket_address(endpoint: &Endpoint) -> SocketAddr {
    SocketAddr::new(endpoint.addr.to_ip(), endpoint.port)
}

fn state(state: State) -> TcpState {
    match state {
        State::Closed => TcpState::Closed,
        State::SynSent => TcpState::SynSent,
        State::SynReceived => TcpState::SynRecv,
        State::Established => TcpState::Established,
        State::FinWait1 => TcpState::FinWait1,
        State::FinWait2 => TcpState::FinWait2,
        State::CloseWait => TcpState::CloseWait,
        State::Closing => TcpState::Closing,
        State::LastAck => TcpState::LastAck,
        State::TimeWait => TcpState::TimeWait,
    }
}
