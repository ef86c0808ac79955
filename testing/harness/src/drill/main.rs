//! The drills, which repeat faults under load. `scripts/drill` runs this program.

#![allow(clippy::unwrap_used)]

mod failover;
mod interop;
mod outages;
mod production;
mod recipe;
mod relay;
mod replay;
mod report;
mod scale_out;
mod stall;
mod standby;
mod tls;

use std::process::ExitCode;

use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Repeat faults under load. Without a name, scripts/drill runs the drill `failover`
#[derive(Parser)]
#[command(name = "drill", args_override_self = true)]
enum Drill {
    Failover(Box<failover::Args>),
    Relay(relay::Args),
    Replay(replay::Args),
    Standby(standby::Args),
    Tls(tls::Args),
    Stall(stall::Args),
    Recipe(recipe::Args),
    Production(production::Args),
    /// A child process of the production drill.
    #[command(hide = true)]
    IdleBatch(production::batch::Args),
    Outages(outages::Args),
    Interop(interop::Args),
    ScaleOut(scale_out::Args),
}

fn positive() -> clap::builder::RangedU64ValueParser {
    (1..).into()
}

/// Exits with 0 only if every check has passed.
fn main() -> ExitCode {
    let drill = Drill::try_parse().unwrap_or_else(|error| {
        let _ = error.print();
        let is_interop = std::env::args_os().nth(1).is_some_and(|name| name == "interop");
        std::process::exit(error.exit_code().min(if is_interop { 2 } else { 1 }))
    });
    std::panic::set_hook(Box::new(|panic| {
        eprintln!(
            "drill: {} ({})",
            panic.payload_as_str().unwrap_or("failed"),
            panic.location().unwrap()
        );
    }));
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let has_passed = std::panic::catch_unwind(|| match &drill {
        Drill::Failover(args) => failover::run(args),
        Drill::Relay(args) => relay::run(args),
        Drill::Replay(args) => replay::run(args),
        Drill::Standby(args) => standby::run(args),
        Drill::Tls(args) => tls::run(args),
        Drill::Stall(args) => stall::run(args),
        Drill::Recipe(args) => recipe::run(args),
        Drill::Production(args) => production::run(args),
        Drill::IdleBatch(args) => production::batch::run(args),
        Drill::Outages(args) => outages::run(args),
        Drill::Interop(args) => interop::run(args),
        Drill::ScaleOut(args) => scale_out::run(args),
    });
    if has_passed.unwrap_or(false) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
