//! Randomized conversations with loss, reordering, forged segments, port reuse and failovers. Forwarding must have the
//! same outcome as relaying.

mod attempts;
mod cases;
mod cookies;
mod crowd;
mod outdated;
mod rig;
mod silent;

use engine::seq::SeqNumber;
use engine::settings::PoolMode;
use engine::shard::End;
use engine::wire::tcp::Flags;

use crate::forwarding::usage;
use crate::network::Random;
use rig::{BACKEND, HEADER, Rig, config};

/// A generous timeout, because retransmissions back off exponentially.
const TIMEOUT_MS: u64 = 120_000;
/// Seeds that have found bugs.
const REGRESSIONS: [u64; 9] = [
    36,  // A probe's timestamp was recorded.
    186, // A direct client's late FIN was missed.
    202, // A probe completed the backend's handshake.
    220, // A half-open backend's reply to a probe confirmed a stale RST.
    256, // After a failover, the ACKs from a reused direct port were rewritten.
    339, // A late reply to a probe confirmed a forged RST.
    502, // A direct client rejected a probe while it was reopening its port.
    609, // A delayed segment undid the FIN of a reopened direct connection.
    695, // After a failover, a direct client's repeated ACKs were rewritten.
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// The client closes first, and the last bytes of the response arrive afterward.
    HalfClose,
    BackendCloses,
    ClientAborts,
    BackendAborts,
    ClientReboots,
    BothReboot,
}

/// The parameters of one connection. All connections use the same client port.
#[derive(Clone, Debug)]
struct Session {
    request: Vec<u8>,
    response: Vec<u8>,
    backend_sends_first: bool,
    forged: Vec<(Flags, u32, u32)>,
    pause_ms: u64,
    ending: Ending,
}

/// The result of a session as observed by the client and backend applications.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    has_request: bool,
    has_response: bool,
    /// The connection outcome, as seen by the passive closer.
    end: Option<End>,
}

impl Session {
    fn generate(random: &mut Random, is_last: bool) -> Session {
        use Ending::*;
        let mut bytes = || {
            let max_len = [2, 100, 50_000][random.below(3) as usize];
            (0..=random.below(max_len)).map(|_| random.bits() as u8).collect()
        };
        let (request, response) = (bytes(), bytes());
        let kinds =
            [Flags::RST, Flags::RST | Flags::ACK, Flags::FIN | Flags::ACK, Flags::ACK, Flags::SYN];
        let count = random.below(6);
        // A forged segment's sequence and ACK numbers are too old by these offsets, so the backend rejects it.
        let mut forge = |_| {
            (
                kinds[random.below(5) as usize],
                2 << random.below(29),
                1 << 30 | random.below(1 << 29) as u32,
            )
        };
        let forged = (0..count).map(&mut forge).collect();
        let endings =
            [HalfClose, BackendCloses, ClientAborts, BackendAborts, ClientReboots, BothReboot];
        let ending = endings[random.below(if is_last { 3 } else { 6 }) as usize];
        Session {
            request,
            response,
            backend_sends_first: random.chance(500, 1000),
            forged,
            pause_ms: random.below(3_000),
            ending,
        }
    }

    fn play(&self, rig: &mut Rig, header: &[u8]) -> Outcome {
        let expected = [header, &self.request].concat();
        let (late, early) = self.response.split_last().unwrap();
        rig.connect();
        if self.backend_sends_first {
            rig.run_until(TIMEOUT_MS, |rig| rig.backend.received.len() >= header.len());
            rig.backend.unsent = early.to_vec();
            rig.run_until(TIMEOUT_MS, |rig| rig.client.received.len() >= early.len());
        }
        rig.client.unsent.clone_from(&self.request);
        rig.run_until(TIMEOUT_MS, |rig| rig.backend.received.len() >= expected.len());
        let has_request = rig.backend.received == expected;
        if !has_request || rig.client.end.is_some() {
            return Outcome { has_request, has_response: false, end: rig.client.end };
        }
        if !self.backend_sends_first {
            rig.backend.unsent = early.to_vec();
        }
        for &(flags, seq_behind, ack_behind) in &self.forged {
            let (seq, ack) = rig.client.numbers();
            rig.forge(
                flags,
                (
                    seq - self.request.len() as u32 - 200 - seq_behind,
                    SeqNumber(ack.0.wrapping_sub(ack_behind)),
                ),
                &[],
            );
        }
        if self.ending == Ending::HalfClose {
            rig.client.close();
        }
        rig.run_ms(self.pause_ms);
        rig.backend.unsent.push(*late);
        rig.run_until(TIMEOUT_MS, |rig| rig.client.received.len() >= self.response.len());
        let has_response = rig.client.received == self.response;
        // Let the last acknowledgments through, so that the byte counts are complete.
        let fault_rate = std::mem::take(&mut rig.fault_rate);
        rig.run_ms(self.pause_ms.max(1_500));
        rig.run_until(TIMEOUT_MS, |rig| !rig.backend.has_unacknowledged());
        let end = self.end(rig, fault_rate);
        rig.fault_rate = fault_rate;
        Outcome { has_request, has_response, end }
    }

