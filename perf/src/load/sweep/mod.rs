//! `holdfast-perf sweep`: a closed-loop run, open-loop steps at increasing rates, and a failover run.

mod files;
mod nodes;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{anyhow, ensure};

use self::nodes::Nodes;
use super::driver::{Control, StopReason};
use super::failover::{FaultCommand, NoFault};
use super::job::rpc_job;
use super::run::{Finished, interrupt_flag, measure};
use crate::cli::EXIT_FAILURE;
use crate::cli::load::{CommonArgs, LengthArgs, OutputArgs, RpcArgs};
use crate::cli::sweep::SweepArgs;
use crate::report::sweep::{Run, Stage, Sweep};
use crate::result::Failures;

/// The default steps, in percent of the closed-loop maximum.
const DEFAULT_STEPS: [f64; 6] = [10.0, 25.0, 50.0, 75.0, 90.0, 100.0];

/// Runs the sweep and writes its report.
///
/// # Errors
/// Fails if the options are invalid, the host lacks a required resource, or a file cannot be written.
pub fn run(args: &SweepArgs) -> anyhow::Result<ExitCode> {
    // DPDK can be initialized only once per process, but every run starts its own backend.
    ensure!(args.backend.kernel, "cannot sweep over DPDK; use --kernel instead of --device");
    let is_blank = args.kill.as_ref().is_some_and(|command| command.trim().is_empty());
    ensure!(!is_blank, "invalid --kill: expected a shell command");
    files::check(args)?;
    let nodes = Nodes::new(&args.node, args.timeout)?;

    let interrupted = interrupt_flag()?;
    let sweep =
        Sweep { label: args.label.clone(), has_kill: args.kill.is_some(), ..Sweep::default() };
    let mut runner = Runner { args, interrupted: &interrupted, nodes, sweep };
    let maximum = runner.measure(Stage::Maximum, "closed loop", &mut NoFault)?;
    // From here on, an error must not discard the completed runs.
    if let Err(error) = runner.after_maximum(maximum) {
        runner.sweep.error = Some(format!("{error:#}"));
    }
    runner.sweep.interrupted = interrupted.load(Ordering::Relaxed);
    files::write(args, &runner.sweep)?;
    Ok(if runner.sweep.has_failed() { ExitCode::from(EXIT_FAILURE) } else { ExitCode::SUCCESS })
}

struct Runner<'a> {
    args: &'a SweepArgs,
    interrupted: &'a AtomicBool,
    nodes: Nodes<'a>,
    sweep: Sweep,
}

impl Runner<'_> {
    fn after_maximum(&mut self, maximum: f64) -> anyhow::Result<()> {
        let steps = steps(&self.args.rates, maximum);
        for (rate, name) in &steps {
            if self.must_stop() {
                return Ok(());
            }
            ensure!(maximum > 0.0, "no request completed in the closed loop; raise --duration");
            self.measure(Stage::Step(*rate), name, &mut NoFault)?;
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
        self.sweep.has_failed() || self.interrupted.load(Ordering::Relaxed)
    }

    fn fail_over(&mut self, command: &str, rate: f64) -> anyhow::Result<()> {
        let mut fault =
            FaultCommand::new(command, self.args.failover_duration / 4).printing_to_stderr();
        self.measure(Stage::Failover(rate), "failover", &mut fault)?;
        let is_late = fault.is_pending();
        let text = match fault.wait() {
            // An interrupt cancels the command, and one from a terminal also ends a running command.
            _ if self.interrupted.load(Ordering::Relaxed) => return Ok(()),
            Err(error) => format!("{error:#}"),
            Ok(()) if is_late => {
                "the kill command ended after the load, so the failover may not have been \
                measured; raise --failover-duration"
                    .to_owned()
            }
            Ok(()) => return Ok(()),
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
        control: &mut (dyn Control + Send),
    ) -> anyhow::Result<f64> {
        eprintln!("holdfast-perf: measuring: {name}");
        // Without the final liveness check, a connection that is lost silently would count as alive.
        let job = rpc_job(rpc_args(self.args, stage, name), true)?;
        let run = || measure(job, control, stage.is_failover(), self.interrupted);
        // A separate thread keeps --core from also pinning the recorder threads of later runs.
        let finished = std::thread::scope(|scope| scope.spawn(run).join());
        let Finished { mut result, warnings, stop_reason, .. } =
            finished.map_err(|_| anyhow!("the workload thread panicked"))??;
        match stop_reason {
            // A run that timed out skips the liveness check, and none of its connections responded.
            Some(StopReason::Timeout) => result.connections.alive = 0,
            Some(StopReason::TransportFailed(error)) => {
                self.sweep.error = Some(format!("{error:#}"))
            }
            _ => {}
        }
        if !stage.is_failover() {
            match self.nodes.read() {
                Ok(nodes) => result.nodes = nodes,
                // An interrupt from a terminal also ends the command.
                Err(_) if self.interrupted.load(Ordering::Relaxed) => {}
                Err(error) => {
                    let text = format!("cannot read a node's histograms: {error:#}");
                    self.sweep.error.get_or_insert(text);
                }
            }
        }

        let achieved = result.requests_per_second;
        self.sweep.runs.push(Run { stage, name: name.to_owned(), result, warnings });
        Ok(achieved)
    }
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

fn rpc_args(args: &SweepArgs, stage: Stage, name: &str) -> RpcArgs {
    let label =
        args.label.as_ref().map_or_else(|| name.to_owned(), |label| format!("{label}: {name}"));
    let duration = if stage.is_failover() { args.failover_duration } else { args.duration };
    RpcArgs {
        exchange: args.exchange.clone(),
        connections: args.connections,
        pipeline: args.pipeline,
        rate: stage.offered(),
        opening: args.opening.clone(),
        length: LengthArgs { duration: Some(duration), count: None },
        common: CommonArgs {
            target: args.target,
            timeout: args.timeout,
            output: OutputArgs { label: Some(label), ..OutputArgs::default() },
            backend: args.backend.clone(),
        },
    }
}
