//! Link sessions: two honest ends over a link that does what the input says, and one end against
//! datagrams that no honest end would send, some of them behind a seal that fits. Each record
//! arrives once and in order, nothing is confirmed that was not received, and on a good link all
//! settles.

use std::collections::VecDeque;

use arbitrary::{Arbitrary, Unstructured};
use replication::Address;
use replication::frame::{self, Confirm, Data, Gap};
use replication::record::HEADER_BYTES;
use replication::seal::Sealer;
use replication::{
    BatchNumber, Epoch, Incarnation, KeyRing, Nonces, Protection, ReceivedLog, RecordKind, Session,
    SessionConfig,
};

const EPOCH: Epoch = Epoch(7);
const INCARNATIONS: [Incarnation; 2] = [Incarnation(0xa), Incarnation(0xb)];
const CHANNEL: u16 = 3;
const MAX_ACTIONS: usize = 300;
/// Rounds within which two connected ends must settle.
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
};

/// Six bytes; what they mean depends on `kind`.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub struct Action {
    pub kind: u8,
    pub endpoint: u8,
    pub a: u16,
    pub b: u16,
}

impl Action {
    /// The bytes that this action is made of.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 6] {
        let ([a0, a1], [b0, b1]) = (self.a.to_le_bytes(), self.b.to_le_bytes());
        [self.kind, self.endpoint, a0, a1, b0, b1]
    }
}

pub fn run(input: &[u8]) {
    let mut input = Unstructured::new(input);
    let Ok(mut pair) = u8::arbitrary(&mut input).map(Pair::new) else { return };
    for _ in 0..MAX_ACTIONS {
        if input.is_empty() {
            break;
        }
        let Ok(action) = Action::arbitrary(&mut input) else { break };
        pair.act(&action);
        pair.check();
    }
    pair.settle();
}

struct Endpoint {
    session: Session,
    nonces: Nonces,
    log: ReceivedLog,
    /// What was appended here: batch, shard, length and first byte of the body.
    appended: Vec<(BatchNumber, u16, Vec<u8>)>,
    /// How much of what the other end appended was taken out of the log here.
    consumed: usize,
}

struct Pair {
    endpoints: [Endpoint; 2],
    /// Datagrams on their way to each end.
    wires: [VecDeque<Vec<u8>>; 2],
    now_us: u64,
    /// Datagrams may come that the other end did not send.
    hostile: bool,
    /// What would make them the other end's.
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

    /// A record of `a` bytes. What [`Session::available_bytes`] says has room is never refused.
    fn append(&mut self, side: usize, action: &Action) {
        let Endpoint { session, appended, .. } = &mut self.endpoints[side];
        let body = vec![action.b as u8; usize::from(action.a) % 1_600];
        let (one, two) = body.split_at(body.len() / 3);
        let fits = session.available_bytes() >= HEADER_BYTES + body.len();
        match session.append(action.b, RecordKind::Input, &[one, two]) {
            Ok(position) => appended.push((position, action.b, body)),
            Err(error) => assert!(!fits, "room() did not keep its promise: {error}"),
        }
    }

    fn poll(&mut self, side: usize, idle: bool, capacity: usize) {
        let wire = &mut self.wires[1 - side];
        let Endpoint { session, nonces, log, .. } = &mut self.endpoints[side];
        let mut capacity = capacity;
        session.poll_transmit(self.now_us, idle, log, nonces, &mut |sending| {
            assert!(frame::parse(&sending.parts().concat()).is_ok());
            let datagram = sending.to_vec();
            assert!(datagram.len() <= CONFIG.max_datagram, "{} bytes", datagram.len());
            if capacity == 0 {
                return false;
            }
            capacity -= 1;
            wire.push_back(datagram);
            true
        });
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
        // What is refused is counted; what that does to the outcome is judged at the end.
        let _ = session.receive(self.now_us, &mut datagram, log);
    }

    /// Changes a byte of a datagram on its way, cuts it, or loses it.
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
                assert_eq!(Some(got), expected, "each record once, in order");
            }
        }
    }

    /// A well-formed datagram with numbers that nobody agreed upon.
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
        // With the sender's own numbers: it must not be taken for a repetition.
        let mut sealer = Sealer::new(address, &self.protection);
        let trailer = sealer.seal(&mut self.endpoints[1 - side].nonces, &mut datagram);
        datagram.extend_from_slice(&trailer);
        self.receive(side, datagram);
    }

    /// No end holds more to be confirmed than the other has.
    fn check(&self) {
        for (endpoint, other) in [(0, 1), (1, 0)] {
            let session = &self.endpoints[endpoint].session;
            assert!(session.confirmed() < session.position());
            let received = self.endpoints[other].log.received();
            assert!(self.hostile || session.confirmed() <= received, "confirmed and not received");
        }
    }

    /// Over a link that has become good, all that was appended arrives and is confirmed.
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
                "a record never came"
            );
        }
    }
}
