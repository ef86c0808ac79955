//! The commands that change a cluster's roles, configuration, keys or release.

use std::{num::NonZeroU32, path::PathBuf};

use clap::{Args, ValueEnum};
use controlplane::NodeName;

use super::{NodeArgs, SocketArgs};

/// The option to wait for a command to complete.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Wait for completion, for at most this many seconds (30 if no value is given)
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

/// Make another node primary without losing connections
///
/// Run this command on the primary. The peer becomes primary and this node becomes its backup. Both stay in sync, and
/// clients are unaffected. A peer with a different log version receives the state as snapshots, which takes longer.
/// With --wait, the command also waits for a peer's ongoing state transfer. It does not time out while the snapshots are
/// being copied.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast switchover --wait
  holdfast switchover --to right --wait=5
  holdfast switchover --group 1 --wait
  holdfast status --json | jq .details.member.switchover

Exits with 1 if the node rejects the command or, with --wait, if the switchover does not happen.")]
pub struct SwitchoverArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    /// Node to make primary; no effect if it already is
    #[arg(long, value_name = "NODE")]
    pub to: Option<NodeName>,
    /// Switch over only this group, numbered from 0 [default: all groups for which this node is primary]
    #[arg(long, value_name = "N")]
    pub group: Option<u8>,
    /// Switch over even to a node that fails a fitness test, which may interrupt the service
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// Make the last machine serve without a majority
///
/// Use this command if the other nodes are down, and the witness, etcd or the fence is unavailable too. The node keeps the
/// forwarded connections that it knew, and resets the relayed ones. The other machines rejoin by themselves when they
/// return. If another node is in fact serving, both serve until they reach each other, and may choose different writers.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast promote --force

Exits with 0 once the node serves, and with 1 if it finds another node that holds the connections.")]
pub struct PromoteArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    /// Confirm that the other nodes are powered off or stopped, and not merely unreachable
    #[arg(long)]
    pub force: bool,
}

/// Take a node out of service for maintenance
///
/// A primary performs a switchover first. The node then leaves the in-sync set until `holdfast undrain` or a restart,
/// and the other node runs without a backup. With --wait, the command also waits for a peer that is receiving a
/// state transfer, or that has stopped so recently that it is probably restarting. It does not time out while a
/// switchover is copying snapshots.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast drain --wait
  holdfast drain --wait=60 -c /etc/holdfast/node.toml      as run by the systemd unit before it stops a node

Exits with 1 if the node rejects the command because stopping it would drop all connections.")]
pub struct DrainArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// Return a drained node to service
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

/// Reset the connections that match a filter
///
/// The client and the backend each get a RST. The client can connect again, unless its service denies it. Run this
/// command on any node. Once it has succeeded, no failover revives the connections.
#[derive(Debug, Args)]
#[command(after_help = "\
Filters are the same as for `holdfast conns`.

Examples:
  holdfast disconnect --dry-run host 192.0.2.50
  holdfast disconnect host 192.0.2.50:40000
  holdfast disconnect service web and backend web1
  holdfast disconnect --all

Exits with 0 once no matching connection is left, even if there was none. Exits with 1 if some may
still be open, 2 if the filter is invalid or missing, and 3 if no node responds.")]
pub struct DisconnectArgs {
    #[command(flatten)]
    pub socket: SocketArgs,
    /// List the connections without ending them
    #[arg(long)]
    pub dry_run: bool,
    /// Select every connection, instead of a filter
    #[arg(long, conflicts_with = "filter")]
    pub all: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Maximum number of rows to print; all matching connections are ended [default: 20, or 1000000 with --json]
    #[arg(long = "rows", value_name = "ROWS")]
    pub limit: Option<usize>,
    /// Filter expression
    #[arg(value_name = "FILTER")]
    pub filter: Vec<String>,
}

