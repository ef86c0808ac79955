//! Checks the heartbeats that this release exchanges with the last one during an upgrade.

use std::fs;

use super::*;
use crate::member::tests::world::{World, identity};
use crate::{Identity, Manifest, MemberConfig, NodeState, Offer};

const SAVED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/last-release/heartbeat.bin");

fn keys() -> KeyRing {
    identity("a", 1).keys
}

fn offer() -> Offer {
    Offer::new(Manifest::new("shards = 8\n"), Manifest::new(""))
}

/// Returns a heartbeat of a primary that has a public key, an offer and client CAs.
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
    pair.member_mut(0).set_client_trust(Some(77));
    pair.reload(0, offer());
    pair.run_ms(50);
    pair.run_until(|pair| pair.sent.iter().any(|(from, ..)| *from == 0));
    pair.sent.into_iter().find(|(from, ..)| *from == 0).unwrap().3
}

/// Returns the decrypted tagged fields of a heartbeat, as tags and values.
fn tagged_fields(datagram: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let (id, sender, seq) = Reader(&datagram[LENGTH_OFFSET + 2..]).header_fields().unwrap();
    let length = usize::from(Reader(&datagram[LENGTH_OFFSET..]).u16().unwrap());
    let mut sealed = datagram[length + 2..].to_vec();
    let key = keys().control(id, sender).unwrap();
    let mut reader = Reader(key.open(seq | FIELDS_NONCE, &[], &mut sealed).unwrap());

    let mut fields = Vec::new();
    while let Some(tag) = reader.u8() {
        let length = reader.u16().unwrap();
        fields.push((tag, reader.take(length.into()).unwrap().to_vec()));
    }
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
    assert_eq!(message.encode(&keys())[..], saved);

    let Body::Heartbeat(beat) = message.body else { panic!("{message:?}") };
    let [a, b] = [identity("a", 1), identity("b", 2)];
    assert_eq!((message.from, message.to), (a.id(), Some(b.incarnation)));
    assert_eq!((beat.state, beat.log_version), (NodeState::Primary, 7));
    assert_eq!((beat.view.primary, &beat.view.in_sync[..]), (Some(a.id()), &[a.id(), b.id()][..]));
    assert_eq!((beat.digests(), beat.offered), (a.digests(), Some(offer().digests())));
    assert_eq!(beat.client_trust, Some(77));
    assert!(matches!(beat.key_exchange, KeyExchange::PublicKey(_)));
    assert_eq!(beat.availability().unwrap().holder_timeout_ms, 3_000);
}

/// With a lower value, a primary of 0.7.0 turns off transparent pools before it saves its snapshots.
#[test]
fn heartbeat_has_field_4_with_the_value_3() {
    assert!(tagged_fields(&current_heartbeat()).contains(&(4, vec![3])));
}
