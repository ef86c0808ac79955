//! Compares two sides: their settings, their failures and their figures.

use super::{
    group::{self, Group, Metric, OFFERED},
    sides::Side,
    spread::Difference,
    table::{Table, lines},
};

/// Offered loads are the same if they differ by at most this fraction.
const SAME_LOAD: f64 = 0.05;
const FAILED: &str = "invalid: failures";
const OTHER_LOAD: &str = "different load";

pub struct Comparison {
    pub title: String,
    /// The settings that differ. It may have no rows.
    pub settings: Table,
    pub figures: Table,
    pub notes: Vec<String>,
}

impl Comparison {
    pub fn new(base: &Side, new: &Side) -> Comparison {
        let mut settings = Table::new(["setting", &base.name, &new.name]);
        settings.rows = base.setup.differences(&new.setup);

        let mut figures = Table::new(["metric", &base.name, &new.name, "ratio", "verdict"]);
        figures.rows.push(counts("runs", [base, new].map(|side| side.repetitions as u64)));
        figures.rows.push(counts("failures", [base, new].map(|side| group::failures(&side.runs))));

        let (old_steps, new_steps) = (base.steps(), new.steps());
        for (step, before) in &old_steps {
            if let Some((_, after)) = new_steps.iter().find(|(name, _)| name == step) {
                figures.rows.extend(rows(step, before, after));
            }
        }

        let title = format!("{} compared with {}", new.name, base.name);
        let mut comparison = Comparison { title, settings, figures, notes: Vec::new() };
        comparison.explain(base, new);
        comparison
    }

    pub fn text(&self) -> String {
        let mut parts = vec![lines(std::slice::from_ref(&self.title))];
        parts.extend((!self.settings.rows.is_empty()).then(|| self.settings.to_text()));
        parts.push(self.figures.to_text());
        parts.extend((!self.notes.is_empty()).then(|| lines(&self.notes)));
        parts.join("\n")
    }

    fn explain(&mut self, base: &Side, new: &Side) {
        if !base.setup.has_configuration() || !new.setup.has_configuration() {
            self.notes.push(
                "The nodes' configuration is not compared, because a side did not record it with --node.".into(),
            );
        } else if self.settings.rows.is_empty() {
            self.notes.push("Both sides had the same settings.".into());
        }

        if base.repetitions < 2 || new.repetitions < 2 {
            self.notes.push(
                "A ratio that rests on one run may be only noise. Measure each side at least three times, with \
                 the same --label."
                    .into(),
            );
        }
        if new.is_sweep() && self.figures.rows.iter().flatten().any(|cell| cell == OTHER_LOAD) {
            self.notes.push(
                "The default steps depend on each sweep's maximum. To compare latencies at the same load, give \
                 both sweeps the same --rates."
                    .into(),
            );
        }

        for (side, other) in [(base, new), (new, base)] {
            let shared = Vec::from_iter(other.steps().into_iter().map(|(step, _)| step));
            let own = side.steps().into_iter().map(|(step, _)| step);
            let own = Vec::from_iter(own.filter(|step| !shared.contains(step)));
            if !own.is_empty() {
                self.notes.push(format!("Only {} has these runs: {}.", side.name, own.join(", ")));
            }
        }
    }
}

fn counts(name: &str, [before, after]: [u64; 2]) -> Vec<String> {
    vec![name.to_owned(), before.to_string(), after.to_string(), String::new(), String::new()]
}

/// Returns a row for each metric that both groups have. A ratio above 1 means that `after` is higher.
fn rows(step: &str, before: &Group<'_>, after: &Group<'_>) -> Vec<Vec<String>> {
    let is_step = !step.is_empty();
    let name = |metric: &str| if is_step { format!("{step}: {metric}") } else { metric.to_owned() };
    let row = |metric: &Metric, verdict: &str| {
        let (old, new) = (before.spread(metric)?, after.spread(metric)?);
        let ratio = new.median / old.median;
        let ratio = if ratio.is_finite() { format!("{ratio:.3}") } else { "-".to_owned() };
        let (old, new) = (old.format(metric.unit), new.format(metric.unit));
        Some(vec![name(metric.name), old, new, ratio, verdict.to_owned()])
    };

    let mut rows = Vec::new();
    let failures = [before, after].map(Group::failures);
    if is_step && failures != [0, 0] {
        rows.push(counts(&name("failures"), failures));
    }
    // For single runs, the rate is a setting that the user has chosen to compare.
    let loads = before.spread(&OFFERED).zip(after.spread(&OFFERED)).filter(|_| is_step);
    let loads_differ =
        loads.is_some_and(|(old, new)| (new.median / old.median - 1.0).abs() > SAME_LOAD);
    if loads_differ {
        rows.extend(row(&OFFERED, OTHER_LOAD));
    }

    // The throughput of requests only repeats their rate.
    let is_redundant = |metric: &Metric| {
        is_step && metric.name == "throughput" && before.runs[0].command != "bulk"
    };
    for metric in group::metrics(is_step).filter(|metric| !is_redundant(metric)) {
        let verdict = if failures != [0, 0] {
            FAILED
        } else if loads_differ {
            OTHER_LOAD
        } else {
            let difference = Difference::between(&before.values(metric), &after.values(metric));
            difference.verdict(metric.higher_is_better)
        };
        rows.extend(row(metric, verdict));
    }
    rows
}