    fn end(&self, rig: &mut Rig, fault_rate: u64) -> Option<End> {
        match self.ending {
            Ending::HalfClose | Ending::BackendCloses => {
                rig.fault_rate = fault_rate;
                rig.backend.close();
                let got_fin = rig.run_until(TIMEOUT_MS, |rig| rig.client.got_fin);
                rig.client.close();
                let closed = got_fin && rig.run_until(TIMEOUT_MS, |rig| rig.backend.got_fin);
                rig.fault_rate = 0;
                rig.run_until(TIMEOUT_MS, |rig| rig.backend.end.and(rig.client.end).is_some());
                closed.then_some(End::Closed)
            }
            // A RST is never retransmitted, so it must not coincide with a failover.
            Ending::ClientAborts | Ending::BackendAborts if rig.awaits_failover() => {
                rig.run_until(TIMEOUT_MS, |rig| !rig.awaits_failover());
                rig.run_ms(300);
                self.end(rig, fault_rate)
            }
            Ending::ClientAborts => {
                rig.client.abort();
                rig.run_until(3_000, |rig| rig.backend.end.is_some());
                rig.backend.end
            }
            Ending::BackendAborts => {
                rig.backend.abort();
                rig.run_until(3_000, |rig| rig.client.end.is_some());
                rig.client.end
            }
            Ending::ClientReboots => None,
            Ending::BothReboot => {
                rig.reboot_backend();
                None
            }
        }
    }
}

/// Runs the conversation for a seed, and checks the pair's connection and byte counts.
fn run_conversation(seed: u64, mode: PoolMode) -> Vec<Outcome> {
    let random = &mut Random(seed);
    let sessions = [false, false, true].map(|is_last| Session::generate(random, is_last));
    let mut config = config(mode, &[BACKEND]);
    config.pools[0].connect_timeout_us = 100_000_000;
    let mut rig = Rig::new(seed, &config);
    rig.fault_rate = [0, 20, 80][random.below(3) as usize];
    let failover = random.chance(700, 1000).then(|| {
        let max_us = [10_000, 100_000, 3_000_000][random.below(3) as usize];
        (random.below(3), random.below(max_us), random.chance(500, 1000))
    });
    let header = if mode == PoolMode::Direct { &[] } else { HEADER };
    let mut outcomes = Vec::new();
    for (number, session) in (0..).zip(&sessions) {
        if let Some((_, after_us, is_planned)) = failover.filter(|(during, ..)| *during == number) {
            rig.failover = Some((rig.world.now_us + after_us, is_planned));
        }
        outcomes.push(session.play(&mut rig, header));
    }
    let context = format!(
        "seed {seed}, {mode:?}, {failover:?}, {:?}, {outcomes:?}",
        sessions.each_ref().map(|it| it.ending)
    );
    if mode == PoolMode::Relay {
        return outcomes;
    }
    rig.fault_rate = 0;
    rig.run_ms(3_000);
    let primary = rig.primary();
    assert_eq!(
        usage(&mut rig.world, primary),
        (0, 0),
        "{context}: closed connections are still counted"
    );
    if mode == PoolMode::Forward && failover.is_none() {
        let logged: Vec<_> = rig
            .ended_connections()
            .iter()
            .map(|end| (end.bytes_in as usize, end.bytes_out as usize))
            .collect();
        assert_eq!(
            logged,
            sessions.each_ref().map(|it| (it.request.len(), it.response.len())),
            "{context}"
        );
    }
    outcomes
}

#[test]
fn forwarded_conversations_end_like_relayed_ones() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("PROPTEST_RNG_SEED").unwrap_or(0);
    let regressions = REGRESSIONS.into_iter().filter(|_| first == 0);
    for seed in regressions.chain(first..first + number("PROPTEST_CASES").unwrap_or(24)) {
        let relayed = run_conversation(seed, PoolMode::Relay);
        assert!(
            relayed.iter().all(|it| it.has_request && it.has_response),
            "seed {seed}: {relayed:?}"
        );
        for mode in [PoolMode::Forward, PoolMode::Direct] {
            assert_eq!(run_conversation(seed, mode), relayed, "seed {seed}, {mode:?}");
        }
    }
}
