//! The commands that prepare and run a node, a witness or a lab.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use contract::Incarnation;

/// Write the configuration of a new pair
///
/// Detects this machine's address and network, generates a secret, and prints what to run on the other machines.
/// The pair runs in host mode, or with --lan and --link as a DPDK appliance. Only --add changes an existing file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast init --vip 192.0.2.100 --peer 192.0.2.12 --port 5432 --backend 192.0.2.21 --start
  holdfast init --join node.toml --start     on the peer or the witness, with the first node's file
  holdfast init --add 192.0.2.13             on each node, before a further one joins

An appliance, whose nodes have their own ports and addresses:
  holdfast init --lan eth1 --link eth2 --vip 192.0.2.100/24 --address 192.0.2.11 --peer 192.0.2.12 \\
      --gateway 192.0.2.1 --port 5432 --backend 192.0.2.21 --start
  holdfast init --join node.toml --start     add --lan, --link or --cores if they differ there")]
pub struct InitArgs {
    /// Unused address to which clients connect; repeat it for IPv4 and IPv6
    #[arg(long, value_name = "ADDRESS", required_unless_present_any = ["join", "add"])]
    pub vip: Vec<String>,
    /// Address of this machine; the default is a stable one that reaches the peer. An appliance needs an unused one for
    /// each IP version and, with --join, for each further network
    #[arg(long, value_name = "ADDRESS")]
    pub address: Vec<IpAddr>,
    /// Address of the second machine; for an appliance, an unused one on the LAN
    #[arg(long, value_name = "ADDRESS", required_unless_present_any = ["join", "add"])]
    pub peer: Option<IpAddr>,
    /// TCP port of the service
    #[arg(long, required_unless_present_any = ["join", "add"], value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Address or host name of each backend; its port defaults to --port
    #[arg(long, value_name = "HOST[:PORT]", required_unless_present_any = ["join", "add"], num_args = 1.., value_delimiter = ',')]
    pub backend: Vec<String>,
    /// Relay connections instead of forwarding them in the kernel; TLS and backend failover need this
    #[arg(long)]
    pub relay: bool,
    /// Let every node announce the VIP to a router, and forward
    #[arg(long)]
    pub routed: bool,
    /// Address of a third machine, whose vote prevents split brain
    #[arg(long, value_name = "ADDRESS")]
    pub witness: Option<IpAddr>,
    /// A node's file, or - for standard input, from which the file of a peer or the witness is derived
    #[arg(long, value_name = "FILE", conflicts_with_all = ["vip", "peer", "port", "backend", "relay", "routed", "witness"])]
    pub join: Option<PathBuf>,
    /// Address of a third or fourth node, which is added to this node's file
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["vip", "address", "peer", "port", "backend", "relay", "routed", "witness", "join", "start"])]
    pub add: Option<IpAddr>,
    /// Directory for the new file, instead of /etc/holdfast; without --join, voters also keep their state there
    #[arg(long, conflicts_with = "start")]
    pub directory: Option<PathBuf>,
    /// Also enable and start the systemd service
    #[arg(long)]
    pub start: bool,
    /// Port on the service LAN: an interface, a PCI address or, for net_tap, a bridge
    #[arg(long, value_name = "DEVICE", conflicts_with_all = ["add", "routed"], help_heading = "Appliance")]
    pub lan: Option<String>,
    /// Port of the replication link, in the same form
    #[arg(long, value_name = "DEVICE", conflicts_with_all = ["add", "routed"], help_heading = "Appliance")]
    pub link: Option<String>,
    /// Profile or driver, such as net_af_packet [default: that of free NICs, net_tap for a bridge, or packet_socket]
    #[arg(long, value_name = "NAME", requires = "lan", conflicts_with_all = ["join", "add", "routed"], help_heading = "Appliance")]
    pub profile: Option<String>,
    /// Router on the service LAN; repeat it for IPv4 and IPv6
    #[arg(long, value_name = "ADDRESS", requires = "lan", conflicts_with_all = ["join", "add", "routed"], help_heading = "Appliance")]
    pub gateway: Vec<IpAddr>,
    /// Comma-separated cores of the workers [default: an isolated core, or the last one]
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["add", "routed"], help_heading = "Appliance")]
    pub cores: Vec<u16>,
    /// Address of the second machine on the management network; required with --witness
    #[arg(long, value_name = "ADDRESS", requires = "lan", conflicts_with_all = ["join", "add", "routed"], help_heading = "Appliance")]
    pub peer_management: Option<IpAddr>,
}

