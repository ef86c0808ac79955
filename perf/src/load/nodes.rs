//! Reads the nodes before and after each run. It subtracts readings, because a reset would disturb monitoring.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use hdrhistogram::Histogram;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, de::DeserializeOwned};

use super::status::Status;
use crate::load::driver::Gate;
use crate::result::{LatencySummary, NodeResult, RunResult};

const SYNC_POLL: Duration = Duration::from_millis(200);

pub struct Nodes<'a> {
    commands: &'a [String],
    timeout: Duration,
    /// Each node as it was before any load, with its settings.
    initial: Vec<NodeResult>,
}

/// The readings of all nodes before and after a measurement.
#[derive(Default)]
pub struct Readings([Option<anyhow::Result<Vec<Reading>>>; 2]);

/// The state of one node at one time.
struct Reading {
    status: Status,
    latency: Latency,
}

/// The output of `holdfast status --latency --json`.
#[derive(Default, Deserialize)]
struct Latency {
    now_us: u64,
    since_us: u64,
    all: Distributions,
    #[serde(default)]
    workers: Vec<Worker>,
    #[serde(default)]
    untimed_packets: u64,
}

#[derive(Deserialize)]
struct Worker {
    distributions: Distributions,
}

type Distributions = BTreeMap<String, Distribution>;

#[derive(Deserialize)]
struct Distribution {
    buckets: Vec<Bucket>,
}

#[derive(Deserialize)]
struct Bucket {
    from: u64,
    count: u64,
}

impl<'a> Nodes<'a> {
    /// Takes a first reading, so that a wrong command fails before any load is sent.
    pub fn new(commands: &'a [String], timeout: Duration) -> anyhow::Result<Self> {
        let mut nodes = Nodes { commands, timeout, initial: Vec::new() };
        let first = nodes.read().context(
            "invalid --node: expected a command that runs holdfast, such as 'ssh left holdfast' or \
             'HOLDFAST_SOCKET=PATH holdfast'",
        )?;

        for (index, Reading { status, .. }) in first.iter().enumerate() {
            let name = &status.node;
            let is_new = first[..index].iter().all(|other| other.status.node != *name);
            ensure!(is_new, "invalid --node: two commands reach node {name}; remove one");
        }

        // A node of an earlier release cannot list its settings. The report then notes that they are missing.
        let settings = nodes.query_all("status --settings --json");
        for (Reading { status, .. }, settings) in first.iter().zip(settings) {
            let settings = settings.unwrap_or_default();
            nodes.initial.push(NodeResult { settings, packets: None, ..status.since(status) });
        }
        Ok(nodes)
    }

