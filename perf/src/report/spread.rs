//! The spread of repeated measurements, and whether two of them differ by more than their noise.

use super::unit::Unit;

/// The two-sided 95 % quantiles of Student's t-distribution for 1 to 10 degrees of freedom. The last one also serves
/// for more.
const T_95: [f64; 10] = [12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23];
/// Smaller relative differences are within the precision of the nodes' histograms.
const MIN_DIFFERENCE: f64 = 0.02;

/// The distribution of a metric across the runs of a group.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
    pub runs: usize,
}

impl Spread {
    pub fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        let middle = values.len() / 2;
        let median = if values.len() % 2 == 1 {
            values[middle]
        } else {
            f64::midpoint(values[middle - 1], values[middle])
        };
        Some(Self { median, min, max, runs: values.len() })
    }

    /// Formats the median, followed by the minimum and maximum if there are multiple runs.
    pub fn format(&self, unit: Unit) -> String {
        let median = unit.format(self.median);
        if self.runs == 1 {
            return median;
        }
        let bounds = [self.min, self.max].map(|end| unit.format(end));
        // If all three values have the same unit, print it only once.
        let shared = median.find(' ').map_or("", |at| &median[at..]);
        let [min, max] = match bounds.each_ref().map(|end| end.strip_suffix(shared)) {
            [Some(min), Some(max)] => [min, max],
            _ => [bounds[0].as_str(), bounds[1].as_str()],
        };
        format!("{median} ({min} – {max})")
    }
}

/// What the repetitions of two measurements show about their difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// A side has no spread, so its noise is unknown.
    OneRun,
    Noise,
    Higher,
    Lower,
}

impl Difference {
    /// A difference counts if the ranges do not overlap and Welch's t-test confirms it. The ranges alone would not do:
    /// with two runs on each side, they are disjoint by chance in one case of three.
    pub fn between(before: &[f64], after: &[f64]) -> Difference {
        let spreads = [before, after]
            .map(|values| Spread::of(values.to_vec()).filter(|spread| spread.runs > 1));
        let [Some(old), Some(new)] = spreads else { return Difference::OneRun };

        if !is_significant(before, after) {
            Difference::Noise
        } else if new.min > old.max {
            Difference::Higher
        } else if new.max < old.min {
            Difference::Lower
        } else {
            Difference::Noise
        }
    }

    /// `higher_is_better` is `None` for a figure that is neither good nor bad.
    pub fn verdict(self, higher_is_better: Option<bool>) -> &'static str {
        match (self, higher_is_better) {
            (Difference::OneRun, _) => "rests on one run",
            (Difference::Noise, _) => "within the noise",
            (Difference::Higher, None) => "higher",
            (Difference::Lower, None) => "lower",
            (Difference::Higher, Some(true)) | (Difference::Lower, Some(false)) => "better",
            (Difference::Higher, Some(false)) | (Difference::Lower, Some(true)) => "worse",
        }
    }
}

/// Applies Welch's t-test to the logarithms, because the noise of rates and latencies grows with their size.
fn is_significant(before: &[f64], after: &[f64]) -> bool {
    let [old, new] = [before, after].map(Mean::of_logarithms);
    let variance = old.variance + new.variance;
    let freedom = variance.powi(2)
        / (old.variance.powi(2) / old.freedom + new.variance.powi(2) / new.freedom);
    let quantile = T_95[(freedom.round() as usize).clamp(1, T_95.len()) - 1];
    (new.value - old.value).abs() > MIN_DIFFERENCE.max(quantile * variance.sqrt())
}

/// The mean of a sample, with the variance and the degrees of freedom of that estimate.
struct Mean {
    value: f64,
    variance: f64,
    freedom: f64,
}

impl Mean {
    fn of_logarithms(values: &[f64]) -> Mean {
        let logarithms = || values.iter().map(|value| value.max(f64::MIN_POSITIVE).ln());
        let count = values.len() as f64;
        let value = logarithms().sum::<f64>() / count;
        let squares: f64 = logarithms().map(|logarithm| (logarithm - value).powi(2)).sum();
        Mean { value, variance: squares / (count - 1.0) / count, freedom: count - 1.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_even_count_is_the_midpoint() {
        let spread = Spread::of(vec![4.0, 1.0, 3.0, 10.0]).unwrap();
        assert_eq!((spread.median, spread.min, spread.max), (3.5, 1.0, 10.0));
        assert_eq!(Spread::of(vec![3.0, 9.0, 5.0]).unwrap().median, 5.0);
        assert_eq!(Spread::of(Vec::new()), None);
    }

    #[test]
    fn shared_unit_is_printed_once() {
        let format =
            |min, max| Spread { median: 12_000.0, min, max, runs: 3 }.format(Unit::Nanoseconds);
        assert_eq!(format(11_000.0, 13_000.0), "12.0 µs (11.0 – 13.0)");
        assert_eq!(format(900.0, 13_000.0), "12.0 µs (900 ns – 13.0 µs)");
    }

    #[test]
    fn difference_must_exceed_the_noise() {
        let between = Difference::between;
        assert_eq!(between(&[100.0, 110.0], &[150.0, 160.0]), Difference::Higher);
        assert_eq!(between(&[10.0, 20.0, 40.0], &[1.0, 1.1, 1.2]), Difference::Lower);
        assert_eq!(between(&[4.0, 4.0], &[0.0, 0.0]), Difference::Lower);

        assert_eq!(between(&[100.0, 110.0], &[90.0, 105.0]), Difference::Noise);
        assert_eq!(between(&[100.0, 110.0], &[112.0, 125.0]), Difference::Noise);
        assert_eq!(between(&[100.0, 100.0], &[101.0, 101.0]), Difference::Noise);
        assert_eq!(between(&[100.0, 101.0], &[4.0]), Difference::OneRun);
    }
}
