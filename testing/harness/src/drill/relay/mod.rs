//! `scripts/drill relay`: ordinary servers and their clients must not notice that one primary after the other dies.

mod beside;

use std::cell::Cell;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use harness::*;

const SECONDS_PER_ROUND: u64 = 12;
/// The transfers have fixed sizes, so a shorter run would saturate two cores and slow down the rounds.
const MIN_SECONDS: u64 = 120;
const SUBSCRIBERS: usize = 1000;
const DATABASE: &str = "postgresql://postgres@$VIP/postgres";

/// Kill the primary repeatedly under PostgreSQL, Redis, nginx and sshd, and verify their data and logs
#[derive(clap::Args)]
#[command(after_help = "\
Requires the Debian packages postgresql, nginx-light and redis-tools, and does not touch their existing configuration or
services. The sshd checks are skipped unless openssh-server is installed.")]
pub struct Args {
    /// Number of kills
    #[arg(long, default_value = "20", value_parser = crate::positive())]
    rounds: u64,
    /// Forward connections instead of relaying them
    #[arg(long)]
    forward: bool,
    /// Compare with HAProxy and keepalived under retrying clients. Each round also adds, drains and kills backends
    #[arg(long)]
    beside_haproxy: bool,
}

impl Args {
    fn service(&self, name: &str, port: u16) -> Service {
        Service::relay(name, port).pool_keys(&format!("forward = {}", self.forward))
    }
}

#[derive(Default)]
struct Checks {
    has_failed: Cell<bool>,
}

impl Checks {
    fn check(&self, claim: &str, is_true: bool) {
        println!("{claim:80} {}", if is_true { "yes" } else { "NO" });
        self.has_failed.update(|has_failed| has_failed || !is_true);
    }

    /// Checks for resets, and returns whether all checks have passed.
    fn conclude(self, lab: &Lab, prefix: &str) -> bool {
        let resets = ["client", "backend"].map(|host| tcp_counter(lab, host, "EstabResets"));
        self.check(&format!("{prefix}no connection was reset at either end"), resets == [0, 0]);
        if self.has_failed.get() {
            lab.print_logs();
        }
        !self.has_failed.get()
    }
}

fn tcp_counter(lab: &Lab, host: &str, name: &str) -> u64 {
    lab.sh_on(host, &format!("nstat -asjz Tcp{name} | jq .kernel.Tcp{name}")).parse().unwrap()
}

fn postgres(lab: &Lab) -> Backend {
    let run = "PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | tail -n 1) \
               setpriv --reuid postgres --regid postgres --clear-groups";
    lab.sh(&format!("install -do postgres data; {run} initdb -ND data -A trust"));
    lab.sh("echo host all all 10.77.0.0/24 trust >>data/pg_hba.conf");
    let line = format!("{run} postgres -D data -h {BACKEND_HOST} -k \"$WORK/data\"");
    Backend::start(lab, "postgres", "backend", 5432, &line)
}

pub fn run(args: &Args) -> bool {
    require("need_programs pg_ctlcluster:postgresql nginx:nginx-light redis-check-rdb:redis-tools");
    if args.beside_haproxy {
        return beside::run(args);
    }
    let lab = Lab::up_with(&["--backend"]);
    lab.sh("mkdir -m 777 up; head -c 1G /dev/urandom >file; head -c 256M file >part");
    let site =
        "client_body_temp_path $WORK/up; server { listen 8080; root $WORK; dav_methods PUT; }";
    let _backends = [
        postgres(&lab),
        Backend::redis(&lab, "backend"),
        Backend::nginx(&lab, "backend", 8080, site),
    ];
    let sshd = lab.succeeds("command -v sshd >/dev/null").then(|| Backend::sshd(&lab, "backend"));
    if sshd.is_none() {
        eprintln!(
            "skipping the scp checks: cannot find sshd; install the Debian package openssh-server to include them"
        );
    }
    let ports = [("postgres", 5432), ("redis", 6379), ("nginx", 8080), ("sshd", 2222)];
    let services =
        ports.map(|(name, port)| args.service(name, port).to(&["backend"], port).to_string());
    let lab = lab.serving(services.concat());
    let seconds = MIN_SECONDS.max((args.rounds + 2) * SECONDS_PER_ROUND);
    let subscribers = subscribe(&lab);
    let clients = clients(&lab, seconds, sshd.is_some());
    let scenario = Scenario::new(&lab, &clients);
    for round in 1..=args.rounds {
        elapse(fastrand::u64(..1000));
        let killed = lab.primary();
        scenario.round(&[Fault::Kill(killed)]);
        eprintln!("round {round}: node {killed} was killed and restarted");
    }
    let checks = Checks::default();
    checks.check(
        "all clients were still running after the last kill",
        clients.iter().all(Client::is_running),
    );
    if args.forward {
        let rows = lab.rows("conns", lab.primary());
        let are_forwarded = !rows.is_empty() && rows.iter().all(|row| row["forwarded"] == true);
        checks.check("all connections are forwarded", are_forwarded);
    }
    clients.iter().for_each(Client::stop);
    eventually(seconds + 300, || !clients.iter().any(Client::is_running));
    checks.check("all clients exited successfully", scenario.failures().is_empty());
    verify(&lab, &checks, &clients, &subscribers, sshd.is_some());
    checks.conclude(&lab, "all: ")
}

fn redis(lab: &Lab, command: &str) -> String {
    lab.sh_on("backend", &format!("redis-cli -h {BACKEND_HOST} {command}"))
}

