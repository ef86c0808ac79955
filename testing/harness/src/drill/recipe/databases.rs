//! The recipes for databases with one writable server.

use std::time::UNIX_EPOCH;

use harness::{Client, elapse, eventually};
use serde::Deserialize;

use super::Recipe;

const CLIENTS: usize = 5;
/// The number of writes by each client that count as progress.
const WRITES: usize = 10;

pub fn patroni(recipe: &Recipe) {
    let writers = Writers::start(recipe, "patroni", "primary", "pg1");
    recipe.await_health("replicas", "pg2", "up");
    let query = "-U postgres -Atc 'SELECT inet_server_addr(), pg_is_in_recovery()'";
    recipe.expect(&format!("psql -h $VIP {query}"), "21|f");
    recipe.expect(&format!("psql -h $VIP -p 5433 {query}"), "|t");
    writers.survive_takeovers();
    let switchover = "serve switchover patronictl -c pg1.yml switchover --candidate pg2 --force";
    writers.leave("pg1", switchover, "");
    recipe.await_health("replicas", "pg2", "down");
    recipe.await_health("replicas", "pg1", "up");
    recipe.print_backends();
    // PostgreSQL keeps its sessions and accepts writes, even after another server has been promoted.
    writers.leave("pg2", "await_replicas 1 3; kill -KILL $(<pg2.pid)", "refused");
    recipe.expect(&format!("psql -h 10.77.0.22 {query}"), "22|f");
}

pub fn galera(recipe: &Recipe) {
    let writers = Writers::start(recipe, "galera", "galera", "db1");
    let query = "mariadb --no-defaults -h $VIP -u app -Ne 'SELECT @@wsrep_node_name'";
    recipe.expect(query, "db1");
    writers.survive_takeovers();
    // A desynced member still accepts logins and writes.
    writers.leave("db1", "sql 1 'SET GLOBAL wsrep_desync = ON'", "Desynced");
    recipe.on_servers("sql 1 'SET GLOBAL wsrep_desync = OFF'");
    recipe.await_health("galera", "db1", "up");
    recipe.expect(query, "db2");
    let isolate = r#"sql 2 "SET GLOBAL wsrep_provider_options = 'gmcast.isolate=1'""#;
    writers.leave("db2", isolate, "non-Primary");
}

pub fn redis(recipe: &Recipe) {
    let writers = Writers::start(recipe, "redis", "redis", "redis1");
    recipe.expect("REDISCLI_AUTH=app redis-cli -h $VIP SET greeting hello", "OK");
    writers.survive_takeovers();
    // The former master keeps its role for several seconds, so only the vote can fail its check.
    writers.leave("redis1", "sentinel 1 SENTINEL FAILOVER mymaster", "Sentinel votes");
    recipe.on_servers("await_replication 1 3");
    // A failed machine takes its Sentinel with it, and sends no RST.
    writers.leave("redis2", "kill -STOP $(<redis2.pid) $(<sentinel2.pid)", "no response");
    recipe.expect("REDISCLI_AUTH=app redis-cli -h $VIP GET greeting", "hello");
}

/// A line in the output of `clients/writers.py`.
#[derive(Debug, Deserialize)]
struct Attempt {
    client: usize,
    /// The time of the write, as returned by [`now`].
    sent: f64,
    /// The backend that has accepted or rejected the write, unless the connection has failed.
    backend: Option<String>,
    error: Option<String>,
}

fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

struct Writers<'a> {
    recipe: &'a Recipe,
    pool: &'a str,
    process: Client,
}

impl<'a> Writers<'a> {
    fn start(recipe: &'a Recipe, name: &str, pool: &'a str, primary: &str) -> Self {
        recipe.await_health(pool, primary, "up");
        // Another Python on PATH would not find Debian's modules.
        let line =
            format!(r#"/usr/bin/python3 "$CLIENTS/writers.py" {name} {CLIENTS} 2>writers.err"#);
        Writers { recipe, pool, process: recipe.spawn("writers", &line) }
    }

    fn since(&self, time: f64) -> Vec<Attempt> {
        let output = self.process.output();
        // The last line may be incomplete.
        let attempts = output.lines().filter_map(|line| serde_json::from_str(line).ok());
        attempts.filter(|attempt: &Attempt| attempt.sent > time).collect()
    }

    /// Waits until every client has written after `time`, and returns all attempts since then.
    #[track_caller]
    fn await_writes(&self, time: f64) -> Vec<Attempt> {
        let have_written = eventually(90, || {
            elapse(200);
            let mut writes = [0; CLIENTS];
            for attempt in self.since(time) {
                writes[attempt.client] += usize::from(attempt.error.is_none());
            }
            writes.iter().all(|writes| *writes >= WRITES)
        });
        let attempts = self.since(time);
        assert!(have_written, "not all clients can write; last attempt: {:?}", attempts.last());
        attempts
    }

    fn survive_takeovers(&self) {
        self.recipe.kill_primaries(|| _ = self.await_writes(now()));
        let attempts = self.since(0.0);
        let failed = attempts.iter().find(|attempt| attempt.error.is_some());
        assert!(failed.is_none(), "a session was lost: {failed:?}");
        let backend = only_backend(&attempts);
        println!("ok: no session was lost in {} writes to {backend}", attempts.len());
        self.recipe.print_backends();
    }

    /// Runs a command that makes the check of `former` fail with `cause`. All clients must move to one other backend.
    #[track_caller]
    fn leave(&self, former: &str, command: &str, cause: &str) {
        assert_eq!(only_backend(&self.await_writes(now())), former);
        self.recipe.on_servers(command);
        let changed = now();
        let health = self.recipe.await_health(self.pool, former, "down");
        let failed = now();
        assert!(health.to_string().contains(cause), "expected the cause {cause:?}: {health}");
        let attempts = self.await_writes(failed);
        let late = attempts.iter().filter(|attempt| attempt.backend.as_deref() == Some(former));
        assert_eq!(late.count(), 0, "writes reached {former} after its check had failed");
        let (next, seconds) = (only_backend(&attempts), failed - changed);
        println!("ok: {former} was down after {seconds:.1} s, and all later writes went to {next}");
        self.recipe.print_backends();
    }
}

#[track_caller]
fn only_backend(attempts: &[Attempt]) -> &str {
    let mut backends = attempts.iter().filter_map(|attempt| attempt.backend.as_deref());
    let first = backends.next().unwrap();
    assert_eq!(backends.find(|other| *other != first), None, "not all writes went to {first}");
    first
}