/// Run a test cluster on this machine
///
/// Nodes and clients run in network namespaces. `holdfast lab help` lists the commands. Requires root.
#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    after_help = "\
Examples:
  holdfast lab up && holdfast lab start     start two nodes
  holdfast lab exec client curl http://10.77.0.100/
  holdfast lab kill a                       kill node a; the other node takes over
  holdfast lab down                         remove the lab
  holdfast lab report --vdev net_tap        measure a new pair, and write report.html"
)]
pub struct LabArgs {
    /// Lab command, such as up, start, status, kill, exec, down or report
    #[arg(value_name = "COMMAND", trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<String>,
}

/// Check whether this machine is ready to run a node
///
/// Checks hugepages, drivers, interfaces, offloads, cores, clock, permissions, DPDK and addresses.
/// Makes no changes without --fix. Each finding includes a fix that persists across reboots.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast doctor                  check the general requirements
  holdfast doctor -c node.toml     also check this node's requirements
  holdfast doctor -c node.toml --fix     prepare the machine, now and on every boot
  holdfast doctor -c node.toml --json | jq '.findings[] | select(.severity == \"error\")'

Exits with 1 if any finding is an error, and with 0 if there are only warnings and notes.")]
pub struct DoctorArgs {
    /// Node configuration file; if omitted, only the machine is checked
    #[arg(short, long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Fix problems with interfaces, offloads, NIC drivers, modules, hugepages and the permissions of secret files
    #[arg(long, requires = "config")]
    pub fix: bool,
    /// With --fix, assign this NIC to the node even though the host uses it for its own connectivity
    #[arg(long, value_name = "DEVICE", requires = "fix")]
    pub take: Vec<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Validate a configuration and print a summary
///
/// Reads the file and the content directories that it refers to. Does not access any device.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast check -c node.toml
  holdfast check -c node.toml --json | jq -r .manifest_digest    must match on both nodes
  diff <(ssh a holdfast check -c node.toml --manifest) \\
       <(ssh b holdfast check -c node.toml --manifest)           show the differences

Exits with 1 if the configuration is invalid. All errors are listed together.")]
pub struct CheckArgs {
    /// Node configuration file
    #[arg(short, long, value_name = "FILE")]
    pub config: PathBuf,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print only the manifest: the settings and files that nodes compare when they connect
    #[arg(long, conflicts_with = "json")]
    pub manifest: bool,
}

/// Run a node in the foreground
///
/// SIGTERM drains the node if a peer can take over, and then stops it (exit code 0). SIGINT stops it at once.
/// SIGHUP has the same effect as `holdfast reload`. Logs go to standard
/// error, as configured in [log]. If its configuration or files differ from its peer's, the node keeps running as a
/// spare and reports the difference.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast run -c /etc/holdfast/node.toml
  holdfast run -c node.toml --log-level info,worker=debug

Requires root, or CAP_NET_RAW and CAP_NET_ADMIN. An appliance may also need CAP_IPC_LOCK, and host
mode needs CAP_SYS_ADMIN. Run `holdfast doctor -c FILE` as the same user to see what is missing.")]
pub struct RunArgs {
    /// Node configuration file
    #[arg(short, long, value_name = "FILE")]
    pub config: PathBuf,
    /// Log level, overriding log.level: error, warn, info, debug, trace, or e.g. info,worker=debug
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Create the cluster's key in etcd, or a Raft register without waiting for all voters; only for a new cluster
    #[arg(long)]
    pub init: bool,
    /// Treat this incarnation of a node as dead; use only if its machine is permanently lost. `status` shows the ID
    #[arg(long, value_name = "INCARNATION", value_parser = parse_incarnation)]
    pub assume_ended: Vec<Incarnation>,
    /// Continue after the node has restarted itself
    #[arg(long, hide = true)]
    pub resume: bool,
}

fn parse_incarnation(text: &str) -> Result<Incarnation, String> {
    let number = u64::from_str_radix(text, 16).ok().filter(|number| *number != 0);
    number.map(Incarnation).ok_or_else(|| "expected up to 16 hexadecimal digits".into())
}

/// Run a witness, which casts the third vote on which node is primary
///
/// A witness can run on any machine that neither node depends on. It stores only its vote, handles no connections, and
/// needs neither DPDK nor privileges. Its file contains the name and secret in [cluster], the same [register] section
/// as the nodes, and its name in [witness].
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast witness -c witness.toml

`holdfast reload -c witness.toml` or SIGHUP reloads the log level and the addresses of the nodes.
Exits with 0 on SIGTERM or SIGINT, and with 1 if its state cannot be saved.")]
pub struct WitnessArgs {
    /// Witness configuration file
    #[arg(short, long, value_name = "FILE")]
    pub config: PathBuf,
    /// Log level, overriding log.level: error, warn, info, debug, trace, or e.g. info,quorum=debug
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Create the register without waiting for all voters; only for a new cluster
    #[arg(long)]
    pub init: bool,
}
