//! `holdfast-perf sweep`: a closed-loop run, open-loop steps at increasing rates, the maximum rates of further services,
//! and a failover run.

mod files;
mod jobs;
mod packets;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};

use self::packets::Packets;
use super::driver::StopReason;
use super::failover::{FaultCommand, shell};
use super::nodes::{Nodes, Readings};
use super::run::{Finished, INTERRUPTED, interrupt_flag, measure};
use crate::backend::Backend;
use crate::cli::EXIT_FAILURE;
use crate::cli::sweep::{BulkPorts, Service, SweepArgs};
use crate::report::sweep::{CLOSED_LOOP, Run, Stage, Sweep, Takeover, Workload};
use crate::system::notify;

/// The default steps, in percent of the closed-loop maximum.
const DEFAULT_STEPS: [f64; 6] = [10.0, 25.0, 50.0, 75.0, 90.0, 100.0];

/// Runs the sweep and writes its report.
///
/// # Errors
/// Fails if the options are invalid, the host lacks a required resource, or a file cannot be written.
pub fn run(args: &SweepArgs) -> anyhow::Result<ExitCode> {
    validate(args)?;
    let packets = Packets::new(args)?;
    files::check(args)?;
    let nodes = Nodes::new(&args.node, args.timeout)?;

    let interrupted = interrupt_flag()?;
    let connections = args.connections.max(jobs::MIN_STREAMS);
    let backend = Backend::open(&args.backend, args.target, connections)?;
    let sweep = Sweep {
        label: args.label.clone(),
        remarks: args.note.clone(),
        has_kill: args.kill.is_some(),
        ..Sweep::default()
    };
    let mut runner = Runner { args, interrupted: &interrupted, backend, nodes, sweep };

    let outcome = runner.measure_all(packets);
    let Runner { nodes, mut sweep, .. } = runner;
    sweep.interrupted = interrupted.load(Ordering::Relaxed);
    // An error must not discard the completed runs. The last one carries it, so that the results file has it too.
    let Some(Run { result: last, .. }) = sweep.runs.last_mut() else {
        return outcome.map(|()| ExitCode::from(EXIT_FAILURE));
    };
    if let Err(error) = outcome {
        last.fail(format!("the sweep ended after this run: {error:#}"));
    }
    if sweep.interrupted && last.failures.iter().all(|failure| failure.text != INTERRUPTED) {
        last.fail(INTERRUPTED);
    }
    nodes.describe(&mut sweep.runs[0].result);

    files::write(args, &sweep)?;
    Ok(if sweep.has_failed() { ExitCode::from(EXIT_FAILURE) } else { ExitCode::SUCCESS })
}

fn validate(args: &SweepArgs) -> anyhow::Result<()> {
    let is_blank = args.kill.as_ref().is_some_and(|command| command.trim().is_empty());
    ensure!(!is_blank, "invalid --kill: expected a shell command");
    ensure!(
        args.also.is_empty() || args.kill.is_none() || args.restart.is_some(),
        "cannot fail over once for each --also; add --restart with a command that starts the killed node"
    );
    for (option, services) in [("--also", &args.also), ("--service", &args.service)] {
        for (index, Service { name, .. }) in services.iter().enumerate() {
            let is_new = services[..index].iter().all(|other| other.name != *name);
            ensure!(is_new, "invalid {option}: the name {name:?} is used twice");
        }
    }
    jobs::job(args, Stage::Maximum, "", args.target.port())?.check_threads()
}

struct Runner<'a> {
    args: &'a SweepArgs,
    interrupted: &'a AtomicBool,
    backend: Backend,
    nodes: Nodes<'a>,
    sweep: Sweep,
}

/// The port of a run, and the name that `--also` or `--service` has given it.
#[derive(Clone, Copy)]
struct Target<'a> {
    name: Option<&'a str>,
    port: u16,
}

