//! Runs a workload: sets it up from the command line, executes it, and writes the result.

use std::ffi::OsStr;
use std::path::Path;
use std::process::ExitCode;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail, ensure};
use clap::Parser;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::backend::Backend;
use crate::cli::load::{FailoverArgs, OutputArgs};
use crate::cli::{Cli, Command, EXIT_FAILURE, EXIT_USAGE};
use crate::load::driver::{Outcome, StopReason};
use crate::load::failover::FaultCommand;
use crate::load::job::Job;
use crate::load::nodes::{Nodes, Readings};
use crate::load::recorder::{self, Recorded};
use crate::load::threads::{self, Measured};
use crate::load::transport::Failure;
use crate::report::{self, Outputs, summary, sweep::Takeover, unit::Unit};
use crate::result::{Connections, GeneratorLoad, LatencySummary, Mark, RunResult, StallSummary};
use crate::system::{notify, print};

/// A generator that misses a deadline by this much has visibly distorted the latencies.
const LATE_WARNING_NS: u64 = 50_000_000;
pub(super) const INTERRUPTED: &str = "interrupted; the results are partial";

/// Runs the workload of a subcommand.
///
/// # Errors
/// Fails if the options are invalid or the host lacks a required resource.
pub fn without_fault(command: Command) -> anyhow::Result<ExitCode> {
    let job = Job::new(command)?.context("the subcommand is not a workload")?;
    execute(&job, None)
}

/// Runs the workload given to `failover` and injects the fault while it runs.
///
/// # Errors
/// Fails if the options are invalid or the host lacks a required resource.
pub fn with_fault(args: &FailoverArgs) -> anyhow::Result<ExitCode> {
    let name = "holdfast-perf failover --".to_owned();
    let cli = Cli::try_parse_from([name].iter().chain(&args.load)).unwrap_or_else(|e| e.exit());
    let Some(job) = Job::new(cli.command)? else {
        bail!("invalid workload for failover: expected rpc, bulk, crr or idle");
    };
    if let Some(duration_ns) = job.plan.duration_ns {
        ensure!(
            args.at.as_nanos() < u128::from(duration_ns),
            "cannot run the command at {} s: the workload ends after {} s",
            args.at.as_secs_f64(),
            duration_ns as f64 / 1e9
        );
    }
    execute(&job, Some(FaultCommand::new(&args.command, args.at)))
}

fn execute(job: &Job, fault: Option<FaultCommand>) -> anyhow::Result<ExitCode> {
    let common = &job.common;
    check_outputs(&common.output)?;
    job.check_threads()?;
    let nodes = Nodes::new(&common.node, common.timeout)?;
    let interrupted = interrupt_flag()?;
    let mut backend = Backend::open(&common.backend, common.target, job.connections)?;

    let Finished { mut result, recorded, warnings, stop_reason, .. } =
        measure(&mut backend, job, fault, &nodes, &interrupted)?;
    nodes.describe(&mut result);
    output(&result, recorded, &warnings, &common.output)?;
    Ok(match stop_reason {
        Some(StopReason::TransportFailed(_)) => ExitCode::from(EXIT_USAGE),
        None if result.failures.is_empty() => ExitCode::SUCCESS,
        _ => ExitCode::from(EXIT_FAILURE),
    })
}

/// A run that has ended, and whose result has not been written yet.
pub(super) struct Finished {
    pub result: RunResult,
    pub recorded: Recorded,
    pub warnings: Vec<String>,
    pub stop_reason: Option<StopReason>,
    pub takeover: Takeover,
}

/// Runs a job. Everything that makes its figures invalid is among the result's failures, so that every report has it.
pub(super) fn measure(
    backend: &mut Backend,
    job: &Job,
    mut fault: Option<FaultCommand>,
    nodes: &Nodes<'_>,
    interrupted: &AtomicBool,
) -> anyhow::Result<Finished> {
    let has_fault = fault.is_some();
    let before = if has_fault { nodes.await_sync(interrupted)? } else { Vec::new() };
    let mut readings = Readings::default();
    let at_gate = |gate| {
        if !has_fault {
            readings.take(gate, nodes);
        }
    };
    let measured = threads::run(backend, job, fault.as_mut(), interrupted, at_gate)?;

    let mut result = result(job, &measured, has_fault)?;
    let Measured { outcome, recorded, local_endpoints, .. } = measured;
    readings.complete(&mut result, interrupted);
    if let Some(StopReason::TransportFailed(error)) = &outcome.stop_reason {
        result.fail(format!("the transport failed: {error:#}; results are partial"));
    }

    let verdict = fault.map(|fault| fault.verify(&result, nodes, &before));
    let mut takeover = Takeover::Missing;
    match verdict {
        // An interrupt cancels the command, and one from a terminal also ends a running command.
        _ if interrupted.load(Ordering::Relaxed) => result.fail(INTERRUPTED),
        Some(Err(error)) => result.fail(format!("{error:#}")),
        Some(Ok(observed)) => takeover = observed,
        None => {}
    }

    let mut warnings = warnings(&outcome, &local_endpoints);
    if outcome.late_ns >= LATE_WARNING_NS && result.latency_ns.is_some() {
        let late = Unit::Nanoseconds.format(outcome.late_ns as f64);
        warnings.push(format!("the generator was up to {late} late, which the latencies include"));
    }
    Ok(Finished { result, recorded, warnings, stop_reason: outcome.stop_reason, takeover })
}

