//! `holdfast-probe`: clients that verify every byte and measure every stall. The tests, the demo and the drills
//! use them to observe a cluster as an ordinary client would, so they use only the kernel's TCP stack.
//!
//! Start reading at [`event_loop`]. [`clients`] has one file per client type.

mod bytes;
pub mod cli;
mod clients;
mod clock;
mod connection;
mod event_loop;
mod latency;
pub mod output;
mod pace;
mod stall;
mod stdin;
pub mod system;
mod verdict;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;

use crate::cli::{Command, Common};
use crate::clients::{Client, download, echo, ping, round_trip::RoundTrip, upload};
use crate::clock::{Clock, micros};
use crate::connection::Connection;
use crate::event_loop::Plan;
use crate::verdict::Verdict;

/// Number of file descriptors reserved in addition to those for connections.
const SPARE_DESCRIPTORS: u64 = 64;
/// Default time limit for a run with `--until-file`.
const UNTIL_FILE_TIMEOUT: Duration = Duration::from_secs(600);
/// Default time limit for a run with a byte count.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);
/// Default duration of a run that has no other stop condition.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// Runs the command and prints its verdict.
///
/// # Errors
/// Fails if the host lacks a resource that the run requires.
pub fn run(command: &Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Echo(args) => {
            drive("echo", plan(&args.common, DEFAULT_DURATION), |i| echo::Echo::new(args, i))
        }
        Command::Download(args) => {
            let default = if args.endless { DEFAULT_DURATION } else { TRANSFER_TIMEOUT };
            drive("download", plan(&args.common, default), |_| download::Download::new(args))
        }
        Command::Upload(args) => {
            let default = if args.bytes.is_none() { DEFAULT_DURATION } else { TRANSFER_TIMEOUT };
            drive("upload", plan(&args.common, default), |_| upload::Upload::new(args))
        }
        Command::UploadEcho(args) => {
            let plan = plan(&args.common, TRANSFER_TIMEOUT);
            drive("upload-echo", plan, |i| RoundTrip::upload_echo(args, i))
        }
        Command::Halfclose(args) => {
            let mut common = args.common.clone();
            common.until_file = args.hold_until_file.clone().or(common.until_file);
            let plan = plan(&common, Duration::from_secs(1));
            drive("halfclose", plan, |i| RoundTrip::halfclose(args, i))
        }
        Command::Idle(args) => {
            let mut plan = plan(&args.common, DEFAULT_DURATION);
            // The second messages are sent at the same rate as the first, so extend the grace period.
            plan.grace_us += u64::from(args.common.connections) * 1_000_000 / args.ramp;
            plan.ready_file.clone_from(&args.ready_file);
            drive("idle", plan, |i| ping::Ping::twice(args, i))
        }
        Command::Connect(args) => {
            let opening = Duration::from_millis(u64::from(args.common.connections) * args.interval);
            drive("connect", plan(&args.common, opening), |i| ping::Ping::once(args, i))
        }
        Command::Meter(args) => {
            stdin::run(args).context("cannot read standard input")?.report(args.json)
        }
    }
}

fn plan(common: &Common, default: Duration) -> Plan {
    let default = if common.until_file.is_some() { UNTIL_FILE_TIMEOUT } else { default };
    Plan {
        duration_us: micros(common.duration.unwrap_or(default)),
        grace_us: micros(common.grace),
        common: common.clone(),
        ready_file: None,
    }
}

/// Runs one `client` per connection and prints the verdict.
fn drive<C: Client>(
    name: &'static str,
    plan: Plan,
    client: impl Fn(u32) -> C,
) -> anyhow::Result<ExitCode> {
    let Common { target, connections, json, list_gaps, .. } = plan.common;
    let needed = u64::from(connections) + SPARE_DESCRIPTORS;
    if let Err((limit, error)) = system::raise_file_limit(needed) {
        anyhow::bail!(
            "{connections} connections need {needed} file descriptors, but the limit is {limit}: {error}; raise it \
             with `ulimit -Hn {needed}` as root, or use fewer connections"
        );
    }
    let mut clients: Vec<_> =
        (0..connections).map(|index| (client(index), Connection::new(target))).collect();
    for (_, connection) in &mut clients {
        connection.record.stall.list_from_us = list_gaps.map(|ms| ms * 1000);
    }
    let mut shared = C::shared_state()?;
    let clock = Clock::start();
    event_loop::run(&mut clients, &mut shared, clock, &plan).context("the run was aborted")?;
    let used = clients.iter().filter(|(_, connection)| !connection.was_never_used());
    let records: Vec<_> = used.map(|(_, connection)| &connection.record).collect();
    Verdict::of(name, target.to_string(), clock, &records, shared.latency.summary()).report(json)
}
