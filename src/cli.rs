//! The command line and its help.

use std::path::PathBuf;

use admin::capture;
use clap::{Args, Parser, Subcommand, ValueEnum};
use controlplane::NodeName;
use replication::Incarnation;

const EXIT_CODES: &str = "\
Exit codes:
  0  done, nothing wrong
  1  a problem was found; it is on standard error
  2  the command line is wrong
  3  the node can't be reached on its admin socket";

const MAIN_HELP: &str = "\
To see it work on one machine, as root: holdfast try

First steps on a machine:
  holdfast doctor -c node.toml     what is missing here, and the command that fixes it
  holdfast check -c node.toml      is the file right, and what would run
  holdfast run -c node.toml        run the node in the foreground
  holdfast status                  who serves, is the peer in sync
  holdfast events                  what happened
  holdfast conns state established sport = :80
  holdfast switchover --wait       let the other node serve

Run the same on the second machine with its own node.toml: the [cluster] part must be the same on
both, word for word.";

/// A TCP appliance whose connections survive the machine that serves them.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version, propagate_version = true, arg_required_else_help = true)]
#[command(after_help = MAIN_HELP, after_long_help = format!("{MAIN_HELP}\n\n{EXIT_CODES}"))]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    Doctor(DoctorArgs),
    Check(CheckArgs),
    Run(RunArgs),
    Witness(WitnessArgs),
    Status(StatusArgs),
    Top(TopArgs),
    Conns(ConnsArgs),
    Capture(CaptureArgs),
    Backends(BackendsArgs),
    Events(EventsArgs),
    Switchover(SwitchoverArgs),
    Drain(DrainArgs),
    Undrain(UndrainArgs),
    UpgradeCheck(UpgradeCheckArgs),
    Reload(ReloadArgs),
    Keys(KeysArgs),
    Profiles(ProfilesArgs),
    /// See a pair survive on this machine alone
    ///
    /// Makes two nodes and clients in network namespaces, kills the node that serves while they are busy, and
    /// shows what they noticed. Takes two minutes, and leaves nothing behind. Needs root.
    Try {
        /// Give each node's machine a web server, and lose a whole machine during a download
        #[arg(long)]
        replay: bool,
    },
    Lab(LabArgs),
    Completions(CompletionsArgs),
    Man(ManArgs),
}

/// Make a cluster on this machine alone, to try things out
///
/// Nodes and clients run in network namespaces. `holdfast lab help` lists the commands. Needs root.
#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    after_help = "\
Examples:
  holdfast lab up && holdfast lab start     two nodes
  holdfast lab exec client curl http://10.77.0.100/
  holdfast lab kill a                       the other one goes on
  holdfast lab down                         leaves nothing behind"
)]
pub struct LabArgs {
    /// What to do: up, start, status, kill, exec, down and others
    #[arg(value_name = "COMMAND", trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<String>,
}

/// Check whether this machine is ready to run a node
///
/// Checks hugepages, drivers, interfaces, offloads, cores, clock, permissions, DPDK and addresses.
/// Changes nothing without --fix. Each finding comes with what mends it, also after a boot.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast doctor                  what any node needs
  holdfast doctor -c node.toml     and what this node needs
  holdfast doctor -c node.toml --fix     ready for the node, now and after each boot
  holdfast doctor -c node.toml --json | jq '.findings[] | select(.severity == \"error\")'

