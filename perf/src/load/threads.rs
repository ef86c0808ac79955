//! Runs a job on one or more threads. They start measuring together, and their results are merged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Instant;

use anyhow::{Context, anyhow};
use dpdk::{Eal, ThreadRegistration};

use super::driver::{self, Control, Gate, Outcome};
use super::failover::{FaultCommand, Started};
use super::job::{Job, Load};
use super::meter::Meter;
use super::progress::Progress;
use super::recorder::{self, Recorded};
use super::transport::Transport;
use super::workload::{bulk::Bulk, crr::Crr, rpc::Rpc};
use crate::backend::{Backend, kernel::Kernel};
use crate::system::{CpuTimes, pin};

/// The interval at which a thread that has finished checks whether the others have too.
const LINGER_POLL_NS: u64 = 1_000_000;

/// The merged results of all threads.
#[derive(Debug)]
pub struct Measured {
    pub outcome: Outcome,
    pub recorded: Recorded,
    pub backend: String,
    pub local_endpoints: String,
    /// The fraction of the time in which this machine's cores were busy.
    pub machine_busy: Option<f64>,
}

/// Runs `job`. `at_gate` is called when all threads have reached a gate or have ended, and they continue when it returns.
///
/// # Errors
/// Fails if the host lacks a required resource.
pub fn run(
    backend: &mut Backend,
    job: &Job,
    fault: Option<&mut FaultCommand>,
    interrupted: &AtomicBool,
    at_gate: impl FnMut(Gate),
) -> anyhow::Result<Measured> {
    let (target, args) = (job.common.target, &job.common.backend);
    let team = |eal| Team {
        job,
        eal,
        interrupted,
        is_open: Default::default(),
        has_ended: AtomicBool::new(false),
        mark: Started::default(),
    };

    match backend {
        Backend::Kernel => {
            let transports =
                (0..args.threads).map(|_| Kernel::start(args, target, job.connections));
            team(None).run(&mut transports.collect::<anyhow::Result<_>>()?, fault, at_gate)
        }
        Backend::Dpdk(device) => {
            for generator in &mut device.generators {
                generator.begin_run(target.port());
            }
            let mut measured =
                team(Some(&device.eal)).run(&mut device.generators, fault, at_gate)?;
            measured.outcome.warnings.extend(device.take_warnings());
            Ok(measured)
        }
    }
}

/// What the threads of a run share.
struct Team<'a> {
    job: &'a Job,
    eal: Option<&'a Eal>,
    interrupted: &'a AtomicBool,
    /// The state of each [`Gate`].
    is_open: [AtomicBool; 2],
    has_ended: AtomicBool,
    mark: Started,
}

/// One thread's link to its team. A thread reports a stage by dropping a sender, so even a panic cannot block the others.
struct Member<'a> {
    team: &'a Team<'a>,
    /// For each [`Gate`], a sender that reports the thread's arrival.
    arrivals: [Option<Sender<()>>; 2],
    /// Sends a message when the measurement has started.
    starting: Option<Sender<()>>,
    running: Sender<()>,
    has_mark: bool,
}

