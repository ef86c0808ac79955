//! Command-line options of `sweep`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args};

use super::load::{BackendArgs, ExchangeArgs, OpeningArgs, rate, seconds};

/// Arguments of `sweep`.
#[derive(Debug, Args)]
#[command(mut_args = hide_dpdk_option)]
pub struct SweepArgs {
    /// Address and port of the service
    #[arg(long, value_name = "IP:PORT")]
    pub target: SocketAddr,
    /// Shell command that kills the primary; without it, the failover run is skipped
    #[arg(long, value_name = "COMMAND")]
    pub kill: Option<String>,
    /// Shell command that runs `holdfast` on a node, such as 'ssh left holdfast'; repeat it for each node
    ///
    /// The sweep appends `status` and its options, and adds the node's own histograms to the report.
    #[arg(long, value_name = "COMMAND")]
    pub node: Vec<String>,
    /// File for the self-contained HTML report
    #[arg(long, value_name = "FILE")]
    pub html: PathBuf,
    /// File for the results of all runs, which `report` can read; `-` is standard output
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Name of the sweep in the report and the results
    #[arg(long, value_name = "TEXT")]
    pub label: Option<String>,
    /// Comma-separated request rates of the steps [default: 10, 25, 50, 75, 90 and 100 % of the maximum]
    #[arg(long, value_name = "PER_SECOND", value_delimiter = ',', value_parser = rate)]
    pub rates: Vec<f64>,
    /// Duration of the closed-loop run and of each step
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

/// The help omits the DPDK options because a sweep requires kernel sockets.
fn hide_dpdk_option(arg: Arg) -> Arg {
    let applies = arg.get_help_heading() != Some("Backend")
        || ["kernel", "bind", "ports", "core"].contains(&arg.get_id().as_str());
    arg.hide(!applies)
}

/// Parses a duration that covers at least one step of the timeline.
fn run_length(text: &str) -> Result<Duration, String> {
    let length = seconds(text).ok().filter(|length| *length >= Duration::from_millis(100));
    length.ok_or_else(|| "expected a number of seconds from 0.1 to 864000".to_owned())
}
