//! Visits the states of a model within the given bounds, and shows the first violated property.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, Instant};

use clap::{Args, Parser, Subcommand};
use controlplane_model::{
    Cluster, Faults, InitialState, Kind, Majority, MajorityMutant, Mismatch, Mutant,
};
use stateright::{Checker, Expectation, HasDiscoveries, Model, Path};

/// Visit every state of a model of register, roles and gate.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    what: Command,
    #[arg(long, global = true, default_value_t = 2)]
    threads: usize,
    /// Give up after this time.
    #[arg(long, global = true, default_value_t = 600)]
    seconds: u64,
}

#[derive(Subcommand)]
enum Command {
    /// Two nodes with a register that is never wrong, and late or silent.
    Quorum(Bounds),
    /// Two nodes that decide between themselves.
    Pair(Bounds),
    /// Two nodes that switch a silent peer off.
    Fenced(Bounds),
    /// Three or four nodes; packets wait for a majority.
    Majority(MajorityBounds),
}

#[derive(Args)]
struct Bounds {
    #[arg(long, default_value = "fresh")]
    begin: InitialState,
    /// How the nodes differ.
    #[arg(long, default_value = "none")]
    mismatch: Mismatch,
    /// A rule to break.
    #[arg(long)]
    plant: Option<Mutant>,
    #[arg(long, default_value_t = 1)]
    crashes: u8,
    /// How often a node stalls (pair).
    #[arg(long, default_value_t = 0)]
    stalls: u8,
    /// How often a direction of a path is cut (pair).
    #[arg(long, default_value_t = 0)]
    cuts: u8,
    /// Cut the LAN too, so that nodes can be cut off from each other.
    #[arg(long)]
    lan: bool,
    /// How many heartbeats are lost (pair).
    #[arg(long, default_value_t = 0)]
    losses: u8,
    /// How often a backup finds that its state differs from the primary's.
    #[arg(long, default_value_t = 0)]
    withdrawals: u8,
    #[arg(long, default_value_t = 0)]
    switchovers: u8,
    /// How often a fence switches a node off (fenced).
    #[arg(long, default_value_t = 1)]
    fences: u8,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=4))]
    inputs: u8,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=5))]
    epochs: u8,
}

#[derive(Args)]
struct MajorityBounds {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=4))]
    nodes: u8,
    /// How many of them are in sync at the beginning.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=4))]
    in_sync: u8,
    /// A rule to break.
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
    let Bounds { losses, withdrawals, switchovers, fences, inputs, epochs, .. } = *bounds;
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
        inputs,
        epochs,
    };
    Cluster { kind, faults, mutant: plant }
}

fn explore<M>(model: M, threads: usize, seconds: u64)
where
    M: Model + Send + Sync + 'static,
    M::State: Copy + Debug + Hash + PartialEq + Send + Sync,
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
    let incomplete = if started.elapsed() >= limit { ", not all of them" } else { "" };
    println!("{states} states{incomplete}, up to {depth} actions deep, in {seconds} s");
    for property in checked.model().properties() {
        let found = checked.discovery(property.name);
        match (property.expectation, found) {
            (Expectation::Sometimes, Some(_)) => println!("seen: {}", property.name),
            (Expectation::Sometimes, None) => println!("never seen: {}", property.name),
            (_, None) => println!("kept: {}", property.name),
            (_, Some(path)) => print_counterexample(property.name, path),
        }
    }
}

fn print_counterexample<State: Copy + Debug + PartialEq, Action: Debug + PartialEq>(
    property: &str,
    path: Path<State, Action>,
) {
    println!("BROKEN: {property}");
    let last = *path.last_state();
    for (number, action) in path.into_actions().iter().enumerate() {
        println!("{:4} {action:?}", number + 1);
    }
    println!("{last:#?}");
}
