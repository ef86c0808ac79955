//! `scripts/drill tls`: TLS sessions, handshakes and tickets survive takeovers, floods and renewals.

mod clients;
mod servers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use clients::Echo;
use clients::{ECHO_PORT, PAGES_PORT, Session, service_port};
use harness::*;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use servers::Delay;

const CLIENTS: [&str; 7] = ["curl", "openssl", "gnutls", "python", "go", "java", "chromium"];
const PAGES: &str = "10.77.0.10:8000";
/// A flood fills the queue with many seconds of work, so a session that waited behind it would exceed this.
const MAX_FLOOD_PAUSE_MS: f64 = 500.0;

/// Kill the primary repeatedly under unmodified TLS clients, then flood it and renew its certificate
#[derive(clap::Args)]
#[command(after_help = "\
The following must survive every kill:

  session     one session of each client, which stays open for the whole drill. openssl sends a KeyUpdate after every
              tenth line, and openssl and gnutls each have a second session with TLS 1.2
  handshake   a new TLS 1.3 handshake of each client, whose second flight is held back until the primary is dead
  ticket      a session ticket from the killed node
  replay      an HTTPS download whose backend is killed together with the primary

The drill then floods services that have RSA keys with handshakes. This must neither stall the sessions nor change any
node's role. Finally, it renews the certificate under load, and verifies that a reload rejects a mismatched key.

Requires the Debian packages nginx-light, curl, openssl, gnutls-bin, python3, golang-go, default-jdk-headless and
chromium, but does not use their system services.")]
pub struct Args {
    /// Number of kills
    #[arg(long, default_value = "20", value_parser = crate::positive())]
    rounds: u64,
    #[arg(value_parser = CLIENTS, default_values = CLIENTS)]
    clients: Vec<String>,
}

/// The numbers of checks and failures by case. The table is printed on drop, so also if the drill is aborted.
#[derive(Default)]
struct Table(BTreeMap<String, [u32; 2]>);

impl Table {
    fn record(&mut self, case: &str, has_passed: bool, found: impl std::fmt::Debug) {
        let [checks, failures] = self.0.entry(case.into()).or_default();
        *checks += 1;
        if !has_passed {
            *failures += 1;
            eprintln!("FAILED {case}, round {checks}: {found:?}");
        }
    }

    fn check_progress(&mut self, lab: &Lab, case: &str, sessions: &[Session]) {
        Scenario::new(lab, sessions).await_progress();
        for (name, result) in sessions.iter().map(|it| (it.name(), it.verify())) {
            self.record(&format!("{case}: {name}"), result.is_ok(), result);
        }
    }

    fn has_passed(&self) -> bool {
        self.0.values().all(|[_, failures]| *failures == 0)
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        println!("| case | checks | failures |\n|---|--:|--:|");
        self.0
            .iter()
            .for_each(|(case, [checks, failures])| println!("| {case} | {checks} | {failures} |"));
    }
}

pub fn echo_service(name: &str, port: u16, keys: &str) -> String {
    format!("[[cluster.service]]\nname = '{name}'\nkind = 'echo'\nport = {port}\n{keys}\n")
}

/// Creates a certificate with an RSA key, and returns the setting that selects it.
pub fn rsa_certificate(lab: &Lab, bits: u16) -> String {
    lab.sh(&format!(
        "openssl req -x509 -nodes -subj /CN=localhost -newkey rsa:{bits} -keyout - >{bits}.pem"
    ));
    format!("tls_cert_file = '$WORK/{bits}.pem'")
}

