//! The medians and ranges for `docs/performance.md` and `docs/development/benchmarks.md`.

use std::path::Path;

use super::{chart, columns, comparison::Comparison, number::significant, results::Results};
use crate::report::{save, table::escape};

/// One table of the page.
pub struct Section<'a> {
    pub title: &'a str,
    pub columns: Vec<&'a str>,
    pub rows: Vec<Row<'a>>,
}

pub struct Row<'a> {
    pub label: &'a str,
    pub cells: Vec<Option<&'a Comparison>>,
}

/// Writes `tables.md`, `ranges.md` and `performance.svg`. Each line of `layout` has the name of a comparison and the
/// titles of its table, row and column, in reading order.
pub fn write(layout: &str, results: &Results, directory: &Path) -> anyhow::Result<()> {
    let sections = sections(layout, &results.comparisons)?;
    let page = |format_cell: fn(&Comparison) -> Option<String>| {
        let tables: String =
            sections.iter().map(|section| markdown(section, format_cell)).collect();
        let problems = results.problems().into_iter().map(|line| format!("\n{}\n", escape(&line)));
        format!("{tables}{}\n{}", results.session, String::from_iter(problems))
    };

    save(&directory.join("tables.md"), page(median).as_bytes())?;
    save(&directory.join("ranges.md"), page(range).as_bytes())?;
    save(&directory.join("performance.svg"), chart::svg(&sections)?.as_bytes())
}

/// Returns the tables that have any result.
fn sections<'a>(
    layout: &'a str,
    comparisons: &'a [Comparison],
) -> anyhow::Result<Vec<Section<'a>>> {
    struct Cell<'a> {
        table: &'a str,
        row: &'a str,
        column: &'a str,
        result: Option<&'a Comparison>,
    }

    let mut cells = Vec::new();
    for line in layout.lines() {
        let [name, table, row, column] = columns(line)?;
        let has_run = |result: &&Comparison| result.ratio.is_some() || !result.errors.is_empty();
        let result = comparisons.iter().filter(has_run).find(|result| result.name == name);
        cells.push(Cell { table, row, column, result });
    }

    let tables = cells.chunk_by(|left, right| left.table == right.table);
    let measured = tables.filter(|cells| cells.iter().any(|cell| cell.result.is_some()));
    let sections = measured.map(|cells| {
        let first_row = cells.iter().take_while(|cell| cell.row == cells[0].row);
        let columns: Vec<&str> = first_row.map(|cell| cell.column).collect();
        let rows = cells.chunks(columns.len()).map(|cells| Row {
            label: cells[0].row,
            cells: cells.iter().map(|cell| cell.result).collect(),
        });
        Section { title: cells[0].table, rows: rows.collect(), columns }
    });
    Ok(sections.collect())
}

fn markdown(section: &Section<'_>, format_cell: fn(&Comparison) -> Option<String>) -> String {
    let header = section.columns.join(" | ");
    let alignment = "---:|".repeat(section.columns.len());
    let mut text = format!("## {}\n\n| | {header} |\n|---|{alignment}\n", section.title);
    for row in &section.rows {
        let cells = Vec::from_iter(row.cells.iter().map(|cell| {
            let figure = cell.and_then(format_cell).unwrap_or("not measured".into());
            match cell.map_or(0, |cell| cell.errors.len()) {
                0 => figure,
                count => format!("{figure}<br>failed runs: {count}"),
            }
        }));
        text += &format!("| {} | {} |\n", row.label, cells.join(" | "));
    }
    text + "\n"
}

fn median(cell: &Comparison) -> Option<String> {
    let value = significant(cell.subject.median?);
    let unit = match cell.unit.as_deref()? {
        // The ratio to 100 % would only repeat the value.
        "%" => return Some(format!("{value} %")),
        "us" => " µs",
        "requests/core-s" => "",
        "Gbit/core-s" => " Gbit",
        "Gbit/s" => " Gbit/s",
        _ => "/s",
    };
    Some(format!("{value}{unit}<br>**{:.2}**", cell.ratio?))
}

fn range(cell: &Comparison) -> Option<String> {
    Some(format!("{:.2} to {:.2}", cell.min?, cell.max?))
}
