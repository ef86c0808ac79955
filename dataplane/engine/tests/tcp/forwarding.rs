//! Tests of how a shard handles the SYNs and reported events of forwarded connections.

use std::net::Ipv6Addr;

use engine::addr::{Addr, Endpoint, Flow};
use engine::guard::{Guard, MAX_REPLY_LEN, Verdict};
use engine::hash::{flow_hash, shard_of};
use engine::seq::SeqNumber;
use engine::settings::{
    AtLimit, PoolMode, PoolSettings, ProxyHeader, ServiceKind, ServiceSettings, SettingsBuilder,
};
use engine::shard::{Arrival, BackendChange, BackendUpdate, ForwardChange, Input, NO_SLOT, Shard};
use engine::shard::{CommonState, EndReason, OpenClient, Remembered};
use engine::time::Instant;
use engine::wire::segment::{Segment, SegmentHeader};
use engine::wire::tcp::{Flags, Options};

use crate::support::{
    Recorder, Step, build_packet, content, copy_of, parse, reload, restore, saved,
};

const SHARDS: u16 = 4;
const SHARD: u16 = 2;

fn addr(last: u8) -> Addr {
    Addr::from_ipv4_octets([10, 0, 0, last])
}

fn config(endpoints: u8) -> SettingsBuilder {
    let endpoints: Vec<Endpoint> =
        (1..=endpoints).map(|last| Endpoint::new(addr(last), 80)).collect();
    SettingsBuilder::default().with(|it| {
        it.vips = vec![addr(100)];
        it.shards = SHARDS;
        it.max_connections = 64;
        it.services = vec![ServiceSettings::new("web", 80, ServiceKind::Relay { pool: 0 })];
        it.pools =
            vec![PoolSettings::new("web", &endpoints).with(|it| it.mode = PoolMode::Forward)];
    })
}

pub struct Harness {
    pub shard: Shard,
    config: SettingsBuilder,
    now_us: u64,
}

impl Harness {
    fn new(config: SettingsBuilder) -> Harness {
        Harness::of_shard(SHARD, config)
    }

    pub fn of_shard(index: u16, config: SettingsBuilder) -> Harness {
        let shard = Shard::new(index, config.clone().build().unwrap(), content());
        Harness { shard, config, now_us: 1_000_000 }
    }

    pub fn restored(&self) -> Harness {
        Harness { shard: copy_of(&self.shard, &self.config), config: self.config.clone(), ..*self }
    }

    pub fn reload(&mut self, config: SettingsBuilder) {
        let now = self.now();
        reload(&mut self.shard, now, &config, &mut Recorder::default());
        self.config = config;
    }

    pub fn guard(&self) -> Guard {
        Guard::new(&self.config.clone().build().unwrap(), 64)
    }

    /// Lets time pass, and returns the packets that the timers have caused.
    pub fn wait(&mut self, time_us: u64) -> Vec<Vec<u8>> {
        self.now_us += time_us;
        let (now, mut sent) = (self.now(), Recorder::default());
        self.shard.apply(now, Input::Segments(&[]), &mut sent).unwrap();
        self.shard.check().expect("the shard invariants must hold");
        sent.packets
    }

    fn now(&mut self) -> Instant {
        self.now_us += 1000;
        Instant::from_micros(self.now_us)
    }

    /// Delivers a packet to the shard, and returns the emitted packets with their next hops.
    pub fn step(&mut self, packet: &[u8]) -> Vec<(Addr, Vec<u8>)> {
        let (now, mut sent) = (self.now(), Recorder::default());
        let input = Input::Segments(&[Arrival { packet, slot: NO_SLOT }]);
        self.shard.apply(now, input, &mut sent).expect("the packet must be valid");
        self.shard.check().expect("the shard invariants must hold");
        sent.next_hops.into_iter().zip(sent.packets).collect()
    }