impl Runner<'_> {
    fn measure_all(&mut self, packets: Option<Packets>) -> anyhow::Result<()> {
        let args = self.args;
        let mut targets = vec![Target { name: None, port: args.target.port() }];
        targets.extend(
            args.also.iter().map(|also| Target { name: Some(&also.name), port: also.requests }),
        );

        let mut failover_rates = Vec::new();
        for &target in &targets {
            failover_rates.push(self.step_up(target)?);
        }
        for service in &args.service {
            for (workload, port) in workloads_of(service) {
                let target = Target { name: Some(&service.name), port };
                self.measure(Stage::Rate(workload), workload.name(), target, None)?;
            }
        }
        if let Some(packets) = packets.filter(|_| !self.must_stop()) {
            self.flood(packets)?;
        }

        let Some(command) = &args.kill else { return Ok(()) };
        for (index, (target, rate)) in targets.into_iter().zip(failover_rates).enumerate() {
            if let Some(restart) = args.restart.as_ref().filter(|_| index > 0 && !self.must_stop())
            {
                let status = shell(restart).context("cannot start a shell for --restart")?;
                ensure!(status.success(), "the --restart command failed ({status}): {restart}");
            }
            let fault = FaultCommand::new(command, args.failover_duration / 4);
            self.measure(Stage::Failover(rate), "failover", target, Some(fault))?;
        }
        Ok(())
    }

    /// Runs the closed loop and the steps. Returns the rate for the failover.
    fn step_up(&mut self, target: Target<'_>) -> anyhow::Result<f64> {
        let maximum = self.measure(Stage::Maximum, CLOSED_LOOP, target, None)?;
        ensure!(
            maximum > 0.0 || self.must_stop(),
            "no request completed in the closed loop; raise --duration"
        );

        let steps = steps(&self.args.rates, maximum);
        for (rate, name) in &steps {
            self.measure(Stage::Step(*rate), name, target, None)?;
        }
        // Half of the capacity remains free to clear the backlog of the pause.
        Ok((steps.last().map_or(maximum, |step| step.0.min(maximum)) / 2.0).ceil())
    }

    /// A pair that has already failed is not killed, since its failover would prove nothing.
    fn must_stop(&self) -> bool {
        let has_begun = !self.sweep.runs.is_empty();
        has_begun && (self.sweep.has_failed() || self.interrupted.load(Ordering::Relaxed))
    }

    /// Adds one run to the sweep unless that must stop, and returns the rate that it achieved.
    fn measure(
        &mut self,
        stage: Stage,
        step: &str,
        target: Target<'_>,
        fault: Option<FaultCommand>,
    ) -> anyhow::Result<f64> {
        if self.must_stop() {
            return Ok(0.0);
        }

        let name = target.name.map_or_else(|| step.to_owned(), |name| format!("{name} {step}"));
        notify(format!("measuring: {name}"));
        let job = jobs::job(self.args, stage, &name, target.port)?;
        let Finished { mut result, warnings, stop_reason, takeover, .. } =
            measure(&mut self.backend, &job, fault, &self.nodes, self.interrupted)?;
        // A run that timed out skips the liveness check, and none of its connections responded.
        if let Some(StopReason::Timeout) = stop_reason {
            result.connections.alive = 0;
        }

        let achieved = result.requests_per_second;
        let service = target.name.map(str::to_owned);
        self.add(Run { stage, name, service, result, warnings, takeover });
        Ok(achieved)
    }

    fn flood(&mut self, packets: Packets) -> anyhow::Result<()> {
        let name = "forwarded 64 B packets";
        notify(format!("measuring: {name}"));
        let label = jobs::label(self.args, name);
        let mut readings = Readings::default();
        let at_gate = |gate| readings.take(gate, &self.nodes);
        let mut result =
            packets.measure(&mut self.backend, self.args, label, self.interrupted, at_gate)?;

        readings.complete(&mut result, self.interrupted);
        if result.requests == 0 {
            result.fail("no packet was forwarded");
        }
        self.add(Run {
            stage: Stage::Rate(Workload::Packets),
            name: name.to_owned(),
            service: None,
            result,
            warnings: Vec::new(),
            takeover: Takeover::Missing,
        });
        Ok(())
    }

    fn add(&mut self, mut run: Run) {
        let is_limited = run.is_sustained() != Some(true) && run.result.generator.is_some();
        run.result.limited_by = is_limited.then(|| run.result.find_limit());
        self.sweep.runs.push(run);
    }
}

/// Returns the workloads of a service, each with its port.
fn workloads_of(service: &Service) -> Vec<(Workload, u16)> {
    let mut runs =
        vec![(Workload::Requests, service.requests), (Workload::Connections, service.requests)];
    if let Some(BulkPorts { discard, stream }) = service.bulk {
        runs.extend([(Workload::Download, stream), (Workload::Upload, discard)]);
    }
    runs
}

/// Returns the rate and name of each step, in ascending order.
fn steps(rates: &[f64], maximum: f64) -> Vec<(f64, String)> {
    let mut steps: Vec<_> = match rates {
        [] => DEFAULT_STEPS
            .map(|percent| ((maximum * percent / 100.0).ceil(), format!("{percent} % load")))
            .into(),
        _ => rates.iter().map(|rate| (*rate, format!("{rate}/s"))).collect(),
    };
    steps.sort_by(|a, b| a.0.total_cmp(&b.0));
    steps.dedup();
    steps
}
