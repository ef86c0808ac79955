//! Compares results of the same measurement.

use super::{
    group::{Group, METRICS},
    table::Table,
};

/// Returns a table with the ratio of each metric that both groups have. A ratio above 1 means that `new` is higher. A
/// verdict is included only if both groups measured the metric more than once.
pub fn ratios(base: &Group<'_>, new: &Group<'_>) -> Table {
    let mut table = Table::new([
        "metric".to_owned(),
        base.label.clone(),
        new.label.clone(),
        "ratio".to_owned(),
        String::from("verdict"),
    ]);
    for metric in &METRICS {
        let (Some(before), Some(after)) = (base.spread(metric), new.spread(metric)) else {
            continue;
        };
        let ratio = after.median / before.median;
        let disjoint = after.min > before.max || after.max < before.min;
        let better = (after.median > before.median) == metric.higher_is_better;
        let verdict = match (disjoint, better) {
            // A single run has no spread, so no verdict is possible.
            _ if before.runs < 2 || after.runs < 2 => "",
            (false, _) => "within the spread",
            (true, true) => "better",
            (true, false) => "worse",
        };
        table.rows.push(vec![
            metric.name.to_owned(),
            before.format(metric.unit),
            after.format(metric.unit),
            if ratio.is_finite() { format!("{ratio:.3}") } else { "-".to_owned() },
            verdict.to_owned(),
        ]);
    }
    table.without_empty_columns()
}

/// Pairs the groups that have the same command and label. If each side has only one group, their
/// labels may differ.
pub fn pairs<'a, 'b>(
    base: &'a [Group<'b>],
    new: &'a [Group<'b>],
) -> Vec<(&'a Group<'b>, &'a Group<'b>)> {
    if let ([base], [new]) = (base, new)
        && base.runs[0].command == new.runs[0].command
    {
        return vec![(base, new)];
    }
    let same = |old: &&Group<'_>, new: &Group<'_>| {
        old.label == new.label && old.runs[0].command == new.runs[0].command
    };
    new.iter().filter_map(|new| Some((base.iter().find(|old| same(old, new))?, new))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        report::{fixtures, group::groups},
        result::RunResult,
    };

    fn row(table: &Table, name: &str) -> Vec<String> {
        table.rows.iter().find(|row| row[0] == name).unwrap().clone()
    }

    fn runs(label: &str, rates: &[f64]) -> Vec<RunResult> {
        let run = |rate: &f64| {
            let mut run = fixtures::run(label, 10);
            run.requests_per_second = *rate;
            run
        };
        rates.iter().map(run).collect()
    }

    #[test]
    fn verdict_requires_non_overlapping_ranges() {
        let (base, faster, same) =
            (runs("a", &[100.0, 110.0]), runs("b", &[150.0, 160.0]), runs("c", &[90.0, 105.0]));
        let (base, faster, same) = (groups(&base), groups(&faster), groups(&same));
        let better = row(&ratios(&base[0], &faster[0]), "requests");
        assert_eq!(better[3..], ["1.476", "better"]);
        let equal = row(&ratios(&base[0], &same[0]), "requests");
        assert_eq!(equal[4], "within the spread");
        let worse = row(&ratios(&faster[0], &base[0]), "requests");
        assert_eq!(worse[4], "worse");
    }

    #[test]
    fn lower_latency_is_better_and_zero_base_has_no_ratio() {
        let (slow, fast) = ([40, 41], [4, 5]);
        let (slow, fast) =
            (slow.map(|p50| fixtures::run("a", p50)), fast.map(|p50| fixtures::run("a", p50)));
        let (slow, fast) = (groups(&slow), groups(&fast));
        assert_eq!(row(&ratios(&slow[0], &fast[0]), "p50")[4], "better");
        let dead = runs("dead", &[0.0]);
        assert_eq!(row(&ratios(&groups(&dead)[0], &fast[0]), "requests")[3..], ["-"]);
    }

    #[test]
    fn groups_pair_by_label_unless_each_side_has_one() {
        let (old, new) = (runs("before", &[1.0]), runs("after", &[1.0]));
        assert_eq!(pairs(&groups(&old), &groups(&new)).len(), 1);
        let (mut old, mut new) = (old, new);
        old.extend(runs("both", &[1.0]));
        new.extend(runs("both", &[2.0]));
        let (old, new) = (groups(&old), groups(&new));
        let labels: Vec<_> = pairs(&old, &new).iter().map(|pair| pair.1.label.clone()).collect();
        assert_eq!(labels, ["both"]);
    }
}
