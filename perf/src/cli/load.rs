//! Command-line options of the workloads.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{ArgGroup, Args, ValueEnum};

use crate::cli::ranges::{AddressRange, PortRange};

/// Arguments of `rpc`.
#[derive(Debug, Args)]
pub struct RpcArgs {
    #[command(flatten)]
    pub exchange: ExchangeArgs,
    /// Number of connections
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=16_000_000))]
    pub connections: u32,
    /// Maximum number of outstanding requests per connection
    #[arg(long, value_name = "DEPTH", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub pipeline: u32,
    /// Total request rate across all connections (open loop); by default, each response triggers the next request
    #[arg(long, value_name = "PER_SECOND", value_parser = rate)]
    pub rate: Option<f64>,
    #[command(flatten)]
    pub opening: OpeningArgs,
    #[command(flatten)]
    pub length: LengthArgs,
    #[command(flatten)]
    pub common: CommonArgs,
}

/// Options that define the request and its expected response.
#[derive(Debug, Clone, Args)]
pub struct ExchangeArgs {
    /// Request size for the echo protocol
    #[arg(long, value_name = "BYTES", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=16_777_216))]
    pub request: u32,
    /// Protocol of the server
    #[arg(long, value_enum, default_value_t = Protocol::Echo)]
    pub protocol: Protocol,
    /// Path to request from an HTTP server; every response body must match the first
    #[arg(long, value_name = "PATH", default_value = "/index.html")]
    pub path: String,
}

/// Supported request protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Protocol {
    /// The server echoes each request.
    Echo,
    /// HTTP/1.1 GET requests.
    Http,
}

/// Arguments of `bulk`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("direction").required(true).args(["up", "down", "both"]))]
pub struct BulkArgs {
    /// Send data to the target
    #[arg(long)]
    pub up: bool,
    /// Receive data from the target
    #[arg(long)]
    pub down: bool,
    /// Send data and receive its echo
    #[arg(long)]
    pub both: bool,
    /// Number of connections
    #[arg(long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub streams: u32,
    /// Stop each stream after this many bytes; by default, streams run for the whole duration
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub bytes: Option<u64>,
    /// Duration of the measurement [default: 10, or unlimited with --bytes]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub duration: Option<Duration>,
    #[command(flatten)]
    pub opening: OpeningArgs,
    #[command(flatten)]
    pub common: CommonArgs,
}

/// Arguments of `crr`.
#[derive(Debug, Args)]
pub struct CrrArgs {
    #[command(flatten)]
    pub exchange: ExchangeArgs,
    /// Maximum number of concurrent cycles
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub concurrent: u32,
    /// Cycles per second (open loop); by default, a new cycle starts as soon as one completes
    #[arg(long, value_name = "PER_SECOND", value_parser = rate)]
    pub rate: Option<f64>,
    /// End each cycle with a RST as soon as the response arrives, which avoids TIME-WAIT
    #[arg(long)]
    pub reset: bool,
    #[command(flatten)]
    pub length: LengthArgs,
    #[command(flatten)]
    pub common: CommonArgs,
}

/// Arguments of `idle`.
#[derive(Debug, Args)]
pub struct IdleArgs {
    #[command(flatten)]
    pub exchange: ExchangeArgs,
    /// Number of connections
    #[arg(short = 'n', long, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=16_000_000))]
    pub connections: u32,
    /// Requests per second, sent round-robin across the connections; by default, none are sent
    #[arg(long, value_name = "PER_SECOND", value_parser = rate)]
    pub touch_rate: Option<f64>,
    /// Time to hold the connections open
    #[arg(long, visible_alias = "duration", value_name = "SECONDS", value_parser = seconds,
          default_value = "10")]
    pub hold: Duration,
    #[command(flatten)]
    pub opening: OpeningArgs,
    #[command(flatten)]
    pub common: CommonArgs,
}

/// Arguments of `failover`.
#[derive(Debug, Args)]
pub struct FailoverArgs {
    /// Shell command that injects a fault into the server
    #[arg(long, value_name = "COMMAND")]
    pub command: String,
    /// Time at which to run the command, relative to the start of the measurement
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "3")]
    pub at: Duration,
    /// Workload to run: rpc, bulk, crr or idle, with its options
    #[arg(last = true, required = true, value_name = "LOAD")]
    pub load: Vec<String>,
}

