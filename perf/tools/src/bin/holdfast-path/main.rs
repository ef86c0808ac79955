//! `holdfast-path`: a link emulator that connects two interfaces with a given rate, delay and loss. Start reading at
//! [`direction`].

mod direction;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use arrayvec::ArrayVec;
use clap::Parser;
use direction::{Counts, Direction, Shape};
use dpdk::{Eal, EalConfig, Mbuf, Mempool, MempoolConfig, Port, PortConfig, QueuePair};

/// Maximum number of frames per receive or transmit call.
const BURST: usize = 32;
/// Sleep time when idle. Delays are accurate to about twice this value.
const SLEEP: Duration = Duration::from_micros(30);
/// Number of mbufs for the ports, in addition to those for queued and delayed frames.
const SPARE_MBUFS: u32 = 8192;
/// Frame size assumed when sizing the pool. Small frames rarely saturate a path.
const TYPICAL_FRAME_BYTES: f64 = 500.0;
/// Hardware profile for both interfaces.
const PROFILE: &str = "af_packet";

/// Emulates a network path between two interfaces, with the same rate, delay, queue and loss in both directions.
///
/// The interfaces are opened through packet sockets in promiscuous mode. Segmentation offload must be disabled on their
/// kernel side. The program runs until SIGINT or SIGTERM, then prints the number of lost and dropped frames.
#[derive(Debug, Parser)]
#[command(name = "holdfast-path", version)]
struct Args {
    /// First interface
    #[arg(long, value_name = "INTERFACE")]
    left: String,
    /// Second interface
    #[arg(long, value_name = "INTERFACE")]
    right: String,
    /// Bottleneck rate, in Mbit/s
    #[arg(long, value_name = "MBIT_PER_S", default_value_t = 200.0, value_parser = positive)]
    rate: f64,
    /// Round-trip time in milliseconds, split evenly between the two directions
    #[arg(long, value_name = "MS", default_value_t = 1.0, value_parser = positive)]
    rtt: f64,
    /// Size of the bottleneck queue, in KiB
    #[arg(long, value_name = "KIB", default_value_t = 256,
          value_parser = clap::value_parser!(u32).range(2..=65_536))]
    queue: u32,
    /// Random drop probability when the bottleneck queue is nearly full, in percent; no frames are dropped until it is
    /// half full
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0, value_parser = percent)]
    early_drop: f64,
    /// Random frame loss in each direction, in percent
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0, value_parser = percent)]
    loss: f64,
    /// Seed for the random frame loss
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl Args {
    fn shape(&self) -> Shape {
        Shape {
            rate_bps: self.rate * 1e6,
            delay: Duration::from_secs_f64(self.rtt / 2e3),
            queue_bytes: self.queue as usize * 1024,
            early_drop: self.early_drop / 100.0,
            loss: self.loss / 100.0,
        }
    }

    /// Returns the number of mbufs needed when the delay lines and queues of both directions are full.
    fn mbufs(&self) -> u32 {
        let shape = self.shape();
        let on_the_wire = shape.rate_bps / 8.0 * shape.delay.as_secs_f64();
        let frames = (on_the_wire + shape.queue_bytes as f64) / TYPICAL_FRAME_BYTES;
        2 * frames as u32 + SPARE_MBUFS
    }
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let profile = hw_profiles::load(PROFILE, None)?;
    let prefix = format!("holdfast-path-{}", std::process::id());
    let eal = Eal::init(&EalConfig::from_profile(&profile.eal, &prefix, Vec::new()))
        .context("cannot initialize DPDK")?;
    let (mut left, left_port) = open(&eal, &args, &profile, 0, &args.left)?;
    let (mut right, right_port) = open(&eal, &args, &profile, 1, &args.right)?;
    let mut left_to_right = Direction::new(args.shape(), args.seed);
    let mut right_to_left = Direction::new(args.shape(), args.seed.wrapping_add(1));
    let start = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let now_ns = start.elapsed().as_nanos() as u64;
        let moved = forward(now_ns, &mut left, &mut left_to_right, &mut right)
            + forward(now_ns, &mut right, &mut right_to_left, &mut left);
        if moved == 0 {
            std::thread::sleep(SLEEP);
        }
    }
    for (from, direction, port) in
        [(&args.left, &left_to_right, &left_port), (&args.right, &right_to_left, &right_port)]
    {
        let Counts { passed, lost, dropped } = direction.counts();
        let missed = port.stats().map_or(0, |stats| stats.rx_missed);
        println!("from {from}: {passed} passed, {lost} lost, {dropped} dropped, {missed} missed");
    }
    Ok(())
}

fn open(
    eal: &Eal,
    args: &Args,
    profile: &hw_profiles::Profile,
    index: u16,
    interface: &str,
) -> anyhow::Result<(QueuePair, Port)> {
    const MTU: u16 = 1500;
    let unsupported_mtu = "the profile does not support an MTU of 1500";
    let config =
        PortConfig::from_profile(profile, index, interface, 1, MTU).context(unsupported_mtu)?;
    let mempool = config.mempool(profile).context(unsupported_mtu)?;
    let mempool = MempoolConfig { mbufs: args.mbufs(), ..mempool };
    let pool = Mempool::new(eal, &format!("path{index}"), &mempool)?;
    let mut port = Port::open(eal, &config, &pool)?;
    port.set_promiscuous(true)?;
    let queues = port.take_queues().into_iter().next();
    Ok((queues.with_context(|| format!("interface {interface} has no queues"))?, port))
}

/// Receives frames on `from`, queues them in `direction`, and transmits the frames that are due on `to`. Returns the
/// number of frames handled.
fn forward(
    now_ns: u64,
    from: &mut QueuePair,
    direction: &mut Direction<Mbuf>,
    to: &mut QueuePair,
) -> usize {
    let mut burst = ArrayVec::<Mbuf, BURST>::new();
    let received = from.rx.receive(&mut burst);
    for frame in burst.drain(..) {
        let bytes = frame.len();
        direction.enqueue(now_ns, frame, bytes);
    }
    while !burst.is_full()
        && let Some(frame) = direction.dequeue(now_ns)
    {
        burst.push(frame);
    }
    let due = burst.len();
    // Frames that do not fit in the interface's transmit queue are dropped, as at any full queue.
    to.tx.transmit(&mut burst);
    received + due
}

fn positive(text: &str) -> Result<f64, String> {
    const RANGE: std::ops::RangeInclusive<f64> = 0.01..=10_000.0;
    match text.parse() {
        Ok(number) if RANGE.contains(&number) => Ok(number),
        _ => Err(format!("expected a number from {} to {}", RANGE.start(), RANGE.end())),
    }
}

fn percent(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if (0.0..=100.0).contains(&share) => Ok(share),
        _ => Err("expected a number from 0 to 100".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_is_consistent() {
        Args::command().debug_assert();
    }
}
