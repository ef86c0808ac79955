//! `scripts/drill replay`: unmodified backends die in the middle of a response.

mod clients;
mod servers;

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use clients::Fetcher;
use harness::*;
use servers::web_servers;

use crate::report::spread;

const CASES: [&str; 7] = ["nginx", "apache", "paced", "differs", "sftp", "machines", "proxies"];
const MIB: u64 = 1 << 20;
/// More than all buffers between a backend and its client.
const MARGIN: u64 = 48 * MIB;

/// Kill backends in the middle of a response, and verify every byte that clients receive
#[derive(clap::Args)]
#[command(after_help = "\
A kill counts only if the backend's socket shows a partially written response. Meanwhile, eight keep-alive connections
request small files.

  nginx, apache  kill the backend, the primary, and both, during large downloads
  paced          run the same kills on streams that nginx sends at 1 MiB/s
  differs        change one byte in the other backend's file; expect a reset and no data from that backend
  sftp           interrupt a transfer that cannot be replayed; expect an error and no corrupted data
  machines       fail a whole machine (node and nginx), covering both the primary and the backup
  proxies        run the first three cases with HAProxy and nginx as the proxy, for comparison

Requires the Debian packages nginx-light, apache2-bin, haproxy and openssh-server, but does not use their services.")]
pub struct Args {
    /// Number of kills of each kind
    #[arg(long, default_value = "20", value_parser = crate::positive())]
    rounds: u64,
    /// Size of the large download in MiB. Too much of a file below 128 MiB would fit in the buffers
    #[arg(long, default_value = "1024", value_parser = crate::positive().range(128..))]
    mib: u64,
    #[arg(value_parser = CASES, default_values = CASES)]
    cases: Vec<String>,
}

#[derive(Default)]
struct Results {
    rows: String,
    checks: Vec<(String, bool)>,
}

pub fn run(args: &Args) -> bool {
    for case in &args.cases {
        require(match &**case {
            "apache" => "need_programs apache2:apache2-bin",
            "proxies" => "need_programs nginx:nginx-light apache2:apache2-bin haproxy:haproxy",
            "sftp" => "need_programs sshd:openssh-server sftp:openssh-client",
            _ => "need_programs nginx:nginx-light",
        });
    }
    let (mut lab, mut results) =
        (Lab::up_with(&["--backend"]).with_web_ports(), Results::default());
    lab.sh(&format!("head -c {}M /dev/urandom >large; head -c 1M /dev/urandom >paced", args.mib));
    lab.sh("for kib in 1 4 30; do head -c ${kib}K /dev/urandom >small-$kib; done");
    for case in &args.cases {
        let pool =
            |name, port, keys| Service::relay(name, port).to(&["a", "b"], port).pool_keys(keys);
        // Resending most of the large file would take longer than `replay_pause_ms`.
        let http = format!(
            "replay = true\nreplay_ranges = {}\n{}",
            case != "differs",
            if case == "machines" { CHECKS } else { "" }
        );
        let ssh = pool("ssh", 2222, "replay = 'plain'\nreplay_kib = 1024");
        if case != "proxies" {
            lab = lab.serving(format!(
                "{}{}{ssh}",
                pool("large", 8080, &http),
                pool("small", 8081, &http)
            ));
        }
        let mut series = |front, load, victims: &[&str]| {
            let proxy = (front != "Holdfast").then(|| servers::proxy(&lab, front));
            let series = Series { lab: &lab, front, proxy, load, servers: web_servers(&lab, load) };
            victims.iter().for_each(|killed| series.run(killed, args.rounds, &mut results));
        };
        let victims = &["server", "node", "both"];
        match &**case {
            "differs" => results.checks.extend(differs(&lab)),
            "sftp" => results.checks.push(sftp(&lab)),
            "machines" => series("Holdfast", "nginx", &["machine"]),
            "proxies" => {
                for front in ["HAProxy", "nginx"] {
                    CASES[..3].iter().for_each(|load| series(front, load, victims));
                }
            }
            load => series("Holdfast", load, victims),
        }
        lab.run(&["stop"]);
    }
    if !results.rows.is_empty() {
        println!(
            "| proxy | backend | killed | kills | downloads lost | small requests failed | data | median stall | longest stall |"
        );
        print!("{}|\n{}", "| --- ".repeat(9), results.rows);
    }
    for (claim, is_true) in &results.checks {
        println!("{:6} {claim}", if *is_true { "ok" } else { "FAILED" });
    }
    results.checks.iter().all(|check| check.1)
}

