//! `scripts/drill standby`: either backend of a pool with a hot standby can continue alone.

mod loads;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use harness::*;
use loads::{Load, POOLS};
use serde_json::{Value, json};

use crate::report::spread;

const CASES: [&str; 6] = ["nbd", "web", "paced", "redis", "differs", "stale"];
const ACTIVE: Node = "a";
const STANDBY: Node = "b";

/// Kill the active backend, the standby, the primary, and the primary together with the active backend
#[derive(clap::Args)]
#[command(after_help = "\
Half of the combined kills are a silent machine loss, and half of all rounds use standby_release = \"both\". The first
four cases run concurrently and share each kill.

  nbd      write with nbdcopy to two single-threaded nbdkit servers, and verify the surviving images
  web      upload to and download from two nginx servers with curl, and verify the files
  paced    receive a 3 s stream that nginx paces; the kill comes early in every fifth round, and late in the others
  redis    increment one key per connection, and verify the replies and the surviving values
  differs  expect two stale backends with a multithreaded nbdkit, and with Redis clients that share a key
  stale    verify that a stale mark survives takeovers and that only 'enable' clears it, with one group and with two

The table shows the longest gap in each client's data before the kill (\"normal gap\") and after it (\"pause\"). Socket
buffers hide the pauses of the web case.

Requires the Debian packages nbdkit, libnbd-bin, nginx-light, curl, socat and redis-tools, but not their services.")]
pub struct Args {
    /// Number of kills of each kind
    #[arg(long, default_value = "20", value_parser = crate::positive())]
    rounds: u64,
    #[arg(value_parser = CASES, default_values = CASES)]
    cases: Vec<String>,
}

/// The rounds by case and kind of kill. The table is printed on drop, so also if the drill is aborted.
#[derive(Default)]
struct Table(Vec<Row>);

#[derive(Default)]
struct Row {
    names: [String; 2],
    rounds: u32,
    failures: u32,
    /// The normal gap and the pause of each round.
    gaps_ms: Vec<[f64; 2]>,
}

impl Table {
    fn add(&mut self, case: &str, killed: &str, problems: &[String]) -> &mut Row {
        if self.0.iter().all(|row| row.names != [case, killed]) {
            self.0.push(Row { names: [case.into(), killed.into()], ..Row::default() });
        }
        let row = self.0.iter_mut().find(|row| row.names == [case, killed]).unwrap();
        row.rounds += 1;
        row.failures += u32::from(!problems.is_empty());
        problems
            .iter()
            .for_each(|it| eprintln!("FAILED {case}, {killed}, round {}: {it}", row.rounds));
        row
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        println!(
            "| case | killed | rounds | failures | normal gap | median pause | longest pause |"
        );
        println!("|---|---|--:|--:|--:|--:|--:|");
        self.0.sort_by_key(|row| row.names[0].clone());
        for Row { names: [case, killed], rounds, failures, gaps_ms } in &self.0 {
            let times = match [0, 1].map(|index| spread(gaps_ms.iter().map(|it| it[index]))) {
                [Some([gap, _]), Some([median, max])] => {
                    format!("{gap:.0} ms | {median:.0} ms | {max:.0} ms")
                }
                _ => "- | - | -".into(),
            };
            println!("| {case} | {killed} | {rounds} | {failures} | {times} |");
        }
    }
}

pub fn run(args: &Args) -> bool {
    require(
        "need_programs nbdkit:nbdkit nbdcopy:libnbd-bin nginx:nginx-light socat:socat redis-cli:redis-tools",
    );
    let is_wanted = |case: &&str| args.cases.iter().any(|it| it == case);
    let (mut table, lab) = (Table::default(), start(&[]));
    let kinds: Vec<_> = CASES.into_iter().take(4).filter(is_wanted).collect();
    if !kinds.is_empty() {
        let backends = serve(&lab, &kinds);
        for kill in ["active backend", "standby", "node", "node and active backend"] {
            (0..args.rounds)
                .for_each(|number| round(&lab, &kinds, &backends, (kill, number), &mut table));
            eprintln!("{kill}: {} rounds", args.rounds);
        }
    }
    if is_wanted(&"differs") {
        table.add("differs, nbdkit -t 16", "-", &differs(&lab, "threads"));
        table.add("differs, shared Redis key", "-", &differs(&lab, "redis"));
    }
    if is_wanted(&"stale") {
        table.add("stale, groups = 1", "backend, then each node", &stale(lab));
        let lab = start(&["--groups", "2", "--group-by", "hash"]);
        table.add("stale, groups = 2", "backend, then each node", &stale(lab));
    }
    table.0.iter().all(|row| row.failures == 0)
}