/// Returns a flag that is set on SIGINT or SIGTERM. A second signal terminates the process immediately.
pub(super) fn interrupt_flag() -> anyhow::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        let code = 128 + signal;
        signal_hook::flag::register_conditional_shutdown(signal, code, Arc::clone(&flag))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&flag)))
            .context("cannot install signal handlers")?;
    }
    Ok(flag)
}

fn result(job: &Job, measured: &Measured, with_stalls: bool) -> anyhow::Result<RunResult> {
    let Measured { outcome, recorded, backend, machine_busy, .. } = measured;
    let seconds = outcome.measured_ns.max(1) as f64 / 1e9;
    let bytes = recorded.bytes_up + recorded.bytes_down;
    let label = job.common.output.label.clone().unwrap_or_default();
    let generator = GeneratorLoad {
        threads: job.common.backend.threads,
        busy_ns: outcome.busy_ns,
        late_ns: outcome.late_ns,
        machine_busy: *machine_busy,
    };

    Ok(RunResult {
        started_unix_us: outcome.started_unix_us,
        duration_us: outcome.measured_ns / 1000,
        connections: Connections {
            asked: outcome.requested,
            opened: outcome.counts.opened,
            alive: outcome.alive(),
            resets: outcome.tally.resets(),
            errors: outcome.tally.errors(),
        },
        requests: recorded.requests,
        bytes_up: recorded.bytes_up,
        bytes_down: recorded.bytes_down,
        requests_per_second: recorded.requests as f64 / seconds,
        throughput_bps: bytes as f64 * 8.0 / seconds,
        latency_ns: LatencySummary::of(&recorded.latency)?,
        timeline: recorded.timeline.clone(),
        stalls: with_stalls.then(|| StallSummary::of(&outcome.stalls)).flatten(),
        marks: outcome
            .marks
            .iter()
            .map(|(at_ns, label)| Mark { at_us: at_ns / 1000, label: label.clone() })
            .collect(),
        failures: outcome.tally.failures(),
        generator: (outcome.measured_ns > 0).then_some(generator),
        ..RunResult::new(label, job.command, backend, job.parameters.clone())?
    })
}

/// Returns the warnings to show alongside the result.
fn warnings(outcome: &Outcome, local_endpoints: &str) -> Vec<String> {
    let mut warnings = outcome.warnings.clone();
    warnings.extend(match &outcome.stop_reason {
        None | Some(StopReason::Interrupted | StopReason::TransportFailed(_)) => None,
        Some(StopReason::NoConnection) if outcome.counts.opened == 0 => {
            Some("no connection could be opened".to_owned())
        }
        Some(StopReason::NoConnection) => {
            Some("all connections were lost; results are partial".to_owned())
        }
        Some(StopReason::Timeout) => {
            Some("the target stopped responding; results are partial".to_owned())
        }
        Some(StopReason::Exhausted(Failure::NoPorts)) => Some(format!(
            "ran out of local addresses and ports ({local_endpoints}); results are partial"
        )),
        Some(StopReason::Exhausted(failure)) => Some(format!("{failure}; results are partial")),
    });
    warnings
}

pub(super) fn is_standard_output(path: &Path) -> bool {
    path.as_os_str() == OsStr::new("-")
}

/// Checks before the run that the output directories exist, so that no result is lost.
fn check_outputs(output: &OutputArgs) -> anyhow::Result<()> {
    for path in [&output.json, &output.hlog, &output.plot, &output.html].into_iter().flatten() {
        let directory = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        ensure!(
            is_standard_output(path) || directory.is_dir(),
            "cannot write {}: directory {} does not exist",
            path.display(),
            directory.display()
        );
    }
    Ok(())
}

fn output(
    result: &RunResult,
    recorded: Recorded,
    warnings: &[String],
    output: &OutputArgs,
) -> anyhow::Result<()> {
    let to_standard_output = output.json.as_deref().is_some_and(is_standard_output);
    if !to_standard_output && !output.quiet {
        print(summary::text(result).as_bytes())?;
    }
    for failure in result.failures.iter().filter(|_| to_standard_output || output.quiet) {
        notify(format!("{} x {}", failure.count, failure.text));
    }
    for remark in warnings {
        notify(remark);
    }
    if let Some(path) = &output.json {
        let json = serde_json::to_string_pretty(result)? + "\n";
        match is_standard_output(path) {
            true => print(json.as_bytes())?,
            false => report::save(path, json.as_bytes())?,
        }
    }
    if let Some(path) = &output.hlog {
        match recorded.lines.is_empty() {
            true => notify(format!("skipped writing {}: no latency was measured", path.display())),
            false => {
                report::write_hlog(path, log_entries(result, recorded), slice::from_ref(result))?
            }
        }
    }
    let outputs = Outputs { html: output.html.as_deref(), plot: output.plot.as_deref() };
    report::write(vec![result.clone()], Vec::new(), &outputs)
}

fn log_entries(result: &RunResult, recorded: Recorded) -> Vec<report::Entry> {
    let entry = |line: recorder::Line| report::Entry {
        label: result.label.clone(),
        started_unix_us: result.started_unix_us + line.at_ns / 1000,
        span_us: line.span_ns / 1000,
        latency_ns: line.latency,
    };
    recorded.lines.into_iter().map(entry).collect()
}
