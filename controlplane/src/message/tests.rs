use contract::keys::MAX_KEYS;
use contract::{Epoch, MAX_LINKS};

use super::heartbeat::KEY_EXCHANGE;
use super::*;
use crate::fields::RestartStage::{self, Queued, Rejoining, Restarting, Yielding};
use crate::fields::{FileState, Version};
use crate::node_state::NodeState;
use crate::register::{MAX_IN_SYNC, RegisterKind, View};
use crate::status::LanState;
use proptest::prelude::*;

fn keys() -> KeyRing {
    KeyRing::single("lab", b"0123")
}

fn decode_error(datagram: &[u8], keys: &KeyRing) -> Option<MessageError> {
    Message::decode(datagram, keys, &mut Datagram::new()).err()
}

prop_compose! {
    fn any_node()(name in "[a-zA-Z0-9_.-]{1,32}", number in 1..=u64::MAX) -> NodeId {
        NodeId { name: NodeName::new(&name).unwrap(), incarnation: Incarnation(number) }
    }
}

fn any_key_exchange() -> impl Strategy<Value = KeyExchange> {
    let key = any::<[u8; 32]>().prop_map(KeyExchange::PublicKey);
    prop_oneof![Just(KeyExchange::Off), Just(KeyExchange::Requested), key]
}

prop_compose! {
    fn any_heartbeat()(
        numbers in any::<(u16, u16, u16, u64, u64, u16, u16)>(),
        state in 1u8..=7,
        flags in any::<(bool, bool, bool, bool, bool, bool, bool)>(),
        (admitting, switching_over, selects, frozen, lacks_voters, kind) in any::<(bool, bool, bool, bool, bool, u8)>(),
        lagging_links in any::<[bool; MAX_LINKS]>(),
        lan in prop::sample::select(&[LanState::Untested, LanState::Answers, LanState::Silent]),
        log in prop::option::of((1..u64::MAX).prop_map(Epoch)),
        keys in prop::collection::vec(any::<u32>(), 0..=MAX_KEYS),
        digests in any::<([u8; 32], [u8; 32])>(),
        (offered, key_exchange) in (any::<Option<[[u8; 32]; 2]>>(), any_key_exchange()),
        primary in prop::option::of(any_node()),
        in_sync in prop::collection::vec(any_node(), 0..=MAX_IN_SYNC),
    ) -> Heartbeat {
        Heartbeat {
            priority: numbers.0,
            state: NodeState::from_byte(state).unwrap(),
            silent: flags.0,
            reply_requested: flags.1,
            pending: flags.4,
            link_up: flags.2,
            lan_up: flags.3,
            lagging_links,
            lan,
            restored: flags.5,
            drained: flags.6,
            frozen,
            log,
            admitting,
            switching_over,
            selects,
            register: RegisterKind::from_number(kind % 4),
            lacks_voters,
            keys: keys.into_iter().map(KeyId).collect(),
            log_version: numbers.1,
            link_version: numbers.6 & !KEY_EXCHANGE,
            snapshot_version: numbers.5,
            workers: numbers.2,
            echo_sent_us: numbers.3,
            config_digest: digests.0,
            content_digest: digests.1,
            view: View {
                decided: Default::default(),
                epoch: Epoch(numbers.4),
                primary,
                in_sync: in_sync.into_iter().collect(),
            },
            key_exchange,
            offered,
            fields: Fields::default(),
        }
    }
}

prop_compose! {
    fn any_fields()(
        (generation, is_edit, reload_failed, abandoned) in any::<(u64, bool, bool, Option<u64>)>(),
        file in prop::sample::select(&[FileState::InEffect, FileState::Pending, FileState::Outdated]),
        restart in prop::sample::select(&[RestartStage::None, Yielding, Queued, Restarting, Rejoining]),
        (faults, masks) in any::<(u16, [(u32, u32); 6])>(),
        (routing, relays, up, down) in any::<(Option<[bool; 5]>, bool, u8, u8)>(),
        proposal in prop::option::of(any_heartbeat().prop_map(|beat| (&beat.view).into())),
        (full_config, full_offer) in any::<(Option<[u8; 32]>, Option<[u8; 32]>)>(),
    ) -> Fields {
        let outcomes = masks.map(|(failed, passed)| contract::Outcomes { failed, passed });
        let fitness = crate::fitness::Fitness { faults: crate::fitness::Faults(faults), outcomes };
        let routing = routing.map(|[grants, forwards, announces, attracts, awaits_lease]| {
            let sessions = crate::fields::Sessions { up, down };
            crate::fields::RoutingState { grants, forwards, announces, attracts, awaits_lease, sessions }
        });
        let version = Version { generation, is_edit };
        Fields { version, file, reload_failed, abandoned, restart, fitness, routing, relays, proposal, full_config, full_offer, ..Fields::default() }
    }
}

fn any_body() -> impl Strategy<Value = Body<'static>> {
    let which = prop_oneof![Just(ManifestKind::Config), Just(ManifestKind::Content)];
    let chunk = (which.clone(), any::<u32>(), any::<u32>(), 0..=CHUNK_BYTES);
    prop_oneof![
        any_heartbeat().prop_map(Body::Heartbeat),
        (which, any::<u32>()).prop_map(|(which, chunk)| Body::ManifestRequest { which, chunk }),
        chunk.prop_map(|(which, chunk, chunks, length)| {
            let bytes = &[7; CHUNK_BYTES][..length];
            Body::ManifestChunk { which, chunk, chunks, bytes }
        }),
    ]
}

