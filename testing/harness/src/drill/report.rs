//! The tables, statistics and JSON files of the drills.

use std::path::Path;

use serde_json::Value;

/// Returns the median and the maximum.
pub fn spread(values: impl IntoIterator<Item = f64>) -> Option<[f64; 2]> {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    Some([*sorted.get(sorted.len() / 2)?, *sorted.last()?])
}

/// Formats microseconds as milliseconds.
pub fn ms(us: Option<f64>) -> String {
    us.map_or("-".into(), |us| ((us / 100.0).round() / 10.0).to_string())
}

/// Prints the median and the maximum of a time in microseconds.
pub fn print_spread<'a>(
    label: &str,
    rows: impl IntoIterator<Item = &'a Value>,
    us: impl Fn(&Value) -> Option<f64>,
) {
    match spread(rows.into_iter().filter_map(us)).map(|both| both.map(Some).map(ms)) {
        Some([median, longest]) => println!("{label}median {median} ms, longest {longest} ms"),
        None => println!("{label}-"),
    }
}

/// A heading, the key of its value, and the width. A left-aligned column has a negative width.
pub type Column = (&'static str, &'static str, isize);

/// A table that is printed row by row. A key that ends in `_us` is shown in milliseconds.
pub struct Report {
    columns: &'static [Column],
    pub rows: Vec<Value>,
}

impl Report {
    pub fn new(columns: &'static [Column]) -> Report {
        let report = Report { columns, rows: Vec::new() };
        report.print(|column| column.0.into());
        report
    }

    fn print(&self, cell: impl Fn(&Column) -> String) {
        let (mut line, mut previous) = (String::new(), 0);
        for column @ (.., width) in self.columns {
            line += if previous > 0 && *width < 0 { "  " } else { " " };
            let (text, len) = (cell(column), width.unsigned_abs());
            line += &if *width < 0 { format!("{text:len$}") } else { format!("{text:>len$}") };
            previous = *width;
        }
        println!("{}", &line[1..]);
    }

    /// Adds a row with the names of the clients that have failed. Returns whether there were none.
    pub fn add(&mut self, mut row: Value, failed: &[String]) -> bool {
        (row["ok"], row["failed"]) = (failed.is_empty().into(), failed.join(" ").into());
        self.print(|&(heading, key, _)| match key {
            "ok" if failed.is_empty() => "ok".into(),
            "ok" => format!("FAILED: {}", failed.join(" ")),
            _ if heading.starts_with("pause (") => format!("{} ms", ms(row[key].as_f64())),
            _ if key.ends_with("_us") => ms(row[key].as_f64()),
            _ => harness::text(&row[key]),
        });
        self.rows.push(row);
        failed.is_empty()
    }

    pub fn totals(&self, unit: &str) -> String {
        let passed = self.rows.iter().filter(|row| row["ok"] == true).count();
        format!("\n{unit}: {}, passed: {passed}", self.rows.len())
    }

    pub fn print_spread(&self, label: &str, key: &str) {
        print_spread(label, &self.rows, |row| row[key].as_f64());
    }
}

/// Writes the rows to a JSON file if one is given. Returns whether all have passed.
pub fn conclude(rows: &[Value], json: Option<&Path>) -> bool {
    if let Some(path) = json {
        let written = std::fs::write(path, format!("{:#}\n", Value::from(rows)));
        written.unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    }
    rows.iter().all(|row| row["ok"] == true)
}
