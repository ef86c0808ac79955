//! Charts of the steps of a sweep against their offered load.

use plotters::{
    prelude::{Circle, DrawingBackend},
    style::{Color, RGBColor, WHITE},
};

use super::{Run, Series};
use crate::report::{
    chart::{Axis, chart},
    header::Header,
    panel::line,
    plot::{Area, Figure, color, draw_error, zoom},
    unit::Unit,
};

/// A chart with one point per step on each curve.
#[derive(Debug)]
pub struct Curves {
    title: &'static str,
    y: (Axis, &'static str),
    names: Vec<&'static str>,
    steps: Vec<Step>,
}

#[derive(Debug)]
struct Step {
    offered: f64,
    is_sustained: bool,
    /// The position on the y axis for each name.
    heights: Vec<f64>,
}

impl Step {
    fn new(offered: f64, run: &Run, heights: Vec<f64>) -> Step {
        Step { offered, is_sustained: run.is_sustained() == Some(true), heights }
    }
}

fn rate_axis(rates: impl Iterator<Item = f64>) -> Axis {
    Axis::linear(rates.fold(0.0, f64::max), |at| Unit::PerSecond.format_short(at))
}

impl Curves {
    pub(super) fn throughput(series: &Series<'_>) -> Curves {
        let step = |(rate, run): (f64, &Run)| {
            Step::new(rate, run, vec![run.result.requests_per_second, rate])
        };
        let steps: Vec<_> = series.steps().map(step).collect();
        let heights = steps.iter().flat_map(|step| step.heights.clone());
        let y = (rate_axis(heights), "requests per second");
        Curves {
            title: "Achieved against offered load",
            y,
            names: vec!["achieved", "offered"],
            steps,
        }
    }

    pub(super) fn latency(series: &Series<'_>) -> Curves {
        let summaries = || {
            series
                .steps()
                .filter_map(|(rate, run)| Some((rate, run, run.result.latency_ns.as_ref()?)))
        };
        let lowest = summaries().map(|(.., latency)| latency.p50).min().unwrap_or(1);
        let highest = summaries().map(|(.., latency)| latency.max).max().unwrap_or(1);
        let y = (Axis::log_time(lowest as f64, highest as f64), "latency");

        let height = |ns: u64| (ns.max(1) as f64).log10();
        let steps = summaries().map(|(rate, run, latency)| {
            let values = [latency.p50, latency.p99, latency.p99_9, latency.max];
            Step::new(rate, run, values.map(height).into())
        });
        let names = vec!["p50", "p99", "p99.9", "max"];
        Curves { title: "Latency against offered load", y, names, steps: steps.collect() }
    }
}

impl Figure for Curves {
    fn layout(&self) -> (Header<'_>, usize) {
        (
            Header {
                title: "",
                labels: self.names.iter().map(|name| (*name).to_owned()).collect(),
            },
            1,
        )
    }

    fn draw_panel<B: DrawingBackend>(&self, _: usize, area: &Area<B>) -> anyhow::Result<()> {
        let x = rate_axis(self.steps.iter().map(|step| step.offered));
        let mut chart = chart(area, self.title, (&x, "offered load"), (&self.y.0, self.y.1))?;
        // The first curve is the most important, so it is drawn on top.
        for index in (0..self.names.len()).rev() {
            let point = |step: &Step| (step.offered, step.heights[index]);
            line(&mut chart, zoom(area), index, self.steps.iter().map(point).collect())?;

            let dot = |step, radius, color: RGBColor| {
                Circle::new(point(step), radius * zoom(area), color.filled())
            };
            let dots = self.steps.iter().map(|step| dot(step, 5, color(index)));
            let unsustained = self.steps.iter().filter(|step| !step.is_sustained);
            let holes = unsustained.map(|step| dot(step, 3, WHITE));
            chart.draw_series(dots.chain(holes)).map_err(draw_error)?;
        }
        Ok(())
    }
}
