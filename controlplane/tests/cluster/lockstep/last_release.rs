//! Checks the heartbeats that this release exchanges with the last one during an upgrade, and the refusal of
//! earlier ones.

use std::fs;

use contract::Role;
use contract::aead::Key;
use controlplane::message::{Body, Datagram, HAS_FIELDS, KeyExchange, Message};
use controlplane::{Event, Identity, Manifest, MemberConfig, MessageError, NodeState, Offer};

use crate::world::{CONFIRMED, OPEN, RegisterType, World, identity, keys};

const SAVED: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../daemon/tests/last-release/heartbeat.bin");

// The layout of the last release's datagrams.
const LENGTH_OFFSET: usize = 6;
const HEADER_BYTES: usize = 28;
const FIELDS_NONCE: u64 = 1 << 63;

fn offer() -> Offer {
    Offer::new(Manifest::new("shards = 8\n"), Manifest::new(""))
}

/// Returns a heartbeat of a primary that has a public key and an offer.
fn current_heartbeat() -> Vec<u8> {
    let mut pair = World::pair(None, None);
    for (side, name) in ["a", "b"].into_iter().enumerate() {
        let config = MemberConfig {
            forward_secrecy: true,
            holder_timeout_us: Some(3_000_000),
            ..MemberConfig::default()
        };
        let me = Identity { log_version: contract::LOG_VERSION, ..identity(name, side as u64 + 1) };
        pair.start_with(side, config, me, 0);
        pair.member_mut(side).seed_key_exchange(0, &[side as u8; 32]);
    }

    let mut pair = pair.form();
    pair.reload(0, offer());
    pair.run_ms(50);
    pair.run_until(|pair| pair.sent.iter().any(|(from, ..)| *from == 0));
    pair.sent.into_iter().find(|(from, ..)| *from == 0).unwrap().3
}

/// Returns the length of a datagram without its tagged fields.
fn stated_length(datagram: &[u8]) -> usize {
    u16::from_le_bytes([datagram[LENGTH_OFFSET], datagram[LENGTH_OFFSET + 1]]).into()
}

/// Returns the key and the sequence number with which a datagram is sealed.
fn seal_of(datagram: &[u8]) -> (Key, u64) {
    let mut opened = Datagram::new();
    let message = Message::decode(datagram, &keys(), &mut opened).unwrap();
    (keys().control(keys().sealing_id(), message.from.incarnation).unwrap(), message.seq)
}

/// Returns the decrypted tagged fields of a heartbeat, as tags and values.
fn tagged_fields(datagram: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let (key, seq) = seal_of(datagram);
    let mut sealed = datagram[stated_length(datagram) + 2..].to_vec();
    let mut text: &[u8] = key.open(seq | FIELDS_NONCE, &[], &mut sealed).unwrap();

    let mut fields = Vec::new();
    while let Some((&[tag, low, high], rest)) = text.split_first_chunk() {
        let (value, rest) = rest.split_at(u16::from_le_bytes([low, high]).into());
        fields.push((tag, value.to_vec()));
        text = rest;
    }
    assert!(text.is_empty(), "the last field is truncated");
    fields
}

#[test]
fn heartbeat_of_the_last_release_is_decoded_and_encoded_unchanged() {
    if std::env::var_os("UPDATE_LAST_RELEASE").is_some() {
        fs::write(SAVED, current_heartbeat()).unwrap();
    }

    let saved = fs::read(SAVED).unwrap();
    let mut opened = Datagram::new();
    let message = Message::decode(&saved, &keys(), &mut opened).unwrap();
    // Only the digest of the client CAs is dropped.
    let encoded = message.encode(&keys());
    let clear_text = |datagram: &[u8]| {
        let (key, seq) = seal_of(datagram);
        let mut sealed = datagram[HEADER_BYTES..stated_length(datagram)].to_vec();
        key.open(seq, &datagram[..HEADER_BYTES], &mut sealed).unwrap().to_vec()
    };
    assert_eq!([&clear_text(&encoded)[..], &77_u64.to_le_bytes()].concat(), clear_text(&saved));
    assert_eq!(tagged_fields(&encoded), tagged_fields(&saved));

    let Body::Heartbeat(beat) = message.body else { panic!("{message:?}") };
    let [a, b] = [identity("a", 1), identity("b", 2)];
    assert_eq!((message.from, message.to), (a.id(), Some(b.incarnation)));
    assert_eq!((beat.state, beat.log_version), (NodeState::Primary, 7));
    assert_eq!((beat.view.primary, &beat.view.in_sync[..]), (Some(a.id()), &[a.id(), b.id()][..]));
    assert_eq!((beat.digests(), beat.offered), (a.digests(), Some(offer().digests())));
    assert!(matches!(beat.key_exchange, KeyExchange::PublicKey(_)));
    assert_eq!(beat.fields.availability.holder_timeout_ms, 3_000);
}

/// With a lower value, a primary of 0.7.0 turns off transparent pools before it saves its snapshots.
#[test]
fn heartbeat_has_field_4_with_the_value_3() {
    assert!(tagged_fields(&current_heartbeat()).contains(&(4, vec![3])));
}