Exit code 1 when a finding is an error; warnings and notes give 0.")]
pub struct DoctorArgs {
    /// The node's configuration; without it only the machine itself is checked
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Change what is in the way: interfaces, offloads, drivers of cards, modules, hugepages, modes of secret files
    #[arg(long, requires = "config")]
    pub fix: bool,
    /// With --fix: give the node this card though the machine is reached through it
    #[arg(long, value_name = "DEVICE", requires = "fix")]
    pub take: Vec<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Check a configuration and print what would run
///
/// Reads the file and the content folders that it names; touches no device.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast check -c node.toml
  holdfast check -c node.toml --json | jq -r .manifest_digest    the same on both nodes?
  diff <(ssh a holdfast check -c node.toml --manifest) \\
       <(ssh b holdfast check -c node.toml --manifest)           what differs?

Exit code 1 when the file is wrong; all that is wrong is listed at once.")]
pub struct CheckArgs {
    /// The node's configuration
    #[arg(short, long, value_name = "FILE")]
    pub config: PathBuf,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print only the lines that two nodes compare when they meet
    #[arg(long, conflicts_with = "json")]
    pub manifest: bool,
}

/// Run a node in the foreground
///
/// Ends with SIGTERM or SIGINT (exit code 0); at SIGHUP it does what `holdfast reload` does.
/// Logs to standard error as [log] says. A node whose configuration or files differ from its peer's
/// does not end: it stays a spare and says why.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast run -c /etc/holdfast/node.toml
  holdfast run -c node.toml --log-level info,worker=debug

Needs root, or CAP_NET_RAW, CAP_NET_ADMIN and CAP_IPC_LOCK; `holdfast doctor` says what is
missing.")]
pub struct RunArgs {
    /// The node's configuration
    #[arg(short, long, value_name = "FILE")]
    pub config: PathBuf,
    /// Instead of [log] level: error, warn, info, debug, trace, or e.g. info,worker=debug
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Make the memory of this node's vote, or the cluster's key in etcd; once, when the register is
    /// new
    #[arg(long)]
    pub init: bool,
    /// Treat this run of a node as dead; only if its machine is gone for good. `status` names the run
    #[arg(long, value_name = "RUN", value_parser = parse_incarnation)]
    pub assume_ended: Vec<Incarnation>,
}

fn parse_incarnation(text: &str) -> Result<Incarnation, String> {
    let number = u64::from_str_radix(text, 16).ok().filter(|number| *number != 0);
    number.map(Incarnation).ok_or_else(|| "expected up to 16 hexadecimal digits".into())
}

/// Run a witness: the third vote about who is primary
///
/// Small enough for any machine that neither node depends on: it keeps a vote and no connections,
/// and needs no DPDK and no privileges. Its file has [cluster] name and secret, [register] as the
/// nodes have it, and [witness] name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast witness -c witness.toml --init     the first time
  holdfast witness -c witness.toml            from then on

Ends with SIGTERM or SIGINT (exit code 0), or when its memory cannot be saved (exit code 1).")]
pub struct WitnessArgs {
    /// The witness's configuration
    #[arg(short, long, value_name = "FILE")]
    pub config: PathBuf,
    /// Instead of [log] level: error, warn, info, debug, trace, or e.g. info,quorum=debug
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Make the memory of this vote; once, when a cluster's register is new
    #[arg(long)]
    pub init: bool,
}

/// The admin socket of a running node.
#[derive(Debug, Args)]
pub struct SocketArgs {
    /// Admin socket; the only one in /run/holdfast when absent
    #[arg(short, long, env = "HOLDFAST_SOCKET", value_name = "PATH")]
    pub socket: Option<PathBuf>,
}

/// The node that an order is for.
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// The configuration of the node that is meant, in place of its socket
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Show a running node: role, peer, connections, memory, last takeover; or its latencies
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast status
  holdfast status -s /run/holdfast/a.sock --watch
  holdfast status --json | jq -r .role
  holdfast status --latency --reset; sleep 10; holdfast status --latency
  holdfast status --latency --json | jq .all.rx_to_tx_ns.p99

Exit code 3 when no node answers on the socket.")]
pub struct StatusArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print again every so many seconds, until Ctrl-C
    #[arg(
        short,
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1"
    )]
    pub watch: Option<f64>,
    /// Exit with 1 unless there is a backup, and all that are in sync agree on that
    #[arg(long, conflicts_with_all = ["watch", "latency"])]
    pub check: bool,
    /// Print histograms instead: rx to tx, gate, link round trip, poll duration, batch size
    #[arg(short, long)]
    pub latency: bool,
    /// Print the histograms of each core, too
    #[arg(long, requires = "latency")]
    pub per_core: bool,
    /// Begin the histograms anew after printing them
    #[arg(long, requires = "latency")]
    pub reset: bool,
}