/// Returns the backend that has the only download, if there is just one.
fn busy_one(servers: &[Backend; 2]) -> Option<&Backend> {
    let counts = servers.each_ref().map(|server| server.written().len());
    (counts[0] + counts[1] == 1).then(|| &servers[counts[1]])
}

fn with_commas(number: u64) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", with_commas(number / 1000), number % 1000)
    }
}

/// Kills under one kind of download, behind Holdfast or another proxy.
struct Series<'a> {
    lab: &'a Lab,
    front: &'a str,
    /// It is restarted as soon as it is dead, in place of a backup.
    proxy: Option<Backend>,
    load: &'a str,
    servers: [Backend; 2],
}

impl Series<'_> {
    fn run(&self, killed: &str, rounds: u64, results: &mut Results) {
        let (lab, is_ours) = (self.lab, self.proxy.is_none());
        let address = if is_ours { VIP } else { BACKEND_HOST };
        let replays =
            || if is_ours { count(&lab.pool("large")["counters"]["replayed"]) } else { 0 };
        lab.await_backends("");
        let (before, small) = (replays(), [(); 8].map(|()| Fetcher::small_requests(lab, address)));
        let scenario = Scenario::new(lab, small.iter().map(Arc::as_ref));
        let (mut downloads, mut stalls) = (Vec::<Arc<Fetcher>>::new(), Vec::new());
        for _ in 0..2 * rounds + 5 {
            let kills = stalls.len() as u64;
            scenario.await_progress();
            if kills == rounds {
                break;
            }
            if downloads
                .last()
                .is_none_or(|it| it.end.get().is_some() || it.received() + MARGIN >= it.size)
            {
                downloads.iter().for_each(|it| _ = it.reach(u64::MAX));
                downloads.push(Fetcher::download(
                    lab,
                    address,
                    if self.load == "paced" { "paced" } else { "large" },
                ));
            }
            let download = downloads.last().unwrap();
            // The last kill comes near the end, where a replay takes longest.
            let late = if kills + 1 == rounds { download.size.saturating_sub(MARGIN) } else { 0 };
            download.reach(late.max(download.received() + MIB.min(download.size / 8)));
            stalls.extend(self.strike(&scenario, download, killed, kills));
        }
        let lost = downloads.iter().filter(|it| !it.reach(it.size));
        let lost: Vec<_> = lost.map(|it| (it.received(), it.end.get())).collect();
        scenario.verify();
        let (kills, replays) = (stalls.len() as u64, replays() - before);
        let failed: u64 = small.iter().map(|it| it.outages.load(SeqCst)).sum();
        let asked =
            with_commas(failed + small.iter().map(|it| it.responses.load(SeqCst)).sum::<u64>());
        let is_corrupt = downloads.iter().chain(&small).any(|it| it.is_corrupt.load(SeqCst));
        let data = if is_corrupt { "CORRUPT" } else { "intact" };
        let stalls = spread(stalls.into_iter().flatten());
        let stalls =
            stalls.map_or("- | -".into(), |[median, max]| format!("{median:.2} s | {max:.2} s"));
        let (names, losses) =
            ([self.front, self.load, killed], format!("{} of {}", lost.len(), downloads.len()));
        let row = format!(
            "| {} | {kills} | {losses} | {failed} of {asked} | {data} | {stalls} |\n",
            names.join(" | ")
        );
        eprint!("{row}");
        results.rows += &row;
        let has_failed =
            !lost.is_empty() || failed > 0 || is_corrupt || killed != "node" && replays < kills;
        if kills < rounds || is_ours && has_failed {
            let problem = format!(
                "{kills} kills, {replays} replays, lost downloads (offset, error): {lost:?}"
            );
            results.checks.push((format!("{}: {problem}", names.join(", ")), false));
            lab.print_logs();
        }
    }

    /// Kills and repairs once, unless no backend is in the middle of the response. Returns the stall in seconds if
    /// the download has survived.
    fn strike(
        &self,
        small: &Scenario<'_>,
        download: &Fetcher,
        killed: &str,
        number: u64,
    ) -> Option<Option<f64>> {
        let (lab, server) = (self.lab, busy_one(&self.servers)?);
        // The backends take turns, so each machine is lost as the primary's and then as the backup's.
        if killed == "machine" && (lab.primary() == server.host) != (number % 4 < 2) {
            lab.run(&["switchover"]);
        }
        let front =
            self.proxy.as_ref().map_or_else(|| Fault::Kill(lab.primary()), Fault::KillBackend);
        let backend = Fault::KillBackend(server);
        let faults = match killed {
            "server" => vec![backend],
            "node" => vec![front],
            "both" => vec![front, backend],
            _ => vec![Fault::Unplug(server.host), Fault::Kill(server.host), backend],
        };
        download.stall_us.store(0, SeqCst);
        // A stopped backend cannot finish between the check and the kill.
        server.signal(Signal::STOP);
        let written: u64 = server.written().iter().sum();
        let is_partial = (download.received().max(1)..download.size / 100 * 99).contains(&written);
        faults.iter().filter(|_| is_partial).for_each(|fault| fault.inject(lab));
        server.signal(Signal::CONT);
        let has_survived =
            is_partial.then(|| download.reach(written + MIB.min(download.size / 100)))?;
        let stall_s = download.stall_us.load(SeqCst) as f64 / 1e6;
        if self.proxy.is_none() {
            small.await_progress();
        }
        faults.iter().rev().for_each(|fault| fault.repair(lab));
        lab.await_backends("");
        Some(has_survived.then_some(stall_s))
    }
}

