//! Tests that the documented dashboard and alerts match a node's metrics.

use std::collections::BTreeSet;

use serde_json::Value;

use super::reference::all_metrics;

const DASHBOARD: &str = include_str!("../../../../docs/monitoring/dashboard.json");
const ALERTS: &str = include_str!("../../../../docs/monitoring/alerts.yml");
/// The rule tests that `promtool` runs.
const RULE_TESTS: &str = include_str!("../../../../docs/monitoring/alerts.test.yml");

fn panels() -> Vec<String> {
    let dashboard: Value =
        serde_json::from_str(DASHBOARD).expect("the dashboard should be valid JSON");
    let panels = dashboard["panels"].as_array().expect("the dashboard should have panels");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array()).flatten();
    targets
        .map(|target| target["expr"].as_str().expect("a target should have a query").into())
        .collect()
}

#[test]
fn dashboard_uses_rate_interval_and_tests_aggregations() {
    const RANGE: &str = "[$__rate_interval]";
    let panels = panels();
    assert!(panels.iter().any(|panel| panel.contains(RANGE)));
    for panel in panels {
        assert_eq!(panel.matches('[').count(), panel.matches(RANGE).count(), "{panel}");
        let test_line = format!("- expr: {}\n", panel.replace(RANGE, "[1m]"));
        assert!(
            !panel.contains("by (job") || RULE_TESTS.contains(&test_line),
            "query has no rule test: {panel}"
        );
    }
}

#[test]
fn dashboard_and_alerts_use_only_existing_metrics() {
    let text = all_metrics();
    let queries = panels().join("\n") + ALERTS;
    let words = queries.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let names: BTreeSet<&str> = words.filter(|word| word.starts_with("holdfast_")).collect();
    assert!(names.len() > 10, "{names:?}");
    for name in names {
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        let metric = format!("# TYPE {} ", family.unwrap_or(name));
        assert!(text.contains(&metric), "metric {name} does not exist");
    }
}