    /// Delivers a client's SYN to the shard, and returns the flow, flags and options of the emitted packet, if any.
    fn syn(&mut self, port: u16) -> Option<(Flow, Flags, Options)> {
        let sent = self.step(&syn(port));
        assert!(sent.len() <= 1);
        let parsed = parse(&sent.first()?.1);
        Some((parsed.flow, parsed.flags, parsed.options))
    }

    /// Returns the flags of the emitted packets.
    fn disconnect(&mut self, client: OpenClient) -> Vec<Flags> {
        let (now, mut sent) = (self.now(), Recorder::default());
        self.shard.apply(now, Input::Disconnect(&[client]), &mut sent).unwrap();
        self.shard.check().expect("the shard invariants must hold");
        sent.packets.iter().map(|packet| parse(packet).flags).collect()
    }

    pub fn apply_change(&mut self, id: u32, change: ForwardChange) {
        let now = self.now();
        self.shard
            .apply(now, Input::ForwardChanges(&[(id, change)]), &mut Recorder::default())
            .unwrap();
        self.shard.check().expect("the shard invariants must hold");
    }

    pub fn id_of(&self, syn: &[u8]) -> Option<u32> {
        self.shard.forwarded().find(&parse(syn)).map(|origin| origin.id)
    }

    fn id(&self, port: u16) -> u32 {
        self.id_of(&syn(port)).expect("the connection must be forwarded")
    }

    fn command(&mut self, backend: u16, change: BackendChange) {
        let now = self.now();
        let command = BackendUpdate { pool: 0, backend, change, ends: true };
        self.shard.apply(now, Input::Command(&command), &mut Recorder::default()).unwrap();
        self.shard.check().expect("the shard invariants must hold");
    }

    /// Returns the number of connections of the service, and how many of them are half-open.
    pub fn usage(&self) -> (u32, u32) {
        let service = &self.shard.services()[0];
        (service.connections, service.half_open)
    }

    /// Returns the guard's verdict on a client segment, and the guard's response, if any.
    pub fn screen(&mut self, guard: &mut Guard, packet: &[u8]) -> (Verdict, Vec<u8>) {
        let mut response = [0; MAX_REPLY_LEN];
        let now = self.now();
        let verdict = guard.screen(&self.shard, now, &parse(packet), &mut response);
        guard.stepped();
        let len = if let Verdict::Reply(len) = verdict { len } else { 0 };
        (verdict, response[..len].to_vec())
    }

    pub fn connections(&self) -> Vec<u32> {
        self.shard.pools().backends().flatten().map(|backend| backend.connections).collect()
    }
}

/// Builds the client's ACK for a SYN-ACK.
pub fn ack_for(packet: &[u8]) -> Vec<u8> {
    let Segment { flow, seq, ack, .. } = parse(packet);
    let (flags, options) = (Flags::ACK, Options::default());
    build_packet(&SegmentHeader { flow, seq: ack, ack: seq + 1, flags, window: 500, options }, &[])
}

/// Builds a client SYN whose flow hashes to the shard under test.
fn syn(number: u16) -> Vec<u8> {
    let flow =
        |port| Flow { local: Endpoint::new(addr(200), port), remote: Endpoint::new(addr(100), 80) };
    let is_ours = |port: &u16| shard_of(flow_hash(&flow(*port)), SHARDS) == SHARD;
    let port = (1024..).filter(is_ours).nth(number.into()).expect("a port must hash to the shard");
    syn_on(flow(port))
}

pub fn syn_on(flow: Flow) -> Vec<u8> {
    let options = Options {
        mss: Some(8960),
        window_scale: Some(9),
        sack_permitted: true,
        ..Options::default()
    };
    let (seq, ack) = (SeqNumber(7), SeqNumber(0));
    build_packet(&SegmentHeader { flow, seq, ack, flags: Flags::SYN, window: 500, options }, &[])
}

