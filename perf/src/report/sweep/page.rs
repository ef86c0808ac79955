//! The HTML report of a sweep.

use super::{Run, Sweep, curves::Curves};
use crate::report::{
    group::{self, Group},
    html,
    panel::Panel,
    plot::{Figure, Plot},
    table::escape,
    unit::Unit,
};
use crate::result::Mark;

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
        let class = if self.has_failed() || self.interrupted { "warning" } else { "passed" };
        page += &elements(&format!("p class=\"{class}\""), "p", &self.verdict());
        page += &format!("<ul>\n{}</ul>\n", elements("li", "li", &self.findings()));
        page += &self.table().to_html();
        page += &self.nodes_html()?;
        if self.steps().next().is_some() {
            page += "<h2>Throughput and latency</h2>\n<p>At a fixed rate, latency is measured from the time a request \
                was due, so it includes the time spent waiting behind earlier requests.</p>\n";
            page += &figure(&Curves::throughput(self))?;
            page += &figure(&Curves::latency(self))?;
        }
        let measured = self.runs.iter().filter(|run| run.result.latency_ns.is_some());
        let groups: Vec<_> = measured
            .filter(|run| !run.stage.is_failover())
            .map(|run| Group { label: run.name.clone(), runs: vec![&run.result] })
            .collect();
        if !groups.is_empty() {
            page += "<h2>Latency distribution per step</h2>\n";
            page +=
                &figure(&Plot { title: "", groups: &groups, panels: vec![Panel::Percentiles] })?;
        }
        if let Some(run) = self.failover() {
            page += &failover(run)?;
        }
        page += "<h2>Notes</h2>\n";
        page += &html::machines(&results);
        page += &elements("p", "p", &self.runs.iter().flat_map(Run::notes).collect::<Vec<_>>());
        Ok(html::finish(page, &group::groups(&results)))
    }
}

fn failover(run: &Run) -> anyhow::Result<String> {
    let mut result = run.result.clone();
    result.marks.extend(end_of_pause(run));
    let groups = [Group { label: run.name.clone(), runs: vec![&result] }];
    let mut panels = Panel::of(&groups);
    panels.retain(|panel| *panel != Panel::Percentiles);
    let text = "<h2>Failover</h2>\n<p>The pause is the longest time that any connection waited for a response after \
        the kill command started. The timeline has a resolution of 100 ms.</p>\n";
    if panels.is_empty() {
        return Ok(String::new());
    }
    Ok(text.to_owned() + &figure(&Plot { title: "", groups: &groups, panels })?)
}

/// Returns a mark at the end of the timeline step with the longest stall after the kill.
fn end_of_pause(run: &Run) -> Option<Mark> {
    let pause = Unit::Nanoseconds.format(run.pause_us()? as f64 * 1e3);
    let kill_us = run.result.marks.first()?.at_us;
    let stalls =
        run.result.timeline.iter().map(|step| (step.longest_stall_us, step.at_us + step.span_us));
    let (_, at_us) = stalls.filter(|(_, end_us)| *end_us > kill_us).max()?;
    Some(Mark { at_us, label: format!("end of the {pause} pause") })
}

fn elements(open: &str, close: &str, texts: &[String]) -> String {
    texts.iter().map(|text| format!("<{open}>{}</{close}>\n", escape(text))).collect()
}

fn figure(figure: &impl Figure) -> anyhow::Result<String> {
    Ok(format!("<figure>\n{}</figure>\n", figure.svg()?))
}
