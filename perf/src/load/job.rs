//! Converts command-line arguments into a workload and its plan.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::cli::Command;
use crate::cli::load::{
    BulkArgs, CommonArgs, CrrArgs, ExchangeArgs, IdleArgs, OpeningArgs, Protocol, RpcArgs,
};
use crate::load::driver::Plan;
use crate::load::progress::Goal;
use crate::load::workload::Exchange;
use crate::load::workload::bulk::Direction;
use crate::load::workload::crr;
use crate::load::workload::rpc::{self, Pace};

/// Duration of a run that has no other limit.
const DEFAULT_DURATION: Duration = Duration::from_secs(10);
/// Maximum number of outstanding requests across all connections. Their timestamps occupy 2 GiB.
const MAX_IN_FLIGHT: u64 = 1 << 28;
/// A run with more connections resets them, because TIME-WAIT would leave the next runs too few source ports.
const MAX_CLOSED: u32 = 1_000;

/// A workload with everything needed to run it.
#[derive(Debug)]
pub struct Job {
    /// Name of the subcommand.
    pub command: &'static str,
    pub load: Load,
    pub plan: Plan,
    pub goal: Goal,
    /// Maximum number of concurrent connections.
    pub connections: u32,
    /// Options of the run, as recorded in the result.
    pub parameters: Value,
    pub common: CommonArgs,
}

/// The settings of a workload of any type.
#[derive(Debug, Clone)]
pub enum Load {
    Rpc(rpc::Config, Exchange),
    Bulk { direction: Direction, streams: u32, bytes: Option<u64> },
    Crr(crr::Config, Exchange),
}

impl Load {
    /// Returns the part of this load that one of several threads generates.
    pub fn share(&self, thread: u16, threads: u16) -> Load {
        let (thread, threads) = (u64::from(thread), u64::from(threads));
        let part = |total: u64| total / threads + u64::from(thread < total % threads);
        // A thread's rate is proportional to its connections, so that all connections get the same rate.
        let split = |connections: &mut u32| {
            let total = std::mem::replace(connections, part((*connections).into()) as u32);
            f64::from(*connections) / f64::from(total)
        };

        let mut share = self.clone();
        match &mut share {
            Load::Rpc(config, _) => {
                let fraction = split(&mut config.connections);
                config.count = config.count.map(part);
                if let Pace::Open(rate) = &mut config.pace {
                    *rate *= fraction;
                }
            }
            Load::Bulk { streams, .. } => {
                split(streams);
            }
            Load::Crr(config, _) => {
                let fraction = split(&mut config.concurrent);
                config.count = config.count.map(part);
                config.rate = config.rate.map(|rate| rate * fraction);
            }
        }
        share
    }
}

impl Job {
    /// Creates the job for a subcommand, or returns `None` if the subcommand is not a workload.
    ///
    /// # Errors
    /// Fails if the options are incompatible.
    pub fn new(command: Command) -> anyhow::Result<Option<Job>> {
        Ok(Some(match command {
            Command::Rpc(args) => rpc_job(args, false)?,
            Command::Bulk(args) => bulk_job(args),
            Command::Crr(args) => crr_job(args),
            Command::Idle(args) => idle_job(args)?,
            _ => return Ok(None),
        }))
    }

    /// # Errors
    /// Fails if a thread would have no connection.
    pub fn check_threads(&self) -> anyhow::Result<()> {
        let (threads, connections) = (self.common.backend.threads, self.connections);
        ensure!(
            u32::from(threads) <= connections,
            "invalid --threads {threads}: expected at most the number of connections, {connections}"
        );
        Ok(())
    }
}

/// Creates an `rpc` job. If `verifies` is set, a final request on each connection checks that it is still alive.
pub fn rpc_job(args: RpcArgs, verifies: bool) -> anyhow::Result<Job> {
    let in_flight = u64::from(args.connections) * u64::from(args.pipeline);
    ensure!(
        in_flight <= MAX_IN_FLIGHT,
        "too many outstanding requests: {} connections with a pipeline depth of {} exceed the limit of {MAX_IN_FLIGHT}",
        args.connections,
        args.pipeline
    );
    let target = args.common.target;
    let config = rpc::Config {
        connections: args.connections,
        pipeline: args.pipeline,
        pace: args.rate.map_or(Pace::Closed, Pace::Open),
        count: args.length.count,
        verifies,
    };
    let duration = duration(args.length.duration, args.length.count);
    let mut parameters = exchange_parameters(&args.exchange, target);
    parameters["connections"] = json!(args.connections);
    parameters["pipeline"] = json!(args.pipeline);
    parameters["rate"] = json!(args.rate);
    Ok(Job {
        command: "rpc",
        load: Load::Rpc(config, exchange(&args.exchange, target, false)),
        plan: plan(duration, Some(&args.opening), &args.common, args.connections <= MAX_CLOSED),
        goal: goal(duration, args.length.count),
        connections: args.connections,
        parameters,
        common: args.common,
    })
}

