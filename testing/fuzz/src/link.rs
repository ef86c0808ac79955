//! Fuzzes link sessions. Two correct endpoints communicate over a link whose behavior the input controls. In hostile
//! mode, they also receive forged datagrams, some with a valid authentication tag. Each record must arrive exactly once
//! and in order, nothing may be confirmed before it is received, and everything must be delivered once the link is
//! reliable.

use std::collections::VecDeque;

use arbitrary::Arbitrary;
use contract::{Address, BatchNumber, Epoch, Incarnation, KeyRing};
use replication::frame::{self, Confirm, Data, Gap};
use replication::record::HEADER_BYTES;
use replication::seal::Sealer;
use replication::{Nonces, Protection, ReceivedLog, RecordKind, Session, SessionConfig};

use crate::input::decode_fixed;

const EPOCH: Epoch = Epoch(7);
const INCARNATIONS: [Incarnation; 2] = [Incarnation(0xa), Incarnation(0xb)];
const CHANNEL: u16 = 3;
const MAX_ACTIONS: usize = 300;
/// The maximum number of rounds for two connected endpoints to deliver and confirm everything.
const MAX_SETTLE_ROUNDS: usize = 3_000;

const CONFIG: SessionConfig = SessionConfig {
    channel: CHANNEL,
    max_datagram: 280,
    window_frames: 16,
    max_batch_bytes: 1_500,
    confirm_every_bytes: 600,
    confirm_delay_us: 200,
    retransmit_min_us: 1_000,
    retransmit_max_us: 8_000,
    sessions_on_link: 1,
};

/// One fuzzer action, encoded in six bytes. The meaning of the fields depends on `kind`.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub struct Action {
    pub kind: u8,
    pub endpoint: u8,
    pub a: u16,
    pub b: u16,
}

impl Action {
    #[must_use]
    pub fn to_bytes(self) -> [u8; 6] {
        let ([a0, a1], [b0, b1]) = (self.a.to_le_bytes(), self.b.to_le_bytes());
        [self.kind, self.endpoint, a0, a1, b0, b1]
    }
}

pub fn run(input: &[u8]) {
    let (&mode, bytes) = input.split_first().unwrap_or((&0, &[]));
    let mut pair = Pair::new(mode);
    for action in decode_fixed(bytes).take(MAX_ACTIONS) {
        pair.act(&action);
        pair.check();
    }
    pair.settle();
}

struct Endpoint {
    session: Session,
    nonces: Nonces,
    log: ReceivedLog,
    /// The batch number, shard and body of each record that this endpoint appended.
    appended: Vec<(BatchNumber, u16, Vec<u8>)>,
    /// The number of the peer's records that this endpoint has consumed from its log.
    consumed: usize,
}

struct Pair {
    endpoints: [Endpoint; 2],
    /// The datagrams in flight to each endpoint.
    wires: [VecDeque<Vec<u8>>; 2],
    now_us: u64,
    /// Whether forged datagrams may be injected.
    hostile: bool,
    /// The protection used to make forged datagrams authentic.
    protection: Protection,
}

impl Pair {
    fn new(mode: u8) -> Pair {
        let protection = match mode & 2 {
            0 => Protection::Sealed(KeyRing::single("fuzz", b"not one")),
            _ => Protection::Checksum,
        };
        let endpoint = |local, peer| {
            let mut session = Session::new(CONFIG);
            session.open(EPOCH, local, peer, &protection);
            session.allow_bundles(mode & 4 != 0);
            let smallest = 2 * (CONFIG.max_batch_bytes + 12) + 65_535;
            let log = ReceivedLog::new(smallest, CONFIG.max_batch_bytes);
            Endpoint { session, nonces: Nonces::default(), log, appended: Vec::new(), consumed: 0 }
        };
        let endpoints = [
            endpoint(INCARNATIONS[0], INCARNATIONS[1]),
            endpoint(INCARNATIONS[1], INCARNATIONS[0]),
        ];
        let (wires, hostile) = (Default::default(), mode & 1 == 1);
        Pair { endpoints, wires, now_us: 1, hostile, protection }
    }

    fn act(&mut self, action: &Action) {
        let side = usize::from(action.endpoint & 1);
        match action.kind % 10 {
            0 | 1 => self.append(side, action),
            2 => {
                self.endpoints[side].session.close_batch();
            }
            3 => self.poll(side, action.a & 1 == 1, usize::from(action.b % 64)),
            4 => self.deliver(side, usize::from(action.a)),
            5 => self.now_us += u64::from(action.a),
            6 => self.damage(side, action),
            7 => self.consume_records(side, usize::from(action.a % 32)),
            8 => self.forge(side, action),
            _ => {
                let wire = &mut self.wires[side];
                if let Some(last) = wire.back().cloned() {
                    wire.push_front(last);
                }
            }
        }
    }

    /// Appends a record of `a` bytes. The append must succeed if [`Session::available_bytes`] reports enough space.
    fn append(&mut self, side: usize, action: &Action) {
        let Endpoint { session, appended, .. } = &mut self.endpoints[side];
        let body = vec![action.b as u8; usize::from(action.a) % 1_600];
        let (one, two) = body.split_at(body.len() / 3);
        let fits = session.available_bytes() >= HEADER_BYTES + body.len();
        match session.append(action.b, RecordKind::Input, &[one, two]) {
            Ok(position) => appended.push((position, action.b, body)),
            Err(error) => {
                assert!(!fits, "the append failed despite sufficient reported space: {error}")
            }
        }
    }