/// Watch a running node: who serves, traffic, connections, latency, services, servers, last events
///
/// Fills the terminal and asks the node again every second. The bars show the last five minutes, from the start of this
/// command on. While the node does not answer, the last picture stays, and the first line says so.
#[derive(Debug, Args)]
#[command(after_help = "\
Keys:
  q, Esc, Ctrl-C                   end
  Up, Down, Page Up, Page Down     scroll what does not fit

Examples:
  holdfast top
  holdfast top -s /run/holdfast/a.sock --interval 5
  NO_COLOR=1 holdfast top

It needs a terminal: scripts take `holdfast status --json`.")]
pub struct TopArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Time between two questions, 1 to 60; the bars reach back 300 times as long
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
/// A filter is made of conditions, joined by `and`, `or`, `not` and parentheses. Between two
/// conditions `and` may be left out.
#[derive(Debug, Args)]
#[command(after_help = "\
Filters (src and sport are the service's side, dst and dport the client's):
  state established       a TCP state, or: all connected synchronized
  sport = :80             a port; also != < <= > >=
  dport = :40000
  src 192.0.2.100         an address, also with /PREFIX or :PORT
  dst [2001:db8::1]:40000
  service web             the name of a service

A relayed connection is one row. STATE, RECV-Q and SEND-Q are the client's, and behind the slash those
of the connection to the server. Filters find it by the addresses, ports and state of either.

Examples:
  holdfast conns
  holdfast conns state established sport = :80
  holdfast conns dst 10.77.0.9
  holdfast conns 'service web and not (dst 10.0.0.0/8 or dport < 1024)'
  holdfast conns --json state time-wait | jq length

Exit code 2 when the filter is wrong, 3 when no node answers.")]
pub struct ConnsArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Rows at most; 1000 when absent, all with --json
    #[arg(short = 'n', long, value_name = "ROWS")]
    pub limit: Option<usize>,
    /// What to list; see below
    #[arg(value_name = "FILTER")]
    pub filter: Vec<String>,
}

/// Capture packets of the service LAN into a file for Wireshark
///
/// Shows what the node receives and sends, and what it drops with the reason as a comment. One
/// capture runs at a time.
#[derive(Debug, Args)]
#[command(after_help = "\
The filter is that of `holdfast conns`, without `state`. It selects packets by their own addresses, so a
relay's packets to a server have to be asked for: dst 10.0.5.11

Examples:
  holdfast capture -w out.pcapng
  holdfast capture -w out.pcapng --duration 10 dst 10.77.0.9
  holdfast capture -w - service web | tcpdump -n -r -
  holdfast capture -w - service web | wireshark -k -i -
  tshark -r out.pcapng -Y frame.comment        what was dropped, and why

Ctrl-C ends it; the file is whole. A summary is on standard error. Exit code 1 while another capture
runs, 2 when the filter is wrong, 3 when no node answers.")]
pub struct CaptureArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// The pcapng file to write; - for standard output
    #[arg(short, long, value_name = "FILE")]
    pub write: PathBuf,
    /// End after so many seconds, a day at most
    #[arg(long, value_name = "SECONDS", default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..=capture::MAX_SECONDS))]
    pub duration: u64,
    /// End before the file is longer, 4096 bytes to 1 TiB; by default 100 MiB
    #[arg(long, value_name = "BYTES", default_value_t = 100 << 20, hide_default_value = true,
        value_parser = clap::value_parser!(u64).range(capture::MIN_BYTES..=capture::MAX_BYTES))]
    pub max_bytes: u64,
    /// End after so many packets
    #[arg(short = 'c', long, value_name = "PACKETS", value_parser = clap::value_parser!(u64).range(1..))]
    pub max_packets: Option<u64>,
    /// Bytes of each packet at most, 74 to 65535; by default all
    #[arg(long, value_name = "BYTES", default_value_t = capture::MAX_SNAPLEN, hide_default_value = true,
        value_parser = clap::value_parser!(u32)
            .range(i64::from(capture::MIN_SNAPLEN)..=i64::from(capture::MAX_SNAPLEN)))]
    pub snaplen: u32,
    /// Which packets; all when absent
    #[arg(value_name = "FILTER")]
    pub filter: Vec<String>,
}

