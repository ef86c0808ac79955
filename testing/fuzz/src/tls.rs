//! TLS sessions for the `snapshot` target. Clients send raw bytes and authentic records with arbitrary content, and
//! handshake steps have arbitrary results. Each action consists of a kind, a client, a length and a payload.

use std::sync::{Arc, LazyLock};

use engine::addr::{Endpoint, Flow};
use engine::egress::{Egress, Outgoing};
use engine::seq::SeqNumber;
use engine::settings::{PoolSettings, ServiceKind, ServiceSettings, Settings, TlsSettings};
use engine::shard::{Arrival, Input, NO_SLOT, Shard};
use engine::tls::{Details, Outcome, Secret, TlsFailure};
use engine::wire::tcp::{Flags, Options};

use crate::VALID;
use crate::forwarding::{CLIENT, VIP, save, small_settings, with_restored};
use crate::input::{Action, decode, encode};
use crate::packets::Segment;
use crate::sealer::Sealer;

const CLIENTS: u8 = 6;

/// Sends the payload as it is.
const RAW: u8 = 0;
/// Sends the payload as the inner plaintext of a record, which ends with the content type.
const RECORD: u8 = 1;
/// Like `RECORD`, but keeps the record's last bytes for the client's next segment.
const PARTIAL: u8 = 2;
/// Acknowledges everything except the last N bytes, where N is the payload's length.
const ACK: u8 = 3;
const SYN: u8 = 4;
const FIN: u8 = 5;
const RST: u8 = 6;
const WAIT: u8 = 7;
/// Completes the next handshake step. The client number selects the outcome.
const STEP: u8 = 8;
const KICK: u8 = 9;

pub(crate) const HELLO: &str = "\x16\x03\x03\0\x01h";
const KEY_UPDATE: &str = "\x18\0\0\x01\x01\x16";
/// The actions before the snapshot. They leave unacknowledged records around a KeyUpdate, an incomplete record, a
/// relay's closed input, a pending handshake step, an idle handshake and a failed one.
const BEFORE: &[Action] = &[
    (RAW, 0, HELLO),
    (STEP, 0, "flight"),
    (RECORD, 0, "one\x17"),
    (RECORD, 0, KEY_UPDATE),
    (RECORD, 0, "two\x17"),
    (RAW, 1, HELLO),
    (STEP, 0, ""),
    (RECORD, 1, "\x18\0\x16"),
    (PARTIAL, 1, "\0\x01\0\x16"),
    (RAW, 2, HELLO),
    (STEP, 0, ""),
    (RECORD, 2, "request\x17"),
    (RECORD, 2, "\x01\0\x15"),
    (RAW, 3, HELLO),
    (STEP, 1, "flight"),
    (RAW, 4, HELLO),
    (STEP, 2, "alert"),
    (RAW, 5, HELLO),
];
/// The actions that continue each of those connections after the snapshot.
const AFTER: &[Action] = &[
    (KICK, 0, ""),
    (ACK, 0, "some"),
    (RECORD, 0, KEY_UPDATE),
    (RECORD, 0, "three\x17\0"),
    (RAW, 1, ""),
    (RAW, 3, HELLO),
    (STEP, 0, "flight"),
    (STEP, 0, ""),
    (FIN, 3, ""),
    (WAIT, 20, ""),
];

pub(crate) static CONFIG: LazyLock<Arc<Settings>> = LazyLock::new(|| {
    let relay = ServiceKind::Relay { pool: 0 };
    small_settings(|it| {
        it.max_connections = 12;
        it.pool_blocks = 32;
        it.services = vec![
            ServiceSettings::new("echo", 80, ServiceKind::Echo),
            ServiceSettings::new("relay", 81, relay),
        ];
        it.services
            .iter_mut()
            .for_each(|it| it.tls.insert(TlsSettings::default()).max_handshakes = 4);
        it.pools = vec![PoolSettings::new("relay", &[Endpoint::new(CLIENT, 8001)])];
    })
});

/// The snapshot, and the state of the clients at that point.
static PREPARED: LazyLock<(Vec<u8>, Vec<Client>)> = LazyLock::new(|| {
    let mut shard = Shard::new(0, Arc::clone(&CONFIG), Arc::default());
    let mut clients = vec![Client { sealer: Sealer::new(0), unsent: Vec::new() }; CLIENTS.into()];
    let opening = (0..CLIENTS).flat_map(|client| [(SYN, client, ""), (ACK, client, "")]);
    for (kind, client, text) in opening.chain(BEFORE.iter().copied()) {
        act(&mut shard, &mut clients, (kind, client, text.as_bytes()));
    }
    shard.apply(shard.now(), Input::TicketKey(&Secret::new([1; 32])), &mut Wire).expect(VALID);
    let counts = shard.tls().counts();
    assert_eq!(
        (counts.handshakes, counts.key_updates, shard.tls().handshakes_in_progress()),
        (3, 1, 2)
    );
    (save(&shard), clients)
});

