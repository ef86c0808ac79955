//! `scripts/drill outages`: compares the service during lasting faults with that of keepalived and conntrackd.

mod cases;
mod clients;
mod init;
mod site;

use std::path::PathBuf;
use std::thread;

use harness::{elapse, eventually, require, text};
use serde_json::{Value, json};

use self::cases::{Bounds, Case};
use self::clients::{Clients, ESTABLISHED, Outcome};
use self::site::{Product, RELAYED_PORT, Site};
use crate::conntrackd::pair::SERVICE_PORT;
use crate::conntrackd::selected_or_all;
use crate::report::conclude;

/// Lets the nodes react to the last fault, because the reaction itself may cause the outage.
const REACTION_MS: u64 = 3000;
/// How much longer the drill waits for service.
const RECOVERY_S: u64 = 12;

/// Cause faults that are never repaired, and print a table of downtime and lost connections
///
/// The downtime is the longest time in which the forwarded or the relayed service served no new client. An established
/// connection counts as lost if it fails or stops responding. The drill fails if Holdfast exceeds the bounds of a case,
/// or if any client receives wrong data.
#[derive(clap::Args)]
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
    /// Keep the logs of each run in this directory
    #[arg(long, value_name = "DIRECTORY")]
    logs: Option<PathBuf>,
    /// Write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

pub fn run(args: &Args) -> bool {
    let products = selected_or_all(&args.product);
    if products.contains(&Product::Keepalived) {
        require(
            "need_programs conntrack:conntrack conntrackd:conntrackd keepalived:keepalived haproxy:haproxy",
        );
    }

    println!(
        "{ESTABLISHED} forwarded and {ESTABLISHED} relayed connections, and a detection timeout of {} ms\n",
        args.detection_ms
    );
    println!("| fault | load balancer | downtime | forwarded lost | relayed lost | result |");
    println!("|---|---|--:|--:|--:|---|");

    let mut rows = Vec::new();
    for &case in selected_or_all(&args.case) {
        for &product in products {
            for round in 1..=args.rounds {
                let outcomes = measure(args, case, product, round);
                rows.push(report(case, product, outcomes));
            }
        }
    }
    conclude(&rows, args.json.as_deref())
}

/// Returns the outcomes of the forwarded and the relayed service.
fn measure(args: &Args, case: Case, product: Product, round: u64) -> [Outcome; 2] {
    let site = Site::start(product, args.detection_ms);
    let services = [SERVICE_PORT, RELAYED_PORT].map(|port| Clients::start(site.lab(), port));
    // conntrackd replicates asynchronously.
    elapse(1000);

    case.inject(&site);
    elapse(REACTION_MS);
    eventually(RECOVERY_S, || services.iter().all(Clients::are_served));

    let finishing = services.map(|clients| thread::spawn(|| clients.finish()));
    let outcomes = finishing.map(thread::JoinHandle::join);
    if let Some(directory) = &args.logs {
        let name = format!("{}-{}-{round}", text(&json!(case)), text(&json!(product)));
        site.copy_logs(&directory.join(name));
    }
    outcomes.map(|outcome| outcome.expect("a client failed its check"))
}

/// Prints a row of the table, and returns it as JSON.
fn report(case: Case, product: Product, [forwarded, relayed]: [Outcome; 2]) -> Value {
    let downtime_s = forwarded.downtime_s.max(relayed.downtime_s);
    let bounds = if product == Product::Keepalived { Bounds::NONE } else { case.bounds() };

    let mut failures = Vec::new();
    if downtime_s > bounds.downtime_s {
        failures.push(format!("down for more than {} s", bounds.downtime_s));
    }
    if bounds.keeps_forwarded && forwarded.lost > 0 || bounds.keeps_relayed && relayed.lost > 0 {
        failures.push("connections were lost".into());
    }

    let downtime =
        if downtime_s.is_finite() { format!("{downtime_s:.1} s") } else { "no recovery".into() };
    let result = match product {
        Product::Keepalived => "-".into(),
        _ if failures.is_empty() => "ok".into(),
        _ => format!("FAILED: {}", failures.join(", ")),
    };
    println!(
        "| {} | {} | {downtime} | {} | {} | {result} |",
        case.description(),
        product.label(),
        forwarded.lost,
        relayed.lost
    );

    json!({
        "case": case,
        "product": product,
        "forwarded": forwarded,
        "relayed": relayed,
        "ok": failures.is_empty(),
    })
}