/// List the servers behind relays, with their health, connections, failures and bytes
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast backends
  holdfast backends --json | jq '.[].backends[] | select(.health.state == \"down\").name'
  holdfast backends drain postgres/pg1
  holdfast backends weight postgres/pg1 5

A command reaches all groups from any node, and lasts until all nodes have stopped. Exit code 1 when it is
refused or misses a group, 3 when no node answers on the socket.")]
pub struct BackendsArgs {
    /// What to do
    #[arg(value_enum, default_value_t = BackendsAction::List)]
    pub action: BackendsAction,
    /// The server
    #[arg(value_name = "POOL/BACKEND")]
    pub backend: Option<String>,
    /// Its share of new clients, 0 to 256
    #[arg(value_name = "WEIGHT", value_parser = clap::value_parser!(u16).range(0..=256))]
    pub weight: Option<u16>,
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON, an array of pools
    #[arg(long)]
    pub json: bool,
}

/// What `holdfast backends` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BackendsAction {
    /// List all servers
    List,
    /// Send no new clients; connections go on
    Drain,
    /// Send new clients again, by the configured weight
    Undrain,
    /// Send no new clients, and reset the connections
    Disable,
    /// The same as undrain
    Enable,
    /// Send another share of new clients
    Weight,
}

/// Print the last 1000 events of a running node, oldest first
///
/// Events are changes of roles, peers and paths, servers behind relays that go down or come back, and
/// clients that none of them took, with their time in UTC. The node's log has them, too, and more.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast events
  holdfast events --follow
  holdfast events --json | jq -r 'select(.severity == \"error\") | .text'

Exit code 3 when no node answers on the socket.")]
pub struct EventsArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON, one object for each event
    #[arg(long)]
    pub json: bool,
    /// Print new events as they come, until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
}

/// Whether to wait for what was ordered.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Wait until it is done, by default 30 s at most
    #[arg(
        short,
        long,
        value_name = "SECONDS",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "30"
    )]
    pub wait: Option<f64>,
}

/// Give the service to the other node, and lose nothing
///
/// Run it at the primary. The other node goes on where this one stops, and this one becomes its
/// backup: both stay in sync, and clients notice nothing. A peer whose release has another log
/// version receives the state as snapshots, which takes longer. With --wait a peer that is still being
/// given the state is waited for, too.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast switchover --wait
  holdfast switchover --to right --wait=5
  holdfast switchover --group 1 --wait
  holdfast status --json | jq .details.member.switchover

Exit code 1 when the node refuses, or with --wait when the service stays where it is.")]
pub struct SwitchoverArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    /// The node that shall serve; nothing happens if it does already
    #[arg(long, value_name = "NODE")]
    pub to: Option<NodeName>,
    /// Move only this group, counted from 0 [default: all that the node serves]
    #[arg(long, value_name = "N")]
    pub group: Option<u8>,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// Take a node out of the pair for maintenance
///
/// A primary hands its service over first. The node then leaves the in-sync set and stays out until
/// `holdfast undrain`, or until it is started again. Meanwhile the other node serves alone. With --wait
/// a peer that is still being given the state, or restarts, is waited for, too; one that is not heard
/// is not.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast drain --wait
  holdfast drain --wait=60 -c /etc/holdfast/node.toml      what the package's unit does before it stops a node