    /// Adds the nodes' settings to a result.
    pub fn describe(&self, result: &mut RunResult) {
        if result.nodes.is_empty() {
            result.nodes.clone_from(&self.initial);
        }
        for (node, initial) in result.nodes.iter_mut().zip(&self.initial) {
            node.settings.clone_from(&initial.settings);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Reads all nodes at the same time, because a download continues meanwhile.
    fn read(&self) -> anyhow::Result<Vec<Reading>> {
        let (latencies, statuses) = thread::scope(|scope| {
            let latencies = scope.spawn(|| self.query_all("status --latency --json"));
            let statuses = self.statuses();
            (latencies.join().map_err(|_| anyhow!("a query thread panicked")), statuses)
        });
        let reading = |(latency, status)| Ok(Reading { latency: latency?, status: status? });
        latencies?.into_iter().zip::<Vec<anyhow::Result<_>>>(statuses).map(reading).collect()
    }

    pub fn statuses(&self) -> Vec<anyhow::Result<Status>> {
        self.query_all("status --json")
    }

    /// Waits for the cluster to be in sync, and returns the nodes' statuses.
    pub fn await_sync(&self, interrupted: &AtomicBool) -> anyhow::Result<Vec<Status>> {
        let start = Instant::now();
        loop {
            // A node that has just been restarted does not respond yet.
            let problem = match self.statuses().into_iter().collect::<anyhow::Result<Vec<_>>>() {
                Ok(statuses) if statuses.iter().all(Status::is_protected) => return Ok(statuses),
                Ok(_) => anyhow!("no backup is in sync; check `holdfast status`"),
                Err(error) => error,
            };
            if start.elapsed() >= self.timeout || interrupted.load(Ordering::Relaxed) {
                return Err(problem.context("the primary was not killed"));
            }
            thread::sleep(SYNC_POLL);
        }
    }

    fn query_all<T: DeserializeOwned + Send>(&self, arguments: &str) -> Vec<anyhow::Result<T>> {
        thread::scope(|scope| {
            let start = |command| {
                scope.spawn(move || query(&format!("{command} {arguments}"), self.timeout))
            };
            let threads: Vec<_> = self.commands.iter().map(start).collect();
            let results = threads.into_iter().map(|thread| thread.join());
            results.map(|result| result.map_err(|_| anyhow!("a query thread panicked"))?).collect()
        })
    }
}

impl Readings {
    pub fn take(&mut self, gate: Gate, nodes: &Nodes<'_>) {
        self.0[gate as usize] = Some(nodes.read());
    }

    /// Adds what each node has recorded to a result, unless the measurement never started.
    pub fn complete(self, result: &mut RunResult, interrupted: &AtomicBool) {
        let [Some(before), Some(after)] = self.0 else { return };
        let nodes = before.and_then(|before| {
            before.iter().zip(after?).map(|(before, after)| after.since(before)).collect()
        });
        match nodes {
            Ok(nodes) => result.nodes = nodes,
            // An interrupt from a terminal also ends the command.
            Err(_) if interrupted.load(Ordering::Relaxed) => {}
            Err(error) => result.fail(format!("cannot read a node's histograms: {error:#}")),
        }
    }
}

impl Reading {
    /// Returns what the node has recorded since an earlier reading.
    fn since(&self, earlier: &Reading) -> anyhow::Result<NodeResult> {
        let Reading { status, latency } = self;

        // After a reset or a restart, the whole reading is new.
        let nothing = Latency::default();
        let is_continuous = latency.since_us == earlier.latency.since_us
            && latency.now_us >= earlier.latency.now_us;
        let before = if is_continuous { &earlier.latency } else { &nothing };

        let mut histograms = BTreeMap::new();
        for name in latency.all.keys() {
            let added = added(name, &latency.all, Some(&before.all))?;
            histograms.extend(LatencySummary::of(&added)?.map(|summary| (name.clone(), summary)));
        }

        let mut busy_ns = Vec::new();
        for (index, worker) in latency.workers.iter().enumerate() {
            let before = before.workers.get(index).map(|worker| &worker.distributions);
            let polls = added("poll_ns", &worker.distributions, before)?;
            busy_ns.push((polls.mean() * polls.len() as f64) as u64);
        }

        Ok(NodeResult {
            histograms,
            busy_ns,
            untimed_packets: latency.untimed_packets.saturating_sub(before.untimed_packets),
            ..status.since(&earlier.status)
        })
    }
}

/// Returns the samples that a histogram has gained.
fn added(
    name: &str,
    now: &Distributions,
    earlier: Option<&Distributions>,
) -> anyhow::Result<Histogram<u64>> {
    let earlier = earlier.and_then(|earlier| earlier.get(name));
    let earlier = earlier.into_iter().flat_map(|earlier| &earlier.buckets);
    let earlier = BTreeMap::from_iter(earlier.map(|bucket| (bucket.from, bucket.count)));

    let mut histogram = Histogram::new(3)?;
    for Bucket { from, count } in now.get(name).into_iter().flat_map(|now| &now.buckets) {
        let added = count.saturating_sub(earlier.get(from).copied().unwrap_or(0));
        if added > 0 {
            histogram.record_n(*from, added)?;
        }
    }
    Ok(histogram)
}

/// Runs a shell command, and parses its output.
fn query<T: DeserializeOwned>(line: &str, timeout: Duration) -> anyhow::Result<T> {
    let child = Command::new("/bin/sh")
        .args(["-c", line])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start a shell for `{line}`"))?;
    let pid = Pid::from_child(&child);
    let (sender, receiver) = channel();
    thread::spawn(move || sender.send(child.wait_with_output()));

    let Ok(output) = receiver.recv_timeout(timeout) else {
        let _already_exited = kill_process(pid, Signal::KILL);
        bail!("`{line}` did not exit within {timeout:?}; check the node, or raise --timeout");
    };
    let output = output.with_context(|| format!("cannot read the output of `{line}`"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{line}` failed ({}): {}", output.status, errors.trim());
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("cannot parse the output of `{line}`"))
}
