//! A chart with two axes. This module selects the ticks rather than leaving that to plotters.

use std::ops::Range;

use plotters::{
    chart::{ChartBuilder, ChartContext},
    coord::{
        cartesian::Cartesian2d,
        ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter},
    },
    prelude::DrawingBackend,
    style::{
        Color, RGBColor,
        text_anchor::{HPos, VPos},
    },
};

use super::{
    plot::{Area, draw_error, text_style, zoom},
    unit::Unit,
};

/// A chart on which series are drawn.
pub type Chart<'a, B> = ChartContext<'a, B, Cartesian2d<Axis, Axis>>;

const FOREGROUND: RGBColor = RGBColor(40, 40, 40);
const GRID: RGBColor = RGBColor(222, 222, 222);

/// An axis range and its ticks.
#[derive(Debug, Clone, PartialEq)]
pub struct Axis {
    pub from: f64,
    pub to: f64,
    /// Tick positions and labels, in ascending order.
    pub ticks: Vec<(f64, String)>,
}

impl Axis {
    /// Creates a linear axis from zero to slightly above `max`, with ticks at round numbers.
    pub fn linear(max: f64, text: impl Fn(f64) -> String) -> Self {
        let max = if max.is_finite() && max > 0.0 { max } else { 1.0 };
        let step = round_up(max / 6.0);
        let to = max * 1.08;
        let count = (to / step).floor() as u32;
        let ticks = (0..=count).map(|at| f64::from(at) * step).map(|at| (at, text(at))).collect();
        Self { from: 0.0, to, ticks }
    }

    /// Creates a logarithmic axis in nanoseconds, bounded by the nearest round values that enclose `min` and `max`.
    pub fn log_time(min: f64, max: f64) -> Self {
        let (min, max) = (min.max(1.0), max.max(min).max(1.0));
        let values: Vec<f64> = (0..=12)
            .flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)))
            .collect();
        let first = values.iter().rposition(|value| *value <= min).unwrap_or(0);
        let last = values.iter().position(|value| *value > max).unwrap_or(values.len() - 1);
        let shown = &values[first..=last];
        let crowded = shown.len() > 10;
        let ticks = shown
            .iter()
            .filter(|value| !crowded || value.log10().fract().abs() < 1e-9)
            .map(|value| (value.log10(), Unit::Nanoseconds.format_short(*value)))
            .collect();
        Self { from: values[first].log10(), to: values[last].log10(), ticks }
    }
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (first, last): (i32, i32)) -> i32 {
        let fraction = (value - self.from) / (self.to - self.from);
        first + (fraction.clamp(0.0, 1.0) * f64::from(last - first)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _: Hint) -> Vec<f64> {
        self.ticks.iter().map(|tick| tick.0).collect()
    }

    fn range(&self) -> Range<f64> {
        self.from..self.to
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        let tick = self.ticks.iter().find(|tick| tick.0 == *value);
        tick.map_or_else(String::new, |tick| tick.1.clone())
    }
}

/// Rounds `value` up to 1, 2 or 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.log10().floor());
    [1.0, 2.0, 5.0]
        .into_iter()
        .map(|digit| digit * power)
        .find(|step| *step >= value)
        .unwrap_or(10.0 * power)
}

/// Draws the title, axes and grid.
///
/// # Errors
/// Returns an error if the drawing backend fails.
pub fn chart<'a, B: DrawingBackend + 'a>(
    area: &'a Area<B>,
    title: &str,
    (x, x_name): (&Axis, &str),
    (y, y_name): (&Axis, &str),
) -> anyhow::Result<Chart<'a, B>> {
    let zoom = zoom(area);
    let mut chart = ChartBuilder::on(area)
        .margin(8 * zoom)
        .margin_right(28 * zoom)
        .caption(title, text_style(18 * zoom, FOREGROUND, HPos::Center, VPos::Center))
        .x_label_area_size(46 * zoom)
        .y_label_area_size(if y_name.is_empty() { 78 } else { 100 } * zoom)
        .build_cartesian_2d(x.clone(), y.clone())
        .map_err(draw_error)?;
    chart
        .configure_mesh()
        .set_all_tick_mark_size(5 * zoom)
        .light_line_style(GRID.mix(0.0))
        .bold_line_style(GRID)
        .axis_style(FOREGROUND)
        .x_desc(x_name)
        .y_desc(y_name)
        .axis_desc_style(text_style(15 * zoom, FOREGROUND, HPos::Center, VPos::Center))
        .label_style(text_style(15 * zoom, FOREGROUND, HPos::Center, VPos::Center))
        .draw()
        .map_err(draw_error)?;
    Ok(chart)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(axis: &Axis) -> Vec<&str> {
        axis.ticks.iter().map(|tick| tick.1.as_str()).collect()
    }

    #[test]
    fn linear_axes_have_ticks_at_round_numbers() {
        let axis = Axis::linear(96_000.0, |at| Unit::PerSecond.format_short(at));
        assert_eq!(texts(&axis), ["0", "20 k/s", "40 k/s", "60 k/s", "80 k/s", "100 k/s"]);
    }

    #[test]
    fn logarithmic_axes_enclose_the_data() {
        let axis = Axis::log_time(3_100.0, 41_000.0);
        assert_eq!(texts(&axis), ["2 µs", "5 µs", "10 µs", "20 µs", "50 µs"]);
        let wide = Axis::log_time(900.0, 2e9);
        assert_eq!(texts(&wide), ["1 µs", "10 µs", "100 µs", "1 ms", "10 ms", "100 ms", "1 s"]);
    }

    #[test]
    fn degenerate_data_yields_a_valid_axis() {
        for max in [0.0, -1.0, f64::NAN, f64::INFINITY] {
            assert!(Axis::linear(max, |at| at.to_string()).to > 0.0);
        }
        let axis = Axis::log_time(0.0, 0.0);
        assert!(axis.to > axis.from);
        let beyond = Axis::log_time(1e30, 1e30);
        assert!(beyond.to >= beyond.from);
    }
}