Exit code 1 when the node refuses: its end would end all connections.")]
pub struct DrainArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// Let a drained node into the pair again
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast undrain --wait=120")]
pub struct UndrainArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// Show what happens to connections when another release takes over
///
/// Another binary, or a peer, may understand the running node's log (clients notice nothing), its
/// snapshots (clients wait for the transfer), or neither (connections end).
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast upgrade-check /usr/local/bin/holdfast-new
  holdfast upgrade-check --peer
  holdfast upgrade-check ./holdfast --json | jq -r .way

Exit code 1 when connections would end.")]
pub struct UpgradeCheckArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// The new release; this binary when absent
    #[arg(value_name = "BINARY", conflicts_with_all = ["peer", "print"])]
    pub binary: Option<PathBuf>,
    /// Compare with the release that the peer runs; of several, with one that differs
    #[arg(long, conflicts_with = "print")]
    pub peer: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print what this binary understands, and ask no node
    #[arg(long)]
    pub print: bool,
}

/// Change services, pools and limits while connections are open
///
/// The node reads its configuration and the files of its `http` services again. That holds once all nodes in
/// sync have read the same: change the files on each node, then run this on each. Open connections go on
/// by what they began with. The node also takes the log's level and reads its key file again. What else has
/// changed is refused.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast reload
  holdfast reload --wait           until the other nodes have read the same
  holdfast reload --json | jq .holds

Exit code 1 when the files are wrong, or differ from what another node has read, or keys can't be used.")]
pub struct ReloadArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Show the keys that a running node shares with its peer, or read them again
///
/// A key is shown by a name that does not reveal it. The first key of node.key_file seals what
/// the node sends; each of them opens what comes.
#[derive(Debug, Args)]
#[command(after_help = "\
To change the key without a pause, with both nodes running:
  1. add the new key as the last line of both files, then on each node:  holdfast keys reload
  2. make it the first line of both files, then on each node:            holdfast keys reload
  3. remove the old key from both files, then on each node:              holdfast keys reload

Examples:
  holdfast keys
  holdfast keys reload -s /run/holdfast/a.sock
  holdfast keys --json | jq -r '.peers.b[0]'

Exit code 1 when the keys of the file can't be used, or would separate the nodes.")]
pub struct KeysArgs {
    /// What to do
    #[arg(value_enum, default_value_t = KeysAction::Show)]
    pub action: KeysAction,
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Reload even if the nodes could not communicate any more
    #[arg(long)]
    pub force: bool,
}

/// What `holdfast keys` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KeysAction {
    /// Show the keys here and at the peer
    Show,
    /// Read node.key_file again and use it from now on
    Reload,
}

/// List the hardware profiles and the cards of this machine, or show one
///
/// A profile holds what a kind of NIC needs: EAL arguments, queues, offloads, idle strategy,
/// timers. To change single values, put them into a file and name it as node.profile_file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast profiles
  holdfast profiles af_packet
  holdfast profiles --json | jq '.[] | {name, timers}'")]
pub struct ProfilesArgs {
    /// Show this profile as TOML
    pub name: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Print the completions of a shell
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast completions bash > /usr/share/bash-completion/completions/holdfast
  holdfast completions zsh > /usr/local/share/zsh/site-functions/_holdfast
  holdfast completions fish > ~/.config/fish/completions/holdfast.fish")]
pub struct CompletionsArgs {
    /// The shell to print them for
    pub shell: clap_complete::Shell,
}

/// Print the manual page, or write one for each command into a folder
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast man | man -l -
  holdfast man /usr/local/share/man/man1")]
pub struct ManArgs {
    /// Folder for holdfast.1, holdfast-run.1 and so on
    pub dir: Option<PathBuf>,
}
