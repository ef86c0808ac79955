//! `holdfast-perf draw`: plots a table of numbers as line charts.
//!
//! Fields are separated by tabs, and the first line contains the column names. The first column is the x axis of all
//! panels. The remaining columns are named `panel: curve`. Curves with the same name have the same color. An empty or
//! missing field leaves a gap in the curve.

use std::{fs, path::PathBuf, process::ExitCode};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use plotters::prelude::DrawingBackend;

use super::{
    chart::{Axis, chart},
    command::plot_path,
    header::Header,
    panel::line,
    plot::{Area, Figure, zoom},
    unit::Unit,
};

/// Arguments of `draw`.
#[derive(Debug, Args)]
pub struct DrawArgs {
    /// Tab-separated table with the column names in the first line
    #[arg(value_name = "TABLE.tsv")]
    pub table: PathBuf,
    /// Output file (.svg or .png)
    #[arg(long, value_name = "FILE", value_parser = plot_path)]
    pub plot: PathBuf,
    /// Title of the plot
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub title: String,
}

/// Plots a table.
///
/// # Errors
/// Fails if the table is unreadable or malformed, or if the plot cannot be written.
pub fn run(args: &DrawArgs) -> anyhow::Result<ExitCode> {
    let path = args.table.display();
    let text = fs::read_to_string(&args.table).with_context(|| format!("cannot read {path}"))?;
    let table = Table::parse(&text).with_context(|| format!("invalid table in {path}"))?;
    Table { title: args.title.clone(), ..table }.save(&args.plot)?;
    Ok(ExitCode::SUCCESS)
}

type Point = (f64, f64);

#[derive(Debug, PartialEq)]
struct Curve {
    panel: usize,
    /// Index of the curve's name, which also selects its color.
    name: usize,
    /// Contiguous runs of points, split at the gaps.
    segments: Vec<Vec<Point>>,
}

/// A parsed table, ready to be plotted.
#[derive(Debug, PartialEq)]
struct Table {
    title: String,
    /// Label of the x axis.
    x: String,
    panels: Vec<String>,
    names: Vec<String>,
    curves: Vec<Curve>,
}

impl Table {
    fn parse(text: &str) -> anyhow::Result<Table> {
        let mut lines = text.lines().enumerate();
        let (_, header) = lines.next().context("the file is empty")?;
        let (x, columns) = header
            .split_once('\t')
            .context("the header has only one column: expected at least two")?;
        let (mut panels, mut names, mut curves) = (Vec::new(), Vec::new(), Vec::new());
        for column in columns.split('\t') {
            let (panel, name) = column.split_once(": ").with_context(|| {
                format!("invalid column name '{column}': expected 'panel: curve' with one space after the colon")
            })?;
            let segments = vec![Vec::new()];
            let (panel, name) =
                (find_or_insert(panel, &mut panels), find_or_insert(name, &mut names));
            curves.push(Curve { panel, name, segments });
        }
        for (at, line) in lines.filter(|(_, line)| !line.is_empty()) {
            let mut fields = line.split('\t').map(number);
            let invalid_x = || anyhow!("line {}: expected a number in the first column", at + 1);
            let x = fields
                .next()
                .ok_or_else(invalid_x)?
                .with_context(invalid_x)?
                .ok_or_else(invalid_x)?;
            for curve in &mut curves {
                let y = fields.next().transpose();
                let y = y.with_context(|| format!("line {}: invalid field", at + 1))?.flatten();
                match (y, curve.segments.last_mut()) {
                    (Some(y), Some(segment)) => segment.push((x, y)),
                    (None, Some(segment)) if !segment.is_empty() => curve.segments.push(Vec::new()),
                    _ => {}
                }
            }
            if fields.next().is_some() {
                bail!("line {}: more fields than the header has columns", at + 1);
            }
        }
        Ok(Table { title: String::new(), x: x.to_owned(), panels, names, curves })
    }