/// Show what happens to connections when another release takes over
///
/// Another binary or a peer may be compatible with the running node's log (clients are unaffected), only with its
/// snapshots (clients wait for the state transfer), or with neither (connections are lost). The command estimates the
/// pause, and checks the node's files, so run it on every node. Always use the newer release's command: before a
/// rollback, pass it the older binary. Upgrades and rollbacks cannot skip a minor release.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast upgrade-check /usr/local/bin/holdfast-new
  holdfast upgrade-check --peer
  holdfast upgrade-check --link-mbit 1000
  holdfast upgrade-check ./holdfast --json | jq -r .way

Exits with 1 if connections would be lost.")]
pub struct UpgradeCheckArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    /// Binary of the other release [default: this binary]
    #[arg(value_name = "BINARY", conflicts_with_all = ["peer", "print"])]
    pub binary: Option<PathBuf>,
    /// Compare with the peer's release; if there are several peers, with one whose release differs
    #[arg(long, conflicts_with = "print")]
    pub peer: bool,
    /// Speed of the path between the nodes in Mbit/s, for the estimate of the pause [default: that of this node's NIC]
    #[arg(long, value_name = "MBIT", conflicts_with_all = ["peer", "print"])]
    pub link_mbit: Option<NonZeroU32>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print the format versions of this binary without contacting a node
    #[arg(long)]
    pub print: bool,
}

/// Change the configuration without dropping connections
///
/// The node rereads its configuration and the files of its `http` services. The change takes effect once all nodes in
/// service have loaded the same version, so update the files and run this command on every node. For some keys, such as
/// VIPs and limits, the nodes then restart by themselves and switch over. The node also applies the log level and
/// rereads its key file and certificates, even if the configuration is refused. With -c, a witness can be reloaded too.
/// A node reads only the file that it was started with, so the command fails if -c names a file that differs.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  holdfast reload
  holdfast reload --dry-run                list the changed keys, their values and their effect
  holdfast reload --dry-run -c new.toml    do that for a file that is not installed yet
  holdfast reload --wait                   also wait for the other nodes to load the file
  holdfast reload --json | jq .holds

Exits with 0 if the file is in effect, or waits only for a running peer to load it too. Exits with 1
if anything else blocks it, or if any part fails.")]
pub struct ReloadArgs {
    #[command(flatten)]
    pub node: NodeArgs,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// List the changed keys, their values and their effect on connections, without changing anything. With -c, preview
    /// that file as if it had replaced the node's own
    #[arg(long, conflicts_with_all = ["wait", "force"])]
    pub dry_run: bool,
    /// Treat the file as the newest edit, and do not wait for nodes that are down. A node that refuses all client
    /// certificates then admits them by the revocation lists that it has
    #[arg(long)]
    pub force: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Show or reload the keys that a running node shares with its peers
///
/// Keys are shown by an ID that does not reveal them. The node encrypts with the first key in node.key_file, and
/// decrypts with any of them.
#[derive(Debug, Args)]
#[command(after_help = "\
To rotate the key without interruption, with both nodes running:
  1. add the new key as the last line of both files, then on each node:  holdfast keys reload
  2. make it the first line of both files, then on each node:            holdfast keys reload
  3. remove the old key from both files, then on each node:              holdfast keys reload

Examples:
  holdfast keys
  holdfast keys reload -s /run/holdfast/a.sock
  holdfast keys --json | jq -r '.peers.b[0]'

Exits with 1 if the keys in the file are invalid or would prevent the nodes from communicating.")]
pub struct KeysArgs {
    /// Action to perform
    #[arg(value_enum, default_value_t = KeysAction::Show)]
    pub action: KeysAction,
    #[command(flatten)]
    pub socket: SocketArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Reload even if the nodes would no longer be able to communicate
    #[arg(long)]
    pub force: bool,
}

/// The actions of `holdfast keys`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KeysAction {
    /// Show the keys of this node and its peers
    Show,
    /// Reread node.key_file and start using its keys
    Reload,
}
