//! Describes what a sweep has measured: its workloads, its generator and its nodes.

use super::{Run, Stage, Sweep, Workload};
use crate::result::{NodeResult, RunResult};

impl Sweep {
    /// Returns one line for each part of the setup.
    pub(super) fn setup(&self) -> Vec<String> {
        let Some(Run { result: first, .. }) = self.runs.first() else { return Vec::new() };
        let mut lines = vec![format!("Workload: {}", self.workload(first))];
        lines.extend(first.nodes.iter().map(node));

        let threads = first.generator.map_or(1, |generator| generator.threads);
        let transport = match first.backend.as_str() {
            "kernel" => "kernel sockets".to_owned(),
            profile => format!("DPDK ({profile})"),
        };
        lines.push(format!("Generator: {} over {transport}", plural(threads.into(), "thread")));
        lines.extend(self.remarks.iter().cloned());
        lines
    }

    fn workload(&self, first: &RunResult) -> String {
        let parameters = &first.parameters;
        let mut text = match parameters["path"].as_str() {
            Some(path) => format!("HTTP requests for {path}"),
            None => format!("echoed requests of {} B", parameters["request"]),
        };
        text += &format!(" on {}", plural(first.connections.asked, "connection"));
        if let Some(depth) = parameters["pipeline"].as_u64().filter(|depth| *depth > 1) {
            text += &format!(", {depth} at a time");
        }

        let run_of = |wanted| {
            let mut runs = self.runs.iter();
            runs.find(|run| matches!(run.stage, Stage::Rate(workload) if workload == wanted))
        };
        if run_of(Workload::Connections).is_some() {
            text += "; one request per new connection";
        }
        if let Some(bulk) = run_of(Workload::Download) {
            text += &format!("; {} bulk streams", bulk.result.connections.asked);
        }
        text
    }
}

fn node(node: &NodeResult) -> String {
    let facts = [
        node.version.as_ref().map(|version| format!("Holdfast {version}")),
        node.build.as_ref().map(|build| format!("{build} build")),
        Some(node.busy_ns.len() as u64)
            .filter(|count| *count > 0)
            .map(|count| plural(count, "worker")),
        node.driver.as_ref().map(|driver| format!("driver {driver}")),
        node.detection_timeout_ms.map(|ms| format!("detection timeout {ms} ms")),
        node.settings.get("cluster.commit.rule").map(|rule| format!("commit rule {rule}")),
        node.settings.get("node.burst_size").map(|frames| format!("burst size {frames}")),
    ];
    let facts: Vec<String> =
        [node.role.clone()].into_iter().chain(facts.into_iter().flatten()).collect();
    format!("Node {}: {}", node.name, facts.join(", "))
}

fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
