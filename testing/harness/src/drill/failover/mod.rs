//! `scripts/drill`: nodes die, freeze and lose their networks under load.

mod cases;
mod groups;
mod rounds;
mod series;

use std::path::PathBuf;

use harness::{Client, DISCARD, ECHO, Lab, STREAM, VIP, Workload};

/// Inject faults under load, and verify every byte that clients receive
#[derive(clap::Args)]
#[command(after_help = "\
Each round has one busy client that transfers at full speed, alternating between download and upload. Alongside it run
a rate-limited curl download, 10 interactive echo connections, a bidirectional transfer, a half-closed connection and
20 idle connections, plus a second curl and 5 echo connections over IPv6. Cases use the same clients, plus long-lived
clients that stay connected from one case to the next.

Columns, in ms:
  suspect, first packet  time from the last heartbeat to failure detection and to the first packet (takeovers only)
  busy, echo             longest pause that the busy client and the echo clients saw
  in sync                --alternate: time from restarting the killed node until both nodes are in sync
  paused                 --alternate: longest time that a connection waited for the snapshot of its shard
  duration               --case, --soak, --groups: length of the case or round, until all nodes are in sync again
  moved, stayed          --groups: longest pause in the killed node's group and in the survivor's group
  removal                --groups: time from the kill until the survivor's group stopped waiting for its backup
  excess                 --groups: \"stayed\" minus \"removal\"
  failback               --groups: longest pause while the node rejoins and takes its group back

The summary shows histograms of the pauses, and the pauses excluding failure detection, which is the time spent on
the takeover itself and on the client's timers. With --groups, pauses below 5 ms count as 0.

For faults that last, see `scripts/drill outages --help`.")]
pub struct Args {
    /// Number of rounds
    #[arg(long, default_value = "30", value_parser = crate::positive())]
    rounds: u64,
    /// Node to kill
    #[arg(long, default_value = "primary", value_parser = ["primary", "backup"])]
    victim: String,
    /// Use one pair for all rounds, and kill each new primary while long-lived clients stay connected
    #[arg(long, conflicts_with_all = ["crosswise", "groups"])]
    alternate: bool,
    /// Run two clusters on the same machines, kill the machines in turn, and switch each service back afterward
    #[arg(long)]
    crosswise: bool,
    /// Run two groups with echo, download, relayed and forwarded connections, and kill the nodes in turn
    #[arg(long, conflicts_with_all = ["crosswise", "soak", "case"])]
    groups: bool,
    /// How clients reach their group: one VIP per group (address), a shared VIP (flood, switch), or all (default)
    #[arg(long, requires = "groups", value_parser = ["address", "flood", "switch", "all"])]
    way: Option<String>,
    /// Random packet loss on the service LAN and the link during each round, in percent
    #[arg(long, default_value = "0")]
    loss: String,
    /// Device type: af_packet or tap
    #[arg(long, default_value = "af_packet")]
    vdev: String,
    /// Ingress mode; "both" alternates every two rounds
    #[arg(long, default_value = "switch", value_parser = ["switch", "flood", "both"])]
    ingress: String,
    /// Cases to run in order, or "all"
    #[arg(long, num_args = 1.., value_parser = cases::parse)]
    case: Vec<String>,
    /// List the cases
    #[arg(long)]
    cases: bool,
    /// Run random two-node cases (all, or those given with --case) for this long
    #[arg(long, value_name = "MINUTES", value_parser = crate::positive())]
    soak: Option<u64>,
    /// File for a plot of the soak test, .svg or .png
    #[arg(long)]
    plot: Option<PathBuf>,
    /// Register; raft adds a witness
    #[arg(long, default_value = "pair", value_parser = ["pair", "raft", "etcd"])]
    register: String,
    /// Give clients the scheduling priority of the nodes, so that their pauses do not include waiting for a CPU
    #[arg(long)]
    equal: bool,
    /// File for a JSON array with one entry per round, case or mode
    #[arg(long)]
    json: Option<PathBuf>,
}

pub fn run(args: &Args) -> bool {
    let is_default = [&args.victim, &args.loss, &args.vdev, &args.ingress]
        == ["primary", "0", "af_packet", "switch"];
    let error = if args.alternate && (args.victim != "primary" || args.ingress == "both") {
        "--alternate cannot be combined with --victim backup or --ingress both"
    } else if args.crosswise && !(is_default && args.register == "pair") {
        "--crosswise can only be combined with --rounds, --equal and --json"
    } else if args.groups && !is_default {
        "--groups can only be combined with --way, --rounds, --register, --equal and --json"
    } else if args.soak.is_some() && !args.case.iter().all(|name| cases::suits_soak(name)) {
        "--soak supports only two-node cases that preserve connections"
    } else {
        return match args.soak {
            _ if args.cases => cases::list(),
            Some(minutes) => series::soak(args, minutes),
            None if args.groups => groups::run(args),
            None if !args.case.is_empty() => series::run(args),
            None if args.crosswise => rounds::crosswise(args),
            None if args.alternate => rounds::alternate(args),
            None => rounds::fresh_pairs(args),
        };
    };
    eprintln!("drill: {error}");
    false
}

const FILE: &str = "www/drill.bin";
const BOTH_WAYS: &str = "upload-echo --bytes 8000000";
const INTERACTIVE: &str = "echo -n 10 --size 64 --interval 10";

fn lab(args: &Args, arguments: &[&str]) -> Lab {
    let lab = Lab::up_with(&[&["--vdev", &args.vdev], arguments].concat());
    lab.sh(&format!("head -c 32M /dev/urandom >\"$LAB_DIR/{FILE}\""));
    lab
}

/// Starts the clients that cause little load.
fn light_clients(lab: &Lab, prefix: &str) -> Vec<Client> {
    let load = |name, target, arguments| lab.load(&format!("{prefix}{name}"), target, arguments);
    vec![
        load("echo", ECHO, INTERACTIVE),
        load("echo6", "[fd77::100]:7", "echo -n 5 --size 64 --interval 10"),
        load("halfclose", ECHO, "halfclose"),
        load("idle", ECHO, "idle -n 20"),
    ]
}

fn round_clients(lab: &Lab, uploads: bool) -> Vec<Client> {
    let (target, busy) = if uploads { (DISCARD, "upload") } else { (STREAM, "download --endless") };
    let heavy = vec![
        lab.load("busy", target, busy),
        lab.load("both", ECHO, BOTH_WAYS),
        lab.download("curl", VIP, FILE, "8M"),
        lab.download("curl6", "[fd77::100]", FILE, "8M"),
    ];
    [heavy, light_clients(lab, "")].concat()
}

/// Returns the longest pause of a probe that has ended.
fn gap_us(clients: &[Client], name: &str) -> u64 {
    let probe = clients.iter().find(|client| client.name() == name).unwrap();
    probe.json()["longest_gap_us"].as_u64().unwrap_or(0)
}

/// Returns the names of the long-lived clients that have ended.
fn lost(clients: &[Client]) -> Vec<String> {
    clients.iter().filter(|it| !it.is_running()).map(|it| it.name().into()).collect()
}

/// Varies the point at which a fault hits the transfers. Returns the delay.
fn jitter(ms: std::ops::Range<u64>) -> u64 {
    let delay = fastrand::u64(ms);
    harness::elapse(delay);
    delay
}
