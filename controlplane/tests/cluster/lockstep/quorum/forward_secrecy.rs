//! Tests for the key exchange that gives logs forward secrecy.

use contract::{Address, LinkSecret, Path};
use x25519_dalek::{PublicKey, StaticSecret};

use super::*;
use crate::world::{keys, others};
use controlplane::events::Difference;
use controlplane::message::{Body, Datagram, KeyExchange, Message};

/// Starts a node whose seed depends on its incarnation.
fn start(world: &mut World, side: usize, incarnation: u8, forward_secrecy: bool) {
    world.config.forward_secrecy = forward_secrecy;
    world.start(side, incarnation.into());
    world.member_mut(side).seed_key_exchange(0, &[incarnation; 32]);
}

/// Starts one node for each of the `settings`.
fn started(settings: &[bool]) -> World {
    let mut world = World::external(settings.len());
    world.config.by_majority = true;
    for (side, setting) in settings.iter().enumerate() {
        start(&mut world, side, side as u8 + 1, *setting);
    }
    world
}

fn formed(settings: &[bool]) -> World {
    let mut world = started(settings);
    world.run_ms(50);
    assert_eq!(world.role(A), CONFIRMED);
    world
}

fn index(world: &World, side: usize, peer: usize) -> usize {
    others(side, world.size).position(|other| other == peer).unwrap()
}

fn secret(world: &World, side: usize, peer: usize) -> Option<LinkSecret> {
    world.member(side).link_secrets(0)[index(world, side, peer)].clone()
}

/// Returns a value that is equal for two secrets only if they yield the same log keys.
pub(super) fn fingerprint(secret: LinkSecret) -> [u8; 16] {
    let (sender, receiver) = (Incarnation(1), Incarnation(2));
    let address = Address { channel: 0, epoch: Epoch(1), sender, receiver };
    let keys = keys().with_secret(secret);
    keys.log(keys.sealing_id(), &address, 0).unwrap().seal(0, b"", &mut [])
}

/// Asserts that `side` has a forward-secret log with `peer`, and that both have the same secret, which is returned.
#[track_caller]
fn assert_protected(world: &World, side: usize, peer: usize) -> [u8; 16] {
    let (directive, index) = (world.directive(side), index(world, side, peer));
    let log = directive.logs[index].or(directive.majority.tails[index]).unwrap();
    let ours = secret(world, side, peer).unwrap();
    assert!(log.forward_secret && log.incarnation == ours.peer());
    let ours = fingerprint(ours);
    assert_eq!(Some(ours), secret(world, peer, side).map(fingerprint));
    ours
}

fn decode<'a>(datagram: &[u8], opened: &'a mut Datagram) -> Message<'a> {
    Message::decode(datagram, &keys(), opened).unwrap()
}

fn step_in(datagram: &[u8]) -> KeyExchange {
    match decode(datagram, &mut Datagram::new()).body {
        Body::Heartbeat(beat) => beat.key_exchange,
        _ => KeyExchange::Off,
    }
}

/// Runs `world` and replaces the public key in all of b's heartbeats with `key`. Returns a's public key.
fn run_with_key_of_b(world: &mut World, key: [u8; 32]) -> [u8; 32] {
    let mut of_a = None;
    for _ in 0..50 {
        world.run_ms(1);
        for (from, _, _, datagram) in &mut world.sent {
            let mut opened = Datagram::new();
            let mut message = decode(datagram, &mut opened);
            let Body::Heartbeat(beat) = &mut message.body else { continue };
            match (*from, &mut beat.key_exchange) {
                (A, KeyExchange::PublicKey(sent)) => of_a = Some(*sent),
                (_, KeyExchange::PublicKey(sent)) => *sent = key,
                _ => {}
            }
            *datagram = message.encode(&keys()).to_vec();
        }
    }
    of_a.unwrap()
}

#[test]
fn secret_depends_on_the_x25519_result() {
    let mut world = started(&[true, true]);
    let private = StaticSecret::from([9; 32]);
    let of_b = PublicKey::from(&private).to_bytes();
    let of_a = run_with_key_of_b(&mut world, of_b);
    let shared = private.diffie_hellman(&of_a.into());
    let parts: [&[u8]; 3] = [shared.as_bytes(), &of_a.min(of_b), &of_a.max(of_b)];
    let expected = fingerprint(LinkSecret::derive(Incarnation(2), &parts));
    assert_eq!(secret(&world, A, B).map(fingerprint), Some(expected));
}

#[test]
fn public_key_of_low_order_is_rejected() {
    let mut world = started(&[true, true]);
    run_with_key_of_b(&mut world, [0; 32]);
    assert_eq!((secret(&world, A, B), world.role(A)), (None, Role::Spare));
}