#[test]
fn syn_is_forwarded_from_port_of_same_shard() {
    let mut harness = Harness::new(config(2));
    let mut ports = Vec::new();
    for number in 0..10 {
        let (flow, flags, options) = harness.syn(number).expect("the SYN must be forwarded");
        assert_eq!((flags, flow.local.port), (Flags::SYN, 80));
        assert_eq!(flow.remote.addr, addr(100));
        assert_eq!(shard_of(flow_hash(&flow), SHARDS), SHARD);
        // The client's options are preserved, except that the MSS is clamped to our MTU.
        assert_eq!((options.mss, options.window_scale), (Some(1460), Some(9)));
        assert_eq!(harness.syn(number).expect("the retransmitted SYN must be forwarded").0, flow);
        ports.push((flow.local, flow.remote));
    }
    ports.sort_unstable();
    ports.dedup();
    assert_eq!((ports.len(), harness.connections()), (10, vec![5, 5]));
    assert_eq!(harness.shard.connections().count_in(engine::tcp::State::SynReceived), 0);
}

#[test]
fn refused_connection_tries_next_backend() {
    let mut harness = Harness::new(config(3));
    let mut backends = Vec::new();
    for _ in 0..3 {
        backends.push(harness.syn(0).expect("the SYN must be forwarded").0.local.addr);
        harness.apply_change(harness.id(0), ForwardChange::Refused);
    }
    backends.sort_unstable();
    assert_eq!(backends, [addr(1), addr(2), addr(3)]);
    let connection = harness.shard.forwarded().connection(harness.id(0)).unwrap();
    assert!(connection.pause_us().is_some(), "the client must wait for the next round");
}

/// The backend sees the PROXY header as client data that precedes the client's first byte.
#[test]
fn syn_seq_leaves_space_for_proxy_header() {
    let mut config = config(1);
    config.pools[0].proxy_header = ProxyHeader::V2;
    let mut harness = Harness::new(config);
    let sent = harness.step(&syn(0));
    let parsed = parse(&sent[0].1);
    let id = harness.id(0);
    let connection = harness.shard.forwarded().get(id).expect("the connection must exist");
    let (header, first_byte) = (
        harness.shard.forwarded().connection(id).expect("the connection must exist").header(),
        connection.introduced_at(),
    );
    assert_eq!((header.len(), first_byte), (28, Some(SeqNumber(8))));
    assert_eq!(parsed.seq + 1 + header.len() as u32, SeqNumber(8));
    harness.apply_change(id, ForwardChange::HeaderTaken);
    assert_eq!(
        harness.shard.forwarded().get(id).expect("the connection must exist").introduced_at(),
        None
    );
}

#[test]
fn port_in_use_retries_same_backend_from_new_port() {
    let mut harness = Harness::new(config(3));
    let before = harness.syn(0).expect("the SYN must be forwarded").0;
    harness.apply_change(harness.id(0), ForwardChange::PortInUse);
    let after = harness.syn(0).expect("the SYN must be forwarded").0;
    assert_eq!(before.local, after.local);
    assert_ne!(before.remote, after.remote);
}

#[test]
fn snapshot_preserves_connections_and_ids() {
    let mut harness = Harness::new(config(2));
    (0..20).for_each(|number| drop(harness.syn(number)));
    for number in [3, 17, 4] {
        harness.apply_change(harness.id(number), ForwardChange::Ended);
    }
    let bytes = saved(&harness.shard);
    let (mut first, mut other) = (harness.restored(), harness.restored());
    assert_eq!(bytes, saved(&other.shard));
    for number in 20..30 {
        assert_eq!(first.syn(number), other.syn(number));
        assert_eq!(first.shard.digest(), other.shard.digest());
    }
    for len in (0..bytes.len()).step_by(97) {
        assert!(restore(&other.config, &bytes[..len]).is_err());
    }
}

