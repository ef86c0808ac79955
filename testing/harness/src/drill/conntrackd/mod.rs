//! Compares the failover of a forwarding pair in host mode with that of nftables, conntrackd and keepalived.

pub mod clients;
pub mod pair;

use std::path::PathBuf;

use clap::ValueEnum;
use harness::*;
use serde::Serialize;
use serde_json::json;

use self::clients::{Churn, Idle};
use self::pair::{DETECTION_MS, Pair, SERVICE_PORT, Side};
use crate::report::{Column, Report, conclude};

/// Cut the power of the active machine, and count the connections that Holdfast and conntrackd lose
///
/// A connection counts as lost if it was established and then fails, or stalls for 8 s. The drill fails if Holdfast loses
/// one although its backup was in sync, or if conntrackd loses an idle connection in the case `calm`.
#[derive(clap::Args)]
pub struct Args {
    /// Cases to run [default: all]
    #[arg(long, num_args = 1..)]
    case: Vec<Case>,
    /// Load balancers to run [default: all]
    #[arg(long, num_args = 1..)]
    side: Vec<Side>,
    /// Number of times to run each case
    #[arg(long, default_value_t = 1, value_parser = crate::positive())]
    rounds: u64,
    /// Number of idle connections
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=15000))]
    connections: u32,
    /// Time from the restart of the first machine to the failure of the second in the case `rejoin`
    #[arg(long, default_value_t = 2000)]
    rejoin_ms: u64,
    /// Write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
enum Case {
    /// About 1,000 new connections per second, each of which lasts 0.4 s
    Calm,
    /// As many new connections as the machine can open
    Churn,
    /// Like calm, and 10 % of the replication packets are lost
    Loss,
    /// Like calm, and replication is interrupted for the last 0.2 s
    Outage,
    /// Like calm, and replication is interrupted for the last 2 s
    Partition,
    /// Like calm, but the machine returns, and then its peer fails
    Rejoin,
}

const COLUMNS: &[Column] = &[
    ("case", "case", -9),
    ("side", "side", -15),
    ("new/s", "opened_per_s", 6),
    ("takeover", "took_over", 8),
    ("idle lost", "idle_lost", 9),
    ("new lost", "new_lost", 8),
    ("not opened", "not_opened", 10),
    ("pause (median)", "median_pause_us", 14),
    ("pause (longest)", "longest_pause_us", 15),
    ("result", "ok", -6),
];

pub fn run(args: &Args) -> bool {
    require("need_programs conntrack:conntrack conntrackd:conntrackd keepalived:keepalived");
    println!(
        "{} idle connections, {} clients that open new ones, and a detection timeout of {DETECTION_MS} ms",
        args.connections,
        clients::CHURNING_CLIENTS
    );

    let mut report = Report::new(COLUMNS);
    for &case in selected_or_all(&args.case) {
        for _ in 0..args.rounds {
            for &side in selected_or_all(&args.side) {
                run_case(args, case, side, &mut report);
            }
        }
    }
    conclude(&report.rows, args.json.as_deref())
}

pub fn selected_or_all<T: ValueEnum>(selected: &[T]) -> &[T] {
    if selected.is_empty() { T::value_variants() } else { selected }
}

fn run_case(args: &Args, case: Case, side: Side, report: &mut Report) {
    let pair = Pair::start(side);
    let idle = Idle::open(&pair.lab, SERVICE_PORT, args.connections);
    if case == Case::Loss {
        pair.drop_replication(10);
    }
    let churn = Churn::start(&pair.lab, if case == Case::Churn { 10 } else { 400 });
    let opened_per_s = churn.measure_rate();

    let (victim, is_protected) = prepare_failure(args, case, &pair);
    pair.cut_power(victim);
    let tally = churn.finish();
    let took_over = eventually(2, || pair.is_active(peer_of(victim)));
    let idle_lost = idle.count_lost();

    let has_passed = match side {
        Side::Holdfast => !is_protected || idle_lost + tally.lost + tally.not_opened == 0,
        _ => case != Case::Calm || idle_lost == 0,
    };
    let row = json!({
        "case": case,
        "side": side,
        "opened_per_s": opened_per_s,
        "took_over": took_over,
        "idle_lost": idle_lost,
        "new_lost": tally.lost,
        "not_opened": tally.not_opened,
        "median_pause_us": tally.pauses_us.map(|[median, _]| median),
        "longest_pause_us": tally.pauses_us.map(|[_, longest]| longest),
    });
    report.add(row, (!has_passed).then(|| "connections were lost".into()).as_slice());
}

/// Runs the faults that precede the power cut. Returns the active node, and whether Holdfast must survive its loss.
fn prepare_failure(args: &Args, case: Case, pair: &Pair) -> (Node, bool) {
    let active = pair.active();
    match case {
        Case::Calm | Case::Churn | Case::Loss => (active, true),
        Case::Outage => {
            pair.drop_replication(100);
            elapse(200);
            (active, true)
        }
        Case::Partition => {
            pair.drop_replication(100);
            elapse(2000);
            (pair.active(), false)
        }
        Case::Rejoin => {
            let survivor = peer_of(active);
            pair.cut_power(active);
            wait_for("the first takeover", 10, || pair.is_active(survivor));
            elapse(1000);

            pair.restore_power(active);
            elapse(args.rejoin_ms);
            (survivor, pair.lab.node(survivor).in_sync)
        }
    }
}
