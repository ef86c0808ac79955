//! The HTML report: a single file with embedded tables and plots, and no external references.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    time::{Duration, UNIX_EPOCH},
};

use serde_json::Value;

use super::{
    command::Report,
    group::{self, Group},
    panel::Panel,
    plot::{Figure, Plot},
    table::{Table, escape},
    unit::Unit,
};
use crate::result::RunResult;

const STYLE: &str = include_str!("report.css");

/// Renders a report as an HTML document. Its problems appear at the top.
///
/// # Errors
/// Fails if a histogram in the results is corrupt.
pub fn html(report: &Report) -> anyhow::Result<String> {
    let groups = group::groups(&report.results);
    let mut page = begin(&title(&groups));
    page += &elements("p class=\"warning\"", "p", &report.problems);
    page += &machines(&report.results);
    if groups.iter().any(|group| group.runs.len() > 1) {
        page +=
            "<p>Values are medians across runs, with the minimum and maximum in parentheses.</p>\n";
    }

    for comparison in &report.comparisons {
        let _ = writeln!(page, "<h2>{}</h2>", escape(&comparison.title));
        if !comparison.settings.rows.is_empty() {
            page += &comparison.settings.to_html();
        }
        page += &elements("p", "p", &comparison.notes);
        page += &comparison.figures.to_html();
    }

    section(&mut page, "Summary", &group::table(&groups));
    for panel in Panel::of(&groups) {
        let plot = Plot { title: "", groups: &groups, panels: vec![panel] };
        let _ = writeln!(page, "<figure>\n{}</figure>", plot.svg()?);
    }
    Ok(finish(page, &groups))
}

/// Returns the start of a document, up to and including its heading.
pub fn begin(title: &str) -> String {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{0}</title>\n<style>\n{STYLE}</style></head>\n<body>\n<h1>{0}</h1>\n",
        escape(title)
    )
}

/// Appends the tables of runs and parameters, and ends the document.
pub fn finish(mut page: String, groups: &[Group<'_>]) -> String {
    section(&mut page, "Runs", &runs(groups));
    section(&mut page, "Parameters", &parameters(groups));
    page + "</body></html>\n"
}

fn title(groups: &[Group<'_>]) -> String {
    let commands: BTreeSet<&str> =
        groups.iter().map(|group| group.runs[0].command.as_str()).collect();
    let commands: Vec<&str> = commands.into_iter().collect();
    format!("holdfast-perf: {}", commands.join(", "))
}

pub fn machines(results: &[RunResult]) -> String {
    let machines: BTreeSet<&str> =
        results.iter().map(|run| run.machine.fingerprint.as_str()).collect();
    machines.into_iter().map(|machine| format!("<p>Machine: {}</p>\n", escape(machine))).collect()
}

pub fn elements(open: &str, close: &str, texts: &[String]) -> String {
    texts.iter().map(|text| format!("<{open}>{}</{close}>\n", escape(text))).collect()
}

fn section(page: &mut String, name: &str, table: &Table) {
    let _ = writeln!(page, "<h2>{}</h2>\n{}", escape(name), table.to_html());
}

fn runs(groups: &[Group<'_>]) -> Table {
    let mut table = Table::new([
        "run",
        "started",
        "seconds",
        "backend",
        "connections",
        "opened",
        "alive at the end",
        "resets",
        "errors",
        "requests",
        "sent",
        "received",
        "events",
    ]);
    let count = |value: u64| value.to_string();
    for run in groups.iter().flat_map(|group| &group.runs) {
        let events = run.marks.iter().map(|mark| {
            format!("{} at {}", mark.label, Unit::Nanoseconds.format(mark.at_us as f64 * 1e3))
        });
        table.rows.push(vec![
            group::label_of(run),
            started(run),
            format!("{:.3}", run.duration_us as f64 / 1e6),
            run.backend.clone(),
            count(run.connections.asked),
            count(run.connections.opened),
            count(run.connections.alive),
            count(run.connections.resets),
            count(run.connections.errors),
            if run.command == "bulk" { String::new() } else { count(run.requests) },
            Unit::Bytes.format(run.bytes_up as f64),
            Unit::Bytes.format(run.bytes_down as f64),
            events.collect::<Vec<_>>().join("; "),
        ]);
    }
    table.without_empty_columns()
}

fn started(run: &RunResult) -> String {
    let time = UNIX_EPOCH.checked_add(Duration::from_micros(run.started_unix_us));
    // HTTP dates cannot represent years after 9999.
    let sane = time.filter(|_| run.started_unix_us < 253_402_300_800_000_000);
    sane.map_or_else(String::new, httpdate::fmt_http_date)
}

/// Builds a table with one row per group and one column per option, using the options of the group's first run.
fn parameters(groups: &[Group<'_>]) -> Table {
    let labels = groups.iter().map(|group| group.label.clone());
    let mut table = Table::new(["run".to_owned()].into_iter().chain(labels));
    let members = |group: &Group<'_>| group.runs[0].parameters.as_object().cloned();
    let names: BTreeSet<String> = groups
        .iter()
        .filter_map(members)
        .flat_map(|object| object.into_iter().map(|m| m.0))
        .collect();
    for name in names {
        let cells = groups.iter().map(|group| format_value(group.runs[0].parameters.get(&name)));
        table.rows.push([name.clone()].into_iter().chain(cells).collect());
    }
    table.transposed().without_empty_columns()
}

pub fn format_value(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        report::{fixtures, problems},
        result::Failures,
    };

    #[test]
    fn report_is_self_contained_and_escapes_text() {
        let mut results = [fixtures::run("<script>alert(1)</script>", 5), fixtures::run("b", 50)];
        results[0].failures.push(Failures { text: "reset & gone".into(), count: 3 });
        let problems = problems::of(&results);
        let page =
            html(&Report { results: results.into(), problems, ..Report::default() }).unwrap();
        assert!(!page.contains("<script"), "label was not escaped");
        for external in ["http://", "https://", "src=", "href=", "url(", "@import"] {
            let page = page.replace("http://www.w3.org/2000/svg", "");
            assert!(!page.contains(external), "report contains an external reference: {external}");
        }
        for text in ["3 x reset &amp; gone", "takeover at 450 ms", "10.0.0.1:7", "GMT"] {
            assert!(page.contains(text), "{text}");
        }
        assert_eq!(page.matches("<svg").count(), 4);
        assert_eq!(page.matches("</svg>").count(), 4);
    }

    #[test]
    fn unusual_results_still_produce_a_report() {
        let mut run = fixtures::run("", 5);
        run.parameters = Value::Null;
        run.started_unix_us = u64::MAX;
        run.requests_per_second = f64::INFINITY;
        run.timeline.clear();
        run.latency_ns = None;
        assert!(
            html(&Report { results: vec![run], ..Report::default() })
                .unwrap()
                .contains("rpc over memif")
        );
    }
}
