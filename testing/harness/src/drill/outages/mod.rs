//! `scripts/drill outages`: compares the service during and after faults with that of keepalived and conntrackd.

mod cases;
mod clients;
mod init;
mod keepalived;
mod site;

use std::path::PathBuf;
use std::thread;

use clap::ValueEnum;
use harness::{elapse, eventually, require, text};
use serde_json::json;

use self::cases::{Bounds, Case, Survivors};
use self::clients::{Clients, Load, Outcome};
use self::site::{FORWARDED_PORT, Product, RELAYED_PORT, Site};
use crate::report::{Column, Report, conclude};

/// Lets the nodes react to the last fault, because the reaction itself may cause the outage.
const REACTION_MS: u64 = 3000;
/// How much longer the drill waits for service.
const RECOVERY_S: u64 = 12;

/// Cause faults that are never repaired, and compare the downtime and the lost connections with keepalived's
///
/// The drill fails if Holdfast exceeds the bounds of a case, if keepalived loses an established forwarded connection in
/// the case `calm`, or if any client receives wrong data.
#[derive(clap::Args)]
#[command(after_long_help = "\
The cases from `calm` on end with a power cut of the active machine. They have --connections forwarded connections and
400 clients that keep reconnecting, and do not run on an appliance. The others have 200 and 10, and do not run with
keepalived-hash. All cases also have 200 relayed connections.

Columns:
  new/s               connections that the reconnecting clients opened per second before the fault
  downtime            longest time in which the forwarded or the relayed service served no new client
  forwarded, relayed  established connections that failed or stopped responding
  recent              connections of the reconnecting clients that failed, or stalled for 8 s
  not opened          their attempts to connect that failed, or took more than 8 s
  pause               longest wait of each forwarded client that sent requests and had no failure")]
pub struct Args {
    /// Cases to run [default: all]
    #[arg(long, num_args = 1..)]
    case: Vec<Case>,
    /// Load balancers to run [default: all]
    #[arg(long, num_args = 1..)]
    product: Vec<Product>,
    /// Number of times to run each case
    #[arg(long, default_value_t = 1, value_parser = crate::positive())]
    rounds: u64,
    /// Detection timeout of all load balancers
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(50..=500))]
    detection_ms: u32,
    /// Number of established forwarded connections in the cases from `calm` on
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=15000))]
    connections: u32,
    /// Time from the restart of the first machine to the failure of the second in the case `rejoin`
    #[arg(long, default_value_t = 2000)]
    rejoin_ms: u64,
    /// Keep the logs of each run in this directory
    #[arg(long, value_name = "DIRECTORY")]
    logs: Option<PathBuf>,
    /// Write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

const COLUMNS: &[Column] = &[
    ("case", "case", -17),
    ("load balancer", "product", -15),
    ("new/s", "opened_per_s", 6),
    ("downtime", "downtime", 11),
    ("forwarded", "forwarded_lost", 9),
    ("relayed", "relayed_lost", 7),
    ("recent", "recent_lost", 6),
    ("not opened", "not_opened", 10),
    ("pause (median)", "median_pause_us", 14),
    ("pause (longest)", "longest_pause_us", 15),
    ("result", "ok", -6),
];

struct Measurement {
    opened_per_s: usize,
    forwarded: Outcome,
    relayed: Outcome,
    bounds: Bounds,
}

pub fn run(args: &Args) -> bool {
    let mut runs = Vec::new();
    for &case in selected_or_all(&args.case) {
        let products = selected_or_all(&args.product).iter().copied();
        runs.extend(
            products.filter(|product| case.runs_on(*product)).map(|product| (case, product)),
        );
    }
    assert!(!runs.is_empty(), "none of these cases runs on these load balancers; see --help");

    require("need_programs conntrack:conntrack");
    if runs.iter().any(|(_, product)| !product.is_holdfast()) {
        require("need_programs conntrackd:conntrackd keepalived:keepalived haproxy:haproxy");
    }

    println!("Lost connections, with a detection timeout of {} ms", args.detection_ms);
    let mut report = Report::new(COLUMNS);
    for (case, product) in runs {
        for round in 1..=args.rounds {
            add_row(&mut report, case, product, &measure(args, case, product, round));
        }
    }
    conclude(&report.rows, args.json.as_deref())
}

fn selected_or_all<T: ValueEnum>(selected: &[T]) -> &[T] {
    if selected.is_empty() { T::value_variants() } else { selected }
}

fn measure(args: &Args, case: Case, product: Product, round: u64) -> Measurement {
    let site = Site::start(product, args.detection_ms);
    let services = [(FORWARDED_PORT, case.load(args.connections)), (RELAYED_PORT, Load::RELAYED)]
        .map(|(port, load)| Clients::start(&site.lab, port, load));
    case.prepare(&site);
    // This also gives conntrackd, which replicates asynchronously, the time to catch up.
    let opened_per_s = services[0].measure_rate();

    let bounds = case.inject(&site, args);
    elapse(REACTION_MS);
    eventually(RECOVERY_S, || services.iter().all(Clients::are_served));

    let finishing = services.map(|clients| thread::spawn(|| clients.finish()));
    let outcomes = finishing.map(thread::JoinHandle::join);
    if let Some(directory) = &args.logs {
        let name = format!("{}-{}-{round}", text(&json!(case)), text(&json!(product)));
        site.copy_logs(&directory.join(name));
    }

    let [forwarded, relayed] = outcomes.map(|outcome| outcome.expect("a client failed its check"));
    let bounds = if product.is_holdfast() { bounds } else { case.keepalived_bounds() };
    Measurement { opened_per_s, forwarded, relayed, bounds }
}

fn add_row(report: &mut Report, case: Case, product: Product, measurement: &Measurement) {
    let Measurement { opened_per_s, forwarded, relayed, bounds } = measurement;
    let downtime_s = forwarded.downtime_s.max(relayed.downtime_s);
    let losses = [
        (Survivors::Forwarded, forwarded.established_lost),
        (Survivors::Established, relayed.established_lost),
        (Survivors::All, forwarded.recent_lost + forwarded.not_opened),
    ];

    let mut failures = Vec::new();
    if downtime_s > bounds.downtime_s {
        failures.push(format!("down for more than {} s.", bounds.downtime_s));
    }
    if losses.iter().any(|&(class, lost)| bounds.survivors >= class && lost > 0) {
        failures.push("connections were lost.".into());
    }

    let downtime =
        if downtime_s.is_finite() { format!("{downtime_s:.1} s") } else { "no recovery".into() };
    let row = json!({
        "case": case,
        "product": product,
        "opened_per_s": opened_per_s,
        "downtime": downtime,
        "forwarded_downtime_s": forwarded.downtime_s,
        "relayed_downtime_s": relayed.downtime_s,
        "forwarded_lost": forwarded.established_lost,
        "relayed_lost": relayed.established_lost,
        "recent_lost": forwarded.recent_lost,
        "not_opened": forwarded.not_opened,
        "median_pause_us": forwarded.pauses_us.map(|[median, _]| median),
        "longest_pause_us": forwarded.pauses_us.map(|[_, longest]| longest),
    });
    report.add(row, &failures);
}
