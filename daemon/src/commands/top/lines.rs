//! Builds screen lines. All external text passes through this module, which escapes control characters.

use std::iter;

use ratatui::{
    style::{Color, Style, Stylize},
    text::{Line, Span},
};

use crate::output::text::{self, Table};

pub const PLAIN: Style = Style::new();
pub const STRONG: Style = Style::new().bold();
pub const DIM: Style = Style::new().dim();
pub const GOOD: Style = Style::new().fg(Color::Green);
pub const WARN: Style = Style::new().fg(Color::Yellow);
/// The style for problems. It is bold as well as red, so that it stands out when colors are disabled.
pub const BAD: Style = Style::new().fg(Color::Red).bold();

/// The bar characters, from lowest to highest.
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

fn span(text: &str, style: Style) -> Span<'static> {
    Span::styled(text::printable(text), style)
}

/// Wraps styled text at `width`, indenting continuation lines by `indent` spaces.
pub fn wrap(parts: &[(&str, Style)], width: usize, indent: usize) -> Vec<Line<'static>> {
    let mut lines = vec![Line::default()];
    for (text, style) in parts {
        for word in text.split_inclusive(' ') {
            let word = span(word, *style);
            let line = lines.last().map_or(0, Line::width);
            if line > indent && line + Span::raw(word.content.trim_end()).width() > width {
                lines.push(Line::raw(" ".repeat(indent)));
            }
            lines.last_mut().into_iter().for_each(|line| line.push_span(word.clone()));
        }
    }
    lines
}

pub fn table(
    headings: &[&str],
    rows: impl IntoIterator<Item = (Vec<String>, Style)>,
) -> Vec<Line<'static>> {
    let mut table = Table::with_headings(headings);
    let mut styles = Vec::new();
    for (cells, style) in rows {
        table.row(cells.iter().map(|cell| text::printable(cell)));
        styles.push(style);
    }
    with_heading(&table.render(0), styles)
}

/// Styles the first line of `text` as a heading and the rest with `styles`. Any remaining lines are unstyled.
pub fn with_heading(text: &str, styles: Vec<Style>) -> Vec<Line<'static>> {
    let styles = styles.into_iter().chain(iter::repeat(PLAIN));
    let mut lines = text.lines();
    // Apply the style to the line rather than the span, so that it extends to the right edge of the window.
    let heading = lines.next().map(|line| Line::from(span(line, PLAIN)).reversed());
    let rows = lines.zip(styles).map(|(line, style)| span(line, style).into());
    heading.into_iter().chain(rows).collect()
}

/// Draws the maximum of each time slot as a bar, with the newest on the right and gaps for slots without data. `values`
/// holds pairs of slot number and value, in ascending slot order.
pub fn bars(values: &[(u64, Option<u64>)], width: usize) -> String {
    let newest = values.last().map_or(0, |(time, _)| *time);
    let mut columns = vec![None; width];
    for (time, value) in values {
        let ago = usize::try_from(newest.saturating_sub(*time)).unwrap_or(usize::MAX);
        if let Some(column) = columns.iter_mut().nth_back(ago) {
            *column = (*column).max(*value);
        }
    }
    let max = u128::from(columns.iter().flatten().copied().max().unwrap_or(0).max(1));
    let bar = |value: u64| BARS[(u128::from(value) * 7 / max) as usize];
    columns.into_iter().map(|column| column.map_or(' ', bar)).collect()
}
