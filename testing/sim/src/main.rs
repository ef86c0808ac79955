//! The `sim` command: generates worlds from seeds and checks that none of them violates a guarantee.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{Parser, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use sim::coverage::Coverage;
use sim::panics;
use sim::plan::{Level, Plan};
use sim::shrink::shrink;
use sim::world::{Failure, Report, World, expect};

/// Seeds that have failed in the past. They run before all other seeds.
const REGRESSIONS: &str = include_str!("../regressions.txt");
/// Maximum number of worlds to run while shrinking a failing plan.
const SHRINK_BUDGET: usize = 150;
/// Number of lines to print from the end of a failing world's trace.
const TAIL_LINES: usize = 60;

/// Maximum percentage of worlds in which a group or a connection may be excused from the checks.
const MAX_EXCUSED_PERCENT: u64 = 5;
/// Minimum number of worlds for which the limit on excused worlds and the expected coverage are enforced.
const MIN_WORLDS: u64 = 300;

/// Simulate clusters with injected faults and check that connections survive as guaranteed.
#[derive(Debug, Parser)]
struct Args {
    /// Number of worlds to run after the regression list. The default level first runs the same number of additional
    /// worlds: an equal share each at the levels `groups`, `replay`, and `mixed` to `disconnects`.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Run this number of worlds at every level, and no regression list.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["seeds", "seed", "level"])]
    each_level: Option<u64>,
    /// Print each world's trace digest instead of the coverage.
    #[arg(long, conflicts_with = "seed")]
    digests: bool,
    /// First seed of the range to run.
    #[arg(long, default_value_t = 0)]
    base: u64,
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Set of features that worlds may use. The regression list runs only at the default level.
    #[arg(long, value_name = "NAME", value_enum, default_value_t = Level::Datapath)]
    level: Level,
    /// Write the trace and a packet capture of the selected seed to the output directory.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Number of threads. Defaults to one per core.
    #[arg(long)]
    jobs: Option<usize>,
    /// Stop at the first failure, without shrinking it.
    #[arg(long)]
    fail_fast: bool,
    /// Output directory for traces and packet captures.
    #[arg(long, default_value = "target/sim")]
    out: PathBuf,
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    panics::capture();
    match args.seed {
        Some(seed) => run_one(&args, WorldId { seed, level: args.level }),
        None => run_many(&args),
    }
}

/// The seed and level that identify a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WorldId {
    seed: u64,
    level: Level,
}

impl WorldId {
    fn plan(self) -> Plan {
        Plan::at(self.level, self.seed)
    }
}

/// Formats the ID as command-line arguments.
impl fmt::Display for WorldId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.level.to_possible_value().filter(|_| self.level != Level::Datapath) {
            Some(level) => write!(f, "{} --level {}", self.seed, level.get_name()),
            None => write!(f, "{}", self.seed),
        }
    }
}

/// Results accumulated by all threads.
#[derive(Default)]
struct Totals {
    coverage: Coverage,
    failures: Vec<(WorldId, Failure)>,
    digests: BTreeMap<WorldId, u64>,
    connection_ns: u64,
    worlds: u64,
    excused: u64,
    slowest: Option<(Duration, WorldId)>,
}

impl Totals {
    fn add(&mut self, id: WorldId, report: Report, elapsed: Duration) {
        self.coverage.merge(&report.coverage);
        self.digests.insert(id, report.trace.digest());
        self.connection_ns += report.connection_ns;
        self.worlds += 1;
        self.slowest = self.slowest.max(Some((elapsed, id)));
        self.excused += u64::from(report.is_excused);
        self.failures.extend(report.failure.map(|failure| (id, failure)));
    }

