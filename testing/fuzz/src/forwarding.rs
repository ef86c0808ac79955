//! Forwarded connections for the `node` and `snapshot` targets. Provides one service per forwarding mode, and a shard
//! with forwarded connections in every state.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use engine::addr::{Addr, Endpoint};
use engine::egress::CountingEgress;
use engine::seq::SeqNumber;
use engine::settings::{
    Keepalive, PoolMode, PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, Settings,
    SettingsBuilder,
};
use engine::shard::{
    Arrival, BackendChange, BackendUpdate, ForwardChange, ForwardReport, Input, NO_SLOT, Shard,
};
use engine::wire::tcp::{Flags, Options};

use crate::VALID;
use crate::packets::Segment;

/// The ports of the services: basic forwarding, with a PROXY header, direct return, and IPv6 backends.
pub const PORTS: [u16; 4] = [81, 82, 83, 84];
pub const VIP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
pub const VIP_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x64);
/// The client's address, which the backends also use.
pub const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 9);
pub const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 9);

/// Returns a configuration with the forwarding services, and with limits and timeouts that a short input can reach.
#[must_use]
pub fn config() -> SettingsBuilder {
    let pool = |name, host: Addr| {
        let mut pool = PoolSettings::new(name, &[8001, 8002].map(|port| Endpoint::new(host, port)));
        pool.backends[0].max_connections = Some(2);
        pool.with(|it| {
            it.mode = PoolMode::Forward;
            it.connect_timeout_us = 600_000;
        })
    };
    let service = |(pool, port)| {
        ServiceSettings::new(&format!("forward-{port}"), port, ServiceKind::Relay { pool }).with(
            |it| {
                it.keepalive =
                    Some(Keepalive { idle_us: 1_000_000, interval_us: 1_000_000, probes: 2 })
            },
        )
    };
    SettingsBuilder::default().with(|it| {
        it.vips = vec![VIP.into(), VIP_V6.into()];
        it.max_connections = 8;
        it.pool_blocks = 64;
        it.tx_segments = 64;
        it.max_packets_per_step = 16;
        it.services = (0..).zip(PORTS).map(service).collect();
        it.pools = vec![
            pool("plain", CLIENT.into()),
            pool("proxy", CLIENT.into()).with(|it| it.proxy_header = ProxyHeader::V2),
            pool("direct", CLIENT.into()).with(|it| it.mode = PoolMode::Direct),
            pool("ipv6", CLIENT_V6.into()),
        ];
    })
}

/// Returns a client's SYN. `number` selects both the source port and the service.
#[must_use]
pub fn syn(number: u8) -> Segment {
    let (client, vip): (Addr, Addr) = match number & 3 {
        3 => (CLIENT_V6.into(), VIP_V6.into()),
        _ => (CLIENT.into(), VIP.into()),
    };
    Segment {
        from: Endpoint::new(client, 40_000 + u16::from(number)),
        to: Endpoint::new(vip, PORTS[usize::from(number & 3)]),
        seq: SeqNumber(1000),
        ack: SeqNumber(0),
        flags: Flags::SYN,
        window: 1000,
        options: Options { mss: Some(9000), ..Options::default() },
        payload: Vec::new(),
    }
}

/// Decodes `bits` into a backend command.
#[must_use]
pub fn backend_command(bits: u8) -> BackendUpdate {
    let changes =
        [BackendChange::Down, BackendChange::Up, BackendChange::Disabled, BackendChange::Weight(3)];
    let (pool, backend) = ((bits & 3).into(), (bits >> 2 & 1).into());
    BackendUpdate {
        pool,
        backend,
        change: changes[usize::from(bits >> 3 & 3)],
        ends: bits & 32 != 0,
    }
}

/// Builds the settings of a small shard that serves [`VIP`].
pub(crate) fn small_settings(change: impl FnOnce(&mut SettingsBuilder)) -> Arc<Settings> {
    let base = SettingsBuilder::default().with(|it| {
        it.vips = vec![VIP.into()];
        it.pool_blocks = 64;
        it.tx_segments = 64;
    });
    base.with(change).build().expect("the settings should be valid")
}

pub(crate) static CONFIG: LazyLock<Arc<Settings>> =
    LazyLock::new(|| config().build().expect("the settings should be valid"));

/// Returns a snapshot with one connection in the state after each [`ForwardChange`] that applies to a new one.
#[must_use]
pub fn snapshot() -> Vec<u8> {
    let mut shard = Shard::new(0, Arc::clone(&CONFIG), Arc::default());
    (0..8).for_each(|number| act(&mut shard, [SYN, number]));
    (0..8).for_each(|number| act(&mut shard, [number, number]));
    save(&shard)
}

pub fn restore_and_run(snapshot: &[u8], encoded: &[u8]) {
    with_restored(&CONFIG, snapshot, |shard| {
        encoded.as_chunks().0.iter().for_each(|action| act(shard, *action));
    });
}

/// Restores a shard, unless the snapshot is rejected, and calls `run` on it. The shard must stay restorable.
pub(crate) fn with_restored(config: &Arc<Settings>, snapshot: &[u8], run: impl FnOnce(&mut Shard)) {
    if let Ok(mut shard) = Shard::restore(Arc::clone(config), Arc::default(), snapshot) {
        run(&mut shard);
        assert_restorable(&shard, config);
    }
}

pub(crate) fn assert_restorable(shard: &Shard, config: &Arc<Settings>) {
    match Shard::restore(Arc::clone(config), Arc::default(), &save(shard)) {
        Ok(twin) => assert_eq!(twin.full_digest(), shard.full_digest()),
        Err(error) => {
            assert!(
                crate::snapshot::is_counter_overflow(&error),
                "a fresh snapshot should be restorable: {error}"
            )
        }
    }
}

pub(crate) fn save(shard: &Shard) -> Vec<u8> {
    let mut bytes = Vec::new();
    shard.save(&mut bytes);
    bytes
}

/// The kinds of actions, which follow the numbers of the [`ForwardChange`]s.
const SYN: u8 = 10;
const COMMAND: u8 = 11;
const REPORT: u8 = 12;

/// Applies one log record to the shard.
fn act(shard: &mut Shard, [kind, selector]: [u8; 2]) {
    let (now, egress) = (shard.now().plus_us(1000), &mut CountingEgress::default());
    let id = u32::from(selector % 10);
    match kind % (REPORT + 1) {
        SYN => {
            let arrival = Arrival { packet: &syn(selector).to_bytes(), slot: NO_SLOT };
            shard.apply(now, Input::Segments(&[arrival]), egress).expect("the SYN is well-formed");
        }
        COMMAND => {
            shard.apply(now, Input::Command(&backend_command(selector)), egress).expect(VALID)
        }
        REPORT => {
            let report = ForwardReport { bytes_in: selector.into(), ..ForwardReport::default() };
            shard.apply(now, Input::ForwardReports(&[(id, report)]), egress).expect(VALID);
        }
        number => {
            let change = ForwardChange::from_number(number).map(|change| (id, change));
            shard.apply(now, Input::ForwardChanges(change.as_slice()), egress).expect(VALID);
        }
    }
    assert_eq!(shard.check(), Ok(()));
}
