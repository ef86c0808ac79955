//! The command line: parses it, runs the command and chooses the exit code.

pub mod load;
mod manual;
pub mod probe;
pub mod ranges;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

use self::load::{BulkArgs, CrrArgs, FailoverArgs, IdleArgs, RpcArgs};
use self::probe::Probe;
use crate::backend::engine::Unreachable;
use crate::load::run;
use crate::report;

/// A connection failed, bytes were wrong, or the target did not answer.
pub const EXIT_FAILURE: u8 = 1;
/// The command line is wrong, or this machine cannot run it. clap uses the same code.
pub const EXIT_USAGE: u8 = 2;

/// Puts load on a TCP server and measures it: over DPDK with this project's own TCP, or over the
/// kernel's sockets.
///
/// Every byte that comes back is verified. With a rate, latency counts from when a request was due,
/// not from when it could at last be sent, so a server that pauses does not hide it.
///
/// Exit code: 0 = all went well, 1 = a connection failed, bytes were wrong or the target did not
/// answer (what was measured until then is printed), 2 = wrong usage, or this machine is not up to
/// it.
#[derive(Debug, Parser)]
#[command(name = "holdfast-perf", version)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Requests and responses on open connections
    ///
    /// Without a rate each connection keeps its pipeline full (closed loop). With a rate, requests
    /// are due at even intervals regardless of the answers, round-robin over the connections (open
    /// loop).
    #[command(after_help = "Example: holdfast-perf rpc --kernel --target 10.77.0.100:7 -n 64 \
        --duration 5 --json result.json")]
    Rpc(RpcArgs),
    /// Streams of bytes: up, down or both ways
    ///
    /// Up expects a service that discards, down one that sends the documented pattern without end,
    /// both one that echoes. Up counts what the peer's TCP has acknowledged.
    #[command(after_help = "Example: holdfast-perf bulk --kernel --target 10.77.0.100:19 --down")]
    Bulk(BulkArgs),
    /// Connect, request, response, close, over and over
    ///
    /// The time of a cycle is from when it was due until both sides have closed.
    #[command(after_help = "Example: holdfast-perf crr --kernel --target 10.77.0.100:7 -n 16")]
    Crr(CrrArgs),
    /// Opens many connections and holds them, touching them now and then
    ///
    /// In the end each connection has to answer one more request; the ones that do are alive.
    #[command(after_help = "Example: holdfast-perf idle --kernel --bind 10.77.0.10-10.77.0.29 \
        --target 10.77.0.100:7 -n 1000000 --ramp 20 --hold 30")]
    Idle(IdleArgs),
    /// Runs a load, and during it a command that harms the server; reports the pauses
    ///
    /// Each connection's longest time without progress goes into a histogram. The command runs in a
    /// shell, and the timeline shows when it began.
    #[command(
        after_help = "Example: holdfast-perf failover --command 'ip netns exec a kill -9 7' \
        --at 3 -- rpc --kernel --target 10.77.0.100:7 -n 100 --duration 6"
    )]
    Failover(FailoverArgs),
    Probe(Probe),
    /// Reports on results of earlier runs, several in one picture
    Report(report::ReportArgs),
    /// Draws a table of numbers as curves
    ///
    /// The first column is the horizontal axis; another one is named `panel: curve`.
    Draw(report::DrawArgs),
    /// Print the completions of a shell
    Completions(manual::CompletionsArgs),
    /// Print the manual page, or write one for each command into a folder
    Man(manual::ManArgs),
}

/// Runs `holdfast-perf`.
pub fn main() -> ExitCode {
    let outcome = match Cli::parse().command {
        Command::Probe(args) => crate::probe::run(&args.command),
        Command::Report(args) => report::run(&args),
        Command::Draw(args) => report::draw(&args),
        Command::Completions(args) => manual::completions(&args),
        Command::Man(args) => manual::man(&args),
        Command::Failover(args) => run::with_fault(&args),
        load => run::without_fault(load),
    };
    exit_code("holdfast-perf", outcome)
}

/// Runs `holdfast-probe`, an alias of `holdfast-perf probe`.
pub fn probe_main() -> ExitCode {
    exit_code("holdfast-probe", crate::probe::run(&Probe::parse().command))
}

fn exit_code(program: &str, outcome: anyhow::Result<ExitCode>) -> ExitCode {
    outcome.unwrap_or_else(|error| {
        eprintln!("{program}: {error:#}");
        ExitCode::from(if error.is::<Unreachable>() { EXIT_FAILURE } else { EXIT_USAGE })
    })
}

fn seconds_up_to(max_s: f64, text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) if (0.0..=max_s).contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err(format!("expected a number of seconds, 0 to {max_s}")),
    }
}