/// Options for opening long-lived connections.
#[derive(Debug, Clone, Args)]
pub struct OpeningArgs {
    /// Ramp-up period over which connections are opened; the measurement starts afterward
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "0")]
    pub ramp: Duration,
    /// Maximum number of concurrent handshakes
    #[arg(long, value_name = "COUNT", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub handshakes: u32,
}

/// Options that limit the length of a run.
#[derive(Debug, Clone, Args)]
pub struct LengthArgs {
    /// Duration of the measurement [default: 10, or unlimited with --count]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub duration: Option<Duration>,
    /// Stop after this many requests
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}

/// Options shared by all workloads.
#[derive(Debug, Clone, Args)]
pub struct CommonArgs {
    /// Address and port of the service
    #[arg(long, value_name = "IP:PORT")]
    pub target: SocketAddr,
    /// Abort the run if the target does not respond for this long
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "15")]
    pub timeout: Duration,
    /// Shell command that runs `holdfast` on a node, such as 'ssh left holdfast'; repeat it for each node
    ///
    /// The result then includes the node's settings and histograms, which `report` compares.
    #[arg(long, value_name = "COMMAND")]
    pub node: Vec<String>,
    #[command(flatten)]
    pub output: OutputArgs,
    #[command(flatten)]
    pub backend: BackendArgs,
}

/// Output options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Output")]
pub struct OutputArgs {
    /// Write the result as JSON; `-` writes it to standard output instead of the summary
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Write the latencies as an HdrHistogram log, one line per second
    #[arg(long, value_name = "FILE")]
    pub hlog: Option<PathBuf>,
    /// Plot latency and throughput to an .svg or .png file
    #[arg(long, value_name = "FILE", value_parser = crate::report::plot_path)]
    pub plot: Option<PathBuf>,
    /// Write a self-contained HTML report
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// Name of the run in plots and reports; give repetitions the same name
    #[arg(long, value_name = "TEXT")]
    pub label: Option<String>,
    /// Suppress the progress bar and the summary
    #[arg(long)]
    pub quiet: bool,
}

/// Options that select and configure the transport.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Backend")]
#[command(group = ArgGroup::new("backend").required(true).args(["kernel", "device"]))]
pub struct BackendArgs {
    /// Use kernel sockets
    #[arg(long)]
    pub kernel: bool,
    /// Local source addresses for connections; requires --kernel
    #[arg(long, value_name = "FIRST-LAST", requires = "kernel")]
    pub bind: Option<AddressRange>,
    /// Use Holdfast's TCP stack over DPDK on this device: an interface, a PCI address or a socket
    #[arg(long, value_name = "DEVICE", requires_all = ["profile", "address"])]
    pub device: Option<String>,
    /// Hardware profile of the device: net_af_packet, net_tap, memif, ixgbe, ...
    #[arg(long, value_name = "NAME", conflicts_with = "kernel")]
    pub profile: Option<String>,
    /// File that overrides individual keys of the profile
    #[arg(long, value_name = "FILE", conflicts_with = "kernel")]
    pub profile_file: Option<PathBuf>,
    /// Linux bridge to which the TAP device of the profile net_tap is added
    #[arg(long, value_name = "NAME", conflicts_with = "kernel")]
    pub bridge: Option<String>,
    /// Address and prefix length of the generator
    #[arg(long, value_name = "ADDRESS/LEN", conflicts_with = "kernel")]
    pub address: Option<Network>,
    /// Source addresses for connections [default: the generator's address]
    #[arg(long, value_name = "FIRST-LAST", conflicts_with = "kernel")]
    pub sources: Option<AddressRange>,
    /// Source ports for connections; with --kernel, applies only if --bind is set
    #[arg(long, value_name = "FIRST-LAST", default_value = "1024-65535")]
    pub ports: PortRange,
    /// Gateway for targets outside the local subnet
    #[arg(long, value_name = "ADDRESS", conflicts_with = "kernel")]
    pub gateway: Option<IpAddr>,
    /// Also run an echo service on this port, to act as the backend behind a relay
    #[arg(long, value_name = "PORT", conflicts_with = "kernel",
          value_parser = clap::value_parser!(u16).range(1..))]
    pub echo_port: Option<u16>,
    /// Also run a discard service on this port
    #[arg(long, value_name = "PORT", conflicts_with = "kernel",
          value_parser = clap::value_parser!(u16).range(1..))]
    pub discard_port: Option<u16>,
    /// Also run a service that endlessly sends the pattern on this port
    #[arg(long, value_name = "PORT", conflicts_with = "kernel",
          value_parser = clap::value_parser!(u16).range(1..))]
    pub stream_port: Option<u16>,
    /// Number of threads, which share the connections and the rate
    #[arg(long, value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=64))]
    pub threads: u16,
    /// CPU core of the first thread; further threads use the following cores
    #[arg(long, value_name = "N")]
    pub core: Option<u16>,
    /// Maximum IP packet size
    #[arg(long, value_name = "BYTES", default_value_t = 1500, conflicts_with = "kernel",
          value_parser = clap::value_parser!(u16).range(576..=9000))]
    pub mtu: u16,
    /// DPDK file prefix, which separates this process from other DPDK processes on the host
    #[arg(long, value_name = "TEXT", conflicts_with = "kernel")]
    pub file_prefix: Option<String>,
    /// Memory to allocate for DPDK
    #[arg(long, value_name = "MIB", conflicts_with = "kernel")]
    pub eal_memory_mib: Option<u32>,
}

