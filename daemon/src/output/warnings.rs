//! Shows warnings about configuration files to the operator.

use tracing::warn;

/// Prints warnings to standard error, for commands that have no logger or have not installed it yet.
pub fn print(warnings: &[String]) {
    warnings.iter().for_each(|warning| super::eprint_line(line(warning)));
}

pub fn log(warnings: &[String]) {
    warnings.iter().for_each(|warning| warn!("{warning}"));
}

/// Returns an error message followed by the warnings, one per line.
pub fn appended(error: &str, warnings: &[String]) -> String {
    warnings.iter().fold(error.to_owned(), |text, warning| text + "\n" + &line(warning))
}

fn line(warning: &str) -> String {
    format!("warning: {warning}")
}