    /// Returns the coverage requirements that the run missed. Small runs are exempt, and only the default selection has to
    /// reach every feature.
    fn shortfalls(&self, is_default_selection: bool) -> Vec<String> {
        let mut shortfalls = Vec::new();
        if self.worlds >= MIN_WORLDS && self.excused * 100 > self.worlds * MAX_EXCUSED_PERCENT {
            shortfalls.push(format!("more than {MAX_EXCUSED_PERCENT} % of worlds were excused"));
        }
        if self.worlds >= MIN_WORLDS && is_default_selection {
            let missed = self.coverage.missed().into_iter();
            shortfalls.extend(missed.map(|(kind, name)| format!("never reached: {kind}: {name}")));
        }
        shortfalls
    }
}

fn run_many(args: &Args) -> anyhow::Result<ExitCode> {
    let worlds = select_worlds(args)?;
    let start = Instant::now();
    let mut totals = run_in_parallel(args, &worlds)?;

    let is_default_selection = args.level == Level::Datapath && args.each_level.is_none();
    if is_default_selection {
        expect(&mut totals.coverage);
    }
    if args.digests {
        for (id, digest) in &totals.digests {
            println!("{id} {digest:016x}");
        }
    } else {
        print(&totals, start.elapsed());
    }

    let shortfalls = totals.shortfalls(is_default_selection);
    for shortfall in &shortfalls {
        println!("run failed: {shortfall}");
    }
    if let Some((seed, _)) = totals.failures.first() {
        println!("\nto reproduce: sim --seed {seed}   (add --trace for the full trace)");
        if !args.fail_fast {
            explain(args, *seed)?;
        }
    }

    let has_passed = totals.failures.is_empty() && shortfalls.is_empty();
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the worlds that the arguments select, in the order in which they start.
fn select_worlds(args: &Args) -> anyhow::Result<Vec<WorldId>> {
    let first = |count: u64, levels: &[Level]| -> Vec<WorldId> {
        let seeds = args.base..args.base.saturating_add(count);
        seeds.flat_map(|seed| levels.iter().map(move |&level| WorldId { seed, level })).collect()
    };

    if let Some(count) = args.each_level {
        return Ok(first(count, Level::value_variants()));
    }
    if args.level != Level::Datapath {
        let mut worlds = first(args.seeds, &[args.level]);
        worlds.retain(|id| id.level != Level::Forwarding || id.plan().forwards());
        return Ok(worlds);
    }

    let mut worlds = regressions()?;
    let listed: BTreeSet<WorldId> = worlds.iter().copied().collect();
    let mut fresh = first(args.seeds / Level::EXTRA.len() as u64, &Level::EXTRA);
    fresh.extend(first(args.seeds, &[Level::Datapath]));
    worlds.extend(fresh.into_iter().filter(|id| !listed.contains(id)));
    Ok(worlds)
}

fn run_in_parallel(args: &Args, worlds: &[WorldId]) -> anyhow::Result<Totals> {
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} worlds, {eta} left {msg}")?;
    let bar = ProgressBar::new(worlds.len() as u64).with_style(style);
    let totals = Mutex::new(Totals::default());
    let next = AtomicUsize::new(0);

    let run_remaining = || {
        while let Some(id) = worlds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let start = Instant::now();
            let report = World::new(id.plan(), false).run();
            if let Some(failure) = &report.failure {
                // A hidden progress bar would discard the message, so print it directly.
                bar.suspend(|| eprintln!("seed {id} fails: {}", first_line(&failure.message)));
                if args.fail_fast {
                    next.store(worlds.len(), Ordering::Relaxed);
                }
            }

            let Ok(mut totals) = totals.lock() else { return };
            totals.add(*id, report, start.elapsed());
            bar.inc(1);
        }
    };
    let jobs = args.jobs.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from));
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(run_remaining);
        }
    });
    bar.finish_and_clear();

    let Ok(mut totals) = totals.into_inner() else { anyhow::bail!("a simulation thread panicked") };
    totals.failures.sort_by_key(|(id, _)| *id);
    Ok(totals)
}

