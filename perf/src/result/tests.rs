use super::*;

fn histogram(values: impl IntoIterator<Item = u64>) -> Histogram<u64> {
    let mut histogram = Histogram::new(3).unwrap();
    values.into_iter().for_each(|value| histogram.record(value).unwrap());
    histogram
}

fn json(schema: u32) -> Value {
    let mut result = crate::report::fixtures::run("solo", 30);
    result.schema = schema;
    serde_json::to_value(result).unwrap()
}

#[test]
fn stored_results_open() {
    for (release, requests, samples, p99_ns) in
        [("0.1.0", 874, 876, 7_806_975), ("0.7.0", 3_844, 3_846, 7_413_759)]
    {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../daemon/tests/stored");
        let path = stored.join(release).join("perf.json");
        let [result] = &RunResult::read_file(&path).unwrap()[..] else { panic!("{release}") };
        assert_eq!((result.version.as_str(), result.requests), (release, requests));

        let histogram = result.latency_ns.as_ref().unwrap().histogram().unwrap();
        assert_eq!((histogram.len(), histogram.value_at_quantile(0.99)), (samples, p99_ns));

        let file: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        assert_contains(&serde_json::to_value(result).unwrap(), &file);
    }
}

/// Asserts that `read` has every value of `file`. It may also have fields that were added later.
fn assert_contains(read: &Value, file: &Value) {
    match file {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, field)| assert_contains(&read[name], field));
        }
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(index, item)| assert_contains(&read[index], item));
        }
        Value::Number(number) => assert_eq!(read.as_f64(), number.as_f64()),
        _ => assert_eq!(read, file),
    }
}

#[test]
fn latency_round_trips_through_json() {
    let recorded = histogram((1..=10_000).map(|n| n * 37));
    let summary = LatencySummary::of(&recorded).unwrap().unwrap();
    let text = serde_json::to_string(&summary).unwrap();
    let read: LatencySummary = serde_json::from_str(&text).unwrap();
    assert_eq!(read, summary);
    assert_eq!(read.histogram().unwrap(), recorded);
    assert_eq!(LatencySummary::of(&histogram([])).unwrap(), None);
}

#[test]
fn corrupt_histograms_return_errors() {
    let mut summary = LatencySummary::of(&histogram([1, 2, 3])).unwrap().unwrap();
    for hdr in ["", "AAAA", "no base64!", "HISTFAAAAA=="] {
        summary.hdr = hdr.into();
        assert!(summary.histogram().is_err(), "{hdr}");
    }
}

#[test]
fn stalls_fall_into_doubling_buckets() {
    let stalls = StallSummary::of(&histogram([10, 900, 1_500, 3_000, 3_500, 60_000])).unwrap();
    let buckets: Vec<_> = stalls.buckets.iter().map(|b| (b.up_to_us, b.count)).collect();
    assert_eq!(buckets, [(1_000, 2), (2_000, 1), (4_000, 2), (64_000, 1)]);
    assert_eq!(stalls.count, 6);
}

#[test]
fn reads_one_result_and_a_list() {
    let one = json(SCHEMA);
    assert_eq!(RunResult::read(one.to_string().as_bytes()).unwrap().len(), 1);
    let list = Value::Array(vec![one.clone(), one]);
    assert_eq!(RunResult::read(list.to_string().as_bytes()).unwrap().len(), 2);
}

#[test]
fn invalid_result_files_report_the_cause() {
    let cases = [
        (json(SCHEMA + 1).to_string(), "schema 2"),
        ("{}".to_owned(), "missing field `schema`"),
        ("[]".to_owned(), "empty list"),
        ("3 apples".to_owned(), "invalid JSON"),
        (r#"{"schema": 1}"#.to_owned(), "missing"),
    ];
    for (text, expected) in cases {
        let error = format!("{:#}", RunResult::read(text.as_bytes()).unwrap_err());
        assert!(error.contains(expected), "{text}: {error}");
    }
}
