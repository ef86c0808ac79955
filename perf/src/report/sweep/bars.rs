//! A histogram as bars on a 1, 2, 5, 10, … scale, like those of `holdfast status --latency`.

use hdrhistogram::Histogram;

use crate::report::unit::Unit;

/// Length in characters of a bar that represents 100 %.
const BAR_CHARS: f64 = 50.0;

pub struct Bars {
    pub title: &'static str,
    /// What one sample is, in the plural.
    pub samples: &'static str,
    pub unit: Unit,
    pub histogram: Histogram<u64>,
}

impl Bars {
    pub fn text(&self) -> String {
        let mut text = format!("{}: {}; {}\n", self.title, self.count(), self.percentiles());
        for (from, percent) in self.rows() {
            // Rounding up keeps rare values visible.
            let bar = "#".repeat((percent / 100.0 * BAR_CHARS).ceil() as usize);
            text += format!("  from {from:>6} {percent:8.3} %  {bar}").trim_end();
            text.push('\n');
        }
        text
    }

    pub fn html(&self) -> String {
        let mut html = format!(
            "<table><caption><b>{}</b>: {}<br>{}</caption>\n",
            self.title,
            self.count(),
            self.percentiles()
        );
        for (from, percent) in self.rows() {
            let bar = format!("<div style=\"width:{}%\"></div>", percent.ceil());
            html +=
                &format!("<tr><th>from {from}</th><td>{percent:.3} %</td><td>{bar}</td></tr>\n");
        }
        html + "</table>\n"
    }

    fn count(&self) -> String {
        format!("{} {}", Unit::Count.format(self.histogram.len() as f64), self.samples)
    }

    fn percentiles(&self) -> String {
        let at = |quantile| self.unit.format(self.histogram.value_at_quantile(quantile) as f64);
        format!("p50 {}, p99 {}, max {}", at(0.5), at(0.99), at(1.0))
    }

    /// Returns the lower bound and the percentage of each step, from the first to the last that has samples.
    fn rows(&self) -> Vec<(String, f64)> {
        let scale = (0..19).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power)));
        let bounds = Vec::from_iter([0].into_iter().chain(scale));
        let mut counts = vec![0; bounds.len()];
        for bucket in self.histogram.iter_recorded() {
            let step = bounds.partition_point(|bound| *bound <= bucket.value_iterated_to()) - 1;
            counts[step] += bucket.count_at_value();
        }

        while counts.last() == Some(&0) {
            counts.pop();
        }
        let total = self.histogram.len() as f64;
        let steps = bounds.into_iter().zip(counts).skip_while(|(_, count)| *count == 0);
        steps
            .map(|(from, count)| {
                (self.unit.format_short(from as f64), 100.0 * count as f64 / total)
            })
            .collect()
    }
}
