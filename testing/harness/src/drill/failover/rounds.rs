//! The drills that kill one node in each round.

use std::collections::BTreeSet;
use std::time::Instant;

use harness::{ECHO, Fault, Lab, STREAM, Scenario, VIP, peer_of, text, wait_for};
use serde_json::{Value, json};

use super::*;
use crate::report::{Column, Report, conclude, print_spread};

const ROUND: Column = ("round", "round", 5);
const KILLED: Column = ("killed", "killed", -6);
const AFTER: Column = ("after", "after_ms", 6);
const SUSPECT: Column = ("suspect", "suspect_us", 8);
const FIRST_PACKET: Column = ("first packet", "first_packet_us", 13);
const RESULT: Column = ("result", "ok", -1);

fn start(lab: &Lab, args: &Args, ingress: &str) {
    // The switch does not flood a virtual MAC that it has learned in an earlier round.
    lab.sh("ip link set lan type bridge fdb_flush");
    lab.run_with(&[("LAB_INGRESS", ingress)], &["start"]);
    _ = ["lan", "link"].map(|network| lab.run(&["loss", network, &args.loss]));
}

pub fn fresh_pairs(args: &Args) -> bool {
    let lab = lab(args, &["--register", &args.register]);
    let mut report = Report::new(&[
        ROUND,
        KILLED,
        AFTER,
        ("client", "direction", -8),
        ("ingress", "ingress", -7),
        SUSPECT,
        FIRST_PACKET,
        ("busy", "busy_us", 8),
        ("echo", "echo_us", 8),
        RESULT,
    ]);
    for round in 0..args.rounds as usize {
        // Each ingress mode gets a download and an upload.
        let ingress =
            if args.ingress == "both" { ["switch", "flood"][round / 2 % 2] } else { &args.ingress };
        let direction = ["download", "upload"][round % 2];
        lab.run(&["stop"]);
        start(&lab, args, ingress);
        let clients = round_clients(&lab, direction == "upload");
        let (scenario, after_ms) = (Scenario::new(&lab, &clients), jitter(200..1700));
        let killed = if args.victim == "primary" { lab.primary() } else { lab.backup() };
        scenario.survive(&[Fault::Kill(killed)]);
        let (failed, takeover) = (scenario.failures(), lab.node(peer_of(killed)).takeover);
        let [suspect, first] =
            ["suspicion_us", "first_packet_us"].map(|key| takeover[key].as_i64());
        let row = json!({
            "round": round + 1, "killed": killed, "after_ms": after_ms, "suspect_us": suspect,
            "first_packet_us": first, "takeover_us": first.zip(suspect).map(|it| it.0 - it.1),
            "ingress": ingress, "direction": direction,
            "busy_us": gap_us(&clients, "busy"), "echo_us": gap_us(&clients, "echo"),
        });
        if !report.add(row, &failed) {
            lab.print_logs();
        }
    }
    summarize(&report);
    conclude(&report.rows, args.json.as_deref())
}