/// Returns a manifest that the last release cannot distinguish from that of [`identity`].
fn extended() -> Manifest {
    identity("a", 1).config.extended("resolved.pool[web].forward = true\n")
}

#[test]
fn nodes_that_differ_only_beyond_the_base_manifest_do_not_pair() {
    let mut pair = World::serving_alone();
    pair.start_as(1, Identity { config: extended(), ..identity("b", 2) });
    pair.run_ms(500);

    assert_eq!(pair.roles(), (OPEN, Role::Spare));
    assert_eq!(pair.status(1).refusals[0].diff, "- resolved.pool[web].forward = true\n");
}

#[test]
fn reload_can_change_only_what_is_beyond_the_base_manifest() {
    let mut pair = World::formed_pair();
    for config in [extended(), identity("a", 1).config] {
        let offer = Offer::new(config, identity("a", 1).content);
        pair.reload(0, offer.clone());
        pair.run_ms(100);
        assert_ne!(pair.directive(0).settings, offer.number(), "node b lacks the change");

        pair.reload(1, offer.clone());
        pair.run_ms(100);
        assert_eq!([0, 1].map(|side| pair.directive(side).settings), [offer.number(); 2]);
        assert_eq!(pair.roles(), (CONFIRMED, Role::Backup));
    }
}

/// The ways in which the heartbeats of releases before 0.7.0 differ.
#[derive(Debug, Clone, Copy)]
enum Age {
    NoFields,
    NoRevision,
    LowRevision,
    NoAvailability,
}

/// Turns a heartbeat into that of an outdated release.
fn outdate(datagram: &[u8], age: Age) -> Vec<u8> {
    let mut opened = Datagram::new();
    let mut message = Message::decode(datagram, &keys(), &mut opened).unwrap();
    let mut fields = tagged_fields(datagram);
    match age {
        Age::NoFields => message.seq &= !HAS_FIELDS,
        Age::NoRevision => fields.retain(|(tag, _)| *tag != 4),
        Age::LowRevision => fields.iter_mut().find(|(tag, _)| *tag == 4).unwrap().1 = vec![2],
        Age::NoAvailability => fields.retain(|(tag, _)| *tag != 13),
    }

    let mut outdated = message.encode(&keys()).to_vec();
    outdated.truncate(stated_length(&outdated));
    if message.seq & HAS_FIELDS != 0 {
        let mut text = Vec::new();
        for (tag, value) in fields {
            text.push(tag);
            text.extend((value.len() as u16).to_le_bytes());
            text.extend(value);
        }

        let (key, seq) = seal_of(datagram);
        let tag = key.seal(seq | FIELDS_NONCE, &[], &mut text);
        outdated.extend((text.len() as u16).to_le_bytes());
        outdated.extend(text.into_iter().chain(tag));
    }
    outdated
}

#[test]
fn heartbeat_of_an_earlier_release_is_outdated() {
    let saved = fs::read(SAVED).unwrap();
    for age in [Age::NoFields, Age::NoRevision, Age::LowRevision, Age::NoAvailability] {
        let error = Message::decode(&outdate(&saved, age), &keys(), &mut Datagram::new()).err();
        assert_eq!(error, Some(MessageError::Outdated(identity("a", 1).name)), "{age:?}");
    }
}

/// Returns a pair in which b has restarted beside an outdated primary, long enough ago for all timeouts to expire.
/// Nothing responds for the VIPs, so only the heartbeats can keep b from serving.
fn beside_outdated_primary(register: RegisterType) -> World {
    let config = MemberConfig { holder_timeout_us: Some(3_000_000), ..MemberConfig::default() };
    let world = World { register, config, allows_rejections: true, ..World::external(2) };
    let mut world = world.start_all().form();

    world.members[1] = None;
    world.run_ms(200);
    world.sent.clear();
    world.start(1, 3);
    for _ in 0..10_000 {
        world.run_ms(1);
        for (.., datagram) in world.sent.iter_mut().filter(|(from, ..)| *from == 0) {
            *datagram = outdate(datagram, Age::LowRevision);
        }
    }
    world
}

#[test]
fn node_neither_joins_nor_replaces_an_outdated_primary() {
    for register in [RegisterType::Pair, RegisterType::External] {
        let world = beside_outdated_primary(register);
        assert_eq!(world.roles(), (OPEN, Role::Spare));

        let status = world.status(1);
        assert_eq!(status.state, NodeState::Starting);
        assert!(status.reason.unwrap().contains("upgrade all nodes to 0.7.0 first"));
        let names = Vec::from_iter(world.events[1].iter().map(Event::name));
        assert_eq!(names, ["outdated_peer"]);
    }
}

#[test]
fn node_serves_once_the_outdated_primary_has_stopped_or_restarted() {
    for register in [|| RegisterType::Pair, || RegisterType::External] {
        let mut world = beside_outdated_primary(register());
        world.members[0] = None;
        world.run_ms(7_000);
        assert_eq!(world.role(1), OPEN);

        let mut world = beside_outdated_primary(register());
        world.start(0, 4);
        world.run_ms(100);
        assert_eq!(world.roles(), (CONFIRMED, Role::Backup));
    }
}
