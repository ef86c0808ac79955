//! Fuzzes control messages, authentic or not, and a member that receives them. Decoding and encoding must round-trip.

use arbitrary::Arbitrary;
use contract::{Epoch, Incarnation, KeyRing, LanResponses, Link, Path, Report};
use controlplane::NodeState;
use controlplane::fields::{Fields, RestartStage, Version};
use controlplane::message::{
    Body, Datagram, HAS_FIELDS, Heartbeat, KeyExchange, MAX_DATAGRAM, ManifestKind, Message,
};
use controlplane::register::View;
use controlplane::status::LanState;
use controlplane::{Identity, Manifest, MemberConfig, Node, NodeId, NodeName, RoleCommand};

use crate::input::decode_fixed;

const CLUSTER: &str = "fuzz";
const SECRET: &[u8] = b"not one";
const TAG_BYTES: usize = 16;
/// The length of a message's unencrypted header, in bytes.
const CLEAR_BYTES: usize = 28;
const MAX_ACTIONS: usize = 200;

pub fn run(input: &[u8]) {
    let Some((&mode, bytes)) = input.split_first() else { return };
    match mode % 3 {
        0 => decode(bytes),
        1 => decode(&sealed(bytes)),
        _ => run_member(bytes),
    }
}

fn keys() -> KeyRing {
    KeyRing::single(CLUSTER, SECRET)
}

fn decode(datagram: &[u8]) {
    let mut opened = Datagram::new();
    let Ok(message) = Message::decode(datagram, &keys(), &mut opened) else { return };
    let written = message.encode(&keys());
    assert_eq!(
        written[..],
        datagram[..written.len()],
        "re-encoding the message should reproduce the input"
    );
}

/// Turns `bytes` into a datagram with a valid magic number, version, length, key ID and authentication tag.
fn sealed(bytes: &[u8]) -> Vec<u8> {
    let mut datagram = bytes[..bytes.len().min(MAX_DATAGRAM - TAG_BYTES)].to_vec();
    if datagram.len() < CLEAR_BYTES {
        return datagram;
    }
    let (keys, length) = (keys(), (datagram.len() + TAG_BYTES) as u16);
    let (clear, text) = datagram.split_at_mut(CLEAR_BYTES);
    clear[..4].copy_from_slice(b"HFCP");
    clear[4] = controlplane::message::VERSION;
    clear[6..8].copy_from_slice(&length.to_le_bytes());
    clear[8..12].copy_from_slice(&keys.sealing_id().0.to_le_bytes());
    let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| clear[at + i]));
    let (sender, seq) = (Incarnation(number(12)), number(20));
    let key =
        keys.control(keys.sealing_id(), sender).expect("the key ring contains its own sealing key");
    let tag = key.seal(seq, clear, text);
    datagram.extend_from_slice(&tag);
    datagram
}

/// One fuzzer action, usually a correctly authenticated but possibly nonsensical message from a peer.
#[derive(Arbitrary, Clone, Copy, Debug)]
struct Action {
    kind: u8,
    peer: u8,
    state: u8,
    flags: u8,
    view: u8,
    epoch: u8,
    wait: u16,
}

fn id(name: &str, incarnation: u64) -> NodeId {
    let name = NodeName::new(name).expect("the node name is valid");
    NodeId { name, incarnation: Incarnation(incarnation) }
}

fn member() -> Node {
    let name = |name| NodeName::new(name).expect("the node name is valid");
    let identity = Identity {
        name: name("a"),
        incarnation: Incarnation(1),
        peers: [name("b"), name("c")].into_iter().collect(),
        keys: keys(),
        config: Manifest::new("x = 1\n".repeat(300)),
        content: Manifest::new(""),
        source: Some(Manifest::new("x = 1")),
        log_version: 7,
        link_version: 3,
        snapshot_version: 6,
        workers: 2,
    };
    let config = MemberConfig { lone_start_us: 600_000, ..MemberConfig::default() };
    let mut member = Node::of_pair(config, identity, 1_000_000)
        .expect("the default member configuration is valid");
    member.seed_key_exchange(0, &[1; 32]);
    member
}

