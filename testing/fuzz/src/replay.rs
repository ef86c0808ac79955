//! Relays with replay for the `snapshot` target. Provides a shard with journals in several states, whose clients and
//! backends then send arbitrary bytes. Each action consists of a kind, a peer, a length and a payload.

use std::sync::{Arc, LazyLock};

use engine::addr::{Endpoint, Flow};
use engine::egress::CountingEgress;
use engine::seq::SeqNumber;
use engine::settings::{
    PoolMode, PoolSettings, ReplaySettings, ServiceKind, ServiceSettings, Settings,
};
use engine::shard::{Arrival, ConnectionId, Input, NO_SLOT, Shard};
use engine::tcp::State;
use engine::wire::tcp::{Flags, Options};

use crate::VALID;
use crate::forwarding::{CLIENT, VIP, backend_command, save, small_settings, with_restored};
use crate::input::{Action, decode, encode};
use crate::packets::Segment;

/// The number of clients. Even peers are clients, and each next odd peer is that client's backend. The last client uses
/// raw replay.
const CLIENTS: u8 = 5;
pub(crate) const DATA: u8 = 0;
pub(crate) const FIN: u8 = 1;
pub(crate) const RST: u8 = 2;
pub(crate) const SYN: u8 = 3;
pub(crate) const WAIT: u8 = 4;
pub(crate) const COMMAND: u8 = 5;

const GET: &str = "GET / HTTP/1.1\r\nHost: h\r\n\r\n";
const SIZED: &str = "HTTP/1.1 200 OK\r\nETag: \"a\"\r\nContent-Length: 6\r\n\r\nabc";
/// The actions before the snapshot. They leave a replacement backend catching up, an incomplete chunk, a partial
/// header, a parked client, and a raw connection whose replacement backend is catching up.
const BEFORE: &[Action] = &[
    (DATA, 0, GET),
    (DATA, 1, SIZED),
    (RST, 1, ""),
    (DATA, 2, GET),
    (DATA, 3, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nab"),
    (DATA, 4, "HEAD / HTTP/1.1\r\n\r\nOPTIONS * HT"),
    (DATA, 5, "HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 2"),
    (FIN, 7, ""),
    (DATA, 8, "ask"),
    (DATA, 9, "answer"),
    (RST, 9, ""),
];
/// The actions that continue each of those connections after the snapshot.
const AFTER: &[Action] = &[
    (DATA, 1, SIZED),
    (DATA, 1, "def"),
    (DATA, 3, "cd\r\n0;x\r\nDigest: d\r\n\r\n"),
    (DATA, 4, "TP/1.0\r\nConnection: keep-alive\r\nAuthorization: x\r\n\r\n"),
    (DATA, 5, "04 None\r\nConnection: close\r\n\r\n"),
    (DATA, 6, "POST / HTTP/1.1\r\nUpgrade: x\r\n\r\n"),
    (DATA, 9, "answer, and more"),
    (WAIT, 20, ""),
];

pub(crate) static CONFIG: LazyLock<Arc<Settings>> = LazyLock::new(|| {
    let backends = [8001, 8002].map(|port| Endpoint::new(CLIENT, port));
    let pool = |name, is_http| {
        PoolSettings::new(name, &backends).with(|it| {
            let replay =
                ReplaySettings::default().with(|it| (it.is_http, it.max_kib) = (is_http, 1));
            it.mode = PoolMode::Replay(replay);
        })
    };
    let service = |name, pool| ServiceSettings::new(name, 80 + pool, ServiceKind::Relay { pool });
    small_settings(|it| {
        it.max_connections = 14;
        it.services = vec![service("http", 0), service("plain", 1)];
        it.pools = vec![pool("http", true), pool("plain", false)];
    })
});

#[must_use]
pub fn snapshot() -> Vec<u8> {
    let mut shard = Shard::new(0, Arc::clone(&CONFIG), Arc::default());
    for kind in [SYN, DATA] {
        (0..CLIENTS).for_each(|client| act(&mut shard, kind, 2 * client, &[]));
    }
    BEFORE.iter().for_each(|&(kind, peer, text)| act(&mut shard, kind, peer, text.as_bytes()));
    let covered = shard.pools().counts().map(|pool| pool.replay.covered - pool.replay.uncovered);
    assert_eq!(covered.sum::<u64>(), u64::from(CLIENTS));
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

/// Runs an action whose peer uses `flow`.
pub(crate) fn act_on(
    shard: &mut Shard,
    flow: Option<Flow>,
    (kind, peer, payload): (u8, u8, &[u8]),
) {
    let egress = &mut CountingEgress::default();
    match (kind, flow) {
        (WAIT, _) => shard
            .apply(shard.now().plus_us(u64::from(peer) * 100_000), Input::Segments(&[]), egress)
            .expect(VALID),
        (COMMAND, _) => {
            shard.apply(shard.now(), Input::Command(&backend_command(peer)), egress).expect(VALID)
        }
        (_, Some(flow)) => {
            let flags = [Flags::ACK, Flags::FIN | Flags::ACK, Flags::RST, Flags::SYN];
            send(shard, flow, flags[usize::from(kind)], payload);
        }
        (_, None) => {}
    }
    // Backends accept connections immediately.
    let opening: Vec<_> =
        shard.connections().states().filter(|(_, state)| *state == State::SynSent).collect();
    opening.into_iter().for_each(|(flow, _)| send(shard, flow, Flags::SYN | Flags::ACK, &[]));
    assert_eq!(shard.check(), Ok(()));
}

fn flow_of(shard: &Shard, peer: u8) -> Option<Flow> {
    let client = peer / 2 % CLIENTS;
    let local = Endpoint::new(VIP, 80 + u16::from(client == CLIENTS - 1));
    let flow = Flow { local, remote: Endpoint::new(CLIENT, 40_000 + u16::from(client)) };
    if peer.is_multiple_of(2) {
        return Some(flow);
    }
    let id = shard.connections().list(0).find(|info| info.flow == flow)?.id;
    Some(shard.connections().backend_leg(ConnectionId(id))?.flow)
}

/// Sends a peer's next in-order segment, which acknowledges everything.
fn send(shard: &mut Shard, flow: Flow, flags: Flags, payload: &[u8]) {
    let (from, to) = (flow.remote, flow.local);
    // A mutated snapshot may contain connections that no packet can match.
    if !from.addr.is_same_version(&to.addr) {
        return;
    }
    let numbers = shard.connections().state_of(&flow).map(|state| (state.rcv_nxt, state.snd_nxt));
    let (seq, ack) = numbers.unwrap_or((SeqNumber(1000), SeqNumber(0)));
    let (options, payload) = (Options::default(), payload.to_vec());
    let packet = Segment { from, to, seq, ack, flags, window: 4000, options, payload }.to_bytes();
    let arrivals = [Arrival { packet: &packet, slot: NO_SLOT }];
    let _result = shard.apply(
        shard.now().plus_us(1000),
        Input::Segments(&arrivals),
        &mut CountingEgress::default(),
    );
}