fn start(arguments: &[&str]) -> Lab {
    // A stateful standby needs a witness.
    let lab = Lab::up_with(&[&["--register", "raft"], arguments].concat()).with_web_ports();
    let mut services = String::new();
    lab.sh("mkdir -m 777 root-{a,b}; truncate -s 32M image-{a,b}; head -c 24M /dev/urandom >large; tail -c 1536K large >paced");
    for (kind, port, standby) in POOLS {
        for release in ["active", "both"] {
            let keys = format!("standby = {standby}\nstandby_release = '{release}'\n{CHECKS}");
            let service = Service::relay(&format!("{kind}-{release}"), loads::port(kind, release));
            services += &service.to(&[ACTIVE, STANDBY], port).pool_keys(&keys).to_string();
        }
    }
    lab.serving(services)
}

fn serve(lab: &Lab, kinds: &[&str]) -> Vec<Backend> {
    let pair = |kind: &&str| [ACTIVE, STANDBY].map(|host| loads::backend(lab, kind, host));
    let backends = kinds.iter().flat_map(pair).collect();
    // The backends of an earlier case have been killed, so they have refused health checks.
    kinds.iter().for_each(|kind| restore(lab, kind));
    backends
}

fn primaries(lab: &Lab) -> impl Iterator<Item = Node> {
    lab.nodes().filter(|node| lab.node(node).serving)
}

fn change(lab: &Lab, action: &str, pool: &str, host: &str) {
    for node in primaries(lab) {
        lab.sh(&format!("holdfast backends {action} {pool}/{host} -s \"$LAB_DIR/{node}.sock\""));
    }
}

/// Returns the cause for each stale backend of a pool.
fn marks(lab: &Lab, pool: &str) -> BTreeMap<String, Value> {
    let pools = primaries(lab).flat_map(|node| lab.rows("backends", node));
    let backends =
        pools.filter(|it| it["name"] == pool).flat_map(|it| items(&it["backends"]).to_vec());
    backends.filter_map(|it| Some((text(&it["name"]), it.get("stale")?.clone()))).collect()
}

/// Returns a stale backend to service as the manual describes. Both pools of a kind share their marks.
fn restore(lab: &Lab, kind: &str) {
    lab.await_backends(kind);
    let pool = format!("{kind}-active");
    for stale in marks(lab, &pool).keys() {
        let good = peer_of(stale);
        change(lab, "disable", &pool, good);
        // The other cases do not depend on the data of earlier rounds.
        if matches!(kind, "nbd" | "threads") {
            lab.sh(&format!("dd if=image-{good} of=image-{stale} bs=1M conv=notrunc"));
        }
        change(lab, "enable", &pool, stale);
        change(lab, "undrain", &pool, good);
    }
}

/// Waits for traffic, and returns a problem for each load whose connections are not all protected.
fn check_protected(lab: &Lab, loads: &[Load<'_>]) -> Vec<Vec<String>> {
    Scenario::new(lab, loads.iter().flat_map(|load| &load.clients)).await_progress();
    // With several groups, both nodes list each connection.
    let rows = primaries(lab).flat_map(|node| lab.rows("conns", node));
    let rows: BTreeMap<_, _> =
        rows.map(|it| ([&it["remote"], &it["local"]].map(text), it)).collect();
    let expected = json!([ACTIVE, { "state": "protected", "backend": STANDBY }]);
    let problems = |load: &Load<'_>| {
        let own =
            rows.values().filter(|it| it["service"] == load.pool && it["state"] == "established");
        let states: Vec<_> =
            own.filter_map(|it| Some(json!([it["backend"]["name"], it.get("standby")?]))).collect();
        let differs = states != vec![expected.clone(); load.clients.len()];
        Vec::from_iter(differs.then(|| format!("expected protected connections, found {states:?}")))
    };
    loads.iter().map(problems).collect()
}

/// Ends a load, and returns its problems. The backend `lost` must be stale, and any other must have all data.
fn check_outcome(lab: &Lab, load: &Load<'_>, lost: Option<Node>) -> Vec<String> {
    let mut problems = Scenario::new(lab, &load.clients).failures();
    let survivors = [ACTIVE, STANDBY].into_iter().filter(|host| Some(*host) != lost);
    problems
        .extend(survivors.filter(|host| !load.is_intact(host)).map(|_| "incorrect data".into()));
    let marks = marks(lab, &load.pool);
    problems
        .extend(marks.keys().ne(lost).then(|| format!("expected stale {lost:?}, found {marks:?}")));
    problems
}

