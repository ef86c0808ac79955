//! Tests of the settings of an application's connections.

use engine::service::ByteStream;
use engine::settings::{ServiceKind, ServiceSettings, SettingsBuilder};
use engine::shard::{Client, ConnectionId};
use engine::time::Instant;

use crate::support::{
    Recorder, Step, client, client_shard, config, parse, parse_all, server, shard,
};

fn external(port: u16) -> ServiceSettings {
    ServiceSettings::new("program", port, ServiceKind::External)
}

fn app_config(services: Vec<ServiceSettings>) -> SettingsBuilder {
    config().with(|it| it.services = services)
}

/// Returns an application's shard that has one established connection to another shard.
fn connected(ours: SettingsBuilder) -> (Client, ConnectionId) {
    let (mut local_shard, mut peer) = (client_shard(ours), shard(app_config(vec![external(80)])));
    let mut out = Recorder::default();
    let now = Instant::from_micros(1000);
    let id = local_shard
        .connect(now, client(4000), server(80), 0, &mut out)
        .expect("a connection slot must be free");
    for _ in 0..2 {
        let mut back = Recorder::default();
        let sent = std::mem::take(&mut out.packets);
        let segments = parse_all(&sent);
        peer.step(now, &segments, &mut back);
        local_shard.step(now, &parse_all(&back.packets), &mut out);
    }
    (local_shard, id)
}

#[test]
fn user_timeout_aborts_unacknowledged_connection() {
    let mut service = external(0);
    service.user_timeout_us = Some(3_000_000);
    let (mut local_shard, id) = connected(app_config(vec![service]));
    let mut out = Recorder::default();
    local_shard.stream(id).expect("the connection must exist").write(b"anybody?");
    local_shard.flush(&mut out);
    let start = local_shard.now();
    while let Some(deadline) = local_shard.next_deadline()
        && local_shard.connections().info(id).is_some()
    {
        local_shard.step(deadline, &[], &mut out);
    }
    let waited_us = local_shard.now().since_us(start);
    // The tail loss probe is sent first, which restarts the timer.
    assert!((3_000_000..3_300_000).contains(&waited_us), "{waited_us}");
    let last = out.packets.last().expect("a packet must have been sent");
    assert!(parse(last).flags.rst());
}
