//! Many idle connections, of which a takeover may lose none.

use harness::{Client, Fault, Lab, VIP, wait_for};

use super::{Args, Checks, tcp_counter};

/// Each batch has its own client, service and backend, so that ports and open files suffice on any machine.
const BATCH: u64 = 10_000;
/// The number of batches that connect or are checked at the same time. More would be a SYN flood.
const AT_ONCE: usize = 4;

pub fn run(args: &Args, count: u64) -> bool {
    let lab = Lab::up_with(&["--backend"]);
    let (batches, mut services) = ((1..=count.div_ceil(BATCH)).collect::<Vec<_>>(), String::new());
    for &batch in &batches {
        let address = format!("10.77.0.{}", 100 + batch);
        lab.sh_on("backend", &format!("ip address add {address}/24 dev lan0"));
        lab.tool_in("hf-backend", "echo-server", &["--listen", &address]);
        // With SYN cookies, a burst of clients would be relayed instead of forwarded.
        let service = args.service(&format!("many-{batch}"), 9000 + batch as u16);
        let service = service.keys("backlog = 65536\nsyn_cookies_above = 65536");
        services += &service
            .pool_keys("connect_timeout_ms = 60000")
            .backend("echo", &(address + ":7"))
            .to_string();
    }
    let listeners = || lab.sh_on("backend", "ss -Hltn sport = :7").lines().count();
    wait_for("the backends to listen", 20, || listeners() == batches.len());
    // Nodes that wake for each packet would leave no core for the clients and backends.
    lab.sh(r#". "$REPO/scripts/lib.sh"; for node in a b; do write_idle nap "$LAB_DIR/$node.profile.toml"; done"#);
    let legs = if args.forward { count } else { 2 * count };
    let lab = lab.set("LAB_CONNECTIONS", (legs * 5 / 4 + 1000).to_string()).serving(services);
    let resident_kib = || lab.resident_kib(lab.primary()).unwrap();
    let (empty_kib, mut clients) = (resident_kib(), Vec::new());
    for batches in batches.chunks(AT_ONCE) {
        for batch in batches {
            let size = BATCH.min(count - (batch - 1) * BATCH);
            let idle = format!("idle -n {size} --seed {batch} --ready-file {batch} --grace 120");
            clients.push(lab.load("idle", &format!("{VIP}:{}", 9000 + batch), &idle));
        }
        let is_ready = |batch: &u64| lab.scratch(&batch.to_string()).exists();
        wait_for("the clients to connect", 300, || batches.iter().all(is_ready));
    }
    let has_all = |node| lab.node(node).connections == legs;
    wait_for("both nodes to hold all connections", 60, || lab.nodes().all(has_all));
    lab.settle();
    let growth = resident_kib().saturating_sub(empty_kib) * 1024 / count;
    eprintln!("the primary's resident memory grew by {growth} bytes per connection");
    let (killed, checks) = (lab.primary(), Checks::default());
    Fault::Kill(killed).inject(&lab);
    Fault::Kill(killed).await_handled(&lab);
    eprintln!("node {killed} was killed; node {} is now the primary", lab.primary());
    checks.check(
        "all clients were still running after the kill",
        clients.iter().all(Client::is_running),
    );
    let failures =
        clients.chunks(AT_ONCE).flat_map(|it| harness::Scenario::new(&lab, it).failures());
    checks.check(&format!("all {count} connections still work"), failures.count() == 0);
    let accepted = tcp_counter(&lab, "backend", "PassiveOpens");
    checks.check(&format!("backends accepted exactly {count} connections"), accepted == count);
    checks.conclude(&lab, "")
}
