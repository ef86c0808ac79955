//! `echo-server`: `holdfast-perf serve` as a program of its own, which is the kernel baseline of the benchmarks.

use clap::Parser;
use perf::serve::{self, ServeArgs};

/// Single-threaded epoll server on the kernel's TCP stack, used as a baseline in benchmarks.
#[derive(Debug, Parser)]
#[command(name = "echo-server", version)]
struct Cli {
    #[command(flatten)]
    args: ServeArgs,
}

fn main() -> anyhow::Result<()> {
    serve::run(&Cli::parse().args)
}