#[test]
fn reload_remaps_backend_indices() {
    let mut harness = Harness::new(config(3));
    (0..9).for_each(|number| drop(harness.syn(number)));
    let before: Vec<_> =
        (0..9).map(|number| harness.syn(number).expect("the SYN must be forwarded").0).collect();
    let mut new = config(3);
    new.pools[0].backends.remove(0);
    new.pools[0].backends.reverse();
    new.pools.insert(0, PoolSettings::new("other", &[Endpoint::new(addr(9), 9)]));
    new.services[0].kind = ServiceKind::Relay { pool: 1 };
    let now = harness.now();
    reload(&mut harness.shard, now, &new, &mut Recorder::default());
    harness.shard.check().expect("the shard invariants must hold");
    assert_eq!(harness.connections(), [0, 3, 3]);
    let after: Vec<_> =
        (0..9).map(|number| harness.syn(number).expect("the SYN must be forwarded").0).collect();
    assert_eq!(before, after);
    (0..9).for_each(|number| harness.apply_change(harness.id(number), ForwardChange::Ended));
    assert_eq!(harness.connections(), [0, 0, 0]);
}

#[test]
fn crowded_service_leaves_entries_to_another() {
    let mut config = config(1);
    config.services.push(ServiceSettings::new("other", 81, ServiceKind::Relay { pool: 0 }));
    let mut harness = Harness::new(config);

    let forwarded = (0..64).filter(|&number| harness.syn(number).is_some()).count();
    assert_eq!(forwarded, 63);
}

#[test]
fn full_table_rejects_and_counts_new_connections() {
    let mut config = config(1);
    config.services[0].limits.at_limit = AtLimit::Reset;
    let mut harness = Harness::new(config);
    for number in 0..64 {
        assert_eq!(harness.syn(number).expect("the SYN must be forwarded").1, Flags::SYN);
    }
    assert!(harness.syn(64).expect("the client must get a RST").1.rst());
    let refused = |harness: &Harness| harness.shard.services()[0].refused.iter().last();
    assert_eq!(refused(&harness), Some(("full", 1)));
    harness.apply_change(0, ForwardChange::Ended);
    assert_eq!(harness.syn(64).expect("the SYN must be forwarded").1, Flags::SYN);
}

#[test]
fn service_and_source_connection_limits_are_enforced() {
    for by_source in [false, true] {
        let mut config = config(1);
        if by_source {
            config.sources.max_connections = Some(3);
        } else {
            config.services[0].limits.max_connections = Some(3);
        }
        let mut harness = Harness::new(config);
        (0..3).for_each(|number| assert!(harness.syn(number).is_some()));
        assert_eq!(harness.syn(3), None);
        assert!(harness.syn(1).is_some(), "a retransmitted SYN must not count as a new connection");
        harness.apply_change(1, ForwardChange::Ended);
        assert!(harness.syn(3).is_some());
        assert_eq!(harness.usage(), (3, 3));
    }
}

/// A relayed client can wait in the pool's queue, whereas a forwarded connection cannot.
#[test]
fn client_is_relayed_when_all_backends_are_full() {
    let mut config = config(2);
    // The limit is divided among four shards, so this shard gets one connection per backend.
    config.pools[0].backends.iter_mut().for_each(|backend| backend.max_connections = Some(4));
    let mut harness = Harness::new(config);
    assert_eq!(harness.syn(0).expect("the SYN must be forwarded").1, Flags::SYN);
    assert_eq!(harness.syn(1).expect("the SYN must be forwarded").1, Flags::SYN);
    let sent = harness.step(&syn(2));
    harness.step(&ack_for(&sent[0].1));
    let queued =
        |harness: &Harness| harness.shard.pools().counts().next().map(|counts| counts.queued);
    assert_eq!((queued(&harness), harness.connections()), (Some(1), vec![1, 1]));
    // The freed capacity goes to the queued client.
    harness.apply_change(0, ForwardChange::Ended);
    let now = harness.now();
    harness.shard.step(now, &[], &mut Recorder::default());
    harness.shard.check().expect("the shard invariants must hold");
    assert_eq!(harness.connections(), [1, 1]);
    assert_eq!(harness.shard.forwarded().count(), 1);
}