fn differs(lab: &Lab) -> [(String, bool); 2] {
    lab.sh("head -c 96M large | tee differs-a differs-b >differs");
    let servers = web_servers(lab, "nginx");
    let download = Fetcher::download(lab, VIP, "differs");
    download.reach(MIB);
    let first = busy_one(&servers).expect("one backend should have the download");
    first.signal(Signal::STOP);
    let (written, other) = (first.written()[0], format!("differs-{}", peer_of(first.host)));
    let mut content = lab.read(&other);
    content[1000] ^= 1;
    std::fs::write(lab.scratch(&other), content).unwrap();
    // nginx derives its ETag from the length and the modification time, so only the content differs.
    lab.sh(&format!("touch -r differs-{} {other}", first.host));
    first.signal(Signal::KILL);
    download.reach(u64::MAX);
    let is_reset =
        matches!(download.end.wait(), Err(error) if error.kind() == ErrorKind::ConnectionReset);
    let is_correct = !download.is_corrupt.load(SeqCst)
        && (download.received()..download.size).contains(&written);
    let [got, of] = [download.received(), written].map(with_commas);
    let detected = "differs: a one-bit difference is detected and the client connection is reset";
    let correct =
        format!("differs: received {got} correct bytes of the {of} that the first backend wrote");
    [
        (detected.into(), is_reset && lab.pool("large")["counters"]["diverged"] == 1),
        (correct, is_correct),
    ]
}

fn sftp(lab: &Lab) -> (String, bool) {
    let servers = ["a", "b"].map(|host| Backend::sshd(lab, host));
    let client = lab.spawn("sftp", "sftp -qF ssh.conf -l 80000 \"$VIP:$WORK/large\" copy");
    let len = || lab.scratch("copy").metadata().map_or(0, |file| file.len());
    wait_for("sftp to begin", 20, || len() > MIB);
    busy_one(&servers).expect("one backend should have the session").signal(Signal::KILL);
    wait_for("sftp to exit", 90, || !client.is_running());
    let code = client.exit_status().and_then(|it| it.code()).unwrap_or(-1);
    let is_correct = lab.succeeds(&format!("cmp -n {} copy large", len()));
    let claim = format!(
        "sftp: not replayed; exited with code {code} after {} correct bytes",
        with_commas(len())
    );
    (claim, code != 0 && is_correct && lab.pool("ssh")["counters"]["replayed"] == 0)
}