    fn poll(&mut self, side: usize, idle: bool, capacity: usize) {
        let wire = &mut self.wires[1 - side];
        let Endpoint { session, nonces, log, .. } = &mut self.endpoints[side];
        let mut capacity = capacity;
        session.poll_transmit(
            self.now_us,
            idle,
            log,
            replication::NO_LOANS,
            nonces,
            &mut |sending| {
                assert!(frame::parse(&sending.parts().collect::<Vec<_>>().concat()).is_ok());
                let (is_bundle, datagram) = (sending.is_bundle(), sending.to_vec());
                assert!(
                    is_bundle || datagram.len() <= CONFIG.max_datagram,
                    "{} bytes",
                    datagram.len()
                );
                if capacity == 0 {
                    return false;
                }
                capacity -= 1;
                wire.push_back(datagram);
                true
            },
        );
    }

    fn deliver(&mut self, side: usize, selector: usize) {
        let wire = &mut self.wires[side];
        if let Some(datagram) =
            selector.checked_rem(wire.len()).and_then(|index| wire.remove(index))
        {
            self.receive(side, datagram);
        }
    }

    fn receive(&mut self, side: usize, mut datagram: Vec<u8>) {
        let Endpoint { session, log, .. } = &mut self.endpoints[side];
        // The session counts rejected datagrams. Their effect on the outcome is checked at the end.
        let _ = session.receive(self.now_us, &mut datagram, log);
    }

    /// Corrupts, truncates or drops a datagram in flight.
    fn damage(&mut self, side: usize, action: &Action) {
        let wire = &mut self.wires[side];
        let Some(mut datagram) = wire.pop_front().filter(|datagram| !datagram.is_empty()) else {
            return;
        };
        match action.b & 3 {
            0 => {}
            1 => {
                datagram.truncate(usize::from(action.a) % datagram.len());
                wire.push_back(datagram);
            }
            _ => {
                let index = usize::from(action.a) % datagram.len();
                datagram[index] ^= (action.b >> 8) as u8 | 1;
                wire.push_back(datagram);
            }
        }
    }

    fn consume_records(&mut self, side: usize, max: usize) {
        for _ in 0..max {
            let other = &self.endpoints[1 - side].appended;
            let expected = other.get(self.endpoints[side].consumed).cloned();
            let Endpoint { log, consumed, .. } = &mut self.endpoints[side];
            let Some((position, record)) = log.pop_record() else { return };
            *consumed += 1;
            if !self.hostile {
                let got = (position, record.shard, record.body.to_vec());
                assert_eq!(
                    Some(got),
                    expected,
                    "each record should arrive exactly once and in order"
                );
            }
        }
    }

    /// Injects a well-formed datagram with arbitrary sequence and confirmation numbers.
    fn forge(&mut self, side: usize, action: &Action) {
        if !self.hostile {
            return;
        }
        let (sender, receiver) = (INCARNATIONS[1 - side], INCARNATIONS[side]);
        let address = Address { channel: CHANNEL, epoch: EPOCH, sender, receiver };
        let near = u64::from(action.a & 31);
        let number = if action.a & 32 == 0 { near } else { u64::MAX - near };
        let gap = |n: u16| Gap { missing: u32::from(n & 7) + 1, held: u32::from(n >> 3 & 7) + 1 };
        let confirm = (action.a & 64 == 0).then(|| Confirm {
            next: number,
            credit: u32::from(action.b) << (action.a >> 12),
            gaps: (0..action.a >> 7 & 15).map(|n| gap(action.b.rotate_left(n.into()))).collect(),
        });
        let body = [[1, 0, 1, 0, 2, 0, 0, 0, 9, 9], [1, 0, 9, 0, 255, 0, 0, 0, 0, 0]];
        let payload = body[usize::from(action.b >> 4 & 1)].repeat(1 + usize::from(action.b >> 8));
        let payload = &payload[..payload.len().min(CONFIG.max_datagram)];
        let batch_end = action.b & 1 == 1;
        let data = Data { sequence: number, batch_end, payload };
        let data = (action.b & 2 == 2 || confirm.is_none()).then_some(data);
        let mut datagram = frame::encode(&address, confirm.as_ref(), data.as_ref()).to_vec();
        datagram.extend_from_slice(data.map_or(&[], |data| data.payload));
        // Use the sender's own nonce counter, so that the datagram is not rejected as a duplicate.
        let mut sealer = Sealer::new(address, &self.protection);
        let trailer = sealer.seal(&mut self.endpoints[1 - side].nonces, &mut datagram);
        datagram.extend_from_slice(&trailer);
        self.receive(side, datagram);
    }

    /// Asserts that neither endpoint considers more batches confirmed than its peer has received.
    fn check(&self) {
        for (endpoint, other) in [(0, 1), (1, 0)] {
            let session = &self.endpoints[endpoint].session;
            assert!(session.confirmed() < session.position());
            let received = self.endpoints[other].log.received();
            assert!(
                self.hostile || session.confirmed() <= received,
                "a batch was confirmed but not received"
            );
        }
    }

    /// Makes the link reliable, and asserts that every appended record arrives and is confirmed.
    fn settle(&mut self) {
        self.endpoints.iter_mut().for_each(|endpoint| {
            endpoint.session.close_batch();
        });
        for _ in 0..MAX_SETTLE_ROUNDS {
            let done =
                |endpoint: &Endpoint| endpoint.session.all_confirmed() && endpoint.log.is_empty();
            if self.hostile || self.endpoints.iter().all(done) {
                break;
            }
            self.now_us += 300;
            for side in [0, 1] {
                while !self.wires[side].is_empty() {
                    self.deliver(side, 0);
                }
                self.consume_records(side, usize::MAX);
                self.poll(side, true, usize::MAX);
            }
        }
        for (endpoint, other) in [(0, 1), (1, 0)] {
            let all = self.endpoints[other].appended.len();
            assert!(
                self.hostile || self.endpoints[endpoint].consumed == all,
                "a record was never delivered"
            );
        }
    }
}
