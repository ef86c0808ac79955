use super::*;
use crate::report::fixtures;
use crate::result::NodeResult;

struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn save(&self, name: &str, results: &[RunResult]) -> PathBuf {
        let path = self.path(name);
        fs::write(&path, serde_json::to_vec(results).unwrap()).unwrap();
        path
    }
}

fn args(results: Vec<PathBuf>) -> ReportArgs {
    ReportArgs { results, html: None, plot: None, hlog: None, compare: false, force: false }
}

#[test]
fn writes_every_requested_file() {
    let directory = Directory::new();
    let one = directory.save("one.json", &[fixtures::run("solo", 10)]);
    let two = directory.save("two.json", &[fixtures::run("pair", 12)]);
    let [html, svg, png, log] =
        ["r.html", "p.svg", "p.png", "l.hlog"].map(|name| directory.path(name));
    let mut args = args(vec![one, two]);
    (args.html, args.plot, args.hlog) = (Some(html.clone()), Some(svg.clone()), Some(log.clone()));
    run(&args).unwrap();
    args.plot = Some(png.clone());
    run(&args).unwrap();
    let starts = |path: &Path, bytes: &[u8]| fs::read(path).unwrap().starts_with(bytes);
    assert!(starts(&html, b"<!DOCTYPE html>") && starts(&svg, b"<svg"));
    assert!(starts(&png, b"\x89PNG") && starts(&log, b"#[Logged"));
}

#[test]
fn rejects_results_from_different_machines_unless_forced() {
    let directory = Directory::new();
    let mut other = fixtures::run("pair", 12);
    other.machine.cores += 1;
    other.machine.fingerprint = "another".into();
    let mut args = args(vec![
        directory.save("one.json", &[fixtures::run("solo", 10)]),
        directory.save("two.json", &[other]),
    ]);
    let error = run(&args).unwrap_err().to_string();
    assert!(error.contains("different machines") && error.contains("cores"), "{error}");
    args.force = true;
    args.html = Some(directory.path("r.html"));
    run(&args).unwrap();
    assert!(fs::read_to_string(directory.path("r.html")).unwrap().contains("class=\"warning\""));
}

#[test]
fn compare_requires_two_files_with_matching_runs() {
    let directory = Directory::new();
    let base = directory.save("a.json", &[fixtures::run("solo", 10), fixtures::run("pair", 10)]);
    let mut args = args(vec![base.clone()]);
    args.compare = true;
    assert!(run(&args).unwrap_err().to_string().contains("second file"));
    let other = RunResult { command: "crr".into(), ..fixtures::run("solo", 10) };
    args.results.push(directory.save("b.json", &[other]));
    assert!(run(&args).unwrap_err().to_string().contains("nothing to compare"));
    args.results[1] = base;
    assert!(run(&args).unwrap_err().to_string().contains("listed twice"));
    args.results[1] = directory.save("c.json", &[fixtures::run("solo", 10)]);
    run(&args).unwrap();
}