/// An IP address and the prefix length of its subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    pub address: IpAddr,
    /// Prefix length in bits: up to 32 for IPv4, or 128 for IPv6.
    pub prefix_len: u8,
}

impl Network {
    /// Returns whether `other` is in the same subnet. IPv6 link-local addresses belong to every IPv6 subnet.
    pub fn contains(&self, other: IpAddr) -> bool {
        let prefix_len = u32::from(self.prefix_len);
        match (self.address, other) {
            (IpAddr::V4(ours), IpAddr::V4(theirs)) => {
                (ours.to_bits() ^ theirs.to_bits()).leading_zeros() >= prefix_len
            }
            (IpAddr::V6(ours), IpAddr::V6(theirs)) => {
                theirs.is_unicast_link_local()
                    || (ours.to_bits() ^ theirs.to_bits()).leading_zeros() >= prefix_len
            }
            _ => false,
        }
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (address, prefix_len) = text.split_once('/')?;
            let address: IpAddr = address.parse().ok()?;
            let max_len = if address.is_ipv4() { 32 } else { 128 };
            let prefix_len = prefix_len.parse().ok().filter(|len| *len <= max_len)?;
            Some(Network { address, prefix_len })
        };
        parse().ok_or_else(|| {
            format!(
                "invalid address {text:?}: expected ADDRESS/LEN, such as 10.0.0.2/24 or fd77::2/64"
            )
        })
    }
}

pub(super) fn seconds(text: &str) -> Result<Duration, String> {
    probe::cli::seconds_up_to(864_000.0, text)
}

pub(super) fn rate(text: &str) -> Result<f64, String> {
    const RANGE: std::ops::RangeInclusive<f64> = 0.001..=1e9;
    match text.parse() {
        Ok(rate) if RANGE.contains(&rate) => Ok(rate),
        _ => Err(format!("expected a rate from {} to {} per second", RANGE.start(), RANGE.end())),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn requires_exactly_one_fully_specified_backend() {
        let parse = |rest: &str| {
            let line = format!("holdfast-perf rpc --target 10.0.0.1:7 {rest}");
            Cli::try_parse_from(line.split_whitespace()).map(|_| ()).map_err(|e| e.to_string())
        };
        assert_eq!(parse("--kernel --bind 10.0.0.2-10.0.0.3"), Ok(()));
        assert_eq!(parse("--device m --profile memif --address 10.0.0.2/24"), Ok(()));
        assert!(parse("").is_err());
        assert!(parse("--kernel --device m --profile memif --address 10.0.0.2/24").is_err());
        assert!(parse("--device m --profile memif").unwrap_err().contains("--address"));
        assert!(parse("--kernel --rate 0").unwrap_err().contains("0.001"));
        assert!(parse("--kernel -n 0").is_err());
    }

    #[test]
    fn networks_contain_their_addresses() {
        let contains = |network: &str, other: &str| {
            let network: Network = network.parse().unwrap();
            network.contains(other.parse().unwrap())
        };
        assert!(contains("10.77.0.10/24", "10.77.0.200"));
        assert!(!contains("10.77.0.10/24", "10.77.1.10"));
        assert!(contains("10.77.0.10/0", "1.1.1.1"));
        assert!(contains("fd77::10/64", "fd77::1:2:3:4"));
        assert!(!contains("fd77::10/64", "fd77:0:0:1::10"));
        assert!(contains("fd77::10/64", "fe80::1"));
        assert!(!contains("fd77::10/0", "10.77.0.10"));
        assert!("fd77::1/129".parse::<Network>().is_err());
        assert!("10.0.0.1/33".parse::<Network>().is_err());
        assert!("10.0.0.1".parse::<Network>().is_err());
    }
}
