//! `scripts/drill stall`: expensive clients cannot stall a poll loop. `clients/expensive.py` has the loads.

use harness::{Lab, Service, require};

use crate::tls::{Echo, echo_service, rsa_certificate};

const LOADS: &str = "chains signatures key_updates tiny_records padding pipelining long_heads empty_lines \
    dribbled_bodies dribbled_hellos tiny_chunks tiny_segments reassembly sack_blocks timers";
/// This allows for one retransmission timeout, because a load may overflow the NIC's queue.
const MAX_PAUSE_MS: f64 = 500.0;

/// Run expensive loads against a pair. No node may change its role, and another TLS session must keep running
#[derive(clap::Args)]
#[command(
    after_help = "Requires a release build, a quiet machine, and the Debian package python3-cryptography."
)]
pub struct Args {
    #[arg(value_parser = Vec::from_iter(LOADS.split(' ')), default_values = LOADS.split(' '))]
    loads: Vec<String>,
}

pub fn run(args: &Args) -> bool {
    require("python3 -c 'import cryptography' || die 'install python3-cryptography'");
    let lab = Lab::up_with(&["--tls"]);
    // All CAs of this client have the same name, so that each of them could be the issuer of any other.
    lab.sh(r#"issue() { openssl req -x509 -nodes -keyout - -newkey ec -pkeyopt ec_paramgen_curve:secp384r1 "$@"; }
        issue -subj /CN=unknown >ca0
        for n in {1..8}; do issue -subj /CN=unknown -CA ca$((n - 1)) >ca$n; done
        issue -subj /CN=client -CA ca8 -addext basicConstraints=CA:false >chain.pem
        for n in {8..0}; do openssl x509 -in ca$n; done >>chain.pem"#);
    let relay = |name, port| Service::relay(name, port).backend("drill", "10.77.0.10:8000");
    let services = [
        echo_service("mutual", 8001, Service::TLS) + "tls_client_ca_file = '$LAB_DIR/tls/ca.pem'\n",
        echo_service("rsa", 8002, &rsa_certificate(&lab, 4096)) + "tls_handshake_ms = 1000\n",
        relay("routed", 8003)
            .keys("route = [{ server_name = ['localhost'], pool = 'replayed' }]")
            .to_string(),
        relay("replayed", 8004).pool_keys("replay = true").to_string(),
    ];
    let lab = lab.serving(services.concat());
    let (mut echo, mut has_passed) = (Echo::connect(&lab, Echo::config(&lab)), true);
    let epochs = || ["a", "b"].map(|node| lab.node(node).epoch);
    println!("| load | median echo (ms) | slowest echo (ms) | result |\n|---|--:|--:|---|");
    for name in &args.loads {
        let line = format!(
            r#"TLS_CA=$LAB_DIR/tls/ca.pem python3 -B "$CLIENTS/expensive.py" {name} 2>>load.err"#
        );
        let (before, load) = (epochs(), lab.spawn(name, &line));
        let has_completed = || !load.received().is_empty();
        let [median, max] = echo
            .measure(|seconds| load.is_running() && seconds < if has_completed() { 4 } else { 60 });
        let problems = [
            (!load.is_running() || !has_completed()).then_some("the load failed"),
            (max > MAX_PAUSE_MS).then_some("the session stalled"),
            (epochs() != before).then_some("the view changed"),
        ];
        load.kill();
        let problems = problems.into_iter().flatten().collect::<Vec<_>>().join(", ");
        has_passed &= problems.is_empty();
        println!(
            "| {name} | {median:.1} | {max:.1} | {} |",
            if problems.is_empty() { "passed" } else { &problems }
        );
    }
    if !has_passed {
        lab.print_logs();
    }
    has_passed
}
