//! Tests floods: unmatched segments must consume neither log space nor memory, and must not affect clients.

use contract::Role;
use engine::addr::{Endpoint, Flow};
use engine::seq::SeqNumber;
use engine::settings::SettingsBuilder;
use engine::wire::ethernet::{ETHERTYPE_IPV4, Mac};
use engine::wire::segment::SegmentHeader;
use engine::wire::tcp;
use worker::query::{ServiceSummary, Summary};

use crate::client::Workload;
use crate::network::{Location, Random};
use crate::packets::{emit_segment, frame, sent_from};
use crate::world::{VIP, VMAC, World, shard_config};
use crate::{OPEN, kill_under_load, start_all};

const FLOOD: u32 = 100_000;
/// Number of frames that a worker receives from its NIC per iteration.
const BURST: u32 = 32;
const PER_BURST_US: u64 = 40;
/// The number of half-open connections above which SYN cookies are used, per service and shard.
const COOKIES_ABOVE: u32 = 4;

fn config() -> SettingsBuilder {
    let mut config = shard_config();
    config.services.iter_mut().for_each(|service| {
        service.cookies_above = COOKIES_ABOVE;
        service.backlog = 16;
    });
    config
}

fn world(seed: u64, clients: usize) -> World {
    World::with(seed, clients, [1, 1], &config())
}

/// Builds a segment with a spoofed source address.
fn forged(number: u32, port: u16, flags: tcp::Flags) -> Vec<u8> {
    let address = std::net::Ipv4Addr::from_bits(0x6440_0000 | number & 0x3f_ffff);
    let header = SegmentHeader {
        flow: Flow {
            local: Endpoint::new(address, 1024 + (number >> 8) as u16),
            remote: Endpoint::new(VIP, port),
        },
        seq: SeqNumber(number.wrapping_mul(2_654_435_761)),
        ack: SeqNumber(number.wrapping_mul(40_503)),
        flags,
        window: 1024,
        options: tcp::Options { mss: Some(1460), ..tcp::Options::default() },
    };
    frame(VMAC, ETHERTYPE_IPV4, &emit_segment(&header, &[]))
}

/// Injects `count` segments as fast as a worker can receive them.
fn flood(world: &mut World, count: u32, mut segment: impl FnMut(u32) -> Vec<u8>) {
    for number in 0..count {
        world.inject(Location::Lan(0), segment(number));
        if number % BURST == BURST - 1 {
            world.run_for(PER_BURST_US);
        }
    }
}

fn log_bytes(world: &mut World) -> u64 {
    world.summaries(0)[0].sessions[0].counters.bytes_sent
}

fn services(summaries: &[Summary]) -> impl Iterator<Item = &ServiceSummary> {
    summaries.iter().flat_map(|summary| &summary.shards).flat_map(|shard| &shard.services)
}

fn cookies_accepted(world: &mut World, node: usize) -> u64 {
    world.shards(node).iter().map(|shard| shard.counters.cookies_accepted).sum()
}

#[test]
fn forged_syns_consume_neither_log_nor_memory() {
    let mut world = world(1, 1);
    flood(&mut world, 1000, |number| forged(number, 7, tcp::Flags::SYN));
    let before = (log_bytes(&mut world), world.now_us);
    flood(&mut world, FLOOD, |number| forged(1000 + number, 7, tcp::Flags::SYN));
    let after = log_bytes(&mut world);
    // The bound allows for SYN-ACK retransmissions of half-open connections, and for the link's own frames.
    let (bytes, us) = (after - before.0, world.now_us - before.1);
    assert!(bytes < 2_000 + us / 2, "{bytes} bytes in {us} us");
    let summaries = world.summaries(0);
    let sent: u64 = services(&summaries).map(|service| service.guard.cookies_sent).sum();
    assert!(sent > u64::from(FLOOD), "{sent}");
    assert!(services(&summaries).all(|service| service.half_open <= COOKIES_ABOVE));
    let connections: u32 = summaries[0].shards.iter().map(|shard| shard.memory.connections).sum();
    assert!(connections <= 4 * COOKIES_ABOVE, "{connections}");
    assert!(summaries[0].neighbors < 40, "too many neighbors: {}", summaries[0].neighbors);
    assert_eq!(summaries[0].counters.drop_back_pressure, 0);
    // Let the half-open connections time out.
    world.run_for(70_000_000);
    assert!(world.converges(0, 1));
}

