//! The HTML report of a sweep.

use super::{Run, Series, Sweep, Takeover, curves::Curves};
use crate::report::{
    group::{self, Group},
    html::{self, elements},
    panel::Panel,
    plot::{Figure, Plot},
    table::escape,
    unit::Unit,
};
use crate::result::Mark;

const RATES: &str = "<p class=\"hint\"><b>Packets</b> are those that the primary received from the clients \
    and the backends. <b>Payload</b> counts both directions. <b>Per core-second</b> divides the work by \
    the time that the primary's workers were busy, and therefore estimates the rate of one core.</p>\n";
const STEPS: &str = "<p class=\"hint\">At a fixed rate, latency is measured from the time a request was due. \
    A step is sustained if it achieves 98 % of its offered load without a standing queue. The other steps have hollow points, \
    and their latency is mostly time in the generator's queue.</p>\n";
const LOAD: &str = "<p class=\"hint\">Each cell shows how busy the part's busiest thread was, and its longest \
    delay. A part limits a run if it was at least 85 % busy, or if it stalled for a tenth of the run. \
    <b>Shared cores</b> means that no part was, but the generator's machine as a whole. <b>Other</b> \
    means a backend, the network, too few connections, or a node that was not read.</p>\n";
const FAILOVER: &str = "<p class=\"hint\">The pause is the longest time that any \
    connection waited for a response after the kill command started. It includes the detection timeout, \
    and the client's retransmission timer if a request was lost. The timeline has a resolution of \
    100 ms.</p>\n";

impl Sweep {
    /// Renders the report.
    ///
    /// # Errors
    /// Fails if a chart cannot be drawn.
    pub fn html(&self) -> anyhow::Result<String> {
        let results = self.results();
        let target = results.first().and_then(|run| run.parameters["target"].as_str());
        let name = self.label.as_deref().or(target).unwrap_or_default();
        let mut page = html::begin(&format!("Load sweep: {name}"));

        let class = if self.has_failed() { "warning" } else { "passed" };
        page += &elements(&format!("p class=\"{class}\""), "p", &self.verdict());
        page += &elements("p class=\"warning\"", "p", &self.caveats());
        page += &format!("<div class=\"lead\">{}</div>\n{RATES}", self.rates_table().to_html());
        page += &format!("<ul>\n{}</ul>\n", elements("li", "li", &self.findings()));
        page += &format!("<ul class=\"hint\">\n{}</ul>\n", elements("li", "li", &self.setup()));

        for series in self.series() {
            page += &series.latency_html()?;
            page += &series.failover_html()?;
        }
        page += &format!("<h2>What limited each run</h2>\n{}{LOAD}", self.load_table().to_html());
        page += &self.nodes_html()?;

        page += "<h2>Notes</h2>\n";
        page += &html::machines(&results);
        page += &elements("p", "p", &self.runs.iter().flat_map(Run::notes).collect::<Vec<_>>());
        Ok(html::finish(page, &group::groups(&results)))
    }
}

impl Series<'_> {
    fn latency_html(&self) -> anyhow::Result<String> {
        let target = self.runs[0].result.parameters["target"].as_str().unwrap_or_default();
        let title = self.title(&format!("Latency under load on {target}"));
        let mut html = format!("<h2>{}</h2>\n", escape(&title));
        let has_steps = self.steps().next().is_some();
        if has_steps {
            html += &figure(&Curves::latency(self))?;
        }
        html += &self.table().to_html();
        html += STEPS;

        let label = |run: &Run| match run.is_sustained() {
            Some(false) => format!("{} (not sustained)", run.name),
            _ => run.name.clone(),
        };
        let groups: Vec<_> = self
            .runs
            .iter()
            .filter(|run| run.result.latency_ns.is_some() && !run.stage.is_failover())
            .map(|run| Group { label: label(run), runs: vec![&run.result] })
            .collect();
        if !groups.is_empty() {
            html +=
                &figure(&Plot { title: "", groups: &groups, panels: vec![Panel::Percentiles] })?;
        }
        if has_steps {
            html += &figure(&Curves::throughput(self))?;
        }
        Ok(html)
    }

    fn failover_html(&self) -> anyhow::Result<String> {
        let Some(run) = self.failover() else { return Ok(String::new()) };
        let mut result = run.result.clone();
        match pause_marks(run).filter(|_| !matches!(run.takeover, Takeover::Missing)) {
            Some(marks) => result.marks = marks.into(),
            None => result.marks.iter_mut().for_each(|mark| mark.label = "kill command".into()),
        }

        let groups = [Group { label: run.name.clone(), runs: vec![&result] }];
        let mut panels = Panel::of(&groups);
        panels.retain(|panel| *panel != Panel::Percentiles);
        if panels.is_empty() {
            return Ok(String::new());
        }
        let plot = figure(&Plot { title: "", groups: &groups, panels })?;
        Ok(format!("<h2>{}</h2>\n{FAILOVER}{plot}", escape(&self.title("Failover"))))
    }
}

/// Returns marks at both ends of the pause, which ended in the timeline step with the longest stall after the kill.
fn pause_marks(run: &Run) -> Option<[Mark; 2]> {
    let (pause_us, kill_us) = (run.pause_us()?, run.result.marks.first()?.at_us);
    let steps = run.result.timeline.iter().filter(|step| step.at_us + step.span_us > kill_us);
    let last = steps.max_by_key(|step| step.longest_stall_us)?;
    let start_us = (last.at_us + last.span_us / 2).saturating_sub(pause_us).max(kill_us);

    let pause = Unit::Nanoseconds.format(pause_us as f64 * 1e3);
    Some([
        Mark { at_us: start_us, label: "start of the pause".into() },
        Mark { at_us: start_us + pause_us, label: format!("end of the {pause} pause") },
    ])
}

fn figure(figure: &impl Figure) -> anyhow::Result<String> {
    Ok(format!("<figure>\n{}</figure>\n", figure.svg()?))
}
