//! Runs cases one after the other, under clients that stay connected throughout.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Instant;

use harness::{Client, Lab, Scenario, eventually, stdout_of, text, tool_path};
use serde_json::{Value, json};

use super::cases::{CASES, RESTART_ALL, is_trio, suits_soak};
use super::{Args, gap_us, jitter, light_clients, lost, round_clients};
use crate::report::{Column, Report, conclude, ms};

const COLUMNS: &[Column] = &[
    ("case", "case", -22),
    ("duration", "took_ms", 8),
    ("busy", "busy_us", 8),
    ("echo", "echo_us", 8),
    ("result", "ok", -6),
    ("events", "events", -1),
];

fn start(args: &Args, is_trio: bool) -> Lab {
    let nodes = if is_trio { "3" } else { "2" };
    let lab =
        super::lab(args, &["--ingress", &args.ingress, "--register", "raft", "--nodes", nodes]);
    let lab = lab.set("LAB_WITNESS_DISK_KIB", "1024");
    lab.run(&["start"]);
    lab
}

/// Returns whether the case has passed.
fn run_case(lab: &Lab, lasting: &mut Vec<Client>, name: &str, report: &mut Report) -> bool {
    let mut action = CASES.iter().find(|case| case.0 == name).unwrap().2;
    let (began, since) = (Instant::now(), lab.sh("date -u +%FT%T.%6NZ"));
    if name == RESTART_ALL {
        lab.await_traffic();
        Scenario::new(lab, &*lasting).verify();
        action(lab);
        *lasting = light_clients(lab, "first-");
        action = |_| {};
    }
    let clients = round_clients(lab, fastrand::bool());
    let (scenario, mut took_ms) = (Scenario::new(lab, &clients), 0);
    let inject = |lab: &Lab| {
        jitter(0..300);
        lab.settle();
        action(lab);
        lab.settle();
        took_ms = began.elapsed().as_millis();
    };
    scenario.disturb(inject, |_| true);
    let failed = [scenario.failures(), lost(lasting)].concat();
    if !failed.is_empty() {
        lab.print_logs();
    }
    let row = json!({
        "case": name, "took_ms": took_ms, "events": events(lab, &since),
        "busy_us": gap_us(&clients, "busy"), "echo_us": gap_us(&clients, "echo"),
    });
    report.add(row, &failed)
}

/// Returns the names of the events that were logged after `since`, each once and with its count.
fn events(lab: &Lab, since: &str) -> String {
    let logs: String = lab
        .nodes()
        .chain(lab.file("w.log").exists().then_some("w"))
        .map(|node| lab.log(node))
        .collect();
    // A node with a faked clock may have logged future times.
    let now = lab.sh("date -u +%FT%T.%6NZ");
    let lines: BTreeSet<_> = logs.lines().filter(|line| (since..&*now).contains(line)).collect();
    let mut names: Vec<_> =
        lines.iter().filter_map(|it| it.split_once("event=\"")?.1.split('"').next()).collect();
    let mut summary = Vec::new();
    while let Some(&name) = names.first() {
        let count = names.extract_if(.., |other| *other == name).count();
        summary.push(if count > 1 { format!("{name}*{count}") } else { name.into() });
    }
    summary.join(" ")
}

pub fn run(args: &Args) -> bool {
    let mut all: Vec<_> = CASES.iter().map(|case| case.0).collect();
    all.sort_by_key(|name| *name == RESTART_ALL);
    let names =
        args.case.iter().flat_map(|name| if name == "all" { all.clone() } else { vec![&**name] });
    let (names, mut report) = (names.collect::<Vec<_>>(), Report::new(COLUMNS));
    let has_passed = names.chunk_by(|a, b| is_trio(a) == is_trio(b)).all(|names| {
        let lab = start(args, is_trio(names[0]));
        let mut lasting = light_clients(&lab, "first-");
        names.iter().all(|name| run_case(&lab, &mut lasting, name, &mut report))
            & Scenario::new(&lab, &lasting).failures().is_empty()
    });
    println!("{}", report.totals("cases"));
    conclude(&report.rows, args.json.as_deref()) && has_passed
}

pub fn soak(args: &Args, minutes: u64) -> bool {
    let mut names: Vec<_> = args.case.iter().map(String::as_str).collect();
    if names.is_empty() {
        names.extend(CASES.iter().map(|case| case.0).filter(|name| suits_soak(name)));
    }
    let (lab, began, mut report) = (start(args, false), Instant::now(), Report::new(COLUMNS));
    let (mut lasting, mut samples) = (light_clients(&lab, "first-"), Vec::new());
    std::thread::scope(|scope| {
        let cases = scope.spawn(|| {
            while began.elapsed().as_secs() < minutes * 60 && conclude(&report.rows, None) {
                run_case(&lab, &mut lasting, fastrand::choice(&names).unwrap(), &mut report);
                report.rows.last_mut().unwrap()["at_ms"] = json!(began.elapsed().as_millis());
            }
        });
        while !eventually(10, || cases.is_finished()) {
            let [a, b, w] =
                ["a", "b", "w"].map(|node| Some(lab.resident_kib(node)? as f64 / 1024.0));
            let primary = lab.nodes().map(|node| lab.node(node)).find(|it| it.serving);
            let blocks = primary.as_ref().and_then(|it| it.memory["pool_blocks_used"].as_f64());
            let minute = Some(began.elapsed().as_secs_f64() / 60.0);
            samples.push([minute, a, b, w, primary.map(|it| it.connections as f64), blocks]);
        }
    });
    let failed = Scenario::new(&lab, &lasting).failures();
    let longest =
        |rows: &[Value]| ms(rows.iter().filter_map(|it| it["echo_us"].as_f64()).reduce(f64::max));
    let mut sorted = report.rows.clone();
    sorted.sort_by_key(|row| text(&row["case"]));
    println!(
        "{}, longest pause of interactive echo: {} ms",
        report.totals("cases"),
        longest(&sorted)
    );
    for rows in sorted.chunk_by(|a, b| a["case"] == b["case"]) {
        println!(
            "  {}: {}, longest pause {} ms",
            text(&rows[0]["case"]),
            rows.len(),
            longest(rows)
        );
    }
    for (column, name) in (1..).zip(["a", "b", "witness"]) {
        let quarters = [&samples[..samples.len() / 4], &samples[samples.len() * 3 / 4..]];
        let [first, last] =
            quarters.map(|all| all.iter().filter_map(|it| it[column]).fold(0.0, f64::max));
        println!(
            "peak resident memory ({name}): {first:.1} MiB in the first quarter, {last:.1} MiB in the last"
        );
    }
    if let Some(plot) = &args.plot {
        let head = "minutes\tresident MiB: node a\tresident MiB: node b\tresident MiB: witness\t\
                    in use on the primary: connections\tin use on the primary: buffer blocks\n";
        let cell = |value: Option<f64>| value.map(|it| format!("{it:.2}")).unwrap_or_default();
        let lines: String = samples.iter().map(|it| it.map(cell).join("\t") + "\n").collect();
        std::fs::write(plot.with_extension("tsv"), format!("{head}{lines}")).unwrap();
        let mut draw = Command::new(tool_path("holdfast-perf"));
        draw.arg("draw").arg(plot.with_extension("tsv")).arg("--plot").arg(plot);
        stdout_of(draw.arg(format!("--title=Node memory during a {minutes}-minute soak test")));
    }
    conclude(&report.rows, args.json.as_deref()) && failed.is_empty()
}