fn print(totals: &Totals, elapsed: Duration) {
    println!("{}", totals.coverage);
    let connection_s = totals.connection_ns as f64 / 1e9;
    println!(
        "{} worlds in {:.1} s, {connection_s:.0} connection-seconds: {:.0} per second",
        totals.worlds,
        elapsed.as_secs_f64(),
        connection_s / elapsed.as_secs_f64()
    );
    if let Some((elapsed, seed)) = totals.slowest {
        println!("slowest world: {:.1} s, seed {seed}", elapsed.as_secs_f64());
    }
    for (seed, failure) in &totals.failures {
        println!("seed {seed} fails after {:.3} ms: {}", ms(failure), first_line(&failure.message));
    }
    let (failed, percent) =
        (totals.failures.len(), totals.excused as f64 * 100.0 / totals.worlds.max(1) as f64);
    println!(
        "{failed} of {} worlds failed, {} were excused ({percent:.1} %)",
        totals.worlds, totals.excused
    );
}

fn run_one(args: &Args, seed: WorldId) -> anyhow::Result<ExitCode> {
    let report = World::new(seed.plan(), args.trace).run();
    let failed = report.failure.is_some();
    println!("{}", report.coverage);
    println!("trace digest: {:016x}", report.trace.digest());
    if let Some(failure) = &report.failure {
        println!("seed {seed} fails after {:.3} ms: {}", ms(failure), failure.message);
    }
    if let (true, Some(recording)) = (args.trace, report.trace.recording()) {
        let path = args.out.join(format!("seed-{}", seed.seed));
        std::fs::create_dir_all(&args.out)
            .with_context(|| format!("cannot create {}", args.out.display()))?;
        recording.write_lines(&path.with_extension("txt"))?;
        recording.write_pcap(&path.with_extension("pcap"))?;
        println!("wrote the trace to {0}.txt and the packet capture to {0}.pcap", path.display());
    }
    if failed && !args.fail_fast {
        explain(args, seed)?;
    }
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Shrinks a failing world, then prints the remaining faults and connections and the end of its trace.
fn explain(args: &Args, seed: WorldId) -> anyhow::Result<()> {
    let plan = seed.plan();
    let Some(failure) = World::new(plan.clone(), false).run().failure else {
        anyhow::bail!(
            "cannot reproduce the failure of seed {seed}: the world is not deterministic"
        );
    };
    let shrunk = shrink(plan, failure, SHRINK_BUDGET);
    println!("\nseed {seed}, shrunk in {} attempts: {}", shrunk.tried, shrunk.failure.message);
    println!("faults:");
    shrunk.plan.faults.iter().for_each(|timed| println!("  {timed}"));
    println!("connections:");
    for (index, host) in shrunk.plan.hosts.iter().enumerate() {
        for job in &host.jobs {
            println!("  client {index} ({:?}): {job:?}", host.stack);
        }
    }
    let report = World::new(shrunk.plan, true).run();
    let Some(recording) = report.trace.recording() else { return Ok(()) };
    println!("end of the trace:");
    recording.tail(TAIL_LINES).iter().for_each(|line| println!("  {line}"));
    let path = args.out.join(format!("seed-{}-small", seed.seed));
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create {}", args.out.display()))?;
    recording.write_lines(&path.with_extension("txt"))?;
    recording.write_pcap(&path.with_extension("pcap"))?;
    println!("wrote the trace to {0}.txt and the packet capture to {0}.pcap", path.display());
    Ok(())
}

fn regressions() -> anyhow::Result<Vec<WorldId>> {
    let lines = REGRESSIONS.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let parse_line = |line: &str| {
        let (seed, level) = line.split_once("--level").unwrap_or((line, "datapath"));
        let level = Level::from_str(level.trim(), false).map_err(anyhow::Error::msg)?;
        let seed = seed
            .trim()
            .parse()
            .with_context(|| format!("invalid seed in \"{line}\": expected a number"))?;
        Ok(WorldId { seed, level })
    };
    lines.filter(|line| !line.is_empty()).map(parse_line).collect()
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

fn ms(failure: &Failure) -> f64 {
    failure.at_ns as f64 / 1e6
}
