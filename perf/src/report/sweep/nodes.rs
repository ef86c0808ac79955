//! Presents the histograms that the nodes recorded during a sweep.

use hdrhistogram::Histogram;

use super::{Run, Series, Sweep, bars::Bars};
use crate::report::table::{Table, escape};
use crate::report::unit::Unit;
use crate::result::NodeResult;

/// The name in the admin API, the title, the kind of sample and the unit of each histogram.
const HISTOGRAMS: [(&str, &str, &str, Unit); 6] = [
    ("rx_to_tx_ns", "rx to tx", "packets", Unit::Nanoseconds),
    ("gate_ns", "in the gate", "packets", Unit::Nanoseconds),
    ("batch_segments", "segments per poll", "polls", Unit::Count),
    ("link_rtt_ns", "link round trip", "batches", Unit::Nanoseconds),
    ("poll_ns", "poll", "busy polls", Unit::Nanoseconds),
    ("stall_ns", "stalls", "late polls", Unit::Nanoseconds),
];
/// The terminal shows only this many of them.
const PRINTED: usize = 3;

const INTRODUCTION: &str = "<h2>Inside the nodes</h2>\n<p>The nodes recorded these histograms during \
    the closed loop and the steps, before any kill. <b>Rx to tx</b> is the time from receiving a \
    packet to sending the response or forwarding the packet. <b>In the gate</b> is the wait for the \
    backup's confirmation, and <b>segments per poll</b> is the batch size. <b>Stalls</b> are the times \
    in which a worker did not poll for at least 1 ms.</p>\n";

/// The results of one node, each with its run. There is at least one.
struct Node<'a> {
    runs: Vec<(&'a Run, &'a NodeResult)>,
}

impl Sweep {
    /// Returns the main histograms of each node that was a primary.
    ///
    /// # Errors
    /// Fails if a histogram is corrupt.
    pub fn nodes_text(&self) -> anyhow::Result<String> {
        let mut text = String::new();
        for series in self.series() {
            for node in series.nodes().iter().filter(|node| node.was_primary()) {
                let during = series.title("during the closed loop and the steps");
                text += &format!("\n{}, {during}\n", node.title());
                text.extend(node.untimed().map(|note| note + "\n"));
                for bars in node.totals(PRINTED)? {
                    text += &format!("\n{}", bars.text());
                }
            }
        }
        Ok(if text.is_empty() { text } else { text + "\n" })
    }

    pub(super) fn nodes_html(&self) -> anyhow::Result<String> {
        let nodes = nodes_of(&Vec::from_iter(&self.runs));
        if nodes.is_empty() {
            return Ok(String::new());
        }

        let mut html = INTRODUCTION.to_owned();
        for series in self.series() {
            for node in series.nodes() {
                html += &format!("<h3>{}</h3>\n", escape(&series.title(&node.title())));
                let untimed = node.untimed();
                html.extend(untimed.map(|note| format!("<p class=\"warning\">{note}</p>\n")));
                let bars: String = node.totals(HISTOGRAMS.len())?.iter().map(Bars::html).collect();
                html += &format!("<div class=\"bars\">\n{bars}</div>\n");
            }
        }
        html += "<h3>Each run</h3>\n";
        html.extend(nodes.iter().map(|node| node.table().to_html()));
        Ok(html)
    }
}

impl Series<'_> {
    fn nodes(&self) -> Vec<Node<'_>> {
        nodes_of(&self.runs)
    }
}

/// Returns the nodes of these runs, with the primaries first.
fn nodes_of<'a>(runs: &[&'a Run]) -> Vec<Node<'a>> {
    let count = runs.first().map_or(0, |run| run.result.nodes.len());
    let mut nodes = Vec::from_iter((0..count).map(|index| {
        let runs = runs.iter().filter_map(|run| Some((*run, run.result.nodes.get(index)?)));
        Node { runs: runs.collect() }
    }));
    nodes.sort_by_key(|node| !node.was_primary());
    nodes
}

impl Node<'_> {
    fn results(&self) -> impl Iterator<Item = &NodeResult> {
        self.runs.iter().map(|(_, result)| *result)
    }

    fn was_primary(&self) -> bool {
        self.results().any(NodeResult::is_primary)
    }

    fn title(&self) -> String {
        let mut roles = Vec::from_iter(self.results().map(|result| &*result.role));
        roles.dedup();
        let (_, first) = self.runs[0];
        let driver = first.driver.as_ref().map(|driver| format!(" on {driver}"));
        format!("Node {} ({}){}", first.name, roles.join(", then "), driver.unwrap_or_default())
    }

    fn untimed(&self) -> Option<String> {
        let packets: f64 = self.results().map(|result| result.untimed_packets as f64).sum();
        let count = Unit::Count.format(packets);
        (packets > 0.0).then(|| {
            format!("Not included: {count} packets that the kernel forwarded, which the node cannot time.")
        })
    }

    /// Sums each of the first `count` histograms over all runs, and omits the empty ones.
    fn totals(&self, count: usize) -> anyhow::Result<Vec<Bars>> {
        let mut totals = Vec::new();
        for &(name, title, samples, unit) in &HISTOGRAMS[..count] {
            let mut histogram = Histogram::new(3)?;
            for summary in self.results().filter_map(|result| result.histograms.get(name)) {
                histogram.add(summary.histogram()?)?;
            }
            if !histogram.is_empty() {
                totals.push(Bars { title, samples, unit, histogram });
            }
        }
        Ok(totals)
    }

    fn table(&self) -> Table {
        let titles = HISTOGRAMS.map(|(_, title, ..)| title);
        let mut table = Table::new([format!("node {}, p50 / p99", self.runs[0].1.name)]);
        table.header.extend(titles.map(str::to_owned));
        for (run, result) in &self.runs {
            let cells = HISTOGRAMS.map(|(name, .., unit)| {
                let Some(summary) = result.histograms.get(name) else { return String::new() };
                [summary.p50, summary.p99].map(|value| unit.format(value as f64)).join(" / ")
            });
            table.rows.push([run.name.clone()].into_iter().chain(cells).collect());
        }
        table.without_empty_columns()
    }
}
