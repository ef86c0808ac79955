//! `holdfast-probe`, which is also available as `holdfast-perf probe`.

use std::process::ExitCode;

use clap::Parser;
use probe::cli::{EXIT_USAGE, Probe};

fn main() -> ExitCode {
    probe::run(&Probe::parse().command).unwrap_or_else(|error| {
        probe::output::log(format!("holdfast-probe: {error:#}"));
        ExitCode::from(EXIT_USAGE)
    })
}
