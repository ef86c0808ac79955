//! `scripts/drill production`: a crash and routine operations at the size of a real site.
//!
//! A [`Site`] runs each [`Step`] while every [`Load`] checks its own connections, and the [`Watch`]
//! checks the nodes. For another kind of client, add a service in `config.rs` and a load in
//! [`start_loads`]. Finally, each [`Surge`] overloads one service, without and with a crash.

mod active;
pub mod batch;
mod config;
mod delay;
mod download;
mod idle;
mod overload;
mod relayed;
mod reporter;
mod site;
mod socket;
mod step;
mod sticky;
mod surge;
mod watch;
mod writer;

use std::path::PathBuf;
use std::time::Instant;

use harness::elapse;
use serde_json::{Value, json};

use crate::report::{Column, Report, conclude};
use site::{Mode, Site};
use step::Step;
use surge::{Bystanders, Surge};
use watch::Watch;

/// The time after which a connection without progress counts as lost.
const TIMEOUT_S: u64 = 30;

const COLUMNS: &[Column] = &[
    ("step", "step", -16),
    ("took ms", "took_ms", 8),
    ("pause ms", "pause_us", 9),
    ("churn pause ms", "churn_pause_us", 15),
    ("cookies", "cookies", 8),
    ("RSS a MiB", "rss_a_mib", 10),
    ("RSS b MiB", "rss_b_mib", 10),
    ("result", "ok", -1),
];

/// Run a crash, routine operations and overloads with many distant clients
#[derive(clap::Args)]
pub struct Args {
    /// Kinds of node to test
    #[arg(long, value_delimiter = ',', default_value = "host,appliance")]
    mode: Vec<Mode>,
    /// Number of idle connections [default: 100000, or 2000 with --small]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=2_000_000))]
    connections: Option<u64>,
    /// Use light loads and short steps, which suit a dev build on a busy machine
    #[arg(long)]
    small: bool,
    /// Key of [cluster] to change from what `holdfast init` writes; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = str::parse::<toml::Table>)]
    set: Vec<toml::Table>,
    /// Run only the overloads
    #[arg(long)]
    only_surges: bool,
    /// File for the results
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy)]
struct Size {
    idle_connections: u64,
    writer_connections: u64,
    /// The number of clients of each overloaded listener.
    waiting_clients: usize,
    /// Each of these opens up to seven connections per second.
    churn_clients: u32,
    /// This many connect at the start, and as many new ones after the reload.
    silent_sticky_clients: usize,
    active_sticky_clients: u32,
    bulk_mbit: u64,
    /// The number of slow relayed downloads, both with and without TLS.
    slow_downloads: usize,
    /// How long the loads keep running after each step.
    observation_ms: u64,
    /// The number of clients in each surge.
    crowd: usize,
    /// How long the crowd stays unreachable after its data has been published.
    outage_ms: u64,
    max_bystander_pause_ms: u64,
}

impl Size {
    const FULL: Size = Size {
        idle_connections: 100_000,
        writer_connections: 5000,
        waiting_clients: 200,
        churn_clients: 75,
        silent_sticky_clients: 2000,
        active_sticky_clients: 16,
        bulk_mbit: 20,
        slow_downloads: 100,
        // Default health checks need up to 8 s to mark a backend as down.
        observation_ms: 10_000,
        crowd: 10_000,
        outage_ms: 5000,
        max_bystander_pause_ms: 1000,
    };
    const SMALL: Size = Size {
        idle_connections: 2000,
        writer_connections: 2000,
        waiting_clients: 40,
        churn_clients: 12,
        silent_sticky_clients: 100,
        active_sticky_clients: 4,
        bulk_mbit: 2,
        slow_downloads: 3,
        observation_ms: 200,
        crowd: 200,
        outage_ms: 500,
        max_bystander_pause_ms: 10_000,
    };
}

/// Clients that check their own connections.
trait Load {
    fn before(&mut self, _site: &Site, _step: Step) {}
    /// Called as soon as the nodes have completed the step.
    fn completed(&mut self, _site: &Site, _step: Step, _outcome: &mut Outcome) {}
    /// Called when the step's delayed effects have had time to appear.
    fn observed(&mut self, _site: &Site, _outcome: &mut Outcome) {}
    /// Verifies the remaining connections, and returns how many it leaves open.
    fn finish(&mut self, _outcome: &mut Outcome) -> u64 {
        0
    }
}

/// One row of the report.
struct Outcome {
    row: Value,
    failures: Vec<String>,
}

impl Outcome {
    fn new(mode: Mode, step: &str) -> Outcome {
        let row = json!({ "mode": mode.name(), "step": step, "cookies": 0 });
        Outcome { row, failures: Vec::new() }
    }