#[test]
fn connection_is_half_open_until_client_acks() {
    let mut harness = Harness::new(config(2));
    (0..3).for_each(|number| drop(harness.syn(number)));
    assert_eq!(harness.usage(), (3, 3));
    harness.apply_change(0, ForwardChange::Established);
    harness.apply_change(0, ForwardChange::Established);
    assert_eq!(harness.usage(), (3, 2));
    (0..3).for_each(|id| harness.apply_change(id, ForwardChange::Ended));
    assert_eq!(harness.usage(), (0, 0));
}

/// Relaying these clients keeps a SYN flood from reaching the backends or filling the table.
#[test]
fn client_with_valid_cookie_is_relayed_during_flood() {
    let mut config = config(2);
    config.services[0].cookies_above = 3;
    let mut harness = Harness::new(config);
    let mut guard = harness.guard();
    for number in 0..3 {
        assert_eq!(harness.screen(&mut guard, &syn(number)).0, Verdict::Log);
        assert_eq!(harness.syn(number).expect("the SYN must be forwarded").1, Flags::SYN);
    }
    let (verdict, cookie) = harness.screen(&mut guard, &syn(3));
    assert!(matches!(verdict, Verdict::Reply(_)), "{verdict:?}");
    // Clients that already have an entry are not affected.
    assert_eq!(harness.screen(&mut guard, &syn(1)).0, Verdict::Log);
    let cookie_ack = ack_for(&cookie);
    assert_eq!(harness.screen(&mut guard, &cookie_ack).0, Verdict::Log);
    harness.step(&cookie_ack);
    assert_eq!((harness.shard.forwarded().count(), harness.shard.stats().cookies_accepted), (3, 1));
    assert_eq!(harness.connections().iter().sum::<u32>(), 4);
}

#[test]
fn client_is_relayed_if_pool_has_other_ip_version() {
    let mut config = config(2);
    config.pools[0].backends[1].endpoint.addr = "fd00::1".parse::<Ipv6Addr>().unwrap().into();
    config.vips.push("fd00::100".parse::<Ipv6Addr>().unwrap().into());
    let mut harness = Harness::new(config);
    assert_eq!(harness.syn(0).expect("the client must get a SYN-ACK").1, Flags::SYN | Flags::ACK);
    assert_eq!(harness.shard.forwarded().count(), 0);
}

#[test]
fn command_terminates_backend_connections() {
    let mut config = config(3);
    config.pools[0].backends[2].backup = true;
    let mut harness = Harness::new(config);
    (0..6).for_each(|number| drop(harness.syn(number)));
    assert_eq!(harness.connections(), [3, 3, 0]);
    harness.command(0, BackendChange::Down);
    assert_eq!((harness.connections(), harness.usage()), (vec![0, 3, 0], (3, 3)));
    harness.command(1, BackendChange::Down);

    // The entries remain until the primary has reset their endpoints.
    for id in 0..6 {
        assert!(harness.shard.forwarded().connection(id).unwrap().is_aborted());
        harness.apply_change(id, ForwardChange::Ended);
    }
    (0..6).for_each(|number| drop(harness.syn(number)));
    assert_eq!(harness.connections(), [0, 0, 6]);
    // When a regular backend recovers, the connections to the backup backend are terminated.
    harness.command(0, BackendChange::Up);
    assert_eq!(harness.connections(), [0, 0, 0]);
}