pub fn run(args: &Args) -> bool {
    let lab = Lab::up_with(&["--tls"]).with_web_ports();
    for client in &args.clients {
        let (program, build) = match &**client {
            "go" => ("go:golang-go", "go build \"$CLIENTS/tls.go\""),
            "java" => ("javac:default-jdk-headless", "javac -d . \"$CLIENTS/Client.java\""),
            "gnutls" => ("gnutls-cli:gnutls-bin", ""),
            "chromium" => ("chromium:chromium", ""),
            _ => ("", ""),
        };
        require(&format!("need_programs python3:python3 nginx:nginx-light {program}"));
        lab.sh(build);
    }
    lab.sh("head -c 4M /dev/urandom >download");
    // The rate limit keeps the backend busy until the kill.
    let site = "server { listen 8080; root $WORK; limit_rate 1m; }";
    let backends = ["a", "b"].map(|host| Backend::nginx(&lab, host, 8080, site));
    servers::serve_pages(&lab, PAGES);
    // The handshakes of a round wait until the slowest client has started.
    let keys = format!("{}\ntls_handshake_ms = 120000\nlog_connections = true", Service::TLS);
    let files = Service::relay("files", 8080).to(&["a", "b"], 8080).keys(&keys);
    let files = files.pool_keys("replay = true").pool_keys(CHECKS);
    let pages = Service::relay("pages", PAGES_PORT).backend("drill", PAGES).keys(&keys);
    let rsa = [2048, 4096]
        .map(|bits| echo_service(&format!("rsa{bits}"), bits, &rsa_certificate(&lab, bits)));
    let lab = lab.serving(format!(
        "{files}{pages}{}{}",
        echo_service("lines", ECHO_PORT, &keys),
        rsa.concat()
    ));

    let with_tls12 = args.clients.iter().filter(|it| *it == "openssl" || *it == "gnutls");
    let names = args.clients.iter().cloned().chain(with_tls12.map(|it| format!("{it}, TLS 1.2")));
    let sessions: Vec<_> =
        names.map(|it| Session::start(&lab, &it, VIP, service_port(&it))).collect();
    let mut table = Table::default();
    table.check_progress(&lab, "session", &sessions);
    for number in 1..=args.rounds {
        assert!(table.has_passed(), "a check has failed");
        round(&lab, &args.clients, &sessions, &backends, &mut table);
        eprintln!("round {number} of {}", args.rounds);
    }
    [2048, 4096].into_iter().for_each(|bits| flood(&lab, bits, &sessions, &mut table));
    renewal(&lab, &sessions, &mut table);
    table.has_passed()
}

fn counter(lab: &Lab, path: &str) -> u64 {
    count(lab.node(lab.primary()).details["tls"].pointer(path).unwrap())
}

