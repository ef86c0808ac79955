//! Parses the command line, runs the command, and selects the exit code.

pub mod load;
mod manual;
pub mod ranges;
pub mod sweep;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use probe::cli::Probe;
pub use probe::cli::{EXIT_FAILURE, EXIT_USAGE};

use self::load::{BulkArgs, CrrArgs, FailoverArgs, IdleArgs, RpcArgs};
use self::sweep::SweepArgs;
use crate::backend::engine::Unreachable;
use crate::load::run;
use crate::report;
use crate::serve::{self, ServeArgs};
use crate::wire::{self, WireArgs};

/// Load generator and benchmark for TCP servers. Uses either Holdfast's TCP stack over DPDK or kernel sockets.
///
/// Every received byte is verified. At a fixed rate, latency is measured from each request's scheduled time rather than
/// its actual send time, so server pauses show up in the results.
///
/// Exit codes: 0 = success, 1 = a connection failed, data was corrupted, the target did not respond, the run was
/// interrupted or a failover did not happen (partial results are printed), 2 = usage error or insufficient host resources.
#[derive(Debug, Parser)]
#[command(name = "holdfast-perf", version)]
pub struct Cli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Subcommands of `holdfast-perf`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Measure requests and responses on persistent connections
    ///
    /// Without a rate, each connection keeps its pipeline full (closed loop). With a rate, requests are scheduled at
    /// fixed intervals regardless of the responses, round-robin across the connections (open loop).
    #[command(after_help = "Example: holdfast-perf rpc --kernel --target 10.77.0.100:7 -n 64 \
        --duration 5 --json result.json")]
    Rpc(RpcArgs),
    /// Measure bulk throughput: upload, download or both
    ///
    /// --up expects a discard service, --down a service that endlessly sends the documented pattern, and --both an echo
    /// service. Uploads count only the bytes that the peer has acknowledged.
    #[command(after_help = "Example: holdfast-perf bulk --kernel --target 10.77.0.100:19 --down")]
    Bulk(BulkArgs),
    /// Measure repeated cycles of connect, request, response and close
    ///
    /// A cycle is timed from its scheduled start until both sides have closed.
    #[command(after_help = "Example: holdfast-perf crr --kernel --target 10.77.0.100:7 -n 16")]
    Crr(CrrArgs),
    /// Hold many mostly idle connections open, with optional occasional requests
    ///
    /// At the end, one more request is sent on each connection. Connections that get a response count as alive.
    #[command(after_help = "Example: holdfast-perf idle --kernel --bind 10.77.0.10-10.77.0.29 \
        --target 10.77.0.100:7 -n 1000000 --ramp 20 --hold 30")]
    Idle(IdleArgs),
    /// Run a workload, inject a fault with a shell command, and report the stalls
    ///
    /// Each connection's longest time without progress is recorded in a histogram. The timeline shows when the command
    /// started.
    ///
    /// The run fails unless the failover was observed: with --node, as a change of the primary, and otherwise as a pause
    /// that is at least 10 ms long, and twice as long as any before the command.
    #[command(
        after_help = "Example: holdfast-perf failover --command 'ip netns exec a kill -9 7' \
        --at 3 -- rpc --kernel --target 10.77.0.100:7 -n 100 --duration 6"
    )]
    Failover(FailoverArgs),
    /// Sweep the offered load, kill the primary once, and write one HTML report
    ///
    /// Runs the rpc workload in a closed loop to find the maximum rate, and then at several fixed rates. Next, it
    /// measures the maximum rates of each --service. Finally, it sends a moderate rate while the kill command runs.
    ///
    /// The sweep stops at the first run that fails. It exits with code 1 if a connection was lost, data was corrupted,
    /// it was interrupted, or the kill command caused no failover, and still writes the partial results.
    #[command(after_help = "Example: holdfast-perf sweep --kernel --target 10.77.0.100:7 \
        --node 'ssh left holdfast' --node 'ssh right holdfast' \
        --kill 'ssh left systemctl kill -s KILL holdfast' --html report.html")]
    Sweep(SweepArgs),
    /// Run a backend for the workloads: an echo, a discard and a stream service
    #[command(after_help = "Example: holdfast-perf serve --listen 10.77.0.20")]
    Serve(ServeArgs),
    /// Pass frames between two memif devices
    #[command(hide = true)]
    Wire(WireArgs),
    Probe(Probe),
    /// Summarize, compare and plot the results of earlier runs
    Report(report::ReportArgs),
    /// Plot a table of numbers as line charts
    ///
    /// The first column is the x axis. Each remaining column is named `panel: curve`.
    Draw(report::DrawArgs),
    /// Compute and render the results of scripts/bench
    #[command(hide = true)]
    Bench(report::bench::BenchArgs),
    /// Print a shell completion script
    Completions(manual::CompletionsArgs),
    /// Print the manual page, or write one page per command to a directory
    Man(manual::ManArgs),
}

/// Runs `holdfast-perf`.
pub fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Probe(args) => probe::run(&args.command),
        Command::Serve(args) => serve::run(&args).map(|()| ExitCode::SUCCESS),
        Command::Wire(args) => wire::run(&args).map(|never| match never {}),
        Command::Report(args) => report::run(&args),
        Command::Draw(args) => report::draw(&args),
        Command::Bench(args) => report::bench::run(&args),
        Command::Completions(args) => manual::completions(&args),
        Command::Man(args) => manual::man(&args),
        Command::Failover(args) => run::with_fault(&args),
        Command::Sweep(args) => crate::load::sweep::run(&args),
        load => run::without_fault(load),
    };
    outcome.unwrap_or_else(|error| {
        crate::system::notify(format!("{error:#}"));
        ExitCode::from(if error.is::<Unreachable>() { EXIT_FAILURE } else { EXIT_USAGE })
    })
}
