//! Converts connections into the rows that the admin API lists.

use std::net::SocketAddr;

use admin::{BackendLeg, ConnMode, ConnRow, ConnStandby, ConnStats, ConnTls, Coverage, TcpState};
use config::Cluster;
use engine::{
    addr::Endpoint,
    settings::ServiceKind,
    shard::{self, ConnectionInfo},
    tcp::State,
    tls::Details,
};
use worker::query::{ListedConnection, ListedForwarded};

/// Returns the row for a connection that terminates at this node.
pub fn row(shard: u16, listed: &ListedConnection, cluster: &Cluster) -> ConnRow {
    let info = &listed.client;
    let backend = listed.backend_index.and_then(|index| backend_name(index, cluster));
    let backend = listed.removed_backend.clone().or(backend);
    let standby_index = listed.backend_index.map(|(pool, _)| pool).zip(listed.standby);
    let standby = standby_index.and_then(|index| backend_name(index, cluster));
    let standby = listed.removed_standby.clone().or(standby);

    ConnRow {
        group: None,
        shard,
        state: state(info.state),
        local: socket_address(&info.flow.local),
        remote: socket_address(&info.flow.remote),
        service: info.service_name.clone(),
        stats: ConnStats {
            replay: listed.coverage.map(coverage),
            replay_cause: listed.replay_cause.map(|cause| cause.name().to_owned()),
            standby: listed.protection.map(|state| protection(state, standby.clone())),
            tls: listed.tls.as_ref().map(tls).map(Box::new),
            ..stats(info)
        },
        client: listed.original_client.as_ref().map(socket_address),
        backend: listed.backend.as_ref().map(|leg| backend_leg(leg, listed, backend)),
        standby_backend: listed.standby_leg.as_ref().map(|leg| backend_leg(leg, listed, standby)),
        forwarded: false,
        mode: Some(mode(listed, cluster)),
    }
}

/// Returns the row for a forwarded connection. Queue sizes and RTTs are known only to its endpoints.
pub fn forwarded_row(shard: u16, listed: &ListedForwarded, cluster: &Cluster) -> ConnRow {
    let ListedForwarded {
        info, pool, is_direct, removed_backend, state: tcp_state, idle_us, ..
    } = listed;
    let (bytes_in, bytes_out) = (info.reported.bytes_in, info.reported.bytes_out);
    let stats = ConnStats { bytes_in, bytes_out, idle_us: *idle_us, ..ConnStats::default() };
    let backend = BackendLeg {
        name: removed_backend
            .clone()
            .or_else(|| backend_name(info.backend_indices, cluster))
            .unwrap_or_else(|| info.backend.remote.to_string()),
        pool: pool.clone(),
        state: state(*tcp_state),
        local: socket_address(&info.backend.local),
        remote: socket_address(&info.backend.remote),
        stats: ConnStats { bytes_in: bytes_out, bytes_out: bytes_in, ..stats.clone() },
    };
    let mode = match (info.is_late_bound, is_direct) {
        (true, _) => ConnMode::LateBound,
        (_, true) => ConnMode::Direct,
        _ => ConnMode::Forwarded,
    };

    ConnRow {
        group: None,
        shard,
        state: state(*tcp_state),
        local: socket_address(&info.client.local),
        remote: socket_address(&info.client.remote),
        service: info.service_name.clone(),
        stats,
        client: info.behind.as_ref().map(socket_address),
        backend: Some(Box::new(backend)),
        standby_backend: None,
        forwarded: true,
        mode: Some(mode),
    }
}

fn mode(listed: &ListedConnection, cluster: &Cluster) -> ConnMode {
    // The index of a retired service is beyond those of the configured ones.
    let is_relay = || {
        let by_name = || cluster.services.iter().find(|it| it.name == listed.client.service_name);
        let service = cluster.services.get(usize::from(listed.client.service)).or_else(by_name);
        service.is_some_and(|service| matches!(service.kind, ServiceKind::Relay { .. }))
    };
    if listed.backend.is_some() || is_relay() { ConnMode::Relayed } else { ConnMode::Terminated }
}

fn backend_leg(
    info: &ConnectionInfo,
    client: &ListedConnection,
    name: Option<String>,
) -> Box<BackendLeg> {
    Box::new(BackendLeg {
        name: name.unwrap_or_else(|| info.flow.remote.to_string()),
        pool: client.pool.clone(),
        state: state(info.state),
        local: socket_address(&info.flow.local),
        remote: socket_address(&info.flow.remote),
        stats: stats(info),
    })
}

/// Returns the backend's name, or `None` if the backend has been removed from the pool.
fn backend_name((pool, backend): (u16, u16), cluster: &Cluster) -> Option<String> {
    let backends = &cluster.pools.get(usize::from(pool))?.backends;
    Some(backends.get(usize::from(backend))?.name.clone())
}

fn stats(info: &ConnectionInfo) -> ConnStats {
    let measured = |us: u32| (info.srtt_us > 0).then_some(us.into());
    ConnStats {
        recv_queue: info.recv_queue,
        send_queue: info.send_queue,
        rtt_us: measured(info.srtt_us),
        rtt_var_us: measured(info.rttvar_us),
        rto_us: info.rto_us,
        cwnd: info.cwnd.into(),
        mss: info.mss.into(),
        retransmissions: info.retransmissions.into(),
        bytes_in: info.bytes_in,
        bytes_out: info.bytes_out,
        idle_us: Some(info.idle_us),
        replay: None,
        replay_cause: None,
        standby: None,
        tls: None,
    }
}

fn tls(details: &Details) -> ConnTls {
    let if_known = |text: &String| (!text.is_empty()).then(|| text.clone());
    ConnTls {
        version: details.version.name().into(),
        cipher_suite: details.cipher_suite.clone(),
        server_name: if_known(&details.server_name),
        alpn: if_known(&details.alpn),
        client_name: details.client_name.clone(),
        resumed: details.is_resumed,
    }
}

fn protection(state: shard::Protection, backend: Option<String>) -> ConnStandby {
    match state.cause() {
        None => ConnStandby::Protected { backend },
        Some(cause) => ConnStandby::Unprotected { cause: cause.name().to_owned() },
    }
}

fn coverage(coverage: shard::Coverage) -> Coverage {
    match coverage {
        shard::Coverage::Covered => Coverage::Covered,
        shard::Coverage::Replayed => Coverage::Replayed,
        shard::Coverage::Uncovered => Coverage::Uncovered,
        shard::Coverage::Diverged => Coverage::Diverged,
    }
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
