//! `holdfast-perf sweep`: a closed-loop run, open-loop steps at increasing rates, the maximum rates of further services,
//! and a failover run.

mod files;
mod jobs;
mod nodes;
mod packets;
mod status;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;

use self::nodes::{Nodes, Readings};
use self::packets::Packets;
use super::driver::StopReason;
use super::failover::FaultCommand;
use super::run::{Finished, interrupt_flag, measure};
use crate::backend::Backend;
use crate::cli::EXIT_FAILURE;
use crate::cli::sweep::{BulkPorts, Service, SweepArgs};
use crate::report::sweep::{Run, Stage, Sweep, Takeover, Workload};
use crate::result::Failures;

/// The default steps, in percent of the closed-loop maximum.
const DEFAULT_STEPS: [f64; 6] = [10.0, 25.0, 50.0, 75.0, 90.0, 100.0];

/// Runs the sweep and writes its report.
///
/// # Errors
/// Fails if the options are invalid, the host lacks a required resource, or a file cannot be written.
pub fn run(args: &SweepArgs) -> anyhow::Result<ExitCode> {
    let is_blank = args.kill.as_ref().is_some_and(|command| command.trim().is_empty());
    ensure!(!is_blank, "invalid --kill: expected a shell command");
    jobs::job(args, Stage::Maximum, "", args.target.port())?.check_threads()?;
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

    let maximum = runner.measure(Stage::Maximum, "closed loop", args.target.port(), None)?;
    // From here on, an error must not discard the completed runs.
    if let Err(error) = runner.after_maximum(maximum, packets) {
        runner.sweep.error = Some(format!("{error:#}"));
    }
    runner.sweep.interrupted = interrupted.load(Ordering::Relaxed);
    files::write(args, &runner.sweep)?;
    Ok(if runner.sweep.has_failed() { ExitCode::from(EXIT_FAILURE) } else { ExitCode::SUCCESS })
}

struct Runner<'a> {
    args: &'a SweepArgs,
    interrupted: &'a AtomicBool,
    backend: Backend,
    nodes: Nodes<'a>,
    sweep: Sweep,
}

impl Runner<'_> {
    fn after_maximum(&mut self, maximum: f64, packets: Option<Packets>) -> anyhow::Result<()> {
        let steps = steps(&self.args.rates, maximum);
        let port = self.args.target.port();
        let stepped = steps.iter().map(|(rate, name)| (Stage::Step(*rate), name.clone(), port));
        for (stage, name, port) in stepped.chain(self.args.service.iter().flat_map(runs_of)) {
            if self.must_stop() {
                return Ok(());
            }
            ensure!(maximum > 0.0, "no request completed in the closed loop; raise --duration");
            self.measure(stage, &name, port, None)?;
        }

        if let Some(packets) = packets.filter(|_| !self.must_stop()) {
            self.flood(packets)?;
        }

        // Half of the capacity remains free to clear the backlog of the pause.
        let rate = (steps.last().map_or(maximum, |step| step.0.min(maximum)) / 2.0).ceil();
        match &self.args.kill {
            Some(command) if !self.must_stop() => self.fail_over(command, rate),
            _ => Ok(()),
        }
    }

    /// A pair that has already failed is not killed, since its failover would prove nothing.
    fn must_stop(&self) -> bool {
        self.sweep.has_failed() || self.is_interrupted()
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn fail_over(&mut self, command: &str, rate: f64) -> anyhow::Result<()> {
        let before = self.nodes.await_sync()?;
        let mut fault =
            FaultCommand::new(command, self.args.failover_duration / 4).printing_to_stderr();
        self.measure(Stage::Failover(rate), "failover", self.args.target.port(), Some(&mut fault))?;

        let is_late = fault.is_pending();
        let text = match fault.wait() {
            // An interrupt cancels the command, and one from a terminal also ends a running command.
            _ if self.is_interrupted() => return Ok(()),
            Err(error) => format!("{error:#}"),
            Ok(()) if is_late => {
                "the kill command ended after the load, so the failover may not have been \
                measured; raise --failover-duration"
                    .to_owned()
            }
            Ok(()) if self.nodes.is_empty() => return Ok(()),
            Ok(()) => {
                let after: Vec<_> = self.nodes.statuses().into_iter().flatten().collect();
                match status::verify_takeover(&before, &after) {
                    Ok(change) => {
                        self.sweep.takeover = Takeover::Verified(change);
                        return Ok(());
                    }
                    Err(problem) => {
                        self.sweep.takeover = Takeover::Missing;
                        problem
                    }
                }
            }
        };
        if let Some(run) = self.sweep.runs.last_mut() {
            run.result.failures.push(Failures { text, count: 1 });
        }
        Ok(())
    }

    /// Adds one run to the sweep, and returns the rate that it achieved.
    fn measure(
        &mut self,
        stage: Stage,
        name: &str,
        port: u16,
        fault: Option<&mut FaultCommand>,
    ) -> anyhow::Result<f64> {
        eprintln!("holdfast-perf: measuring: {name}");
        let job = jobs::job(self.args, stage, name, port)?;
        let mut readings = Readings::default();
        let at_gate = |gate| {
            if !stage.is_failover() {
                readings.take(gate, &self.nodes);
            }
        };
        let Finished { mut result, warnings, stop_reason, .. } =
            measure(&mut self.backend, &job, fault, self.interrupted, at_gate)?;

        match stop_reason {
            // A run that timed out skips the liveness check, and none of its connections responded.
            Some(StopReason::Timeout) => result.connections.alive = 0,
            Some(StopReason::TransportFailed(error)) => {
                self.sweep.error = Some(format!("{error:#}"))
            }
            _ => {}
        }

        let achieved = result.requests_per_second;
        self.add(Run { stage, name: name.to_owned(), result, warnings }, readings);
        Ok(achieved)
    }

    fn flood(&mut self, packets: Packets) -> anyhow::Result<()> {
        let name = "forwarded 64 B packets";
        eprintln!("holdfast-perf: measuring: {name}");
        let label = jobs::label(self.args, name);
        let mut readings = Readings::default();
        let at_gate = |gate| readings.take(gate, &self.nodes);
        let result =
            packets.measure(&mut self.backend, self.args, label, self.interrupted, at_gate)?;

        let stage = Stage::Rate(Workload::Packets);
        self.add(Run { stage, name: name.to_owned(), result, warnings: Vec::new() }, readings);
        Ok(())
    }

    /// Completes a run with what the nodes have recorded meanwhile.
    fn add(&mut self, mut run: Run, readings: Readings) {
        match readings.results() {
            Ok(nodes) => run.result.nodes = nodes,
            // An interrupt from a terminal also ends the command.
            Err(_) if self.is_interrupted() => {}
            Err(error) => {
                let text = format!("cannot read a node's histograms: {error:#}");
                self.sweep.error.get_or_insert(text);
            }
        }

        let is_limited = run.is_sustained() != Some(true) && run.result.generator.is_some();
        run.result.limited_by = is_limited.then(|| run.result.find_limit());
        self.sweep.runs.push(run);
    }
}

/// Returns the stage, name and port of each run for a service.
fn runs_of(service: &Service) -> Vec<(Stage, String, u16)> {
    let mut runs =
        vec![(Workload::Requests, service.requests), (Workload::Connections, service.requests)];
    if let Some(BulkPorts { discard, stream }) = service.bulk {
        runs.extend([(Workload::Download, stream), (Workload::Upload, discard)]);
    }
    let name = |workload: Workload| format!("{} {}", service.name, workload.name());
    runs.into_iter().map(|(workload, port)| (Stage::Rate(workload), name(workload), port)).collect()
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