fn round(
    lab: &Lab,
    names: &[String],
    sessions: &[Session],
    backends: &[Backend],
    table: &mut Table,
) {
    let delays: Vec<Arc<Delay>> = names.iter().map(|_| Arc::default()).collect();
    let start = |(name, delay): (&String, &Arc<Delay>)| {
        Session::start(lab, name, "localhost", Arc::clone(delay).start(lab, service_port(name)))
    };
    let newcomers: Vec<_> = names.iter().zip(&delays).map(start).collect();
    wait_for("the clients' second flights", 60, || {
        delays.iter().all(|it| it.holding.get().is_some())
    });
    lab.await_backends("files");
    assert!(counter(lab, "/in_progress") >= names.len() as u64, "a handshake is not in progress");
    let counters = || {
        let replayed = count(&lab.pool("files")["counters"]["replayed"]);
        [replayed, counter(lab, "/key_updates"), counter(lab, "/failures/interrupted")]
    };
    let (before, tickets) = (counters(), Echo::config(lab));
    Echo::connect(lab, Arc::clone(&tickets));
    let curl =
        lab.spawn("curl", r#"curl -sS --cacert "$LAB_DIR/tls/ca.pem" https://$VIP:8080/download"#);
    wait_for("the download to begin", 60, || !curl.times().is_empty());
    let busy = backends.iter().find(|it| it.written().iter().any(|bytes| *bytes > 1000)).unwrap();

    let faults = [Fault::Kill(lab.primary()), Fault::KillBackend(busy)];
    Scenario::new(lab, sessions).survive(&faults);
    delays.iter().for_each(|delay| _ = delay.released.set(()));
    table.check_progress(lab, "handshake", &newcomers);
    table.check_progress(lab, "session", sessions);
    let kind = Echo::connect(lab, tickets).0.conn.handshake_kind();
    table.record("ticket", kind == Some(rustls::HandshakeKind::Resumed), kind);
    let is_intact = curl.wait(60).is_ok() && curl.received() == lab.read("download");
    faults.iter().rev().for_each(|fault| fault.repair(lab));
    let after = counters();
    let [replays, key_updates, interrupted] = [0, 1, 2].map(|index| after[index] - before[index]);
    table.record(
        "replay",
        is_intact && replays == 1,
        format!("intact: {is_intact}, replays: {replays}"),
    );
    if names.contains(&"openssl".into()) {
        table.record("KeyUpdate", key_updates > 0, "the node received none");
    }
    // A browser would hide a failed handshake by starting another.
    table.record("no interrupted handshake", interrupted == 0, interrupted);
}

/// Floods the service with an RSA key of this size, which is also its port.
fn flood(lab: &Lab, bits: u16, sessions: &[Session], table: &mut Table) {
    let epochs = || ["a", "b"].map(|node| lab.node(node).epoch);
    let epochs_before = epochs();
    let primary = lab.primary();
    let mut echo = Echo::connect(lab, Echo::config(lab));

    let flood = lab.spawn("flood", &format!("python3 \"$CLIENTS/flood.py\" $VIP {bits}"));
    let [median, max] = echo.measure(|seconds| seconds < 10);
    table.check_progress(lab, "session", sessions);
    flood.kill();

    let service = format!("rsa{bits}");
    let is_warning = |line: &str| line.contains(&service) && line.contains("tls_max_handshakes");
    let was_full = lab.log(primary).lines().any(is_warning);

    let case = format!("flood with RSA {bits}");
    let summary = format!("echo median {median:.1} ms, maximum {max:.1} ms");
    eprintln!("{case}: {summary}");
    table.record(&format!("{case}: full queue"), was_full, "the node logged no warning");
    table.record(&format!("{case}: no stall"), max < MAX_FLOOD_PAUSE_MS, summary);
    table.record(&format!("{case}: no failover"), epochs() == epochs_before, "the epoch changed");
}

fn renewal(lab: &Lab, sessions: &[Session], table: &mut Table) {
    let served =
        || Echo::connect(lab, Echo::config(lab)).0.conn.peer_certificates().unwrap()[0].to_vec();
    let reload = || ["a", "b"].map(|node| lab.try_holdfast("reload", node, &[]).status.code());
    let (old, old_key) = (served(), std::fs::read(lab.file("tls/privkey.pem")).unwrap());
    lab.run(&["renew"]);
    let new = CertificateDer::from_pem_file(lab.file("tls/cert.pem")).unwrap().to_vec();
    std::thread::scope(|scope| {
        // The handshakes continue until this is dropped, which a panic does too.
        let running = Arc::new(());
        let loads = [(); 4].map(|()| {
            let running = Arc::downgrade(&running);
            let next = move || (running.strong_count() > 0).then(served);
            scope.spawn(move || std::iter::from_fn(next).collect::<BTreeSet<_>>())
        });
        Scenario::new(lab, sessions).await_progress();
        let codes = reload();
        table.record("renewal: reload", codes == [Some(0); 2], codes);
        table.record("renewal: new certificate", served() == new, "wrong on the primary");
        std::fs::write(lab.file("tls/privkey.pem"), old_key).unwrap();
        let codes = reload();
        table.record(
            "renewal: mismatched key is rejected",
            codes == [Some(1); 2] && served() == new,
            codes,
        );
        table.check_progress(lab, "session", sessions);
        drop(running);
        let both = BTreeSet::from([old, new.clone()]);
        let saw_both = loads.map(|load| load.join().is_ok_and(|seen| seen == both));
        table.record("renewal: concurrent handshakes", saw_both == [true; 4], saw_both);
    });
    lab.run(&["switchover"]);
    table.record("renewal: new certificate", served() == new, "wrong on the former backup");
}
