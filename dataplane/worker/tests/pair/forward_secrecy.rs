//! Tests that the shared key is not sufficient to decrypt a recording of a forward-secret log.

use contract::{Address, Incarnation, KeyRing, LinkSecret, PeerLog, Role};
use crossbeam::channel::Sender;
use replication::Protection;
use replication::seal::Opener;
use worker::Query;

use crate::cluster::{
    CONFIRMED, FIRST, assert_equal_state, directive, gate, log_with, manual, start_mixed_load,
};
use crate::world::{World, mac, shard_config};

const WORKERS: u16 = 2;
const NODES: [Incarnation; 2] = [Incarnation(100), Incarnation(101)];
/// Length of the Ethernet, IPv4 and UDP headers.
const HEADER_BYTES: usize = 42;

fn shared_key() -> KeyRing {
    KeyRing::single("lab", b"secret")
}

fn secret(peer: Incarnation) -> LinkSecret {
    LinkSecret::derive(peer, &[b"exchanged"])
}

/// Starts a pair under load, and records the frames sent to the backup. `secrets` contains each node's secret.
fn recorded_pair(forward_secret: bool, secrets: [Option<LinkSecret>; 2]) -> World {
    let nodes = [(CONFIRMED, 1), (Role::Backup, 0)].map(|(role, peer)| {
        let mut directive = directive(role);
        directive.logs[0] = Some(PeerLog { forward_secret, ..log_with(peer, WORKERS, FIRST) });
        (WORKERS, directive)
    });
    let mut world = World::manual(34, 2, 1, &shard_config(), &nodes);
    for (node, secret) in secrets.into_iter().enumerate() {
        manual(&world, node).set_secrets([secret, None, None]);
    }
    world.network.watch(&mac(1, 2).0);
    world.run(100_000, |world| world.is_serving(0));
    start_mixed_load(&mut world);
    world.run_for(20_000);
    world
}

/// Returns how many of the recorded `frames` can be decrypted with `keys`.
fn decrypted(frames: &[Vec<u8>], keys: KeyRing) -> usize {
    let protection = Protection::Sealed(keys);
    let opens = |frame: &[u8], channel| {
        let address = Address { channel, epoch: FIRST, sender: NODES[0], receiver: NODES[1] };
        Opener::new(address, &protection).open(&mut frame[HEADER_BYTES..].to_vec()).is_ok()
    };
    frames.iter().filter(|frame| (0..WORKERS).any(|channel| opens(frame, channel))).count()
}

#[test]
fn shared_key_decrypts_a_recording_only_without_forward_secrecy() {
    let frames = recorded_pair(false, [None, None]).network.watched();
    assert!(decrypted(&frames, shared_key()) > 20);

    let mut world = recorded_pair(true, [Some(secret(NODES[1])), Some(secret(NODES[0]))]);
    // Reloading the shared keys must not remove the secret from the open sessions.
    for node in [0, 1] {
        world.query(node, |done: Sender<()>| Query::Keys(shared_key(), done));
    }
    world.run_clients();
    assert_equal_state(&mut world, &[0, 1]);
    let frames = world.network.watched();
    assert_eq!(decrypted(&frames, shared_key()), 0);
    assert!(decrypted(&frames, shared_key().with_secret(secret(NODES[1]))) > 500);
}

#[test]
fn log_without_its_secret_is_never_sent() {
    for of_primary in [None, Some(secret(Incarnation(7)))] {
        let mut world = recorded_pair(true, [of_primary, None]);
        let (waiting, released) = gate(&mut world);
        assert!(waiting > 0 && released == 0, "{waiting} waiting, {released} released");
        let is_arp = |frame: &Vec<u8>| frame[12..14] == [8, 6];
        assert!(world.network.watched().iter().all(is_arp));
    }
}
