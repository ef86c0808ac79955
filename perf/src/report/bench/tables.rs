//! The tables that `scripts/bench` prints.

use std::path::Path;

use comfy_table::{CellAlignment, Table, presets};

use super::{
    comparison::Comparison,
    number::rounded,
    results::{Earlier, Results},
};
use crate::report::{spread::Difference, table::lines};

/// These columns are aligned to the left, like the first one.
const TEXT_COLUMNS: [&str; 7] =
    ["verdict", "unit", "range", "target", "met", "relative to", "description"];

pub fn summary(results: &Results) -> String {
    let mut text = String::new();
    if results.has_selected_measurements() {
        text += &format!("\n{}\n", measurements(results).trim_fmt());
    }
    if !results.comparisons.is_empty() {
        text += &format!("\n{}\n", comparisons(results).trim_fmt());
    }
    text + &format!("\n{}\n{}", results.session, lines(&results.problems()))
}

fn measurements(results: &Results) -> Table {
    let mut table =
        new_table(&["measurement", "median", "min", "max", "unit", "runs", "description"]);
    for (name, measurement) in results.measurements_in_order() {
        table.add_row([
            name.clone(),
            rounded(measurement.median),
            rounded(measurement.min),
            rounded(measurement.max),
            measurement.unit.as_deref().unwrap_or("-").to_owned(),
            measurement.values.len().to_string(),
            with_failures(&measurement.description, &measurement.errors),
        ]);
    }
    table
}

fn comparisons(results: &Results) -> Table {
    let mut table = new_table(&[
        "comparison",
        "subject",
        "baseline",
        "unit",
        "ratio",
        "range",
        "rounds",
        "target",
        "met",
        "relative to",
    ]);
    for comparison in &results.comparisons {
        let target = comparison.relation.as_ref().zip(comparison.target);
        table.add_row([
            comparison.name.clone(),
            rounded(comparison.subject.median),
            rounded(comparison.baseline.median),
            comparison.unit.as_deref().unwrap_or("-").to_owned(),
            rounded(comparison.ratio),
            range(comparison),
            comparison.ratios.len().to_string(),
            target.map_or("-".to_owned(), |(relation, target)| format!("{relation} {target}")),
            comparison.met.map_or("-", |met| if met { "yes" } else { "NO" }).to_owned(),
            with_failures(&comparison.baseline.measurement, &comparison.errors),
        ]);
    }
    table
}

/// Returns the changes since the result in `path`.
pub fn changes(results: &Results, earlier: &Earlier, path: &Path) -> String {
    let mut tables = vec![comparison_changes(results, earlier)];
    if results.has_selected_measurements() || earlier.comparisons.is_empty() {
        tables.push(measurement_changes(results, earlier));
    }
    tables.retain(|table| !table.is_empty());

    let file = path.display();
    if tables.is_empty() {
        return format!("\n{file} has no results in common with this run\n");
    }
    tables.iter().map(|table| format!("\ncompared with {file}\n{}\n", table.trim_fmt())).collect()
}

fn comparison_changes(results: &Results, earlier: &Earlier) -> Table {
    let mut table =
        new_table(&["comparison", "before", "range", "after", "range", "change", "verdict"]);
    for after in &results.comparisons {
        if let Some(before) = earlier.comparisons.iter().find(|before| before.name == after.name) {
            let change = change(before.ratio, after.ratio);
            let verdict = verdict([&before.ratios, &after.ratios], [&before.errors, &after.errors]);
            let name = after.name.clone();
            let [old, new] = [before.ratio, after.ratio].map(rounded);
            table.add_row([name, old, range(before), new, range(after), change, verdict]);
        }
    }
    table
}

fn measurement_changes(results: &Results, earlier: &Earlier) -> Table {
    let mut table = new_table(&["measurement", "before", "after", "unit", "change", "verdict"]);
    for (name, after) in results.measurements_in_order() {
        if let Some(before) = earlier.measurements.get(name)
            && before.unit.iter().zip(&after.unit).all(|(old, new)| old == new)
        {
            let change = change(before.median, after.median);
            let verdict = verdict([&before.values, &after.values], [&before.errors, &after.errors]);
            let [old, new] = [before.median, after.median].map(rounded);
            let unit = after.unit.clone().unwrap_or_default();
            table.add_row([name.clone(), old, new, unit, change, verdict]);
        }
    }
    table
}

fn change(before: Option<f64>, after: Option<f64>) -> String {
    let Some((before, after)) = before.zip(after) else { return "-".to_owned() };
    let per_mille = ((after / before - 1.0) * 1000.0).round();
    // Adding zero turns -0 into 0.
    format!("{} %", per_mille / 10.0 + 0.0)
}

fn verdict([before, after]: [&[f64]; 2], errors: [&[String]; 2]) -> String {
    match errors.map(<[String]>::len) {
        [0, 0] => Difference::between(before, after).verdict(None).to_owned(),
        [old, new] => format!("failed runs: {old} before, {new} after"),
    }
}

fn range(comparison: &Comparison) -> String {
    match comparison.ratio {
        Some(_) => format!("{} to {}", rounded(comparison.min), rounded(comparison.max)),
        None => "-".to_owned(),
    }
}

fn with_failures(text: &str, errors: &[String]) -> String {
    match errors.len() {
        0 => text.to_owned(),
        count => format!("{text} (failed runs: {count})"),
    }
}

fn new_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    for (column, title) in table.column_iter_mut().zip(header) {
        column.set_padding((0, 2));
        if column.index > 0 && !TEXT_COLUMNS.contains(title) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}
