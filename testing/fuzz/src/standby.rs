//! Relays with a hot standby for the `snapshot` target. The actions are those of [`replay`](crate::replay), but each
//! client has three peers: itself, its active backend and its standby.

use std::sync::{Arc, LazyLock};

use engine::addr::{Endpoint, Flow};
use engine::settings::{
    PoolMode, PoolSettings, ServiceKind, ServiceSettings, Settings, StandbySettings,
};
use engine::shard::{ConnectionId, Shard};

use crate::forwarding::{CLIENT, VIP, save, small_settings, with_restored};
use crate::input::{Action, decode, encode};
use crate::replay::{COMMAND, DATA, FIN, RST, SYN, WAIT, act_on};

/// The number of clients. Each pool has a third of them.
const CLIENTS: u8 = 6;
const BACKEND_PORTS: [u16; 2] = [8001, 8002];

const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nab";
/// The actions before the snapshot. They leave a standby that is behind, one that is ahead, an incomplete head, an
/// active backend that has closed, and a standby whose client has reset its connection.
const BEFORE: &[Action] = &[
    (DATA, 0, "HEAD / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\n\r\nPUT / HT"),
    (DATA, 1, "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n"),
    (DATA, 1, CHUNKED),
    (DATA, 4, "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 2"),
    (DATA, 5, CHUNKED),
    (DATA, 7, "reply"),
    (FIN, 7, ""),
    (DATA, 16, "done"),
    (RST, 15, ""),
];
/// The actions that continue each of those connections after the snapshot.
const AFTER: &[Action] = &[
    (RST, 1, ""),
    (WAIT, 20, ""),
    (DATA, 2, "HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n"),
    (
        DATA,
        2,
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
    ),
    (DATA, 8, "reply, and more"),
    (DATA, 17, "done"),
];

pub(crate) static CONFIG: LazyLock<Arc<Settings>> = LazyLock::new(|| {
    let backends = BACKEND_PORTS.map(|port| Endpoint::new(CLIENT, port));
    let names = ["http", "both", "plain"];
    let service = |(pool, name)| ServiceSettings::new(name, 80 + pool, ServiceKind::Relay { pool });
    small_settings(|it| {
        it.max_connections = 24;
        it.pool_blocks = 48;
        it.services = (0..).zip(names).map(service).collect();
        it.pools = names.map(|name| PoolSettings::new(name, &backends)).into();
        for (index, pool) in it.pools.iter_mut().enumerate() {
            let mut standby = StandbySettings::default();
            (standby.is_http, standby.waits_for_both, standby.is_stateless) =
                (index < 2, index == 1, index == 1);
            (standby.max_lag_bytes, standby.wait_us) = (300, 1_000_000);
            pool.mode = PoolMode::Standby(standby);
        }
    })
});

#[must_use]
pub fn snapshot() -> Vec<u8> {
    let mut shard = Shard::new(0, Arc::clone(&CONFIG), Arc::default());
    for client in 0..CLIENTS {
        [SYN, DATA].into_iter().for_each(|kind| act(&mut shard, kind, 3 * client, &[]));
    }
    BEFORE.iter().for_each(|&(kind, peer, text)| act(&mut shard, kind, peer, text.as_bytes()));
    assert_eq!((0..3).map(|pool| shard.pools().standby_counts(pool).protected).sum::<u32>(), 5);
    save(&shard)
}

#[must_use]
pub fn seed() -> Vec<u8> {
    encode(AFTER)
}

pub fn restore_and_run(snapshot: &[u8], encoded: &[u8]) {
    with_restored(&CONFIG, snapshot, |shard| {
        decode(encoded, COMMAND).for_each(|(kind, peer, payload)| act(shard, kind, peer, payload));
    });
}

fn act(shard: &mut Shard, kind: u8, peer: u8, payload: &[u8]) {
    act_on(shard, flow_of(shard, peer), (kind, peer, payload));
}

fn flow_of(shard: &Shard, peer: u8) -> Option<Flow> {
    let (client, role) = (u16::from(peer / 3 % CLIENTS), u32::from(peer % 3));
    let flow = Flow {
        local: Endpoint::new(VIP, 80 + client % 3),
        remote: Endpoint::new(CLIENT, 40_000 + client),
    };
    // The clients connected in order, and each one's legs took the next two slots.
    let leg = || Some(shard.connections().info(ConnectionId(3 * u32::from(client) + role))?.flow);
    if role == 0 { Some(flow) } else { leg() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_stays_consistent_in_any_order_of_events() {
        let (snapshot, texts) = (snapshot(), [BEFORE, AFTER].concat());
        let mut state = 1u64;
        let mut below = |end: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % end
        };
        for _ in 0..500 {
            let event = |_| {
                let kind = if below(2) == 0 { DATA } else { below(6) as u8 };
                (kind, below(3 * usize::from(CLIENTS)) as u8, texts[below(texts.len())].2)
            };
            restore_and_run(&snapshot, &encode(&(0..60).map(event).collect::<Vec<_>>()));
        }
    }
}
