//! Reads the nodes' own histograms between the runs. It subtracts readings, because a reset would disturb monitoring.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use hdrhistogram::Histogram;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::result::{LatencySummary, NodeResult};

pub struct Nodes<'a> {
    nodes: Vec<Node<'a>>,
    timeout: Duration,
}

struct Node<'a> {
    command: &'a str,
    last: Reading,
}

/// The output of `holdfast status --json`.
#[derive(Deserialize)]
struct Status {
    node: String,
    role: String,
    details: Value,
}

/// The output of `holdfast status --latency --json`.
#[derive(Default, Deserialize)]
struct Reading {
    now_us: u64,
    since_us: u64,
    all: BTreeMap<String, Distribution>,
    #[serde(default)]
    untimed_packets: u64,
}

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
    /// Takes the first reading, so that a wrong command fails before any load is sent.
    pub fn new(commands: &'a [String], timeout: Duration) -> anyhow::Result<Self> {
        let nodes = commands.iter().map(|command| Node { command, last: Reading::default() });
        let mut nodes = Nodes { nodes: nodes.collect(), timeout };
        let first = nodes.read().context(
            "invalid --node: expected a command that runs holdfast, such as 'ssh left holdfast'",
        )?;

        for (index, NodeResult { name, .. }) in first.iter().enumerate() {
            let is_new = first[..index].iter().all(|other| other.name != *name);
            ensure!(is_new, "invalid --node: two commands reach node {name}; remove one");
        }
        Ok(nodes)
    }

    /// Returns what each node has recorded since the previous call.
    pub fn read(&mut self) -> anyhow::Result<Vec<NodeResult>> {
        self.nodes.iter_mut().map(|node| node.read(self.timeout)).collect()
    }
}

impl Node<'_> {
    fn read(&mut self, timeout: Duration) -> anyhow::Result<NodeResult> {
        let command = self.command;
        let reading: Reading = query(&format!("{command} status --latency --json"), timeout)?;
        let status: Status = query(&format!("{command} status --json"), timeout)?;

        // After a reset or a restart, the whole reading is new.
        if reading.since_us != self.last.since_us || reading.now_us < self.last.now_us {
            self.last = Reading::default();
        }
        let mut histograms = BTreeMap::new();
        for (name, distribution) in &reading.all {
            let added = distribution.since(self.last.all.get(name))?;
            histograms.extend(LatencySummary::of(&added)?.map(|summary| (name.clone(), summary)));
        }
        let untimed_packets = reading.untimed_packets.saturating_sub(self.last.untimed_packets);
        self.last = reading;

        let driver = status.details["ports"][0]["driver"].as_str().map(str::to_owned);
        Ok(NodeResult { name: status.node, role: status.role, driver, histograms, untimed_packets })
    }
}

impl Distribution {
    fn since(&self, earlier: Option<&Distribution>) -> anyhow::Result<Histogram<u64>> {
        let earlier = earlier.into_iter().flat_map(|earlier| &earlier.buckets);
        let earlier = BTreeMap::from_iter(earlier.map(|bucket| (bucket.from, bucket.count)));

        let mut histogram = Histogram::new(3)?;
        for Bucket { from, count } in &self.buckets {
            let added = count.saturating_sub(earlier.get(from).copied().unwrap_or(0));
            if added > 0 {
                histogram.record_n(*from, added)?;
            }
        }
        Ok(histogram)
    }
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
    std::thread::spawn(move || sender.send(child.wait_with_output()));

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
