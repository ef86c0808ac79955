//! Tests of records and handshake steps that have to wait, with a scripted client.

use engine::settings::{SettingsBuilder, TlsSettings};
use engine::shard::Input;
use engine::tls::{Details, HandshakeRequest};
use engine::wire::tcp::Options;

use super::rig::{self, FINISHED, HELLO};
use crate::support::peer::{ACK, Peer, RST, sack_options};
use crate::support::{ECHO, Recorder};
use crate::work::{is_busy, send_behind_gap, step, unlimited};

/// The sequence number of the client's first record after the handshake.
const START: i64 = 1 + HELLO.len() as i64;
/// The length of a record without its plaintext.
const OVERHEAD: usize = 21;

fn begin(config: &SettingsBuilder, hello: &[u8]) -> (Peer, HandshakeRequest) {
    let mut peer =
        Peer::new(super::rig::with_tls(config.clone(), Some(TlsSettings::default())), ECHO);
    peer.handshake(&Options { mss: Some(100), ..sack_options() });
    peer.send(ACK, 1, 1, hello);
    let request = peer.shard.tls().next_handshake().expect("a step must be pending");
    (peer, request)
}

fn establish(config: &SettingsBuilder) -> Peer {
    let (mut peer, request) = begin(config, HELLO);
    let result = request.result(HELLO.len(), Vec::new(), rig::established(Details::default()));
    let now = peer.shard.now();
    peer.shard.apply(now, Input::Handshake(&result), &mut Recorder::default()).unwrap();
    peer
}

#[test]
fn tiny_records_are_decrypted_over_several_steps_while_the_window_stays_put() {
    let (config, mut client) = (unlimited(), rig::Peer::default());
    let mut peer = establish(&config);
    (0..2900).for_each(|_| client.write(b"x"));
    let mut packets = vec![send_behind_gap(&mut peer, START, &client.unsent)];
    let mut edges = Vec::new();
    while !packets.is_empty() || is_busy(&peer) {
        let replies = step(&mut peer, &config, &std::mem::take(&mut packets));
        assert!(replies.iter().map(|reply| reply.len()).sum::<usize>() < 1600);
        edges.push(replies[0].ack + i64::from(replies[0].window));
        client.received.extend(replies.into_iter().flat_map(|reply| reply.payload));
    }
    assert!(edges.pop() > Some(100_000) && edges.iter().all(|edge| *edge < 66_000), "{edges:?}");
    client.received.splice(..0, rig::FLIGHTS.concat());
    assert!(client.read().0 == [b'x'; 2900]);
}

#[test]
fn small_retransmissions_of_large_records_are_spread_over_several_steps() {
    let mut config = unlimited();
    config.tcp.quantum_packets = 64;
    let (mut peer, mut client) = (establish(&config), rig::Peer::default());
    client.write(&[1; 60_000]);
    let sent = peer.send(ACK, START, 1, &client.unsent).len();
    assert!(sent <= (60_000 + 20 * OVERHEAD) / 100, "the records must be large");
    peer.now_us += 100;
    let first = peer.sack(START + client.unsent.len() as i64, 1, &[(30_001, 60_001)]).len();
    assert!(first <= 128 && first + peer.wait(0).len() >= 300, "{first}");
}

#[test]
fn result_is_awaited_only_by_a_handshake_with_the_same_inputs() {
    let ((mut peer, request), (other, other_request)) =
        (begin(&unlimited(), HELLO), begin(&unlimited(), FINISHED));
    assert!(request.id == other_request.id && !other.shard.tls().awaits_handshake(&request));
    peer.send(ACK, START, 1, b"more");
    assert!(peer.shard.tls().awaits_handshake(&request));
    peer.send(RST, START + 4, 0, &[]);
    assert!(!peer.shard.tls().awaits_handshake(&request));
}