#[test]
fn clients_are_served_and_can_connect_during_a_flood() {
    let mut world = world(2, 2);
    start_all(&mut world);
    world.run_for(10_000);
    flood(&mut world, FLOOD / 10, |number| forged(number, 7, tcp::Flags::SYN));
    for client in 0..2 {
        (0..3).for_each(|_| world.start(client, Workload::Echo(3_000)));
    }
    flood(&mut world, FLOOD, |number| forged(FLOOD + number, 7, tcp::Flags::SYN));
    assert!(
        cookies_accepted(&mut world, 0) >= 6,
        "clients that connect during the flood should use SYN cookies"
    );
    world.run_clients();
    world.run_for(20_000);
    assert!(world.converges(0, 1));
    assert_eq!(cookies_accepted(&mut world, 0), cookies_accepted(&mut world, 1));
}

#[test]
fn idle_shards_send_valid_cookies() {
    let mut config = config();
    config.services.iter_mut().for_each(|service| service.cookies_above = 0);
    let mut world = World::with(4, 1, [1, 1], &config);
    world.run_for(70_000_000);
    (0..4).for_each(|_| world.start(0, Workload::Echo(100)));
    world.run_clients();
    assert_eq!(cookies_accepted(&mut world, 0), 4);
}

/// The primary sends a SYN cookie, which leaves no state, and then fails at varying points of the handshake.
#[test]
fn old_primarys_cookie_is_accepted_after_takeover() {
    let mut accepted_runs = 0;
    for moment_us in (0..1_500).step_by(100) {
        let mut world = world(3 + moment_us, 1);
        world.run_for(2_000_000);
        flood(&mut world, 2_000, |number| forged(number, 7, tcp::Flags::SYN));
        world.start(0, Workload::Echo(20_000));
        world.run_for(moment_us);
        kill_under_load(&mut world, 0);
        world.run(1_000_000, |world| world.is_serving(1));
        // The client received its SYN-ACK from the old primary, and its first data reaches the new primary.
        world.run_clients();
        assert_eq!(world.role(1), OPEN);
        accepted_runs += u32::from(cookies_accepted(&mut world, 1) > 0);
    }
    assert!(accepted_runs >= 8, "{accepted_runs}");
}

#[test]
fn unmatched_segments_are_not_logged_with_any_flags() {
    let mut world = world(20, 1);
    world.start(0, Workload::Idle(20_000));
    world.run_for(100_000);
    let (before, counted) = ((log_bytes(&mut world), world.now_us), world.counters(0));
    let syn = tcp::Flags::SYN;
    let non_syn = |number: u32| match tcp::Flags(number as u8) {
        flags if flags.syn() && !flags.ack() && !flags.rst() => tcp::Flags::ACK,
        flags => flags,
    };
    for port in [7, 9, 20] {
        flood(&mut world, FLOOD / 10, |number| forged(number, port, non_syn(number)));
    }
    // No service listens on port 99.
    flood(&mut world, FLOOD / 10, |number| forged(number, 99, tcp::Flags(number as u8)));
    flood(&mut world, FLOOD / 10, |number| forged(number, 99, syn));
    let (after, counters) = ((log_bytes(&mut world), world.now_us), world.counters(0));
    let (bytes, us) = (after.0 - before.0, after.1 - before.1);
    assert!(bytes < 1_000 + us / 2, "{bytes} bytes in {us} us");
    assert_eq!(counters.segments, counted.segments);
    assert_eq!(counters.strangers, u64::from(3 * FLOOD / 10));
    // RSTs are limited to RESETS_PER_SECOND, with a burst of one tenth of that.
    assert!(counters.resets <= us / 100 + 1_000, "{} resets in {us} us", counters.resets);
    assert!(counters.resets >= 1_000 && counters.drop_rate_limited > 10_000, "{counters:?}");
    world.clients[0].wake();
    world.run_clients();
}

/// Builds a segment with random sequence numbers that spoofs one of the first client's connections.
fn spoofed_segment(random: &mut Random, (from, to): (u16, u16), flags: tcp::Flags) -> Vec<u8> {
    let client = std::net::Ipv4Addr::new(10, 77, 0, 10);
    let header = SegmentHeader {
        flow: Flow { local: Endpoint::new(client, from), remote: Endpoint::new(VIP, to) },
        seq: SeqNumber(random.bits() as u32),
        ack: SeqNumber(random.bits() as u32),
        flags,
        window: 512,
        options: tcp::Options::default(),
    };
    let data = [0x66; 20];
    let data = if random.chance(500, 1000) { &data[..] } else { &[] };
    // Use the client's MAC address, so that replies go to the client.
    sent_from(Mac([2, 0, 0, 0, 9, 10]), &frame(VMAC, ETHERTYPE_IPV4, &emit_segment(&header, data)))
}