#[test]
fn disconnect_spares_a_later_connection_with_the_same_slot_and_flow() {
    for mode in [PoolMode::Forward, PoolMode::Relay] {
        let mut harness = Harness::new(config(1).with(|it| it.pools[0].mode = mode));
        let flow = parse(&syn(0)).flow;
        harness.syn(0);
        let first = harness.shard.open_client(&flow).unwrap();

        let sent = harness.disconnect(first);
        assert_eq!(harness.shard.open_client(&flow), None);
        if mode == PoolMode::Relay {
            assert_eq!(sent, [Flags::RST | Flags::ACK]);
        } else {
            let restored = harness.restored().shard;
            let connection = restored.forwarded().connection(0).unwrap();
            assert!(connection.is_aborted());
            assert_eq!(connection.reported().reason, EndReason::Disconnected);
            harness.apply_change(0, ForwardChange::Ended);
        }

        harness.syn(0);
        assert_eq!(harness.disconnect(first), []);
        assert!(harness.shard.open_client(&flow).is_some());
    }
}

#[test]
fn port_search_skips_long_range_of_used_ports() {
    let mut harness = Harness::new(config(1).with(|it| it.max_connections = 300));
    for number in 1..=200 {
        harness.syn(number).expect("the SYN must be forwarded");
        harness.apply_change(u32::from(number) - 1, ForwardChange::Established);
    }
    for _ in 0..u16::MAX / SHARDS {
        assert_eq!(harness.syn(0).expect("the shard must emit a packet").1, Flags::SYN);
        harness.apply_change(200, ForwardChange::Ended);
    }
}

#[test]
fn backend_without_a_free_source_port_is_skipped() {
    for redispatch in [true, false] {
        // Each shard has about 250 source ports per backend.
        let mut config = config(2);
        config.shards = 256;
        config.max_connections = 400;
        config.pools[0].backends[0].weight = 100;
        config.pools[0].retries = Some(0);
        config.pools[0].redispatch = redispatch;
        let mut harness = Harness::new(config);

        for number in 0..300 {
            harness.syn(number);
        }
        assert_eq!(harness.usage().0 == 300, redispatch);
    }
}

#[test]
fn paused_and_queued_clients_survive_a_snapshot() {
    let mut config = config(2);
    config.pools[0].backends[1].backup = true;
    config.pools[0].backends[1].max_connections = Some(1);
    let mut harness = Harness::new(config);

    // The first client pauses after both backends, and so fills the backup for the second.
    for number in [0, 0, 1] {
        harness.syn(number);
        harness.apply_change(harness.id(number), ForwardChange::Refused);
    }

    let mut restored = harness.restored();
    assert_eq!(restored.syn(0), None);
    assert_eq!(restored.syn(1).map(|(_, flags, _)| flags), Some(Flags::SYN | Flags::ACK));
}

#[test]
fn outdated_shard_resumes_only_established_connections_and_adopts_later_commands() {
    let mut harness = Harness::new(config(1));
    for number in 1..=3 {
        harness.syn(number);
    }
    assert!(!Remembered::new(harness.restored().shard).is_worth_keeping());
    harness.apply_change(harness.id(1), ForwardChange::Established);
    harness.apply_change(harness.id(2), ForwardChange::Closed);

    let mut later = Harness::of_shard(0, config(1));
    later.command(0, BackendChange::Weight(0));
    let common = CommonState::of(&later.shard);
    assert!(Remembered::new(later.shard).is_worth_keeping());

    let now = harness.now();
    let (shard, lost) = Remembered::new(harness.shard).resume(now, &common);
    harness.shard = shard;
    assert_eq!(lost.len(), 2, "both endpoints of the half-open connection should be reset");
    assert_eq!((harness.usage(), harness.connections()), ((1, 0), vec![1]));
    assert!(harness.shard.forwarded().count() == 1 && !harness.shard.pools().is_available(0, 0));

    let mut copy = harness.restored();
    let id = copy.id(1);
    assert!(copy.shard.forwarded().get(id).unwrap().is_unproven());
    copy.apply_change(id, ForwardChange::Proven);
    assert!(!copy.shard.forwarded().get(id).unwrap().is_unproven());
}
