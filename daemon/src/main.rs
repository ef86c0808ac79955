//! The `holdfast` command.
//!
//! [`cli`] defines the command line. [`run`] is the daemon, which connects the workers, the control plane and the admin
//! API. [`commands`] has all other subcommands, and [`machine`] prepares the host. This crate never processes packets.

mod certificates;
mod cli;
mod commands;
mod exit;
mod machine;
mod output;
mod run;

use std::process::ExitCode;

use cli::Command;
use commands::*;

fn main() -> ExitCode {
    let result = match cli::parse().command {
        Command::Init(args) => init::init(&args),
        Command::HostAgent { plan } => run::host_mode::agent(plan.as_deref()),
        Command::Doctor(args) => doctor::doctor(&args),
        Command::Check(args) => check::check(&args),
        Command::Run(args) => run::run(&args),
        Command::Witness(args) => witness::witness(&args),
        Command::Status(args) => status::status(&args),
        Command::Top(args) => top::top(&args),
        Command::Conns(args) => conns::conns(&args),
        Command::Capture(args) => capture::capture(&args),
        Command::Backends(args) => backends::backends(&args),
        Command::Disconnect(args) => disconnect::disconnect(&args),
        Command::Sticky(args) => sticky::sticky(&args),
        Command::Events(args) => events::events(&args),
        Command::Switchover(args) => roles::switchover(&args),
        Command::Drain(args) => roles::drain(&args),
        Command::Promote(args) => roles::promote(&args),
        Command::Undrain(args) => roles::undrain(&args),
        Command::UpgradeCheck(args) => upgrade_check::upgrade_check(&args),
        Command::Reload(args) => reload::reload(&args),
        Command::Keys(args) => keys::keys(&args),
        Command::Profiles(args) => profiles::profiles(&args),
        Command::Try { replay, tls, vdev } => lab::demo(replay, tls, &vdev),
        Command::Lab(args) => lab::lab(&args),
        Command::Completions(args) => docs::completions(&args),
        Command::Man(args) => docs::man(&args),
    };
    match result {
        Ok(code) => code,
        Err(error) => exit::report(&error),
    }
}
