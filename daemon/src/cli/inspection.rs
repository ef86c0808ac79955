//! The commands that show a running node's state, and manage its backends and clients.

use std::path::PathBuf;

use admin::capture;
use clap::{Args, ValueEnum};

use super::SocketArgs;

/// Show a node's role, peers, connections, memory and last takeover, or its latencies
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast status
  holdfast status -s /run/holdfast/a.sock --watch
  holdfast status --json | jq -r .role
  holdfast status --latency --reset; sleep 10; holdfast status --latency
  holdfast status --latency --json | jq .all.rx_to_tx_ns.p99

Exits with 3 if no node responds on the socket.")]
pub struct StatusArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Repeat at this interval until Ctrl-C
    #[arg(
        short,
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1"
    )]
    pub watch: Option<f64>,
    /// Exit with 1 unless the connections would survive the loss of the primary, or if the node's file is blocked
    #[arg(long, conflicts_with_all = ["watch", "latency"])]
    pub check: bool,
    /// Print latency histograms instead: RX to TX, gate, link round trip, poll duration, batch size
    #[arg(short, long)]
    pub latency: bool,
    /// Also print the histograms of each core
    #[arg(long, requires = "latency")]
    pub per_core: bool,
    /// Reset the histograms after printing them; the metrics keep their counts
    #[arg(long, requires = "latency")]
    pub reset: bool,
    /// Print the settings in effect instead, including defaults and the hardware profile, but no credentials
    #[arg(long, conflicts_with_all = ["check", "latency"])]
    pub settings: bool,
}

/// Show a live view of a node's role, traffic, connections, latency, services, backends and events
///
/// Runs full screen and refreshes every second. The graphs show up to five minutes of history, collected since the
/// command started. If the node stops responding, the last data stays on screen with a notice in the first line.
#[derive(Debug, Args)]
#[command(after_help = "\
Keys:
  q, Esc, Ctrl-C                   quit
  Up, Down, Page Up, Page Down     scroll

Examples:
  holdfast top
  holdfast top -s /run/holdfast/a.sock --interval 5
  NO_COLOR=1 holdfast top

Requires a terminal. In scripts, use `holdfast status --json`.")]
pub struct TopArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Refresh interval, 1 to 60; the graphs cover 300 intervals
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 1,
        value_parser = clap::value_parser!(u64).range(1..=60)
    )]
    pub interval: u64,
}

/// List connections, like ss
///
/// A filter consists of conditions combined with `and`, `or`, `not` and parentheses. The `and` between two conditions
/// is optional.
#[derive(Debug, Args)]
#[command(after_help = "\
Filters:
  host 192.0.2.50         any address of the connection, optionally with /PREFIX or :PORT
  port 5432               any of its ports; also != < <= > >=
  service web             a service name
  backend web/web1        a backend or standby: NAME, POOL/NAME or its address
  state established       a TCP state on either side, or: all connected synchronized
  src 192.0.2.100         like host, for the node's side; other addresses select clients
  dst [2001:db8::1]:40000 like host, for the client and the backend
  sport = :80             like port, for the node's side
  dport = :40000          like port, for the client and the backend

MODE is forwarded, late-bound, relayed, direct, or terminated for a built-in service.
SOURCE is the address from which the backend sees the connection. IN and OUT count the bytes from
and to the client. A relayed connection is one row, and values such as RTT and RETRANS have the form
client/backend.

Examples:
  holdfast conns
  holdfast conns host 192.0.2.50
  holdfast conns state established backend web1
  holdfast conns 'service web and not (dst 10.0.0.0/8 or dport < 1024)'
  holdfast conns --json state time-wait | jq length

Exits with 2 if the filter is invalid, and with 3 if no node responds.")]
pub struct ConnsArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Maximum number of rows [default: 1000, or 1000000 with --json]
    #[arg(short = 'n', long, value_name = "ROWS")]
    pub limit: Option<usize>,
    /// Filter expression; see below
    #[arg(value_name = "FILTER")]
    pub filter: Vec<String>,
}

/// Capture packets on the service LAN to a pcapng file
///
/// Captures the packets that the node receives and sends. Dropped packets have the reason attached as a comment. Only
/// one capture can run at a time.
#[derive(Debug, Args)]
#[command(after_help = "\
Filters are the same as for `holdfast conns`, except for `state`. They select both sides of a
connection, so a client's packets come with those to and from its backend. Other packets, such as
health checks, match by their own addresses.

Examples:
  holdfast capture -w out.pcapng
  holdfast capture -w out.pcapng --duration 10 host 192.0.2.50
  holdfast capture -w - service web | tcpdump -n -r -
  holdfast capture -w - service web | wireshark -k -i -
  tshark -r out.pcapng -Y frame.comment        list dropped packets with the reason