    fn points(&self, panel: Option<usize>) -> impl Iterator<Item = &Point> {
        let shown = move |curve: &&Curve| panel.is_none_or(|panel| curve.panel == panel);
        self.curves.iter().filter(shown).flat_map(|curve| curve.segments.iter().flatten())
    }
}

impl Figure for Table {
    fn layout(&self) -> (Header<'_>, usize) {
        (Header { title: &self.title, labels: self.names.clone() }, self.panels.len())
    }

    fn draw_panel<B: DrawingBackend>(&self, panel: usize, area: &Area<B>) -> anyhow::Result<()> {
        let text = |at: f64| Unit::Count.format_short(at);
        let x = Axis::linear(self.points(None).map(|point| point.0).fold(0.0, f64::max), text);
        let highest = self.points(Some(panel)).map(|point| point.1).fold(0.0, f64::max);
        let y = Axis::linear(highest, text);
        let mut chart = chart(area, &self.panels[panel], (&x, &self.x), (&y, ""))?;
        for curve in self.curves.iter().filter(|curve| curve.panel == panel) {
            for segment in &curve.segments {
                line(&mut chart, zoom(area), curve.name, segment.clone())?;
            }
        }
        Ok(())
    }
}

/// Returns the index of `name` in `names`, appending it if it is not present.
fn find_or_insert(name: &str, names: &mut Vec<String>) -> usize {
    names.iter().position(|known| known == name).unwrap_or_else(|| {
        names.push(name.to_owned());
        names.len() - 1
    })
}

/// Parses a field as a number. Returns `None` if the field is empty.
fn number(field: &str) -> anyhow::Result<Option<f64>> {
    if field.is_empty() {
        return Ok(None);
    }
    let number: f64 = field.parse().with_context(|| format!("invalid number '{field}'"))?;
    if !number.is_finite() {
        bail!("cannot plot '{field}': expected a finite number");
    }
    Ok(Some(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "minutes\tMiB: a\tMiB: b\tms: a\n0\t1\t2\t3\n1\t4\t\t5\n2\t6\t7\n";

    #[test]
    fn columns_become_curves_with_gaps() {
        let table = Table::parse(TABLE).unwrap();
        assert_eq!((table.x.as_str(), table.panels.len(), table.names.len()), ("minutes", 2, 2));
        let segments: Vec<_> = table.curves.iter().map(|curve| curve.segments.clone()).collect();
        assert_eq!(segments[0], [vec![(0.0, 1.0), (1.0, 4.0), (2.0, 6.0)]]);
        assert_eq!(segments[1], [vec![(0.0, 2.0)], vec![(2.0, 7.0)]]);
        assert_eq!(segments[2], [vec![(0.0, 3.0), (1.0, 5.0)], vec![]]);
        assert_eq!((table.curves[2].panel, table.curves[2].name), (1, 0));
    }

    #[test]
    fn malformed_table_is_rejected_with_error_location() {
        for (text, expected) in [
            ("", "empty"),
            ("minutes\n", "one column"),
            ("minutes\tMiB\n", "'MiB'"),
            ("minutes\tMiB: a\n0\tx\n", "line 2"),
            ("minutes\tMiB: a\nx\t0\n", "line 2"),
            ("minutes\tMiB: a\n\t0\n", "line 2"),
            ("minutes\tMiB: a\n0\t1\t2\n", "line 2"),
            ("minutes\tMiB: a\n0\tinf\n", "line 2"),
        ] {
            let error = format!("{:#}", Table::parse(text).unwrap_err());
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn renders_svg_and_png() {
        let table = Table { title: "A soak".into(), ..Table::parse(TABLE).unwrap() };
        let svg = table.svg().unwrap();
        for text in ["A soak", "MiB", "ms", "minutes", "<polyline"] {
            assert!(svg.contains(text), "{text}");
        }
        assert!(table.png().unwrap().starts_with(b"\x89PNG"));
        assert!(Table::parse("x\tnothing: yet\n").unwrap().svg().is_ok());
    }
}
