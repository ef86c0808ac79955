//! Formatting of tables and numbers for human-readable output.

use std::fmt::Write;

pub use config::printable;

/// Maximum column width. A longer cell overflows its column instead of widening every other row.
const MAX_COLUMN_WIDTH: usize = 256;

/// A text table in which each column is as wide as its widest cell.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn with_headings(headings: &[&str]) -> Self {
        Self { rows: vec![headings.iter().map(ToString::to_string).collect()] }
    }

    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Renders the table. Each line is indented by `indent` spaces and ends with a newline.
    pub fn render(&self, indent: usize) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0).min(MAX_COLUMN_WIDTH)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = " ".repeat(indent);
            for (cell, width) in row.iter().zip(&widths) {
                let _ = write!(line, "{cell:width$}  ");
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Formats a byte count with a binary unit, e.g. `1.5 MiB`.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{count} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// Formats a number with thousands separators, e.g. `1,234,567`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a short duration with three significant digits, e.g. `850 ns`, `1.25 us`, `12.5 ms`.
pub fn duration_ns(ns: u64) -> String {
    const UNITS: [&str; 3] = ["us", "ms", "s"];
    if ns < 1_000 {
        return format!("{ns} ns");
    }
    let mut value = ns as f64 / 1e3;
    let mut unit = 0;
    // Use the next unit for values that would round to 1000.
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1e3;
        unit += 1;
    }
    let decimals = match value {
        ..9.995 => 2,
        ..99.95 => 1,
        _ => 0,
    };
    format!("{value:.decimals$} {}", UNITS[unit])
}

/// Formats a duration in a suitable unit, e.g. `250 us`, `12.5 ms`, `3.0 s`, `2 h 5 min`.
pub fn duration_us(us: u64) -> String {
    let seconds = us / 1_000_000;
    match us {
        0..1000 => format!("{us} us"),
        1000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        1_000_000..120_000_000 => format!("{:.1} s", us as f64 / 1e6),
        120_000_000..7_200_000_000 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

/// Formats a Unix time in milliseconds as an RFC 3339 timestamp in UTC.
pub fn utc_ms(unix_ms: u64) -> String {
    const DAYS_IN_400_YEARS: u64 = 146_097;
    let (days, ms) = (unix_ms / 86_400_000, unix_ms % 86_400_000);
    // Count years from March, so that the leap day is the last day of the year.
    let days = days + 719_468;
    let (era, day) = (days / DAYS_IN_400_YEARS, days % DAYS_IN_400_YEARS);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = era * 400 + year + u64::from(month <= 2);
    let (hour, minute) = (ms / 3_600_000, ms / 60_000 % 60);
    let (second, ms) = (ms / 1000 % 60, ms % 1000);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

/// Quotes `text` as one word of a shell command, if necessary.
pub fn shell_word(text: &str) -> String {
    match !text.is_empty()
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it))
    {
        true => text.into(),
        false => format!("'{}'", printable(text).replace('\'', r"'\''")),
    }
}

/// Returns the cell of a table, or a dash if its value is not known.
pub fn if_known(is_known: bool, cell: String) -> String {
    if is_known { cell } else { "-".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_and_durations() {
        assert_eq!(count(0), "0");
        assert_eq!(count(123), "123");
        assert_eq!(count(1_234_567), "1,234,567");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(duration_ns(999), "999 ns");
        assert_eq!(duration_ns(1_254), "1.25 us");
        assert_eq!(duration_ns(99_960), "100 us");
        assert_eq!(duration_ns(999_700), "1.00 ms");
        assert_eq!(duration_ns(10_000_000_000), "10.0 s");
        assert_eq!(duration_us(999), "999 us");
        assert_eq!(duration_us(12_500), "12.5 ms");
        assert_eq!(duration_us(7_500_000_000), "2 h 5 min");
    }

    #[test]
    fn printable_escapes_control_characters() {
        assert_eq!(printable("a peer's \"käse\""), "a peer's \"käse\"");
        assert_eq!(printable("a\nb\x1b[0m\u{9b}\u{202e}"), r"a\nb\u{1b}[0m\u{9b}\u{202e}");
    }

    #[test]
    fn dates_handle_leap_years() {
        assert_eq!(utc_ms(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc_ms(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(utc_ms(1_709_251_199_999), "2024-02-29T23:59:59.999Z");
        assert_eq!(utc_ms(1_709_251_200_000), "2024-03-01T00:00:00.000Z");
        assert_eq!(utc_ms(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
    }

    #[test]
    fn very_long_cell_overflows_its_column() {
        let mut table = Table::with_headings(&["a", "b"]);
        table.row(["x".repeat(70_000), "y".into()]);
        assert_eq!(table.render(0).lines().next().unwrap().len(), MAX_COLUMN_WIDTH + 3);
    }

    #[test]
    fn table_aligns_columns() {
        let mut table = Table::with_headings(&["a", "long"]);
        table.row(["wider".into(), "x".into()]);
        assert_eq!(table.render(2), "  a      long\n  wider  x\n");
    }
}