fn round(
    lab: &Lab,
    kinds: &[&str],
    backends: &[Backend],
    (kill, number): (&str, u64),
    table: &mut Table,
) {
    let (release, is_early) =
        (if matches!(number % 4, 1 | 2) { "both" } else { "active" }, number % 5 == 1);
    let is_silent = kill.starts_with("node and") && number % 2 == 1;
    let lost = (kill != "node").then_some(if kill == "standby" { STANDBY } else { ACTIVE });
    if is_silent && lab.primary() != ACTIVE {
        lab.run(&["switchover"]);
    }
    let mut faults = Vec::from_iter(is_silent.then_some(Fault::Unplug(ACTIVE)));
    faults.extend(kill.starts_with("node").then(|| Fault::Kill(lab.primary())));
    faults.extend(backends.iter().filter(|it| Some(it.host) == lost).map(Fault::KillBackend));

    let loads: Vec<_> = kinds.iter().map(|kind| Load::start(lab, kind, release)).collect();
    let due = Instant::now() + Duration::from_millis(if is_early { 300 } else { 2200 });
    let mut problems = check_protected(lab, &loads);
    let (settled, mut killed) = (Instant::now(), due);
    let inject = |lab: &Lab| {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        killed = Instant::now();
        faults.iter().for_each(|fault| fault.inject(lab));
        for (_, problems) in loads.iter().zip(&mut problems).filter(|it| !it.0.is_in_flight()) {
            problems.push("the kill did not interrupt the transfer".into());
        }
        // Polling would take the clients' core during the pause that is being measured.
        elapse(400);
    };
    let scenario = Scenario::new(lab, loads.iter().flat_map(|load| &load.clients));
    scenario.disturb(inject, |lab| faults.iter().all(|fault| fault.is_handled(lab)));
    let periods = [settled..killed, killed..Instant::now()];
    for (load, problems) in loads.iter().zip(problems) {
        let paced = if is_early { "paced, early" } else { "paced, late" };
        let case = if load.kind == "paced" { paced } else { load.kind };
        let problems = [problems, check_outcome(lab, load, lost)].concat();
        let row = table.add(case, if is_silent { "machine (silent)" } else { kill }, &problems);
        row.gaps_ms.push(periods.clone().map(|period| load.longest_gap(period)));
    }
    faults.iter().rev().for_each(|fault| fault.repair(lab));
    kinds.iter().for_each(|kind| restore(lab, kind));
}

fn differs(lab: &Lab, kind: &str) -> Vec<String> {
    let (_backends, pool) = (serve(lab, &[kind]), format!("{kind}-active"));
    let events = || {
        let all = lab.holdfast("events", lab.primary(), &["--json"]);
        let own = all.lines().filter(|it| it.contains("\"backend_stale\"") && it.contains(&pool));
        own.map(str::to_owned).collect::<Vec<_>>()
    };
    let earlier = events();
    let load = if kind == "redis" { Load::racing(lab) } else { Load::start(lab, kind, "active") };
    wait_for("a difference", 30, || marks(lab, &pool).len() == 2);
    let mut problems = Vec::new();
    let status = lab.pool(&pool);
    if items(&status["backends"]).iter().any(|backend| backend["stale"] != "body") {
        problems.push(format!("expected the cause 'body', found {status}"));
    }
    let events = &events()[earlier.len()..];
    if events.len() != 2 {
        problems.push(format!("expected two backend_stale events, found {events:?}"));
    }

    drop(load);
    change(lab, "enable", &pool, ACTIVE);
    restore(lab, kind);
    problems
}

fn stale(lab: Lab) -> Vec<String> {
    let (lab, backends) = (&lab, serve(&lab, &["redis"]));
    let start = || [Load::start(lab, "redis", "active")];
    // New clients must use only the other backend, although both are up.
    let check_excluded = |step: &str| {
        lab.await_backends("redis");
        let [load] = start();
        Scenario::new(lab, &load.clients).await_progress();
        let mut problems = check_outcome(lab, &load, Some(ACTIVE));
        let has_writes = loads::redis(lab, ACTIVE, "DBSIZE") != "0";
        problems.extend(has_writes.then(|| "the stale backend received writes".into()));
        problems.iter().map(|problem| format!("after {step}: {problem}")).collect()
    };
    let loads = start();
    let mut problems = check_protected(lab, &loads);
    Scenario::new(lab, &loads[0].clients).round(&[Fault::KillBackend(&backends[0])]);
    problems.push(check_outcome(lab, &loads[0], Some(ACTIVE)));
    problems.push(check_excluded("the backend's restart"));
    for node in [lab.primary(), lab.backup()] {
        Fault::Kill(node).inject(lab);
        Fault::Kill(node).await_handled(lab);
        problems.push(check_excluded(&format!("the loss of node {node}")));
        Fault::Kill(node).repair(lab);
    }
    change(lab, "undrain", "redis-active", ACTIVE);
    problems.push(check_excluded("undrain"));
    change(lab, "enable", "redis-active", ACTIVE);
    let loads = start();
    problems.extend(check_protected(lab, &loads));
    problems.push(check_outcome(lab, &loads[0], None));
    problems.concat()
}