fn idle_job(args: IdleArgs) -> anyhow::Result<Job> {
    let target = args.common.target;
    let config = rpc::Config {
        connections: args.connections,
        pipeline: 1,
        pace: args.touch_rate.map_or(Pace::Silent, Pace::Open),
        count: None,
        verifies: true,
    };
    let mut parameters = exchange_parameters(&args.exchange, target);
    parameters["connections"] = json!(args.connections);
    parameters["touch_rate"] = json!(args.touch_rate);
    parameters["hold_s"] = json!(args.hold.as_secs_f64());
    Ok(Job {
        command: "idle",
        load: Load::Rpc(config, exchange(&args.exchange, target, false)),
        plan: plan(
            Some(args.hold),
            Some(&args.opening),
            &args.common,
            args.connections <= MAX_CLOSED,
        ),
        goal: Goal::Time(args.hold),
        connections: args.connections,
        parameters,
        common: args.common,
    })
}

pub fn bulk_job(args: BulkArgs) -> Job {
    let (direction, name) = match (args.up, args.down) {
        (true, _) => (Direction::Up, "up"),
        (_, true) => (Direction::Down, "down"),
        _ => (Direction::Both, "both"),
    };
    let duration = duration(args.duration, args.bytes);
    // Only a reset stops an endless download.
    let closes = !args.down && args.streams <= MAX_CLOSED;
    Job {
        command: "bulk",
        load: Load::Bulk { direction, streams: args.streams, bytes: args.bytes },
        plan: plan(duration, Some(&args.opening), &args.common, closes),
        goal: goal(duration, None),
        connections: args.streams,
        parameters: json!({
            "target": args.common.target.to_string(),
            "direction": name,
            "streams": args.streams,
            "bytes": args.bytes,
        }),
        common: args.common,
    }
}

pub fn crr_job(args: CrrArgs) -> Job {
    let target = args.common.target;
    let config = crr::Config {
        concurrent: args.concurrent,
        rate: args.rate,
        count: args.length.count,
        resets: args.reset,
    };
    let duration = duration(args.length.duration, args.length.count);
    let mut parameters = exchange_parameters(&args.exchange, target);
    parameters["concurrent"] = json!(args.concurrent);
    parameters["rate"] = json!(args.rate);
    parameters["reset"] = json!(args.reset);
    Job {
        command: "crr",
        load: Load::Crr(config, exchange(&args.exchange, target, true)),
        plan: plan(duration, None, &args.common, false),
        goal: goal(duration, args.length.count),
        connections: args.concurrent,
        parameters,
        common: args.common,
    }
}

fn exchange(args: &ExchangeArgs, target: SocketAddr, closes: bool) -> Exchange {
    match args.protocol {
        Protocol::Echo => Exchange::echo(args.request),
        Protocol::Http => Exchange::http(&target.to_string(), &args.path, closes),
    }
}

fn exchange_parameters(args: &ExchangeArgs, target: SocketAddr) -> Value {
    let target = target.to_string();
    match args.protocol {
        Protocol::Echo => json!({ "target": target, "protocol": "echo", "request": args.request }),
        Protocol::Http => json!({ "target": target, "protocol": "http", "path": args.path }),
    }
}

fn duration(requested: Option<Duration>, other_limit: Option<u64>) -> Option<Duration> {
    requested.or(other_limit.is_none().then_some(DEFAULT_DURATION))
}

fn goal(duration: Option<Duration>, count: Option<u64>) -> Goal {
    match (count, duration) {
        (Some(count), _) => Goal::Requests(count),
        (None, Some(duration)) => Goal::Time(duration),
        (None, None) => Goal::Unknown,
    }
}

fn plan(
    duration: Option<Duration>,
    opening: Option<&OpeningArgs>,
    common: &CommonArgs,
    closes: bool,
) -> Plan {
    Plan {
        ramp_ns: opening.map_or(0, |opening| nanos(opening.ramp)),
        handshakes: opening.map_or(1, |opening| opening.handshakes),
        duration_ns: duration.map(nanos),
        timeout_ns: nanos(common.timeout),
        closes,
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