    fn fail(&mut self, failure: impl std::fmt::Display) {
        self.failures.push(format!("{failure}."));
    }

    fn timed<T>(&mut self, work: impl FnOnce(&mut Outcome) -> T) -> T {
        let start = Instant::now();
        let result = work(self);
        self.row["took_ms"] = json!(start.elapsed().as_millis());
        result
    }
}

pub fn run(args: &Args) -> bool {
    let mut size = if args.small { Size::SMALL } else { Size::FULL };
    size.idle_connections = args.connections.unwrap_or(size.idle_connections);

    let mut rows = Vec::new();
    for &mode in &args.mode {
        println!("\nmode: {}, idle connections: {}", mode.name(), size.idle_connections);
        rows.extend(drill(mode, size, args));
    }
    conclude(&rows, args.json.as_deref())
}

fn drill(mode: Mode, size: Size, args: &Args) -> Vec<Value> {
    let mut outcome = Outcome::new(mode, "start");
    let site = outcome.timed(|_| Site::start(mode, size, &args.set));
    let mut watch = Watch::new(&site.lab);
    let mut report = Report::new(COLUMNS);
    let mut record = |step: Option<Step>, mut outcome: Outcome| {
        watch.check(step, &mut outcome);
        report.add(outcome.row, &outcome.failures);
    };
    record(None, outcome);

    if !args.only_surges {
        run_steps(&site, mode, &mut record);
    }
    run_surges(&site, mode, &mut record);

    if !conclude(&report.rows, None) {
        site.lab.print_logs();
    }
    report.rows
}

fn run_steps(site: &Site, mode: Mode, record: &mut impl FnMut(Option<Step>, Outcome)) {
    let mut outcome = Outcome::new(mode, "connect");
    let mut loads = outcome.timed(|outcome| start_loads(site, outcome));
    record(None, outcome);

    for step in Step::ALL {
        let mut outcome = Outcome::new(mode, step.name());
        run_step(site, step, &mut loads, &mut outcome);
        record(Some(step), outcome);
    }

    let mut outcome = Outcome::new(mode, "verify");
    outcome.timed(|outcome| {
        // The busy loads end first, which leaves the cores to the idle connections.
        let open = loads.iter_mut().rev().map(|load| load.finish(outcome)).sum();
        watch::check_connections(site, open, outcome);
    });
    record(None, outcome);
}

fn run_surges(site: &Site, mode: Mode, record: &mut impl FnMut(Option<Step>, Outcome)) {
    let mut bystanders = Bystanders::start(site);
    for surge in Surge::ALL {
        let mut outcome = Outcome::new(mode, surge.name());
        outcome.timed(|outcome| surge.run(site, outcome, || {}));
        bystanders.check(site, false, &mut outcome);
        record(None, outcome);

        let mut outcome = Outcome::new(mode, &format!("{}+crash", surge.name()));
        outcome.timed(|outcome| surge.run(site, outcome, || Step::Crash.run(site)));
        bystanders.check(site, true, &mut outcome);
        record(Some(Step::Crash), outcome);

        let mut outcome = Outcome::new(mode, Step::Rejoin.name());
        outcome.timed(|_| Step::Rejoin.run(site));
        bystanders.check(site, false, &mut outcome);
        record(Some(Step::Rejoin), outcome);
    }
}

fn start_loads(site: &Site, outcome: &mut Outcome) -> Vec<Box<dyn Load>> {
    let idle = idle::Idle::open(config::ECHO_PORT, site.size.idle_connections);
    let writer = writer::Writer::open(site);
    watch::check_connections(site, idle.open + site.size.writer_connections, outcome);

    vec![
        Box::new(idle),
        Box::new(writer),
        Box::new(sticky::Sticky::start(site, outcome)),
        Box::new(download::Download::start(site)),
        Box::new(relayed::Relayed::start(site)),
        Box::new(active::Active::uploading(site)),
        Box::new(active::Active::lasting(site)),
        Box::new(active::Active::churning(site)),
        Box::new(active::Active::sticky(site)),
        Box::new(overload::Overload::default()),
    ]
}

fn run_step(site: &Site, step: Step, loads: &mut [Box<dyn Load>], outcome: &mut Outcome) {
    for load in loads.iter_mut() {
        load.before(site, step);
    }

    outcome.timed(|_| step.run(site));
    for load in loads.iter_mut() {
        load.completed(site, step, outcome);
    }

    elapse(site.size.observation_ms);
    for load in loads {
        load.observed(site, outcome);
    }
}