/// Feeds the actions in `bytes` to a member. The member must not panic, and must send only decodable messages.
fn run_member(bytes: &[u8]) {
    let mut member = member();
    let (mut now_us, mut seq) = (1_000_000, 1);
    let mut report = Report::default();
    for action in decode_fixed::<Action>(bytes).take(MAX_ACTIONS) {
        now_us += u64::from(action.wait) * 4;
        seq += u64::from(action.kind >> 4);
        let path = if action.flags & 0x80 == 0 { Path::Link(Link::First) } else { Path::Lan };
        match action.kind % 6 {
            0..=2 => {
                let heartbeat = Body::Heartbeat(heartbeat(&action, now_us));
                deliver(&mut member, &action, now_us, seq, path, heartbeat);
            }
            3 => {
                let which = if action.flags & 1 == 0 {
                    ManifestKind::Config
                } else {
                    ManifestKind::Content
                };
                let chunk = u32::from(action.epoch);
                let text = [b'x'; 1200];
                let chunks = u32::from(action.view) << (action.state & 31);
                let bytes = &text[..usize::from(action.wait % 1201)];
                let (number, done) = (chunk.into(), which == ManifestKind::Config);
                let body = match action.flags & 6 {
                    0 => Body::ManifestChunk { which, chunk, chunks, bytes },
                    2 => Body::ManifestRequest { which, chunk },
                    4 => Body::Command { number, text: bytes },
                    _ => Body::CommandOutcome { number, done },
                };
                deliver(&mut member, &action, now_us, seq, path, body);
            }
            4 => {
                report = Report {
                    stalled_for_us: u64::from(action.wait) * u64::from(action.flags & 1),
                    unconfirmed_since_us: [
                        (action.flags & 2 != 0).then_some(now_us / 2),
                        None,
                        None,
                    ],
                    session_open: action.flags & 4 != 0,
                    log_rejected: action.flags & 8 != 0,
                    log_applied: action.flags & 16 != 0,
                    serving_since_us: (action.flags & 32 != 0).then_some(now_us),
                    quiesced: action.view & 2 != 0,
                    first_packet_us: (action.flags & 64 != 0).then_some(now_us),
                    last_kick_us: (action.view & 1 != 0).then_some(now_us),
                    lan: (action.view & 4 != 0).then_some(LanResponses {
                        counts: Default::default(),
                        neighbors: 3,
                        responded: action.view & 8 != 0,
                        unanswered_since_us: (action.view & 16 != 0).then_some(now_us / 2),
                    }),
                    ..Report::default()
                };
            }
            _ => {
                let to = (action.flags & 1 != 0).then_some(id("b", 1).name);
                let orders = [
                    RoleCommand::Switchover { to, force: false },
                    RoleCommand::Drain,
                    RoleCommand::Undrain,
                ];
                let order = orders[usize::from(action.peer % 3)];
                let _ = member.command(now_us, order);
            }
        }
        member.poll(now_us, 0, &report, &mut |_, _, datagram| {
            let mut opened = Datagram::new();
            let decoded = Message::decode(datagram, &keys(), &mut opened);
            assert!(decoded.is_ok(), "the member sent a message that cannot be decoded");
        });
        while member.next_event(0).is_some() {}
    }
}

fn deliver(member: &mut Node, action: &Action, now_us: u64, seq: u64, path: Path, body: Body<'_>) {
    let names = ["b", "b", "c", "d"];
    let from = id(names[usize::from(action.peer & 3)], 10 + u64::from(action.peer >> 5));
    let to = (action.peer & 4 == 0).then_some(Incarnation(1));
    let seq = if action.peer & 8 == 0 { seq | HAS_FIELDS } else { seq };
    let message = Message { from, to, seq, sent_us: now_us, body };
    let _ = member.receive(now_us, 0, path, &message.encode(&keys()));
}

fn heartbeat(action: &Action, now_us: u64) -> Heartbeat {
    use NodeState::{Backup, Forming, Joining, Primary, Spare, Starting, Withdrawn};
    let states = [Starting, Forming, Primary, Backup, Spare, Withdrawn, Joining];
    let bit = |n: u8| action.flags >> n & 1 == 1;
    let nodes = [id("a", 1), id("b", 10 + u64::from(action.peer >> 5)), id("a", 2), id("c", 3)];
    let member = |n: u8| (action.view >> n & 1 == 1).then_some(nodes[usize::from(n)]);
    let digest = |text: &str, equal: bool| {
        *blake3::hash(if equal { text } else { "" }.as_bytes()).as_bytes()
    };
    let epoch = match action.epoch {
        255 => u64::MAX,
        254 => u64::MAX - 1,
        low => u64::from(low & 7),
    };
    Heartbeat {
        priority: 90 + u16::from(action.state >> 4) * 2,
        state: states[usize::from(action.state % 7)],
        silent: bit(0),
        reply_requested: bit(1),
        pending: bit(2),
        link_up: !bit(3),
        lan_up: !bit(4),
        lagging_links: [bit(6), bit(7)],
        lan: [LanState::Untested, LanState::Answers, LanState::Silent][action.wait as usize % 3],
        restored: action.wait & 0x100 != 0,
        drained: action.wait & 0x200 != 0,
        frozen: action.wait & 0x900 == 0x900,
        log: (action.wait & 0x1000 != 0).then_some(Epoch(u64::from(action.epoch & 7))),
        admitting: action.wait & 0x400 != 0,
        switching_over: action.wait & 0x800 != 0,
        selects: action.wait & 0x880 == 0x880,
        register: controlplane::register::RegisterKind::from_number(action.state >> 6),
        lacks_voters: bit(7),
        keys: keys().ids().collect(),
        log_version: 7 + u16::from(bit(5)),
        link_version: 3 + u16::from(action.wait & 0x7000 == 0x7000),
        snapshot_version: 6 + u16::from(action.wait & 0xe000 == 0xe000),
        workers: u16::from(action.state & 3),
        echo_sent_us: now_us.saturating_sub(u64::from(action.epoch)),
        config_digest: digest(&"x = 1\n".repeat(300), !bit(6)),
        content_digest: digest("", true),
        fields: Fields {
            version: Version { generation: epoch, is_edit: bit(1) },
            restart: [RestartStage::None, RestartStage::Queued, RestartStage::Restarting]
                [usize::from(action.view % 3)],
            ..Fields::default()
        },
        view: View {
            decided: Default::default(),
            epoch: Epoch(epoch),
            primary: (action.view & 0x80 == 0).then_some(nodes[usize::from(action.view >> 4 & 3)]),
            in_sync: (0..4).filter_map(member).collect(),
        },
        key_exchange: match action.wait % 7 {
            0 if action.epoch > 200 => KeyExchange::Requested,
            1 if action.epoch > 200 => KeyExchange::PublicKey([action.view; 32]),
            _ => KeyExchange::Off,
        },
        offered: (action.wait & 0x4800 == 0x4800).then_some([[action.epoch; 32]; 2]),
    }
}