#[test]
fn nodes_without_the_setting_do_not_exchange_keys() {
    let mut world = started(&[false, false]);
    for _ in 0..50 {
        world.run_ms(1);
        assert!(world.sent.iter().all(|(.., datagram)| step_in(datagram) == KeyExchange::Off));
    }
    assert!(!world.directive(A).logs[0].unwrap().forward_secret);
}

#[test]
fn one_node_with_the_setting_protects_both_directions() {
    for settings in [[true, true], [true, false], [false, true]] {
        let mut world = formed(&settings);
        assert_protected(&world, A, B);
        assert_protected(&world, B, A);
        (world.reports[A].quiesced, world.reports[B].log_applied) = (true, true);
        world.command(A, &SWITCHOVER).unwrap();
        world.run_ms(30);
        assert_eq!(world.role(B), CONFIRMED);
        assert_protected(&world, A, B);
        assert_protected(&world, B, A);
    }
}

#[test]
fn each_incarnation_of_a_peer_gets_a_new_key_pair() {
    let mut world = started(&[true, true]);
    let key = PublicKey::from(&StaticSecret::from([9; 32])).to_bytes();
    let first = run_with_key_of_b(&mut world, key);
    world.sent.clear();
    start(&mut world, B, 3, true);
    assert_ne!(run_with_key_of_b(&mut world, key), first);
    assert_eq!(secret(&world, A, B).unwrap().peer(), Incarnation(3));
}

#[test]
fn log_to_an_ended_incarnation_keeps_requiring_its_secret() {
    let mut world = formed(&[false, true]);
    world.register_cut[A] = true;
    start(&mut world, B, 3, false);
    world.run_ms(20);
    let log = world.directive(A).logs[0].unwrap();
    assert_eq!((log.incarnation, log.forward_secret), (id(B, 2).incarnation, true));
    assert_eq!(secret(&world, A, B), None, "the old secret should have been dropped");
}

#[test]
fn backups_have_their_own_secret_before_they_exchange_tails() {
    let mut world = formed(&[true, true, true]);
    let with_primary = assert_protected(&world, B, A);
    assert!(secret(&world, B, C).is_some());
    world.members[A] = None;
    world.run_ms(200);
    assert_ne!(assert_protected(&world, B, C), with_primary);
    assert_protected(&world, C, B);
}

#[test]
fn tails_wait_for_the_key_exchange() {
    let mut world = started(&[true, true, true]);
    for ms in 0..300 {
        world.run_ms(1);
        world.sent.retain(|(from, to, ..)| (*from, *to) != (C, B) || ms >= 250);
        if ms == 50 {
            world.members[A] = None;
        }
        for (side, peer) in [(B, C), (C, B)] {
            if world.directive(side).majority.tails.iter().any(Option::is_some) {
                assert!(secret(&world, side, peer).is_some());
            }
        }
    }
    assert_protected(&world, C, B);
}

#[test]
fn no_log_starts_without_the_secret_despite_loss_duplication_and_reordering() {
    for seed in 0..60_u64 {
        let mut world = started(&[[true, true], [true, false], [false, true]][seed as usize % 3]);
        world.allows_rejections = true;
        let (mut random, mut delayed) = (seed, Vec::<(usize, usize, Path, Vec<u8>)>::new());
        let mut draw = |bound: usize| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) as usize % bound
        };
        for _ in 0..300 {
            world.run_ms(1);
            delayed.extend(world.sent.iter().cloned());
            world.sent.retain(|_| draw(2) == 0);
            if !delayed.is_empty() {
                world.sent.push(delayed.swap_remove(draw(delayed.len())));
            }
            for (side, peer) in [(A, B), (B, A)] {
                if world.directive(side).logs[0].is_some() {
                    assert_protected(&world, side, peer);
                }
            }
        }
        assert!(secret(&world, A, B).is_some() && secret(&world, B, A).is_some(), "seed {seed}");
    }
}

#[test]
fn peer_that_cannot_exchange_keys_gets_no_log() {
    for (strict, other) in [(A, B), (B, A)] {
        let mut world = World::external(2);
        // A member without a seed ignores requests.
        world.start(other, 1);
        start(&mut world, strict, 2, true);
        for _ in 0..2 * LONE_START_MS {
            world.run_ms(1);
            assert!([A, B].iter().all(|side| world.directive(*side).logs[0].is_none()));
        }
        assert_eq!(world.role(A), OPEN);
        let what = Difference::ForwardSecrecy;
        assert!(
            world.happened(strict, |e| matches!(e, Event::Refused { what: w, .. } if *w == what))
        );
    }
}
