//! The same clients and backends behind Holdfast, and then behind HAProxy with keepalived.

use std::time::Instant;

use harness::*;
use serde_json::Value;

use super::{Args, postgres};

/// Long enough for an idle client to notice that its connection has died.
const ROUND_S: u64 = 8;

pub fn run(args: &Args) -> bool {
    require("need_programs haproxy:haproxy keepalived:keepalived python3:python3");
    let tallies = ["holdfast", "haproxy"].map(|side| run_behind(args, side));
    println!("{:10}  {:30}  HAProxy and keepalived", "", "Holdfast");
    println!("client      errors   lost longest stall   errors   lost longest stall");
    let mut has_passed = tallies[0]["unanswered"] == 0;
    for name in ["Redis", "PostgreSQL", "nginx", "watch"] {
        let cells = tallies.each_ref().map(|tally| {
            let [errors, lost, ms] = ["errors", "lost", "longest_stall_ms"]
                .map(|key| count(&tally["clients"][name][key]));
            format!("{errors:6} {lost:6} {ms:10} ms")
        });
        println!("{name:10}  {}", cells.join("   "));
        // A page is occasionally in transit when its backend dies. A node that dies must not break any.
        let allowed = if name == "nginx" { 1 + args.rounds / 5 } else { 0 };
        has_passed &= count(&tallies[0]["clients"][name]["errors"]) <= allowed;
    }
    has_passed
}

fn web(lab: &Lab, number: u16) -> Backend {
    let port = 8080 + number;
    Backend::nginx(
        lab,
        "backend",
        port,
        &format!("server {{ listen {port}; return 200 'right\\n'; }}"),
    )
}

fn services(args: &Args, webs: u16) -> String {
    let [redis, postgres] = [("redis", 6379), ("postgres", 5432)]
        .map(|(name, port)| args.service(name, port).to(&["backend"], port));
    let add =
        |all: Service, n| all.backend(&format!("web-{n}"), &format!("{BACKEND_HOST}:{}", 8080 + n));
    format!("{redis}{postgres}{}", (1..=webs).fold(Service::relay("nginx", 8080), add))
}

/// Calls a function of `scripts/haproxy.sh` while there are `webs` web servers.
fn haproxy(lab: &Lab, webs: u16, call: &str) -> String {
    lab.sh(&format!(r#". "$REPO/scripts/lib.sh"; . "$REPO/scripts/haproxy.sh"; web_port() {{ echo $((8080 + $1)); }}
        WEB=($(seq {webs})) BACKEND_ADDRESS={BACKEND_HOST} REDIS_PORT=6379; {call}"#))
}

/// Returns what the clients have noticed.
fn run_behind(args: &Args, side: &str) -> Value {
    let (mut lab, is_ours) = (Lab::up_with(&["--backend"]), side == "holdfast");
    let _backends = [postgres(&lab), Backend::redis(&lab, "backend")];
    let mut webs: Vec<_> = (1..=3).map(|number| web(&lab, number)).collect();
    if is_ours {
        lab = lab.serving(services(args, 3))
    } else {
        _ = haproxy(&lab, 3, "start_haproxy")
    }
    let publisher = lab.shell("backend", &format!("redis-cli -h {BACKEND_HOST}"));
    Client::fed("news", publisher, 50, |_| "PUBLISH steady news\n".into());
    let steady = lab.spawn("steady", r#"python3 "$CLIENTS/steady.py" $VIP "$STOP""#).holding(15);
    Scenario::new(&lab, [&steady]).await_progress();
    for round in 1..=args.rounds {
        let (began, new) = (Instant::now(), webs.len() as u16 + 1);
        webs.push(web(&lab, new));
        if is_ours {
            // The pool of web servers is the last table in a node's file.
            let added = services(args, new).replace(&services(args, new - 1), "");
            lab = lab.set("LAB_EXTRA", services(args, new));
            lab.sh(&format!(r#"cd "$LAB_DIR"; for node in a b; do echo "{added}" >>$node.toml; holdfast reload -s $node.sock; done"#));
        } else {
            haproxy(&lab, new - 1, &format!("add_to_haproxy {new}"));
        }
        let command = |action| match is_ours {
            true => lab.holdfast("backends", lab.primary(), &[action, "nginx/web-2"]),
            false => haproxy(&lab, new, &format!("order_haproxy {action} web/web-2")),
        };
        command("drain");
        elapse(fastrand::u64(200..700));
        let killed =
            if is_ours { lab.primary().into() } else { haproxy(&lab, new, "serving_haproxy") };
        match is_ours {
            true => lab.run(&["kill", &killed]),
            false => haproxy(
                &lab,
                new,
                &format!("kill_haproxy {killed}; until_true 20 VRRP serving_haproxy"),
            ),
        };
        // The drained backend gets clients again while it is dead. Then a backend that has clients dies.
        webs[1].signal(Signal::KILL);
        command("undrain");
        elapse(500);
        webs[0].signal(Signal::KILL);
        elapse(500);
        webs[..2].iter().for_each(|web| web.restart(&lab));
        match is_ours {
            true => lab.run(&["start", &killed]),
            false => haproxy(&lab, new, &format!("revive_haproxy {killed}")),
        };
        eprintln!("{side}, round {round}: node {killed} was killed and restarted");
        elapse((ROUND_S * 1000).saturating_sub(began.elapsed().as_millis() as u64));
    }
    Scenario::new(&lab, [&steady]).verify();
    steady.json()
}
