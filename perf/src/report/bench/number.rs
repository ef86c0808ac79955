//! Numbers without a unit prefix, so that the figures of a column can be compared at a glance.

/// Formats a value with up to two decimals below 100, and with none above. A missing value is a dash.
pub fn rounded(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value >= 100.0 => grouped(value.round()),
        Some(value) => grouped((value * 100.0).round() / 100.0),
    }
}

/// Formats a value with three significant digits.
pub fn significant(value: f64) -> String {
    grouped(format!("{value:.2e}").parse().unwrap_or(value))
}

/// Separates the thousands of a positive number with commas.
fn grouped(value: f64) -> String {
    let mut text = value.to_string();
    let whole_digits = text.find('.').unwrap_or(text.len());
    for position in (1..whole_digits).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}
