//! A table that can be rendered as terminal text or HTML.

use std::fmt::Write as _;

use comfy_table::{CellAlignment, presets};

/// An HTML table with more columns is set smaller, so that it fits the page.
const MAX_ROOMY_COLUMNS: usize = 5;

/// A table whose first column labels the rows. The other columns hold formatted numbers and are right-aligned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    pub header: Vec<String>,
    pub rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(header: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { header: header.into_iter().map(Into::into).collect(), rows: Vec::new() }
    }

    /// Removes all empty columns except the first.
    #[must_use]
    pub fn without_empty_columns(mut self) -> Self {
        let keep: Vec<bool> = (0..self.header.len())
            .map(|at| at == 0 || self.rows.iter().any(|row| !row[at].is_empty()))
            .collect();
        for row in self.rows.iter_mut().chain([&mut self.header]) {
            let mut columns = keep.iter();
            row.retain(|_| columns.next().copied().unwrap_or(true));
        }
        self
    }

    /// Returns the table with rows and columns swapped.
    #[must_use]
    pub fn transposed(&self) -> Self {
        let column = |at: usize| {
            std::iter::once(&self.header).chain(&self.rows).map(|row| row[at].clone()).collect()
        };
        let mut columns = (0..self.header.len()).map(column);
        Self { header: columns.next().unwrap_or_default(), rows: columns.collect() }
    }

    /// Renders the table as text with aligned columns.
    pub fn to_text(&self) -> String {
        let mut table = comfy_table::Table::new();
        let cells = |row: &Vec<String>| Vec::from_iter(row.iter().map(|cell| printable(cell)));
        table.load_style(presets::NOTHING).set_header(cells(&self.header));
        table.add_rows(self.rows.iter().map(cells));
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
            if column.index > 0 {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.trim_fmt() + "\n"
    }

    /// Renders the table as an HTML `<table>`.
    pub fn to_html(&self) -> String {
        let class = if self.header.len() > MAX_ROOMY_COLUMNS { "wide dense" } else { "wide" };
        let mut html = format!("<div class=\"{class}\"><table>\n<thead><tr>");
        for cell in &self.header {
            let _ = write!(html, "<th>{}</th>", escape(cell));
        }
        html.push_str("</tr></thead>\n<tbody>\n");
        for row in &self.rows {
            html.push_str("<tr>");
            for (at, cell) in row.iter().enumerate() {
                let tag = if at == 0 { "th" } else { "td" };
                let _ = write!(html, "<{tag}>{}</{tag}>", escape(cell));
            }
            html.push_str("</tr>\n");
        }
        html.push_str("</tbody></table></div>\n");
        html
    }
}

/// Renders each text as one line for a terminal.
pub fn lines(texts: &[String]) -> String {
    texts.iter().map(|text| printable(text) + "\n").collect()
}

/// Replaces control characters, so that the text of a label or a failure can neither add lines nor control a terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Escapes text for HTML.
pub fn escape(text: &str) -> String {
    let mut html = String::with_capacity(text.len());
    for ch in text.chars() {
        match ch {
            '&' => html.push_str("&amp;"),
            '<' => html.push_str("&lt;"),
            '>' => html.push_str("&gt;"),
            '"' => html.push_str("&quot;"),
            '\'' => html.push_str("&#39;"),
            other => html.push(other),
        }
    }
    html
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::new(["run", "p50", "p99"]);
        table.rows.push(vec!["a <b>".into(), "12.3 µs".into(), String::new()]);
        table.rows.push(vec!["longer".into(), "1 µs".into(), String::new()]);
        table
    }

    #[test]
    fn text_is_aligned() {
        let text = table().without_empty_columns().to_text();
        assert_eq!(text, "run         p50\na <b>   12.3 µs\nlonger     1 µs\n");
    }

    #[test]
    fn transposing_twice_restores_the_table() {
        let transposed = table().transposed();
        assert_eq!(transposed.header, ["run", "a <b>", "longer"]);
        assert_eq!(transposed.rows[0], ["p50", "12.3 µs", "1 µs"]);
        assert_eq!(transposed.transposed(), table());
    }

    #[test]
    fn html_escapes_markup() {
        let html = table().to_html();
        assert!(html.contains("<th>a &lt;b&gt;</th><td>12.3 µs</td>"), "{html}");
    }
}