/// An attacker who guesses sequence numbers on a connection's addresses and ports can cause at most twice as many
/// logged segments as the challenge ACK limit allows, regardless of the flags. The connection is not disrupted.
#[test]
fn spoofed_segments_are_logged_up_to_the_challenge_limit() {
    for handshake_is_done in [true, false] {
        let mut world = world(40, 1);
        world.start(0, Workload::Idle(20_000));
        world.run_for(if handshake_is_done { 50_000 } else { 600 });
        let ports = world.clients[0].ports()[0];
        let per_second = u64::from(config().tcp.challenge_acks_per_second);
        let mut random = Random(7);
        let before = (world.counters(0), log_bytes(&mut world), world.now_us);
        flood(&mut world, FLOOD, |number| {
            spoofed_segment(&mut random, ports, tcp::Flags((number / 16) as u8))
        });
        let after = (world.counters(0), log_bytes(&mut world), world.now_us);
        // Allow one limit's worth of ignored segments, one of challenged segments, and the rest of their bursts.
        let max_logged = ((after.2 - before.2) / 1_000_000 + 2) * (per_second * 5 / 2 + 64);
        let logged = after.0.segments - before.0.segments;
        assert!(
            logged >= per_second && logged <= max_logged,
            "{logged} of {FLOOD} segments logged, at most {max_logged} allowed"
        );
        let rejected = after.0.suspects - before.0.suspects;
        assert!(
            rejected + logged >= u64::from(FLOOD),
            "{rejected} segments rejected, {logged} logged"
        );
        assert!(after.1 - before.1 < max_logged * 150, "{} bytes", after.1 - before.1);
        world.clients[0].wake();
        world.run_clients();
        world.run_for(20_000);
        assert!(world.converges(0, 1));
    }
}

/// The client's own segments pass at the full rate once this second's challenge ACKs are used up. Until then, the
/// client sees the challenge ACKs as duplicate ACKs.
#[test]
fn bulk_transfer_keeps_its_rate_under_attack() {
    let bytes_per_ms = |attacked: bool| {
        let mut world = world(41, 1);
        world.start(0, Workload::Upload(200_000_000));
        world.run_for(3_000);
        let (ports, mut random) = (world.clients[0].ports()[0], Random(8));
        let mut run_bursts = |world: &mut World, bursts: u32| {
            for number in 0..bursts * BURST {
                if attacked {
                    let flags = tcp::Flags((number * 8) as u8);
                    world.inject(Location::Lan(0), spoofed_segment(&mut random, ports, flags));
                }
                if number % BURST == 0 {
                    world.run_for(PER_BURST_US);
                }
            }
        };
        let received = |world: &mut World| -> u64 {
            world.shards(0).iter().map(|shard| shard.counters.bytes_in).sum()
        };
        run_bursts(&mut world, 500);
        let before = (received(&mut world), world.now_us);
        run_bursts(&mut world, 2_000);
        let suspects = world.counters(0).suspects;
        assert_eq!(suspects > 60_000, attacked, "{suspects}");
        (received(&mut world) - before.0) * 1000 / (world.now_us - before.1)
    };
    let (baseline, attacked) = (bytes_per_ms(false), bytes_per_ms(true));
    assert!(
        attacked * 10 >= baseline * 9,
        "{attacked} bytes/ms under attack, {baseline} without an attack"
    );
}

/// Flood segments, which need no confirmation, must not displace segments that are waiting for the peer's confirmation.
#[test]
fn flood_is_rejected_under_back_pressure() {
    let mut world = world(30, 8);
    for client in 0..8 {
        (0..14).for_each(|_| world.start(client, Workload::Download(400_000)));
    }
    world.run_for(4_000);
    // The downloads' packets fill the gate while the backup is paused.
    world.pause(1, 45_000);
    world.run_for(10_000);
    let before = world.counters(0);
    flood(&mut world, 20 * BURST, |number| forged(number, 7, tcp::Flags::FIN));
    let after = world.counters(0);
    assert!(after.back_pressure_loops > before.back_pressure_loops, "{after:?}");
    // Flood segments are screened only as far as the clients' segments leave space in the shards' queues.
    assert!(after.strangers >= before.strangers + 64, "{after:?}");
    assert_eq!(after.segments, before.segments, "no segment should have been logged");
    world.run_clients();
    assert_eq!(world.role(1), Role::Backup);
}
