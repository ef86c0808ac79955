//! Subcommands and options of the probe.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

/// Exit code for a failed connection, corrupted data or an unresponsive target.
pub const EXIT_FAILURE: u8 = 1;
/// Exit code for a usage error or insufficient host resources. clap uses the same code.
pub const EXIT_USAGE: u8 = 2;

/// Run TCP clients that verify every byte and measure every stall.
///
/// The clients use ordinary kernel sockets and send ordinary TCP traffic. Each connection records the length and start
/// time of its longest stall, which is the longest time without progress while progress was expected.
///
/// Exit codes: 0 = all data correct and no resets, 1 = corrupted data, a reset or a timeout, 2 = usage error or
/// insufficient host resources.
#[derive(Debug, Parser)]
#[command(name = "holdfast-probe", version)]
pub struct Probe {
    /// The client type to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Client types.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Send a message at a fixed interval, verify its echo, and measure the round-trip time
    ///
    /// Messages are sent on schedule, even if the previous echo has not arrived. The round-trip time is measured from
    /// the scheduled send time, so a stall shows up in every message that it delays.
    #[command(after_help = "Example: holdfast-probe echo --target 10.77.0.100:7 -n 50 --size 64 \
        --interval 10 --duration 20 --live")]
    Echo(EchoArgs),
    /// Download the documented pattern from a stream port and verify it
    ///
    /// Byte i is the low byte of (i * 2654435761) >> 16 in wrapping 64-bit arithmetic.
    #[command(after_help = "Example: holdfast-probe download --target 10.77.0.100:20 \
        --bytes 1000000000")]
    Download(DownloadArgs),
    /// Upload to a discard port, counting only acknowledged bytes as progress
    ///
    /// The probe queries the kernel for unacknowledged bytes every millisecond, so it detects stalls even while the
    /// socket buffer still accepts data. At the end, it sends a FIN and waits for the peer's FIN.
    Upload(UploadArgs),
    /// Upload to an echo port while reading the echo, to load both directions
    UploadEcho(UploadEchoArgs),
    /// Send data, half-close the connection, wait, then expect the full echo and a FIN
    ///
    /// The receive buffer is kept small, so the server must retain unsent data and the half-closed connection while the
    /// client waits.
    Halfclose(HalfcloseArgs),
    /// Open many connections and exchange one message on each, before and after an idle period
    ///
    /// The report lists the connections that did not survive. `--duration` (`--hold`) and `--until-file` determine when
    /// the second message is sent.
    #[command(after_help = "Example: holdfast-probe idle --target 10.77.0.100:7 -n 10000 \
        --ready-file /tmp/ready --until-file /tmp/go")]
    Idle(IdleArgs),
    /// Open connections at a fixed interval, exchange one message on each, and measure the time from the scheduled
    /// start to the echo
    Connect(ConnectArgs),
    /// Count the bytes on standard input and measure the longest stall
    ///
    /// Use this to measure the output of other clients.
    #[command(after_help = "Example: curl -sf http://10.77.0.100/file | tee file | \
        holdfast-probe meter")]
    Meter(MeterArgs),
}

/// Options shared by all clients.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// Address and port of the service
    #[arg(long, value_name = "IP:PORT")]
    pub target: SocketAddr,
    /// Number of connections
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=60_000))]
    pub connections: u32,
    /// Print a JSON object instead of a summary
    #[arg(long)]
    pub json: bool,
    /// Duration of the run, or its time limit if there is another stop condition
    #[arg(long, visible_alias = "hold", value_name = "SECONDS", value_parser = seconds)]
    pub duration: Option<Duration>,
    /// Run until this file exists
    #[arg(long, value_name = "PATH")]
    pub until_file: Option<PathBuf>,
    /// Time to wait for outstanding responses after the run stops
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "15")]
    pub grace: Duration,
    /// Print the rate and the longest stall to standard error five times per second
    #[arg(long)]
    pub live: bool,
    /// List each connection's stalls of at least this length in the JSON output
    #[arg(long, value_name = "MS", requires = "json",
          value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    pub list_gaps: Option<u64>,
    /// Seed for the generated payload
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// Arguments of `echo`.
#[derive(Debug, Args)]
pub struct EchoArgs {
    #[command(flatten)]
    pub common: Common,
    /// Message size
    #[arg(long, value_name = "BYTES", default_value_t = 64,
          value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub size: u64,
    /// Interval between messages on each connection
    #[arg(long, value_name = "MS", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    pub interval: u64,
}

/// Arguments of `download`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("length").required(true).args(["bytes", "endless"]))]
pub struct DownloadArgs {
    #[command(flatten)]
    pub common: Common,
    /// Request this many bytes by sending N and a newline, and expect a FIN after the last byte
    #[arg(long, value_name = "N")]
    pub bytes: Option<u64>,
    /// Expect an endless stream without sending a request
    #[arg(long)]
    pub endless: bool,
    /// Offset of the first byte in the pattern, for a service with a seed
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub offset: u64,
    /// Maximum payload rate per connection, in Mbit/s
    #[arg(long, value_name = "MBIT", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
}

/// Arguments of `upload`.
#[derive(Debug, Args)]
pub struct UploadArgs {
    #[command(flatten)]
    pub common: Common,
    /// Number of bytes to send; by default, send until the run stops
    #[arg(long, value_name = "N")]
    pub bytes: Option<u64>,
    /// Maximum payload rate per connection, in Mbit/s
    #[arg(long, value_name = "MBIT", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
}

/// Arguments of `upload-echo`.
#[derive(Debug, Args)]
pub struct UploadEchoArgs {
    #[command(flatten)]
    pub common: Common,
    /// Number of bytes to send and receive back
    #[arg(long, value_name = "N", default_value_t = 64 << 20)]
    pub bytes: u64,
    /// Maximum payload rate per connection, in Mbit/s
    #[arg(long, value_name = "MBIT", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
}

/// Arguments of `halfclose`.
#[derive(Debug, Args)]
pub struct HalfcloseArgs {
    #[command(flatten)]
    pub common: Common,
    /// Number of bytes to send and receive back
    #[arg(long, value_name = "N", default_value_t = 256 << 10)]
    pub bytes: u64,
    /// Delay reading until this file exists, instead of for `--hold` seconds
    #[arg(long, value_name = "PATH", conflicts_with = "until_file")]
    pub hold_until_file: Option<PathBuf>,
}

/// Arguments of `idle`.
#[derive(Debug, Args)]
pub struct IdleArgs {
    #[command(flatten)]
    pub common: Common,
    /// Connections per second, both for opening them and for sending the second message
    #[arg(long, value_name = "COUNT", default_value_t = 2000,
          value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub ramp: u64,
    /// Create this file once every connection is open and has received its first echo
    #[arg(long, value_name = "PATH")]
    pub ready_file: Option<PathBuf>,
}

/// Arguments of `connect`.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// `-n` is the number of connections to open.
    #[command(flatten)]
    pub common: Common,
    /// Interval between new connections
    #[arg(long, value_name = "MS", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    pub interval: u64,
}

/// Arguments of `meter`.
#[derive(Debug, Args)]
pub struct MeterArgs {
    /// Print a JSON object instead of a summary
    #[arg(long)]
    pub json: bool,
    /// Time limit for reading the input
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "600")]
    pub duration: Duration,
}

fn seconds(text: &str) -> Result<Duration, String> {
    seconds_up_to(86_400.0, text)
}

/// Parses a number of seconds from 0 to `max_s`.
pub fn seconds_up_to(max_s: f64, text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) if (0.0..=max_s).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err(format!("expected a number of seconds from 0 to {max_s}")),
    }
}