fn subscribe(lab: &Lab) -> Vec<TcpStream> {
    let subscribe = |_| {
        let mut stream = TcpStream::connect((VIP, 6379)).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(b"SUBSCRIBE news\r\n").unwrap();
        stream
    };
    let all = lab.as_client(|| (0..SUBSCRIBERS).map(subscribe).collect());
    let expected = format!("news\n{SUBSCRIBERS}");
    wait_for("the subscriptions", 30, || redis(lab, "PUBSUB NUMSUB news") == expected);
    all
}

/// Starts the clients, which are paced to last for `seconds`.
fn clients(lab: &Lab, seconds: u64, has_ssh: bool) -> Vec<Client> {
    let psql = format!("psql {DATABASE} -qv ON_ERROR_STOP=1");
    lab.sh(&format!("pgbench -iq {DATABASE}"));
    lab.sh(&format!(
        "{psql} -c 'create table rows (n int, word text) with (autovacuum_enabled = off)'"
    ));
    lab.sh("paste <(seq 1000000) <(head -c 24000000 file | base64 --wrap 32) >rows");
    let copy =
        format!(r"{psql} -c 'truncate rows' -c '\copy rows from rows' -c '\copy rows to back'");
    let repeat = |line: &str| format!("while [ ! -e \"$STOP\" ]; do {line}; done");
    let curl = format!("curl -fsS --limit-rate {}", (1 << 30) / seconds);
    let mut clients = vec![
        lab.spawn("pgbench", &format!("pgbench -nc 5 -R 200 -T {seconds} {DATABASE}")).using(5),
        lab.spawn("copy", &repeat(&format!("{copy}; cmp rows back; echo"))).holding(1),
        lab.spawn("download", &format!("{curl} -o got $VIP:8080/file")).holding(1),
        lab.spawn("upload", &format!("{curl} -T file $VIP:8080/up/file")).holding(1),
    ];
    for key in 0..10 {
        let increment = move |_: &[u8]| format!("INCR {key}\n").into();
        clients.push(Client::fed(
            "counter",
            lab.shell("client", "redis-cli -h $VIP"),
            10,
            increment,
        ));
    }
    let scp = format!("scp -qF ssh.conf -l {}", (256 << 20) / 125 / seconds);
    for files in ["part \"$VIP:$WORK/scp-up\"", "\"$VIP:$WORK/part\" scp-down"] {
        clients.extend(has_ssh.then(|| lab.spawn("scp", &format!("{scp} {files}")).holding(1)));
    }
    clients
}

fn verify(
    lab: &Lab,
    checks: &Checks,
    clients: &[Client],
    subscribers: &[TcpStream],
    has_ssh: bool,
) {
    let same =
        |claim: &str, files: &str| checks.check(claim, lab.succeeds(&format!("cmp {files}")));
    let clean = |server: &str, log: &str, pattern: &str| {
        let is_clean =
            lab.succeeds(&format!("grep -E '{pattern}' {log}*.err >&2 && exit 1; [ $? = 1 ]"));
        checks.check(&format!("{server}: no errors in the log"), is_clean);
    };
    let (pgbench, copies) = (clients[0].output(), clients[1].output().lines().count());
    let processed = pgbench.split_once("actually processed: ").and_then(|it| it.1.lines().next());
    let claim = format!("PostgreSQL: {} transactions, none failed", processed.unwrap_or("0"));
    checks.check(&claim, pgbench.contains("failed transactions: 0 "));
    let sums = lab.sh(&format!("psql {DATABASE} -tAc 'select sum(abalance) from pgbench_accounts
         union select sum(bbalance) from pgbench_branches union select sum(tbalance) from pgbench_tellers
         union select sum(delta) from pgbench_history'"));
    checks.check("PostgreSQL: the balances of all tables match", sums.lines().count() == 1);
    let claim =
        format!("PostgreSQL: 1000000 rows were copied in and out {copies} times without changes");
    checks.check(&claim, copies > 0);
    clean("PostgreSQL", "postgres", "ERROR|FATAL|PANIC|could not|unexpected");

    let counters = || clients.iter().filter(|it| it.name() == "counter");
    let is_consecutive = |it: &Client| {
        it.output().lines().eq((1..=it.sent().lines().count()).map(|n| n.to_string()))
    };
    let replies: usize = counters().map(|it| it.output().lines().count()).sum();
    checks.check(
        &format!("Redis: {replies} counter replies, all consecutive"),
        counters().all(is_consecutive),
    );
    redis(lab, "PUBLISH news good");
    let has_news =
        |stream| BufReader::new(stream).lines().map_while(Result::ok).any(|it| it == "good");
    let claim = format!("Redis: {SUBSCRIBERS} idle subscribers received the final message");
    checks.check(&claim, subscribers.iter().all(has_news));
    let stats = redis(lab, "INFO stats");
    let is_clean =
        stats.contains("total_error_replies:0") && stats.contains("rejected_connections:0");
    checks.check("Redis: no error replies or rejected connections", is_clean);

    same("nginx: the 1 GiB download is intact", "file got");
    same("nginx: the 1 GiB upload is intact", "file up/file");
    clean(
        "nginx",
        "nginx",
        r"\[(warn|error|crit|alert|emerg)\]|reset by peer|prematurely|timed out",
    );
    if has_ssh {
        same("sshd: the scp upload is intact", "part scp-up");
        same("sshd: the scp download is intact", "part scp-down");
        clean("sshd", "sshd", "error|fatal|reset|[Cc]orrupted|timed out|Bad packet");
    }
    let opened = tcp_counter(lab, "client", "ActiveOpens");
    // The backends' host also connects to itself.
    let [accepted, own] =
        ["PassiveOpens", "ActiveOpens"].map(|name| tcp_counter(lab, "backend", name));
    let claim =
        format!("all: clients opened {opened} connections and backends accepted the same number");
    checks.check(&claim, accepted - own == opened);
}