impl Team<'_> {
    fn run<T: Transport + Send>(
        &self,
        transports: &mut Vec<T>,
        fault: Option<&mut FaultCommand>,
        mut at_gate: impl FnMut(Gate),
    ) -> anyhow::Result<Measured> {
        let first = transports.first().context("the device was lost in an earlier run")?;
        let (backend, local_endpoints) = (first.name().to_owned(), first.local_endpoints());
        let [(opening, opened), (starting, started), (measuring, measured), (running, ended)] =
            [(); 4].map(|()| channel());

        thread::scope(|scope| {
            let mut threads = Vec::new();
            for (index, transport) in (0..).zip(transports.drain(..)) {
                let member = Member {
                    team: self,
                    arrivals: [Some(opening.clone()), Some(measuring.clone())],
                    starting: Some(starting.clone()),
                    running: running.clone(),
                    has_mark: false,
                };
                threads.push(scope.spawn(move || member.run(index, transport)));
            }
            drop((opening, starting, measuring, running));

            if opened.iter().count() > 0 {
                at_gate(Gate::Start);
            }
            let cpu_times = CpuTimes::read();
            self.is_open[Gate::Start as usize].store(true, Ordering::Relaxed);

            if started.iter().count() > 0
                && let Some(fault) = fault
            {
                fault.start(self.mark.clone());
            }

            measured.iter().for_each(drop);
            let machine_busy = cpu_times.and_then(CpuTimes::busy_since);
            at_gate(Gate::End);
            self.is_open[Gate::End as usize].store(true, Ordering::Relaxed);

            ended.iter().for_each(drop);
            self.has_ended.store(true, Ordering::Relaxed);

            let mut parts = Vec::new();
            for thread in threads {
                let (outcome, recorded, transport) =
                    thread.join().map_err(|_| anyhow!("a workload thread panicked"))??;
                parts.push((outcome, recorded));
                transports.push(transport);
            }
            let (mut outcome, mut recorded) = parts.swap_remove(0);
            for (other_outcome, other_recorded) in parts {
                outcome.add(other_outcome);
                recorded.merge(other_recorded);
            }
            Ok(Measured { outcome, recorded, backend, local_endpoints, machine_busy })
        })
    }
}

impl Member<'_> {
    fn run<T: Transport>(
        mut self,
        index: u16,
        transport: T,
    ) -> anyhow::Result<(Outcome, Recorded, T)> {
        let Team { job, eal, interrupted, has_ended, .. } = self.team;
        let (output, backend) = (&job.common.output, &job.common.backend);

        // The recorder starts before this thread is pinned, because it would inherit the core.
        let (meter, samples) = Meter::new();
        let progress = match output.quiet || backend.threads > 1 {
            true => Progress::hidden(),
            false => Progress::new(job.goal, job.connections),
        };
        let recorder = recorder::start(samples, progress, output.hlog.is_some());
        if let Some(first) = backend.core {
            pin(first + index)?;
        }
        // Without the registration, the thread only lacks a cache of frames.
        let _registration = eal.map(ThreadRegistration::new);

        let (plan, control) = (job.plan, &mut self);
        let (outcome, mut transport) = match job.load.share(index, backend.threads) {
            Load::Rpc(config, exchange) => {
                let rpc = Rpc::new(config, exchange);
                driver::run(transport, rpc, plan, meter, interrupted, control)
            }
            Load::Bulk { direction, streams, bytes } => {
                let bulk = Bulk::new(direction, streams, bytes);
                driver::run(transport, bulk, plan, meter, interrupted, control)
            }
            Load::Crr(config, exchange) => {
                let crr = Crr::new(config, exchange);
                driver::run(transport, crr, plan, meter, interrupted, control)
            }
        };

        // The other threads may still need this one's queue, or its share of the backend.
        drop((self.arrivals, self.starting, self.running));
        while !has_ended.load(Ordering::Relaxed) {
            transport.poll(transport.now_ns() + LINGER_POLL_NS, &mut Vec::new())?;
        }
        let recorded = recorder.join().map_err(|_| anyhow!("the recorder thread panicked"))?;
        Ok((outcome, recorded, transport))
    }
}

impl Control for Member<'_> {
    fn may_pass(&mut self, gate: Gate) -> bool {
        if let Some(arrival) = self.arrivals[gate as usize].take() {
            let _team_has_gone = arrival.send(());
        }
        self.team.is_open[gate as usize].load(Ordering::Relaxed)
    }

    fn on_measurement_start(&mut self) {
        if let Some(starting) = self.starting.take() {
            let _team_has_gone = starting.send(());
        }
    }

    fn next_mark(&mut self) -> Option<(Instant, String)> {
        let mark = self.team.mark.get().filter(|_| !self.has_mark)?;
        self.has_mark = true;
        Some(mark.clone())
    }
}