prop_compose! {
    fn any_message()(
        from in any_node(),
        to in prop::option::of(1..=u64::MAX),
        seq in any::<u64>(),
        sent_us in any::<u64>(),
        mut body in any_body(),
        fields in any_fields(),
    ) -> Message<'static> {
        if let Body::Heartbeat(heartbeat) = &mut body {
            heartbeat.fields = fields;
        }
        Message { from, to: to.map(Incarnation), seq: seq | HAS_FIELDS, sent_us, body }
    }
}

proptest! {
    #[test]
    fn message_round_trips(message in any_message(), padding in 0usize..64) {
        let mut datagram = message.encode(&keys()).to_vec();
        datagram.resize(datagram.len() + padding, 0);
        let mut opened = Datagram::new();
        prop_assert_eq!(Message::decode(&datagram, &keys(), &mut opened), Ok(message));
    }

    /// The test plays a later release, which has a new field and a longer value for an existing one.
    #[test]
    fn field_can_be_added_without_a_new_version(beat in any_heartbeat(), fields in any_fields()) {
        let body = Body::Heartbeat(Heartbeat { fields, ..beat });
        let message = Message { seq: HAS_FIELDS + 1, body, ..query() };
        let mut datagram = message.encode(&keys());
        datagram.truncate(u16::from_le_bytes([datagram[6], datagram[7]]).into());
        let mut later = vec![200, 3, 0, 1, 2, 3];
        fields.write(|bytes| later.extend(bytes));
        later.extend([4, 2, 0, 4, 9]);
        let key = keys().control(keys().sealing_id(), message.from.incarnation).unwrap();
        append_fields(&mut datagram, &key, message.seq, &mut later);
        let mut opened = Datagram::new();
        prop_assert_eq!(Message::decode(&datagram, &keys(), &mut opened), Ok(message));
    }

    #[test]
    fn key_exchange_request_changes_only_the_link_version(beat in any_heartbeat()) {
        let encode = |beat| Message { body: Body::Heartbeat(beat), ..query() }.encode(&keys());
        let link_version = beat.link_version | KEY_EXCHANGE;
        let request = Heartbeat { key_exchange: KeyExchange::Requested, ..beat.clone() };
        let flagged = Heartbeat { key_exchange: KeyExchange::Off, link_version, ..beat };
        prop_assert_eq!(encode(request), encode(flagged));
    }

    #[test]
    fn any_bit_flip_is_rejected(message in any_message(), at in any::<usize>(), bit in 0..8) {
        let mut datagram = message.encode(&keys()).to_vec();
        let at = at % datagram.len();
        datagram[at] ^= 1u8 << bit;
        prop_assert!(decode_error(&datagram, &keys()).is_some());
    }

    #[test]
    fn truncated_message_is_rejected(message in any_message(), keep in any::<usize>()) {
        let datagram = message.encode(&keys());
        let keep = keep % datagram.len();
        prop_assert!(decode_error(&datagram[..keep], &keys()).is_some());
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..1500)) {
        prop_assert!(decode_error(&bytes, &keys()).is_some());
    }

    /// Authenticated content is untrusted too, because the peer may be faulty.
    #[test]
    fn arbitrary_authentic_bytes_never_panic(
        kind in 0u8..5, sender in 0..3_u64, seq in any::<u64>(),
        text in prop::collection::vec(any::<u8>(), 0..600),
    ) {
        let (keys, sender) = (keys(), Incarnation(sender));
        let length = (HEADER_BYTES + text.len() + TAG_BYTES) as u16;
        let mut datagram = MAGIC.to_vec();
        datagram.extend([VERSION, kind]);
        datagram.extend(length.to_le_bytes());
        datagram.extend(keys.sealing_id().0.to_le_bytes());
        datagram.extend(sender.0.to_le_bytes());
        datagram.extend(seq.to_le_bytes());
        datagram.extend(text);
        let (clear, text) = datagram.split_at_mut(HEADER_BYTES);
        let tag = keys.control(keys.sealing_id(), sender).unwrap().seal(seq, clear, text);
        datagram.extend(tag);
        if let Ok(message) = Message::decode(&datagram, &keys, &mut Datagram::new()) {
            prop_assert_eq!(message.encode(&keys).to_vec(), datagram);
        }
    }
}

fn query() -> Message<'static> {
    let from = NodeId { name: NodeName::new("left-node").unwrap(), incarnation: Incarnation(1) };
    let body = Body::ManifestRequest { which: ManifestKind::Config, chunk: 0 };
    Message { from, to: None, seq: 1, sent_us: 2, body }
}

#[test]
fn wrong_cluster_secret_or_version_gives_specific_error() {
    let mut datagram = query().encode(&keys());
    let unknown = Some(MessageError::UnknownKey(keys().sealing_id()));
    assert_eq!(decode_error(&datagram, &KeyRing::single("lab", b"4567")), unknown);
    assert_eq!(decode_error(&datagram, &KeyRing::single("labs", b"0123")), unknown);
    datagram[HEADER_BYTES] ^= 1;
    assert_eq!(decode_error(&datagram, &keys()), Some(MessageError::Unauthentic));
    datagram[4] = 9;
    assert_eq!(decode_error(&datagram, &keys()), Some(MessageError::Version(9)));
}

#[test]
fn body_is_encrypted_and_any_shared_key_decrypts_it() {
    let datagram = query().encode(&keys());
    assert!(!datagram.windows(4).any(|bytes| bytes == b"left"));
    let several = KeyRing::new("lab", &[b"4567", b"0123"]).unwrap();
    assert_eq!(decode_error(&datagram, &several), None);
    assert_ne!(query().encode(&several), datagram, "the first key should be used for encryption");
}
