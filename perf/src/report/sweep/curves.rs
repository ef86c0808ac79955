//! Charts of the steps of a sweep against their offered load.

use plotters::{
    prelude::{Circle, DrawingBackend},
    style::Color,
};

use super::Sweep;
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
    /// The offered load of each step, and its position on the y axis for each name.
    steps: Vec<(f64, Vec<f64>)>,
}

fn rate_axis(rates: impl Iterator<Item = f64>) -> Axis {
    Axis::linear(rates.fold(0.0, f64::max), |at| Unit::PerSecond.format_short(at))
}

impl Curves {
    pub fn throughput(sweep: &Sweep) -> Curves {
        let steps: Vec<_> =
            sweep.steps().map(|(rate, run)| (rate, vec![run.requests_per_second, rate])).collect();
        let y = (rate_axis(steps.iter().flat_map(|step| step.1.clone())), "requests per second");
        Curves {
            title: "Achieved against offered load",
            y,
            names: vec!["achieved", "offered"],
            steps,
        }
    }

    pub fn latency(sweep: &Sweep) -> Curves {
        let summaries =
            || sweep.steps().filter_map(|(rate, run)| Some((rate, run.latency_ns.as_ref()?)));
        let lowest = summaries().map(|(_, latency)| latency.p50).min().unwrap_or(1);
        let highest = summaries().map(|(_, latency)| latency.max).max().unwrap_or(1);
        let y = (Axis::log_time(lowest as f64, highest as f64), "latency");
        let height = |ns: u64| (ns.max(1) as f64).log10();
        let steps =
            summaries().map(|(rate, l)| (rate, [l.p50, l.p99, l.p99_9, l.max].map(height).into()));
        let names = vec!["p50", "p99", "p99.9", "max"];
        Curves { title: "Latency against offered load", y, names, steps: steps.collect() }
    }
}

impl Figure for Curves {
    fn layout(&self) -> (Header<'_>, usize) {
        (Header { title: "", labels: self.names.clone() }, 1)
    }

    fn draw_panel<B: DrawingBackend>(&self, _: usize, area: &Area<B>) -> anyhow::Result<()> {
        let x = rate_axis(self.steps.iter().map(|step| step.0));
        let mut chart = chart(area, self.title, (&x, "offered load"), (&self.y.0, self.y.1))?;
        // The first curve is the most important, so it is drawn on top.
        for index in (0..self.names.len()).rev() {
            let points: Vec<_> = self.steps.iter().map(|(x, y)| (*x, y[index])).collect();
            let dot =
                |point: &(f64, f64)| Circle::new(*point, 4 * zoom(area), color(index).filled());
            chart.draw_series(points.iter().map(dot)).map_err(draw_error)?;
            line(&mut chart, zoom(area), index, points)?;
        }
        Ok(())
    }
}
