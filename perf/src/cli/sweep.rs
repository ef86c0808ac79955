//! Command-line options of `sweep`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::Args;

use super::load::{BackendArgs, ExchangeArgs, OpeningArgs, rate, seconds};

/// Arguments of `sweep`.
#[derive(Debug, Args)]
pub struct SweepArgs {
    /// Address and port of the service
    #[arg(long, value_name = "IP:PORT")]
    pub target: SocketAddr,
    /// Shell command that kills the primary; without it, the failover run is skipped
    #[arg(long, value_name = "COMMAND")]
    pub kill: Option<String>,
    /// Shell command that runs `holdfast` on a node, such as 'ssh left holdfast'; repeat it for each node
    ///
    /// The sweep appends `status` and its options. It adds the node's settings, load and histograms to the report, and
    /// verifies that the kill changed the primary. To select a socket, use 'HOLDFAST_SOCKET=PATH holdfast'.
    #[arg(long, value_name = "COMMAND")]
    pub node: Vec<String>,
    /// Also run the closed loop, the steps and the failover on this port of the target's address; can be repeated
    ///
    /// With --kill, each port gets its own failover, which requires --restart.
    #[arg(long, value_name = "NAME=PORT", value_parser = one_port)]
    pub also: Vec<Service>,
    /// Shell command that starts the killed node again between two failovers
    #[arg(long, value_name = "COMMAND", requires_all = ["kill", "node", "also"])]
    pub restart: Option<String>,
    /// Also measure the maximum rates of a service at the target's address; repeat it for each service
    ///
    /// The first port gets requests and new connections. The other two are optional, get an upload and a download,
    /// and must lead to the discard and stream ports of `holdfast-perf serve`.
    #[arg(long, value_name = "NAME=PORT[,DISCARD,STREAM]")]
    pub service: Vec<Service>,
    /// Also measure how many 64-byte packets this port of the target's address forwards
    ///
    /// The port's pool must forward to the generator's own address. Requires --device and IPv4, and uses one thread.
    #[arg(long, value_name = "PORT", conflicts_with = "kernel",
          value_parser = clap::value_parser!(u16).range(1..))]
    pub packets: Option<u16>,
    /// Remark about the setup, which the report shows at the top; can be repeated
    #[arg(long, value_name = "TEXT")]
    pub note: Vec<String>,
    /// File for the self-contained HTML report
    #[arg(long, value_name = "FILE")]
    pub html: PathBuf,
    /// File for the results of all runs, which `report` can read; `-` is standard output
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Name of the sweep in the report and the results; give repetitions the same name
    #[arg(long, value_name = "TEXT")]
    pub label: Option<String>,
    /// Comma-separated request rates of the steps, which run in ascending order [default: 10, 25, 50, 75, 90 and 100 % of the maximum]
    #[arg(long, value_name = "PER_SECOND", value_delimiter = ',', value_parser = rate)]
    pub rates: Vec<f64>,
    /// Duration of each run except the failover run
    #[arg(long, value_name = "SECONDS", value_parser = run_length, default_value = "3")]
    pub duration: Duration,
    /// Duration of the failover run; the kill command starts after a quarter of it
    #[arg(long, value_name = "SECONDS", value_parser = run_length, default_value = "8", requires = "kill")]
    pub failover_duration: Duration,
    /// Number of connections
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 64,
          value_parser = clap::value_parser!(u32).range(1..=16_000_000))]
    pub connections: u32,
    /// Maximum number of outstanding requests per connection
    #[arg(long, value_name = "DEPTH", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub pipeline: u32,
    /// Time after which unresponsive connections count as lost
    #[arg(long, value_name = "SECONDS", value_parser = run_length, default_value = "15")]
    pub timeout: Duration,
    #[command(flatten)]
    pub exchange: ExchangeArgs,
    #[command(flatten)]
    pub opening: OpeningArgs,
    #[command(flatten)]
    pub backend: BackendArgs,
}

/// The ports at the target's address that lead to one set of backends.
#[derive(Debug, Clone)]
pub struct Service {
    pub name: String,
    pub requests: u16,
    pub bulk: Option<BulkPorts>,
}

#[derive(Debug, Clone, Copy)]
pub struct BulkPorts {
    pub discard: u16,
    pub stream: u16,
}

impl FromStr for Service {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (name, ports) = text.rsplit_once('=').filter(|(name, _)| !name.is_empty())?;
            let ports = ports.split(',').map(|port| port.parse().ok().filter(|port| *port > 0));
            let (requests, bulk) = match ports.collect::<Option<Vec<u16>>>()?[..] {
                [requests] => (requests, None),
                [requests, discard, stream] => (requests, Some(BulkPorts { discard, stream })),
                _ => return None,
            };
            Some(Service { name: name.to_owned(), requests, bulk })
        };
        parse().ok_or_else(|| "expected a name and one or three ports, such as web=7,9,19".into())
    }
}

fn one_port(text: &str) -> Result<Service, String> {
    let service = text.parse().ok().filter(|service: &Service| service.bulk.is_none());
    service.ok_or_else(|| "expected a name and a port, such as forwarded=1007".to_owned())
}

/// Parses a duration that covers at least one step of the timeline.
fn run_length(text: &str) -> Result<Duration, String> {
    let length = seconds(text).ok().filter(|length| *length >= Duration::from_millis(100));
    length.ok_or_else(|| "expected a number of seconds from 0.1 to 864000".to_owned())
}
