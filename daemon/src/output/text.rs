//! Formatting of tables and numbers for human-readable output.

use std::time::{Duration, UNIX_EPOCH};

use comfy_table::{ColumnConstraint, Row, Width, presets};
pub use config::printable;

/// Maximum column width, including the gap. A longer cell is wrapped instead of widening every other row.
const MAX_COLUMN_WIDTH: u16 = 1024;
/// The last time that RFC 3339 can represent, at the end of the year 9999.
const MAX_UNIX_MS: u64 = 253_402_300_799_999;

/// A text table in which each column is as wide as its widest cell.
#[derive(Debug, Default)]
pub struct Table(comfy_table::Table);

impl Table {
    pub fn with_headings(headings: &[&str]) -> Self {
        let mut table = Self::default();
        table.0.set_header(headings);
        table
    }

    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.0.add_row(Row::from(cells));
    }

    /// Renders the table. Each line is indented by `indent` spaces and ends with a newline.
    pub fn render(mut self, indent: usize) -> String {
        self.0.load_style(presets::NOTHING);
        for column in self.0.column_iter_mut() {
            column.set_padding((0, 2));
            column.set_constraint(ColumnConstraint::UpperBoundary(Width::Fixed(MAX_COLUMN_WIDTH)));
        }
        self.0.lines().map(|line| format!("{:indent$}{}\n", "", line.trim_end())).collect()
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

/// Formats a number of connections, e.g. `1 connection`.
pub fn connections(number: u64) -> String {
    format!("{} connection{}", count(number), if number == 1 { "" } else { "s" })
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
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_UNIX_MS));
    humantime::format_rfc3339_millis(time).to_string()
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
    fn dates_have_milliseconds_and_end_with_the_year_9999() {
        assert_eq!(utc_ms(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc_ms(1_709_251_199_999), "2024-02-29T23:59:59.999Z");
        // RFC 5280 4.1.2.5: a certificate that never expires.
        assert_eq!(utc_ms(253_402_300_799_000), "9999-12-31T23:59:59.000Z");
        assert_eq!(utc_ms(u64::MAX), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn very_long_cell_is_wrapped() {
        let mut table = Table::with_headings(&["a", "b"]);
        table.row(["x".repeat(70_000), "y".into()]);
        let text = table.render(0);
        assert_eq!(text.lines().next().unwrap().len(), usize::from(MAX_COLUMN_WIDTH) + 1);
        assert_eq!(text.matches('x').count(), 70_000);
    }

    #[test]
    fn table_aligns_columns() {
        let mut table = Table::with_headings(&["a", "long"]);
        table.row(["wider".into(), "x".into()]);
        assert_eq!(table.render(2), "  a      long\n  wider  x\n");
    }
}