Ctrl-C stops the capture and leaves a valid file. A summary is printed to standard error. Exits with 1
if another capture is running, 2 if the filter is invalid, and 3 if no node responds.")]
pub struct CaptureArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Output file in pcapng format, or - for standard output
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// Stop after this many seconds, at most one day
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..=capture::MAX_SECONDS))]
    pub duration: u64,
    /// Stop before the file exceeds this size, 4096 bytes to 1 TiB [default: 100 MiB]
    #[arg(long, value_name = "BYTES", default_value_t = 100 << 20, hide_default_value = true,
        value_parser = clap::value_parser!(u64).range(capture::MIN_BYTES..=capture::MAX_BYTES))]
    pub max_bytes: u64,
    /// Stop after this many packets
    #[arg(short = 'c', long, value_name = "PACKETS", value_parser = clap::value_parser!(u64).range(1..))]
    pub max_packets: Option<u64>,
    /// Maximum bytes to capture per packet, 74 to 65535 [default: the whole packet]
    #[arg(long, value_name = "BYTES", default_value_t = capture::MAX_SNAPLEN, hide_default_value = true,
        value_parser = clap::value_parser!(u32)
            .range(i64::from(capture::MIN_SNAPLEN)..=i64::from(capture::MAX_SNAPLEN)))]
    pub snaplen: u32,
    /// Filter expression; if omitted, all packets are captured
    #[arg(value_name = "FILTER")]
    pub filter: Vec<String>,
}

/// List backends with their health, connections, failures and traffic, or drain or reweight one
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast backends
  holdfast backends --json | jq '.[].backends[] | select(.health.state == \"down\").name'
  holdfast backends drain postgres/pg1
  holdfast backends weight postgres/pg1 5

A command sent to any node applies to all groups and survives restarts. Exits with 1 if it is
rejected, is not stored or does not reach a group, and with 3 if no node responds on the socket.")]
pub struct BackendsArgs {
    /// Action to perform
    #[arg(value_enum, default_value_t = BackendsAction::List)]
    pub action: BackendsAction,
    /// Backend to act on
    #[arg(value_name = "POOL/BACKEND")]
    pub backend: Option<String>,
    /// Relative share of new connections, 0 to 256
    #[arg(value_name = "WEIGHT", value_parser = clap::value_parser!(u16).range(0..=256))]
    pub weight: Option<u16>,
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON (an array of pools)
    #[arg(long)]
    pub json: bool,
}

/// The actions of `holdfast backends`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BackendsAction {
    /// List all backends
    List,
    /// Stop sending new connections to the backend; existing connections continue
    Drain,
    /// Restore the backend's configured weight
    Undrain,
    /// Stop sending new connections to the backend, and reset its existing connections
    Disable,
    /// Restore the backend's configured weight, and declare a stale backend up to date
    Enable,
    /// Set the backend's weight
    Weight,
}

/// List the clients of sticky pools with their backends, or clear them
///
/// A pool with sticky_s keeps each client's address on one backend. The next connection of a cleared client is
/// balanced again, and its open connections continue.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast sticky
  holdfast sticky web --client 192.0.2.0/24
  holdfast sticky --json | jq -r '.[] | select(.backend == \"web1\").client'
  holdfast sticky web --clear --client 192.0.2.50
  holdfast sticky --clear --all

Clearing on any node applies to all nodes. Exits with 1 if the command is rejected, and with 3 if no
node responds on the socket.")]
pub struct StickyArgs {
    /// Pool whose clients are selected [default: all sticky pools]
    #[arg(value_name = "POOL")]
    pub pool: Option<String>,
    /// Address or network of the clients to select
    #[arg(long, value_name = "ADDRESS[/PREFIX]")]
    pub client: Option<String>,
    /// Forget the backends of the selected clients; needs a pool, --client or --all
    #[arg(long)]
    pub clear: bool,
    /// With --clear, select all clients of all pools
    #[arg(long, requires = "clear", conflicts_with_all = ["pool", "client"])]
    pub all: bool,
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Maximum number of rows [default: 1000, or 1000000 with --json]
    #[arg(short = 'n', long, value_name = "ROWS", conflicts_with = "clear")]
    pub limit: Option<usize>,
}

/// Print the last 1000 events of a running node, oldest first
///
/// Events include role, peer and path changes, backends going down or up, and clients that no backend accepted. Times
/// are in UTC. The node's log contains these events and more.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast events
  holdfast events --follow
  holdfast events --json | jq -r 'select(.severity == \"error\") | .text'

Exits with 3 if no node responds on the socket.")]
pub struct EventsArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON, one object per event
    #[arg(long)]
    pub json: bool,
    /// Keep printing new events until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
}