fn summarize(report: &Report) {
    type Pause<'a> = &'a dyn Fn(&Value) -> Option<f64>;
    let busy = |row: &Value, direction: &str| {
        row["busy_us"].as_f64().filter(|_| row["direction"] == direction)
    };
    let pauses: [(_, Pause<'_>); 2] = [
        ("upload", &|row| busy(row, "upload")),
        ("interactive echo", &|row| row["echo_us"].as_f64()),
    ];
    let label = |name: &str| format!("  {:39}", format!("{name}:"));
    println!("{}", report.totals("rounds"));
    report.print_spread("failure detection to first packet:       ", "takeover_us");
    report.print_spread("longest pause of the busy client:        ", "busy_us");
    for direction in ["download", "upload"] {
        print_spread(&label(direction), &report.rows, |row| busy(row, direction));
    }
    report.print_spread("longest pause of interactive echo:       ", "echo_us");
    let modes: BTreeSet<_> = report.rows.iter().map(|row| text(&row["ingress"])).collect();
    let rows_of = |mode: String| report.rows.iter().filter(move |row| row["ingress"] == mode);
    for mode in &modes {
        println!("pause excluding failure detection, ingress {mode}:");
        for (name, us) in pauses {
            let excess = |row: &Value| Some((us(row)? - row["suspect_us"].as_f64()?).max(0.0));
            print_spread(&label(name), rows_of(mode.clone()), excess);
        }
    }
    let bounds = [20, 40, 50, 60, 70, 80, 100, 150, 200, 250, 300, 400, 600, 1000];
    for (name, us) in pauses {
        let bucket =
            |row: &Value| us(row).map(|us| bounds.partition_point(|ms| us > f64::from(ms * 1000)));
        print!("\n{:28}", format!("{name} pauses"));
        modes.iter().for_each(|mode| print!("  {mode:24}"));
        for index in report.rows.iter().filter_map(bucket).collect::<BTreeSet<_>>() {
            print!(
                "\n{:>25} ms",
                bounds.get(index).map_or("more than 1000".into(), |ms| format!("up to {ms}"))
            );
            for mode in &modes {
                let count = rows_of(mode.clone()).filter(|row| bucket(row) == Some(index)).count();
                print!("  {count:3} {:20}", "#".repeat(count));
            }
        }
        println!();
    }
}

pub fn alternate(args: &Args) -> bool {
    let lab = lab(args, &["--register", &args.register]).set("LAB_INGRESS", &args.ingress);
    start(&lab, args, &args.ingress);
    let mut lasting = light_clients(&lab, "first-");
    lasting.push(lab.load("first-busy", STREAM, "download --endless"));
    let mut report = Report::new(&[
        ROUND,
        KILLED,
        AFTER,
        SUSPECT,
        FIRST_PACKET,
        ("in sync", "in_sync_ms", 8),
        ("paused", "paused_us", 8),
        RESULT,
    ]);
    for round in 1..=args.rounds {
        let clients = [lab.download("curl", VIP, FILE, "8M"), lab.load("both", ECHO, BOTH_WAYS)];
        let (after_ms, killed) = (jitter(0..1000), lab.primary());
        Scenario::new(&lab, &lasting).survive(&[Fault::Kill(killed)]);
        let restarted = Instant::now();
        Fault::Kill(killed).repair(&lab);
        let (in_sync_ms, survivor) = (restarted.elapsed().as_millis(), lab.node(peer_of(killed)));
        let row = json!({
            "round": round, "killed": killed, "after_ms": after_ms, "in_sync_ms": in_sync_ms,
            "suspect_us": survivor.takeover["suspicion_us"],
            "first_packet_us": survivor.takeover["first_packet_us"],
            "paused_us": survivor.details["handover"]["longest_pause_us"],
        });
        if !report.add(row, &[Scenario::new(&lab, &clients).failures(), lost(&lasting)].concat()) {
            lab.print_logs();
            break;
        }
    }
    let failed = Scenario::new(&lab, &lasting).failures();
    println!("{}", report.totals("rounds"));
    report.print_spread("last heartbeat to first packet:  ", "first_packet_us");
    print_spread("node start to in sync:           ", &report.rows, |row| {
        Some(row["in_sync_ms"].as_f64()? * 1e3)
    });
    report.print_spread("pause during the state transfer: ", "paused_us");
    let [busy, echo] = ["first-busy", "first-echo"].map(|name| gap_us(&lasting, name) / 1000);
    println!("longest pause of the long-lived clients: download {busy} ms, echo {echo} ms");
    conclude(&report.rows, args.json.as_deref()) && failed.is_empty()
}

pub fn crosswise(args: &Args) -> bool {
    // With the early rule, responses do not wait for the backup, so its death should not delay the other service.
    let lab = Lab::up_with(&["--crosswise", "--commit", "swfr"]);
    lab.run(&["start"]);
    let both = |node: &str| [lab.node(node), lab.node(&format!("west/{node}"))];
    let settle = || {
        wait_for("both clusters to be in sync", 30, || {
            lab.nodes().flat_map(both).all(|it| it.in_sync)
        })
    };
    let mut report = Report::new(&[
        ROUND,
        KILLED,
        ("pause (moved)", "moved_us", 19),
        ("pause (stayed)", "stayed_us", 19),
        RESULT,
    ]);
    for round in 1..=args.rounds {
        let (killed, sides) =
            if round % 2 == 1 { ("a", ["east", "west"]) } else { ("b", ["west", "east"]) };
        let mut clients = Vec::new();
        for (side, vip, file) in
            [("east", VIP, "www/1m.bin"), ("west", "10.77.0.101", "west/www/1m.bin")]
        {
            clients.push(lab.load(&format!("{side}-echo"), &format!("{vip}:7"), INTERACTIVE));
            clients.push(lab.load(&format!("{side}-both"), &format!("{vip}:7"), BOTH_WAYS));
            clients.push(lab.download(&format!("{side}-curl"), vip, file, "500K"));
        }
        jitter(0..1000);
        let scenario = Scenario::new(&lab, &clients);
        let has_both = |_: &Lab| both(peer_of(killed)).iter().all(|it| it.serving);
        scenario.disturb(|lab| _ = lab.run(&["kill", killed]), has_both);
        let failed = scenario.failures();
        lab.run(&["start", killed]);
        settle();
        lab.run_with(&[("LAB_CLUSTER", sides[0])], &["switchover", killed]);
        settle();
        let [moved, stayed] = sides.map(|side| gap_us(&clients, &format!("{side}-echo")));
        report.add(
            json!({ "round": round, "killed": killed, "moved_us": moved, "stayed_us": stayed }),
            &failed,
        );
    }
    println!("{}", report.totals("rounds"));
    report.print_spread("longest pause of the service that moved:  ", "moved_us");
    report.print_spread("longest pause of the service that stayed: ", "stayed_us");
    conclude(&report.rows, args.json.as_deref())
}
