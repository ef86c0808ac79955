//! The tables of a sweep, which the terminal and the HTML report share.

use super::{Run, Series, Stage, Sweep, Workload};
use crate::report::{table::Table, unit::Unit};
use crate::result::{Limit, NodeResult, RunResult, limit::Strain};

/// A node does not record shorter stalls.
const MIN_LATE_NS: u64 = 1_000_000;

impl Sweep {
    /// Returns the maximum rate of each workload, and its cost.
    pub(super) fn rates_table(&self) -> Table {
        let header = [
            "maximum rate",
            "requests",
            "packets",
            "payload",
            "per core-second",
            "failures",
            "limited by",
        ];
        let mut table = Table::new(header);

        // The bare packets go first, because their rate is the most widely compared.
        let mut runs: Vec<&Run> = self.runs.iter().filter(|run| run.stage.is_rate()).collect();
        runs.sort_by_key(|run| !matches!(run.stage, Stage::Rate(Workload::Packets)));
        if runs.is_empty() {
            runs.extend(self.runs.iter().filter(|run| matches!(run.stage, Stage::Maximum)));
        }

        table.rows.extend(runs.into_iter().map(Run::rates_row));
        table.without_empty_columns()
    }

    /// Returns how busy and how late each part was in each run.
    pub(super) fn load_table(&self) -> Table {
        let parts = Limit::PARTS.map(Limit::name);
        let mut table = Table::new([&["busy, late"], &parts[..], &["limited by"]].concat());
        for run in self.runs.iter().filter(|run| !run.stage.is_failover()) {
            let mut row = vec![run.name.clone()];
            row.extend(
                Limit::PARTS.map(|part| run.result.strain(part).map_or_else(String::new, strain)),
            );
            row.push(run.limit());
            table.rows.push(row);
        }
        table.without_empty_columns()
    }
}

impl Series<'_> {
    /// Returns the latencies of the closed loop, the steps and the failover run.
    pub(super) fn table(&self) -> Table {
        let mut table = Table::new([
            "run",
            "offered",
            "achieved",
            "p50",
            "p99",
            "p99.9",
            "max",
            "lost",
            "failures",
            "sustained",
        ]);
        for run in &self.runs {
            let cell =
                |unit: Unit, value: Option<f64>| value.map_or("-".into(), |v| unit.format(v));
            let rates = [run.stage.offered(), Some(run.result.requests_per_second)];
            let latencies = run.result.latency_ns.as_ref().map(|l| [l.p50, l.p99, l.p99_9, l.max]);
            let sustained = run.is_sustained().map_or("-", |is| if is { "yes" } else { "NO" });

            let mut row = vec![run.name.clone()];
            row.extend(rates.map(|rate| cell(Unit::PerSecond, rate)));
            row.extend((0..4).map(|at| cell(Unit::Nanoseconds, latencies.map(|l| l[at] as f64))));
            row.extend([run.lost(), run.result.failure_count()].map(|count| count.to_string()));
            row.push(sustained.to_owned());
            table.rows.push(row);
        }
        table
    }
}

impl Run {
    fn rates_row(&self) -> Vec<String> {
        let result = &self.result;
        let workload =
            if let Stage::Rate(workload) = self.stage { workload } else { Workload::Requests };
        let cell =
            |unit: Unit, value: Option<f64>| value.map_or_else(String::new, |v| unit.format(v));
        let (rate, bits) = (result.requests_per_second, result.throughput_bps);

        let (requests, packets) = match workload {
            Workload::Requests | Workload::Connections => (Some(rate), packet_rate(result)),
            Workload::Download | Workload::Upload => (None, packet_rate(result)),
            Workload::Packets => (None, Some(rate)),
        };
        let cost = primary_cores(result).map_or_else(String::new, |cores| match workload {
            Workload::Download | Workload::Upload => Unit::Bits.format(bits / cores),
            _ => format!("{} {}", Unit::Count.format(rate / cores), workload.name()),
        });

        vec![
            self.name.clone(),
            cell(Unit::PerSecond, requests),
            cell(Unit::PerSecond, packets),
            Unit::BitsPerSecond.format(bits),
            cost,
            result.failure_count().to_string(),
            self.limit(),
        ]
    }

    fn limit(&self) -> String {
        self.result.limited_by.map_or("-", Limit::name).to_owned()
    }
}

fn primaries(result: &RunResult) -> impl Iterator<Item = &NodeResult> {
    result.nodes.iter().filter(|node| node.is_primary())
}

/// Returns the packets per second that the primary received from the clients and the backends.
fn packet_rate(result: &RunResult) -> Option<f64> {
    let packets = primaries(result).map(|node| Some(node.packets? + node.untimed_packets));
    let packets = packets.reduce(|sum, packets| Some(sum? + packets?))??;
    Some(packets as f64 * 1e6 / result.duration_us.max(1) as f64)
}

/// Returns the number of cores that the primary kept busy. That is unknown if the kernel did part of its work.
fn primary_cores(result: &RunResult) -> Option<f64> {
    // The nodes are read slightly before and after the run.
    let within_run = |busy_ns: &u64| (result.duration_us * 1000).min(*busy_ns);
    let busy_ns: u64 = primaries(result).flat_map(|node| &node.busy_ns).map(within_run).sum();
    let is_known = busy_ns > 0 && primaries(result).all(|node| node.untimed_packets == 0);
    is_known.then(|| busy_ns as f64 / 1e3 / result.duration_us.max(1) as f64)
}

fn strain(Strain { busy, late_ns }: Strain) -> String {
    let late = match late_ns {
        ..MIN_LATE_NS => "< 1 ms".to_owned(),
        _ => Unit::Nanoseconds.format(late_ns as f64),
    };
    format!("{:.0} %, {late:>7}", 100.0 * busy)
}
