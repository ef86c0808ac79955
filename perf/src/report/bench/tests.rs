//! `scripts/bench.d/tests/run` tests the script's schedule, and its calls of this command.

use serde_json::json;

use super::{record::RecordArgs, results::Session, *};
use crate::report::fixtures;

/// Evaluates the comparison `test`, which has these sides and this target. `rounds` has "NAME=VALUE" for each run, and
/// a semicolon between rounds. A value that is not a positive number is a failure.
fn evaluate([subject, baselines, target]: [&str; 3], unit: &str, rounds: &str) -> Results {
    let mut runs = Vec::new();
    for (round, measurements) in (1..).zip(rounds.split(';')) {
        for measurement in measurements.split_whitespace() {
            let (name, value) = measurement.split_once('=').unwrap();
            let found = format!(r#"{{"value": {value}, "unit": "{unit}"}}"#);
            runs.extend(arguments(round, name, 0).runs(&found, ""));
        }
    }
    let definition = format!("test\t{subject}\t{baselines}\t{target}\ta test");
    Results::new(Session::default(), &definition, runs).unwrap()
}

fn arguments(round: u32, name: &str, exit_code: u8) -> RecordArgs {
    let comparisons = vec!["other".into(), "test".into()];
    RecordArgs { round, name: name.into(), description: "load".into(), exit_code, comparisons }
}

#[track_caller]
fn assert_row(text: &str, row: &str) {
    assert!(text.lines().any(|line| line.split_whitespace().eq(row.split(' '))), "{text}");
}

#[test]
fn ratio_is_the_median_of_paired_rounds() {
    // The speed triples in the middle of round 2. The ratio of the two medians would be 9 / 30.
    let results = evaluate(["a", "b", "0.9"], "Gbit/s", "b=10 a=9; a=9 b=30; b=30 a=28.5");
    assert_eq!(results.comparisons[0].ratios, [0.9, 0.3, 0.95]);
    assert_row(&tables::summary(&results), "test 9 30 Gbit/s 0.9 0.3 to 0.95 3 >= 0.9 yes b");
}

#[test]
fn better_baseline_is_chosen_once_for_all_rounds() {
    let rounds = "b=10 a=30 c=20; c=10 a=30 b=12";
    let rates = evaluate(["a", "b c", "-"], "Gbit/s", rounds);
    assert_row(&tables::summary(&rates), "test 30 15 Gbit/s 2.25 1.5 to 3 2 - - c");
    let latencies = evaluate(["a", "b c", "<=1.4"], "us", rounds);
    assert_row(&tables::summary(&latencies), "test 30 11 us 2.75 2.5 to 3 2 <= 1.4 NO b");
}

#[test]
fn percentages_need_no_baseline() {
    let results = evaluate(["a", "-", "<=0.02"], "%", "a=2");
    assert_row(&tables::summary(&results), "test 2 100 % 0.02 0.02 to 0.02 1 <= 0.02 yes -");
}

#[test]
fn cpu_times_become_rates() {
    let summary = |unit| {
        tables::summary(&evaluate(["a:a_busy", "b:b_busy", "-"], unit, "a=1 a_busy=500 b_busy=400"))
    };
    assert_row(
        &summary("ns/request"),
        "test 2,000,000 2,500,000 requests/core-s 0.8 0.8 to 0.8 1 - - b",
    );
    assert_row(&summary("ns/kB"), "test 16 20 Gbit/core-s 0.8 0.8 to 0.8 1 - - b");
}

#[test]
fn only_complete_rounds_count() {
    let results = evaluate(["a", "b", "-"], "x", "b=garbage a=100; a=8 b=10; b=0 a=100; a=50");
    assert_eq!(results.comparisons[0].rounds, [2]);
    assert_row(&tables::summary(&results), "test 8 10 x 0.8 0.8 to 0.8 1 - - b (failed runs: 2)");
    assert_eq!(results.measurements["b"].values, [10.0]);

    let results = evaluate(["a", "b c", "1"], "x", "a=10 b=30 c=-1");
    assert_row(&tables::summary(&results), "test - - - - - 0 >= 1 - b (failed runs: 1)");
}

#[test]
fn failed_measurement_keeps_its_values_and_its_last_message() {
    let found = r#"{"value": null} {"name": "p99", "value": 2.5, "unit": "us", "turns": [1]}"#;
    let expected = json!([
        {"name": "p99", "run": 3, "description": "load", "value": 2.5, "unit": "us", "turns": [1],
         "comparison": "other", "shared_with": ["test"]},
        {"name": "ping", "run": 3, "description": "load", "error": "crashed",
         "comparison": "other", "shared_with": ["test"]},
    ]);
    let runs = arguments(3, "ping", 1).runs(found, "started\ncrashed\n");
    assert_eq!(json!(runs), expected);

    let results = Results::new(Session::default(), "test\tping:p99\t-\t-\ta test", runs).unwrap();
    assert_eq!(results.comparisons[0].ratio, None);
}

#[test]
fn results_of_every_release_open_and_compare() {
    let changes = |release: &str, results: &Results| {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../daemon/tests/stored");
        let path = stored.join(release).join("bench.json");
        let refusal = Earlier::read(&path, &Session::default()).unwrap_err();
        assert!(refusal.to_string().contains("on a different machine"), "{refusal:#}");

        let same_machine = serde_json::from_str(&read(&path).unwrap()).unwrap();
        tables::changes(results, &Earlier::read(&path, &same_machine).unwrap(), &path)
    };

    // This release has no comparisons, so its measurements are compared, if their units match.
    let results = evaluate(["veth_rpc", "veth_up", "-"], "requests/s", "veth_rpc=66289 veth_up=5");
    let text = changes("0.1.0", &results);
    assert_row(&text, "veth_rpc 33,144 66,289 requests/s 100 % rests on one run");
    assert!(!text.contains("veth_up"), "{text}");

    let mut results = evaluate(["relay_pair_idle", "-", "-"], "%", "relay_pair_idle=18.49");
    assert!(changes("0.7.0", &results).contains("has no results in common"));
    results.comparisons[0].name = "idle-cpu".into();
    assert_row(
        &changes("0.7.0", &results),
        "idle-cpu 0.09 0.09 to 0.09 0.18 0.18 to 0.18 100 % rests on one run",
    );
}

#[test]
fn page_has_the_measured_tables() {
    let layout =
        "test\tRelaying, a\ttap\trate\nnone\tRelaying, a\ttap\tp99\nnone\tEmpty\ttap\trate";
    let directory = tempfile::tempdir().unwrap();
    let page = |unit, file| {
        let results = evaluate(["a", "b", "-"], unit, "a=12345 b=5000; a=12345 b=4000");
        page::write(layout, &results, directory.path()).unwrap();
        read(&directory.path().join(file)).unwrap()
    };

    let expected = "## Relaying, a\n\n| | rate | p99 |\n|---|---:|---:|\n\
        | tap | 12,300/s<br>**2.78** | not measured |\n\n; 0 rounds of 0 s; commit \n";
    assert_eq!(page("requests/s", "tables.md"), expected);
    assert_row(&page("%", "tables.md"), "| tap | 12,300 % | not measured |");
    assert_row(&page("us", "ranges.md"), "| tap | 2.47 to 3.09 | not measured |");
    assert_row(&page("us", "performance.svg"), "2.78");
}

#[test]
fn every_format_shows_a_failed_run() {
    let results = evaluate(["a", "b", "-"], "us", "a=1 b=2; a=0 b=2");
    let directory = tempfile::tempdir().unwrap();
    page::write("test\tRelaying, a\ttap\trate", &results, directory.path()).unwrap();
    for file in ["tables.md", "ranges.md", "performance.svg"] {
        assert!(read(&directory.path().join(file)).unwrap().contains("failed runs: 1"), "{file}");
    }

    let earlier = json!(evaluate(["a", "b", "-"], "us", "a=9 b=2; a=9 b=2"));
    let changes =
        tables::changes(&results, &serde_json::from_value(earlier).unwrap(), Path::new(""));
    assert!(changes.contains("failed runs: 0 before, 1 after"), "{changes}");
}

#[test]
fn bars_point_right_if_the_subject_is_better() {
    let bar = |unit, rounds| chart::bar(&evaluate(["a", "b", "-"], unit, rounds).comparisons[0]);
    assert_eq!(bar("Gbit/s", "a=4 b=1"), Some((30, chart::BETTER)));
    assert_eq!(bar("us", "a=4 b=1"), Some((-30, chart::WORSE)));
    assert_eq!(bar("Gbit/s", "a=1000 b=1; a=1 b=2"), Some((60, chart::UNCLEAR)));
}

#[test]
fn html_report_shows_the_median_runs() {
    let work = tempfile::tempdir().unwrap();
    fs::create_dir(work.path().join("results")).unwrap();
    for round in 1..=3 {
        let result = json!(fixtures::run(&format!("round {round}"), 10)).to_string();
        fs::write(work.path().join(format!("results/a.{round}.other.json")), result).unwrap();
    }

    let results = evaluate(["a", "b", "-"], "x", "a=1 b=1; a=30 b=1; a=2 b=1");
    let medians = median_results(work.path(), &results).unwrap();
    assert_eq!(Vec::from_iter(medians.iter().map(|run| &run.label)), ["round 3"]);
}
