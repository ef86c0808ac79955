//! Command-line definitions and help text.

mod groups;
mod inspection;
mod operations;
mod reference;
mod setup;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

pub use groups::parse;
pub use inspection::*;
pub use operations::*;
pub use reference::*;
pub use setup::*;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  a problem was found; see standard error
  2  invalid command line
  3  the node's admin socket is unreachable";

const MAIN_HELP: &str = "\
To see a demo on a single machine, run as root: holdfast try
To measure its latency and write a report:      holdfast lab report

Getting started, as root on two machines in one subnet:
  holdfast init --vip 192.0.2.100 --peer 192.0.2.12 --port 5432 --backend 192.0.2.21 --start
  ssh root@192.0.2.12 holdfast init --join - --start </etc/holdfast/node.toml
  holdfast status                              show the roles, and whether the backup is in sync
  holdfast doctor -c /etc/holdfast/node.toml   check this machine if the pair does not form

Add --witness to the first command to prevent split brain; see holdfast init --help.
For a DPDK appliance, add --lan, --link and --address; see appliance.md in /usr/share/doc/holdfast.";

/// A TCP proxy and load balancer whose connections survive the failure of a node.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = MAIN_HELP, after_long_help = format!("{MAIN_HELP}\n\n{EXIT_CODES}"))]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    Init(Box<InitArgs>),
    Doctor(DoctorArgs),
    Check(CheckArgs),
    Run(RunArgs),
    Witness(WitnessArgs),
    Status(StatusArgs),
    Top(TopArgs),
    Conns(ConnsArgs),
    Capture(CaptureArgs),
    Backends(BackendsArgs),
    Disconnect(DisconnectArgs),
    Sticky(StickyArgs),
    Events(EventsArgs),
    Switchover(SwitchoverArgs),
    Drain(DrainArgs),
    Undrain(UndrainArgs),
    Promote(PromoteArgs),
    UpgradeCheck(UpgradeCheckArgs),
    Reload(ReloadArgs),
    Keys(KeysArgs),
    Profiles(ProfilesArgs),
    /// Run a failover demo on this machine
    ///
    /// Starts two nodes and their clients in network namespaces, kills the primary under load, and shows the effect on
    /// the clients. Takes about 15 seconds and cleans up afterward. Requires root.
    Try {
        /// Run a web server alongside each node, and fail an entire machine during a download
        #[arg(long)]
        replay: bool,
        /// Terminate TLS with a temporary certificate, and kill the primary during an HTTPS download
        #[arg(long, conflicts_with = "replay")]
        tls: bool,
        /// Driver of the LAN and the link: DPDK's net_af_packet or net_tap, or packet_socket
        #[arg(long, value_name = "DRIVER", default_value = "net_af_packet")]
        vdev: String,
    },
    Lab(LabArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
    /// Maintain the routes of a node in host mode or, without a plan, clean up after a killed one
    #[command(hide = true)]
    HostAgent {
        /// The node's device and addresses, as JSON
        plan: Option<String>,
    },
}

/// The admin socket of a running node.
#[derive(Debug, Args)]
pub struct SocketArgs {
    /// Admin socket; defaults to the only socket in /run/holdfast
    #[arg(short, long, env = "HOLDFAST_SOCKET", value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

/// Options that select the node to send a command to.
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Node configuration file, as an alternative to --socket
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}
