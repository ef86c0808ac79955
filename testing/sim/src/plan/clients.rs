//! Generates the clients and their workloads.

use super::{TlsPlan, Version};
use crate::host::preamble::Preamble;
use crate::host::work::{Behavior, Ending, FILES, Work};
use crate::time::{MS, S, US};
use random::Random;

/// The TCP stack of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stack {
    /// smoltcp, which shares no code with our engine.
    Smoltcp(SocketOptions),
    /// Our engine, acting as a client.
    Engine {
        /// Maximum size of the receive buffer in bytes.
        buffer: u32,
    },
}

/// Socket options that apply only to smoltcp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketOptions {
    /// Whether TCP timestamps are enabled.
    pub timestamps: bool,
    /// Buffer size in bytes for each direction.
    pub buffer: usize,
    /// Whether delayed ACKs are enabled.
    pub delays_acks: bool,
    pub congestion: Congestion,
}

/// The congestion control algorithm that smoltcp uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Congestion {
    /// No congestion control.
    None,
    /// Reno (RFC 5681).
    Reno,
    /// CUBIC (RFC 9438).
    Cubic,
}

/// The plan of a client host.
#[derive(Clone, Debug)]
pub struct HostPlan {
    pub stack: Stack,
    pub version: Version,
    /// The index of the VIP that the client uses, among the VIPs of its IP version.
    pub vip: u8,
    /// Whether the client uses the second network's VIP instead, through that network's gateway.
    pub is_routed: bool,
    /// The maximum segment lifetime if the client runs our engine, or `None` for the default.
    pub msl_us: Option<u64>,
    /// The MTU of the host's NIC.
    pub mtu: u16,
    /// Whether the client requests ECN.
    pub ecn: bool,
    /// One job per connection.
    pub jobs: Vec<JobPlan>,
}

/// The plan of one client connection.
#[derive(Clone, Debug)]
pub struct JobPlan {
    /// The time at which the connection opens, relative to the formation of the cluster.
    pub start_ns: u64,
    pub work: Work,
    pub behavior: Behavior,
    pub tls: Option<TlsPlan>,
    pub preamble: Preamble,
    /// Whether the service's idle timeout may end the connection. An early FIN then counts as a loss, not as corruption.
    pub may_idle_out: bool,
}

impl JobPlan {
    /// Creates the plan of a connection without TLS or a preamble.
    #[must_use]
    pub fn new(start_ns: u64, work: Work, behavior: Behavior) -> JobPlan {
        JobPlan {
            start_ns,
            work,
            behavior,
            tls: None,
            preamble: Preamble::default(),
            may_idle_out: false,
        }
    }
}

pub(super) fn plan(random: &mut Random) -> Vec<HostPlan> {
    let hosts = random.between(1, 3);
    (0..hosts)
        .map(|_| {
            let stack = stack(random);
            let jobs = (0..random.between(1, 6)).map(|_| job(random)).collect();
            HostPlan {
                stack,
                version: Version::V4,
                vip: 0,
                is_routed: false,
                msl_us: None,
                mtu: 1500,
                ecn: false,
                jobs,
            }
        })
        .collect()
}

/// Makes some connections half-close early.
pub(super) fn close_early(hosts: &mut [HostPlan], random: &mut Random) {
    for job in hosts.iter_mut().flat_map(|host| &mut host.jobs) {
        let after_ns = random.magnitude(10, 100_000) * US;
        job.behavior.half_close_ns = random.permille(300).then_some(after_ns);
    }
}

fn stack(random: &mut Random) -> Stack {
    if random.permille(450) {
        return Stack::Engine { buffer: random.pick(&[8 << 10, 64 << 10, 1 << 20]) };
    }
    Stack::Smoltcp(options(random))
}

pub(super) fn options(random: &mut Random) -> SocketOptions {
    SocketOptions {
        timestamps: random.permille(500),
        buffer: random.pick(&[2 << 10, 8 << 10, 32 << 10, 64 << 10, 256 << 10]),
        delays_acks: random.permille(500),
        congestion: random.pick(&[Congestion::None, Congestion::Reno, Congestion::Cubic]),
    }
}

fn job(random: &mut Random) -> JobPlan {
    let start_ns = if random.permille(600) { random.below(50 * MS) } else { random.below(2 * S) };
    let work = work(random);
    let behavior = behavior(random, &work);
    JobPlan::new(start_ns, work, behavior)
}

/// Generates random client behavior for a workload.
pub(super) fn behavior(random: &mut Random, work: &Work) -> Behavior {
    let chunk = if random.permille(300) { random.magnitude(1, 500) } else { u64::MAX };
    let pause_ns = match chunk {
        u64::MAX => 0,
        _ => random.magnitude(1, 200) * MS,
    };
    // Limit the total pause time, since small chunks with long pauses would take too long.
    let chunks = work.upload_len() / chunk.max(1);
    let pause_ns = pause_ns.min(3 * S / (chunks + 1));
    let read_pause_ns = if random.permille(250) { random.magnitude(1, 3000) * MS } else { 0 };
    let ending = match random.below(20) {
        0 => Ending::AbortAfter(random.below(work.upload_len() + 1)),
        1 => Ending::AbandonAfter(random.below(work.upload_len() + 1)),
        _ => Ending::Orderly,
    };
    let silence_ns = if random.permille(150) { random.magnitude(1, 8) * S } else { 0 };
    Behavior { chunk, pause_ns, read_pause_ns, silence_ns, half_close_ns: None, ending }
}

fn work(random: &mut Random) -> Work {
    let bytes = if random.permille(50) { 0 } else { random.magnitude(1, 600_000) };
    match random.below(10) {
        0..=3 => Work::Echo { bytes },
        4 | 5 => Work::Upload { bytes },
        6 | 7 => Work::Download { bytes, paced: false },
        8 => Work::Download { bytes: bytes / 8, paced: true },
        _ => {
            let requests = random.between(1, 5);
            let any = |_| FILES[random.below(FILES.len() as u64) as usize];
            Work::Fetch { files: (0..requests).map(any).collect() }
        }
    }
}