#[test]
fn plot_path_requires_a_supported_extension() {
    assert!(plot_path("a.svg").is_ok() && plot_path("b.c.png").is_ok());
    for invalid in ["a", "a.jpg", ".png", "svg"] {
        assert!(plot_path(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn write_error_includes_the_path() {
    let directory = Directory::new();
    let path = directory.path("no/such/folder.html");
    let outputs = Outputs { html: Some(&path), plot: None };
    let error = write(vec![fixtures::run("solo", 10)], Vec::new(), &outputs).unwrap_err();
    assert!(error.to_string().contains("no/such/folder.html"), "{error}");
}

/// Returns the text and the page for files named a, b, c and so on.
fn render(files: Vec<Vec<RunResult>>, compare: bool) -> [String; 2] {
    let files = files.into_iter().zip('a'..).map(|(runs, name)| File { name: name.into(), runs });
    let report = Report::new(&Vec::from_iter(files), compare);
    [report.text(!compare), html::html(&report).unwrap()]
}

#[track_caller]
fn assert_row(text: &str, row: &str) {
    assert!(text.lines().any(|line| line.split_whitespace().eq(row.split(' '))), "{row}:\n{text}");
}

/// Returns a file with one run on two nodes, which have these burst sizes.
fn on_nodes(label: &str, p50_us: u64, burst_sizes: [&str; 2]) -> Vec<RunResult> {
    let node = |(name, frames): (&str, &str)| NodeResult {
        name: name.into(),
        settings: [
            ("node.burst_size".into(), frames.into()),
            ("cluster.mtu".into(), "1500".into()),
        ]
        .into(),
        ..NodeResult::default()
    };
    let nodes = ["a", "b"].into_iter().zip(burst_sizes).map(node).collect();
    vec![RunResult { nodes, ..fixtures::run(label, p50_us) }]
}

fn sweep(prefix: &str, steps: &[(&str, f64)]) -> Vec<RunResult> {
    let mut runs = vec![fixtures::run(&format!("{prefix}closed loop"), 10)];
    for (name, rate) in steps {
        let mut run = fixtures::run(&format!("{prefix}{name}"), 10);
        run.parameters["rate"] = (*rate).into();
        runs.push(run);
    }
    runs
}

#[test]
fn single_runs_are_compared_with_any_labels() {
    for (labels, title) in [
        (["", ""], "b compared with a"),
        (["old", "new"], "new compared with old"),
        (["lab", "lab"], "lab (b) compared with lab (a)"),
    ] {
        for compare in [false, true] {
            let files =
                vec![on_nodes(labels[0], 10, ["32"; 2]), on_nodes(labels[1], 20, ["4", "32"])];
            for output in render(files, compare) {
                for part in [title, "node.burst_size", "a: 4, b: 32", "rests on one run"] {
                    assert!(output.contains(part), "{part}: {output}");
                }
                assert!(!output.contains("cluster.mtu") && !output.contains("worse"), "{output}");
            }
        }
    }
}

#[test]
fn repetitions_give_a_spread_and_a_verdict() {
    let files = [("old", 10), ("old", 11), ("old", 12), ("new", 20), ("new", 22), ("new", 24)];
    let [text, _] = render(files.map(|(label, p50)| on_nodes(label, p50, ["32"; 2])).into(), true);

    assert_row(&text, "runs 3 3");
    assert_row(&text, "p50 10.8 µs (9.81 – 11.8) 21.6 µs (19.6 – 23.5) 2.000 worse");
    assert_row(&text, "requests 100 k/s (100 – 100) 100 k/s (100 – 100) 1.000 within the noise");
    assert!(text.contains("same settings") && !text.contains("one run"), "{text}");
}

#[test]
fn sweeps_are_paired_by_step_but_not_judged_at_different_loads() {
    for [old, new] in [["", ""], ["before: ", "after: "], ["lab: ", "lab: "], ["", "x: y: "]] {
        let old = sweep(old, &[("50 % load", 100.0), ("500/s", 500.0), ("failover", 50.0)]);
        let new = sweep(new, &[("50 % load", 200.0), ("500/s", 500.0)]);
        let [text, page] = render(vec![old, new], true);

        assert_row(&text, "500/s: p50 9.81 µs 9.81 µs 1.000 rests on one run");
        assert_row(&text, "50 % load: offered 100 /s 200 /s 2.000 different load");
        assert_row(&text, "50 % load: p50 9.81 µs 9.81 µs 1.000 different load");
        assert!(
            text.contains("has these runs: failover.") && page.contains("500/s: p50"),
            "{text}"
        );
    }
}

#[test]
fn every_format_shows_the_failures() {
    let directory = Directory::new();
    let mut failed = fixtures::run("fast\x1b[2J", 1);
    failed.fail("reset by the peer");
    let files = vec![vec![fixtures::run("slow", 10)], vec![failed]];

    for compare in [false, true] {
        let [text, page] = render(files.clone(), compare);
        assert_row(&text, "failures 0 1");
        assert!(!text.contains('\x1b'), "{text}");
        for part in ["1 x reset by the peer", "invalid: failures"] {
            assert!(text.contains(part) && page.contains(part), "{part}: {text}");
        }
    }

    let mut args = args(vec![directory.save("runs.json", &files.concat())]);
    (args.plot, args.hlog) = (Some(directory.path("p.svg")), Some(directory.path("l.hlog")));
    run(&args).unwrap();
    for name in ["p.svg", "l.hlog"] {
        assert!(fs::read_to_string(directory.path(name)).unwrap().contains("FAILED"), "{name}");
    }
}