#[derive(Clone)]
struct Client {
    sealer: Sealer,
    unsent: Vec<u8>,
}

/// An egress that makes the shard encrypt its records.
pub(crate) struct Wire;

impl Egress for Wire {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        assert_eq!(
            packet.payload.iter().map(|part| part.len()).sum::<usize>(),
            usize::from(packet.payload_len)
        );
    }
}

#[must_use]
pub fn snapshot() -> Vec<u8> {
    PREPARED.0.clone()
}

#[must_use]
pub fn seed() -> Vec<u8> {
    encode(AFTER)
}

pub fn restore_and_run(snapshot: &[u8], encoded: &[u8]) {
    with_restored(&CONFIG, snapshot, |shard| {
        let mut clients = PREPARED.1.clone();
        decode(encoded, KICK).for_each(|action| act(shard, &mut clients, action));
    });
}

fn act(shard: &mut Shard, clients: &mut [Client], (kind, number, payload): (u8, u8, &[u8])) {
    let now = shard.now().plus_us(1000);
    match kind {
        WAIT => shard
            .apply(now.plus_us(u64::from(number) * 100_000), Input::Segments(&[]), &mut Wire)
            .expect(VALID),
        KICK => shard.apply(now, Input::Kick, &mut Wire).expect(VALID),
        STEP => step_handshake(shard, number, payload),
        _ => send(
            shard,
            &mut clients[usize::from(number % CLIENTS)],
            (kind, number % CLIENTS, payload),
        ),
    }
    assert_eq!(shard.check(), Ok(()));
}

fn step_handshake(shard: &mut Shard, choice: u8, output: &[u8]) {
    let Some(request) = shard.tls().next_handshake() else { return };
    let keys = Sealer::new(0).keys();
    let outcome = match choice % 3 {
        0 => Outcome::established(keys.clone(), keys, Details::default()),
        1 => Outcome::Continue(Secret::new(output.to_vec())),
        _ => Outcome::Failed(TlsFailure::Version),
    };
    let processed = (request.records.len() + usize::from(choice / 128))
        .saturating_sub(usize::from(choice / 3 % 8));
    let result = request.result(processed, output.to_vec(), outcome);
    shard.apply(shard.now(), Input::Handshake(&result), &mut Wire).expect(VALID);
}

fn send(shard: &mut Shard, client: &mut Client, (kind, number, bytes): (u8, u8, &[u8])) {
    let (from, to) = (
        Endpoint::new(CLIENT, 40_000 + u16::from(number)),
        Endpoint::new(VIP, 80 + u16::from(number % 3 / 2)),
    );
    let mut payload = std::mem::take(&mut client.unsent);
    match kind {
        RAW => payload.extend(bytes),
        RECORD | PARTIAL => {
            let (content_type, content) = bytes.split_last().unwrap_or((&0, &[]));
            payload.extend(client.sealer.seal(*content_type, content, 0));
        }
        _ => {}
    }
    if kind == PARTIAL {
        client.unsent = payload.split_off(payload.len() - 3);
    }
    let standing = shard.connections().state_of(&Flow { local: to, remote: from });
    let (seq, sent) =
        standing.map_or((SeqNumber(1000), SeqNumber(0)), |it| (it.rcv_nxt, it.snd_nxt));
    // Other segments carry an old acknowledgment, so that records stay in flight.
    let ack = sent - if kind == ACK { bytes.len() as u32 } else { 1000 };
    let flags = match kind {
        SYN => Flags::SYN,
        FIN => Flags::FIN | Flags::ACK,
        RST => Flags::RST,
        _ => Flags::ACK,
    };
    let packet =
        Segment { from, to, seq, ack, flags, window: 4000, options: Options::default(), payload }
            .to_bytes();
    let arrivals = [Arrival { packet: &packet, slot: NO_SLOT }];
    let _result = shard.apply(shard.now().plus_us(1000), Input::Segments(&arrivals), &mut Wire);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_stays_consistent_in_any_order_of_events_and_after_any_mutation() {
        let (snapshot, texts) = (snapshot(), [BEFORE, AFTER].concat());
        let mut state = 1u64;
        let mut below = |end: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % end
        };
        for round in 0..1000 {
            let mut bytes = snapshot.clone();
            if round % 4 > 0 {
                bytes[snapshot.len() - 1 - below(1500)] ^= 1 << below(8);
            }
            let event = |_| match texts[below(texts.len())] {
                (_, _, text) if below(3) == 0 => (below(10) as u8, below(256) as u8, text),
                (kind, _, text) => (kind, below(3) as u8, text),
            };
            restore_and_run(&bytes, &encode(&(0..30).map(event).collect::<Vec<_>>()));
        }
    }
}
