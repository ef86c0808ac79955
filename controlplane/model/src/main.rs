//! Explores the states of a model within the given bounds and prints the first property violation.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use controlplane_model::{
    Cluster, Faults, InitialState, Kind, Majority, MajorityMutant, Mismatch, Mutant, Recovery,
    Voters, Witness,
};
use stateright::{Checker, Expectation, HasDiscoveries, Model, Path};

/// Exhaustively check a model of the register, roles and gate.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    what: Command,
    #[arg(long, global = true, default_value_t = 2)]
    threads: usize,
    /// Time limit for the search, in seconds.
    #[arg(long, global = true, default_value_t = 600)]
    seconds: u64,
}

#[derive(Subcommand)]
enum Command {
    /// Check two nodes with a register that is always correct but may respond late or never.
    Quorum(Bounds),
    /// Check two nodes without an external register.
    Pair(Bounds),
    /// Check two nodes that power off an unresponsive peer.
    Fenced(Bounds),
    /// Check three or four nodes under the majority commit rule.
    Majority(MajorityBounds),
    /// Check three voters that create a register and replace lost disks.
    Voters(Voters),
    /// Check a register whose voters are rebuilt or restored from backups.
    Recovery(Recovery),
    /// Check a running pair that gains a witness.
    Witness(Witness),
}

#[derive(Args)]
struct Bounds {
    #[arg(long, default_value = "fresh")]
    begin: InitialState,
    /// Difference between the two nodes.
    #[arg(long, default_value = "none")]
    mismatch: Mismatch,
    /// Mutant to enable, which deliberately breaks one rule.
    #[arg(long)]
    plant: Option<Mutant>,
    #[arg(long, default_value_t = 1)]
    crashes: u8,
    /// Maximum number of node stalls. Applies to pairs only.
    #[arg(long, default_value_t = 0)]
    stalls: u8,
    /// Maximum number of one-way path failures. Applies to pairs only.
    #[arg(long, default_value_t = 0)]
    cuts: u8,
    /// Allow LAN failures too, so that the nodes can be fully partitioned.
    #[arg(long)]
    lan: bool,
    /// Maximum number of lost heartbeats. Applies to pairs only.
    #[arg(long, default_value_t = 0)]
    losses: u8,
    /// Maximum number of times that a backup diverges from the primary and withdraws.
    #[arg(long, default_value_t = 0)]
    withdrawals: u8,
    #[arg(long, default_value_t = 0)]
    switchovers: u8,
    /// Maximum number of times that the fence powers off a node. Applies to `fenced` only.
    #[arg(long, default_value_t = 1)]
    fences: u8,
    /// Maximum number of times that a node stops waiting for an absent holder of the state
    #[arg(long, default_value_t = 0)]
    timeouts: u8,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=4))]
    inputs: u8,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    epochs: u8,
}

#[derive(Args)]
struct MajorityBounds {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=4))]
    nodes: u8,
    /// Number of nodes that are initially in sync.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=4))]
    in_sync: u8,
    /// Mutant to enable, which deliberately breaks one rule.
    #[arg(long)]
    plant: Option<MajorityMutant>,
    #[arg(long, default_value_t = 0)]
    crashes: u8,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=4))]
    inputs: u8,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    epochs: u8,
}

fn main() {
    let Arguments { what, threads, seconds } = Arguments::parse();
    match what {
        Command::Quorum(bounds) => explore(cluster(Kind::Quorum, &bounds), threads, seconds),
        Command::Pair(bounds) => explore(cluster(Kind::Pair, &bounds), threads, seconds),
        Command::Fenced(bounds) => explore(cluster(Kind::Fenced, &bounds), threads, seconds),
        Command::Voters(model) => explore(model, threads, seconds),
        Command::Recovery(model) => explore(model, threads, seconds),
        Command::Witness(model) => explore(model, threads, seconds),
        Command::Majority(bounds) => {
            let MajorityBounds { nodes, in_sync, plant, crashes, inputs, epochs } = bounds;
            let (nodes, in_sync) = (nodes.into(), in_sync.min(nodes).into());
            explore(
                Majority { nodes, in_sync, crashes, inputs, epochs, mutant: plant },
                threads,
                seconds,
            );
        }
    }
}

fn cluster(kind: Kind, bounds: &Bounds) -> Cluster {
    let Bounds { begin, mismatch, plant, crashes, stalls, cuts, lan, .. } = *bounds;
    let Bounds { losses, withdrawals, switchovers, fences, timeouts, inputs, epochs, .. } = *bounds;
    let faults = Faults {
        begin,
        mismatch,
        crashes,
        stalls,
        cuts,
        lan,
        losses,
        withdrawals,
        switchovers,
        fences,
        timeouts,
        inputs,
        epochs,
    };
    Cluster { kind, faults, mutant: plant }
}

fn explore<M>(model: M, threads: usize, seconds: u64)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Copy + Debug + PartialEq,
{
    let started = Instant::now();
    let limit = Duration::from_secs(seconds);
    let checked = model
        .checker()
        .threads(threads)
        .finish_when(HasDiscoveries::AnyFailures)
        .timeout(limit)
        .spawn_bfs()
        .join();
    let (states, depth) = (checked.unique_state_count(), checked.max_depth());
    let seconds = started.elapsed().as_secs();
    let incomplete = if started.elapsed() >= limit { " (incomplete)" } else { "" };
    println!("{states} states{incomplete}, maximum depth {depth}, in {seconds} s");
    for property in checked.model().properties() {
        let found = checked.discovery(property.name);
        match (property.expectation, found) {
            (Expectation::Sometimes, Some(_)) => println!("reached: {}", property.name),
            (Expectation::Sometimes, None) => println!("never reached: {}", property.name),
            (_, None) => println!("holds: {}", property.name),
            (_, Some(path)) => print_counterexample(property.name, path),
        }
    }
}

fn print_counterexample<State: Clone + Debug + PartialEq, Action: Debug + PartialEq>(
    property: &str,
    path: Path<State, Action>,
) {
    println!("VIOLATED: {property}");
    let last = path.last_state().clone();
    for (number, action) in path.into_actions().iter().enumerate() {
        println!("{:4} {action:?}", number + 1);
    }
    println!("{last:#?}");
}
