//! Two groups on two nodes, which are killed in turn under clients that stay to the end.

use std::collections::{BTreeMap, HashSet};
use std::time::UNIX_EPOCH;

use harness::*;
use serde_json::{Value, json};

use super::{Args, jitter, lost};
use crate::report::{conclude, ms, print_spread};

/// The connections of each kind. By hash, all fall into one group once in eight million runs.
const CONNECTIONS: usize = 24;
const DAY_US: u64 = 86_400_000_000;

/// The Unix times of a round's events.
struct Round {
    killed: Node,
    killed_us: u64,
    removal_us: Option<u64>,
    restarted_us: u64,
    home_us: u64,
}

pub fn run(args: &Args) -> bool {
    let is_wanted = |way: &&str| args.way.as_ref().is_none_or(|it| it == "all" || it == way);
    let ways = ["address", "flood", "switch"].into_iter().filter(is_wanted);
    conclude(
        &ways.map(|way| run_way(args, way)).inspect(print).collect::<Vec<_>>(),
        args.json.as_deref(),
    )
}

fn run_way(args: &Args, way: &str) -> Value {
    let (by, ingress, vips) = if way == "address" { (way, "switch", 2) } else { ("hash", way, 1) };
    let options = format!(
        "--groups 2 --group-by {by} --ingress {ingress} --backend --register {}",
        args.register
    );
    let lab = Lab::up_with(&options.split(' ').collect::<Vec<_>>()).set("LAB_HOME_AFTER_S", "1");
    let _backends = [1007, 2007].map(|port| Backend::echo(&lab, "backend", port));
    let relay = Service::relay("relay", 1007).to(&["backend"], 1007);
    let forward =
        Service::relay("forward", 1008).to(&["backend"], 2007).pool_keys("forward = true");
    let lab = lab.serving(format!("{relay}{forward}"));
    await_home(&lab);
    let (mut clients, each) = (Vec::new(), CONNECTIONS / vips);
    for vip in 0..vips {
        let load = |port, kind| {
            let target = format!("10.77.0.10{vip}:{port}");
            lab.load(&target, &target, &format!("{kind} -n {each} --list-gaps 5"))
        };
        clients.extend([7, 1007, 1008].map(|port| load(port, "echo --interval 20")));
        clients.push(load(19, "download --endless --rate 1").holding(each));
    }
    // Only the nodes know a connection's group.
    let mut listed = Vec::new();
    wait_for("connections of each kind in both groups", 10, || {
        listed = lab.rows("conns", "a");
        let kinds: HashSet<_> = listed.iter().map(|it| (&it["service"], &it["group"])).collect();
        listed.len() >= 4 * CONNECTIONS && kinds.len() == 8
    });
    let (scenario, mut rounds) = (Scenario::new(&lab, &clients), Vec::new());
    while rounds.len() < args.rounds as usize && lost(&clients).is_empty() {
        eprintln!("{way}: round {} of {}", rounds.len() + 1, args.rounds);
        rounds.push(round(&lab, &scenario, rounds.len() % 2));
    }
    let is_ok = lost(&clients).is_empty() & scenario.failures().is_empty();
    if !is_ok {
        lab.print_logs();
    }
    let mut connections = Vec::new();
    for probe in clients.iter().map(Client::json) {
        for mut own in items(&probe["per_connection"]).iter().cloned() {
            let row = listed
                .iter()
                .find(|it| it["remote"] == own["local"] && it["local"] == probe["target"]);
            let row = row.expect("the node should list every connection");
            (own["group"], own["service"]) = (row["group"].clone(), row["service"].clone());
            connections.push(own);
        }
    }
    let keys = ["local", "group", "service", "failure", "ended_unix_us"];
    let lost = connections.iter().filter(|it| !it["failure"].is_null());
    json!({
        "way": way, "ok": is_ok, "connections": connections.len(),
        "bytes": connections.iter().map(|it| count(&it["bytes"])).sum::<u64>(),
        "lost": lost.map(|it| Value::from_iter(keys.map(|key| (key, it[key].clone())))).collect::<Value>(),
        "rounds": (1..).zip(&rounds).map(|(number, it)| it.pauses(number, &connections)).collect::<Value>(),
    })
}

fn await_home(lab: &Lab) {
    wait_for("both groups to be on their home nodes", 30, || {
        let status = lab.status();
        status["in_sync"] == true && status["primaries"] == json!(["a", "b"])
    });
}

fn now_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_micros() as u64
}

fn round(lab: &Lab, scenario: &Scenario<'_>, group: usize) -> Round {
    let (killed, mut killed_us) = (["a", "b"][group], 0);
    let fault = Fault::Kill(killed);
    let inject = |lab: &Lab| {
        jitter(0..100);
        await_home(lab);
        killed_us = now_us();
        fault.inject(lab);
        // Polling would take the clients' core during the pause that is being measured.
        elapse(400);
    };
    scenario.disturb(inject, |lab| fault.is_handled(lab));
    let opened_us = gate_opened_us(&lab.log(peer_of(killed)), 1 - group);
    let restarted_us = now_us();
    fault.repair(lab);
    await_home(lab);
    let removal_us = opened_us.and_then(|opened_us| opened_us.checked_sub(killed_us));
    Round { killed, killed_us, removal_us, restarted_us, home_us: now_us() }
}

/// Returns when a node last began to serve a group without a backup. Lines are written a little after their events,
/// so the promptest one relates the node's clock to Unix time.
fn gate_opened_us(log: &str, group: usize) -> Option<u64> {
    let at_us = |line: &str| line.split_once(" at_us=")?.1.split(' ').next()?.parse::<u64>().ok();
    let written_us = |line: &str| {
        let mut time = line.get(11..26)?.split(':');
        let seconds =
            time.try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?))?;
        let now = now_us();
        Some(now - (now - (seconds * 1e6) as u64) % DAY_US)
    };
    let zero_us = log.lines().filter_map(|line| Some(written_us(line)? - at_us(line)?)).min()?;
    let is_opening =
        |it: &&str| it.contains("\"gate_opened\"") && it.contains(&format!(" group={group}"));
    Some(zero_us + at_us(log.lines().rfind(is_opening)?)?)
}

impl Round {
    fn pauses(&self, number: u64, connections: &[Value]) -> Value {
        let (mut moved, mut stayed, mut return_us) = (BTreeMap::new(), BTreeMap::new(), 0);
        for connection in connections {
            let has_moved = connection["group"] == u8::from(self.killed == "b");
            let side = if has_moved { &mut moved } else { &mut stayed };
            let longest = side.entry(text(&connection["service"])).or_insert(0);
            for (at, len) in
                items(&connection["gaps_us"]).iter().map(|it| (count(&it[0]), count(&it[1])))
            {
                if at < self.restarted_us && at + len > self.killed_us {
                    *longest = len.max(*longest);
                } else if (self.restarted_us..self.home_us).contains(&at) {
                    return_us = len.max(return_us);
                }
            }
        }
        json!({
            "round": number, "killed": self.killed, "took_us": self.home_us - self.killed_us,
            "removal_us": self.removal_us, "moved_us": moved, "stayed_us": stayed, "return_us": return_us,
        })
    }
}

fn print(way: &Value) {
    let longest =
        |all: &Value| all.as_object()?.values().filter_map(Value::as_f64).reduce(f64::max);
    let time = |round: &Value, key: &str| match key {
        "excess" => Some(longest(&round["stayed_us"])? - round["removal_us"].as_f64()?),
        _ => round[key].as_f64().or(longest(&round[key])),
    };
    let (rounds, lost) = (items(&way["rounds"]), items(&way["lost"]));
    println!("\n    round   killed    moved   stayed  removal   excess failback duration");
    for round in rounds {
        let keys = ["moved_us", "stayed_us", "removal_us", "excess", "return_us", "took_us"];
        let times = keys.map(|key| format!(" {:>8}", ms(time(round, key)))).concat();
        println!("{:>9}{:>9}{times}", text(&round["round"]), text(&round["killed"]));
    }
    let [name, all, bytes] = ["way", "connections", "bytes"].map(|key| text(&way[key]));
    let (kills, losses, result) =
        (rounds.len(), lost.len(), if way["ok"] == true { "ok" } else { "FAILED" });
    println!(
        "{name}: {kills} kills, {losses} of {all} connections lost, {bytes} bytes checked: {result}"
    );
    for it in lost {
        let [local, service, group, why] =
            ["local", "service", "group", "failure"].map(|key| text(&it[key]));
        println!("  lost: {local} to {service} in group {group}: {why}");
    }
    for (first, node) in ["a", "b"].iter().enumerate().take(kills) {
        let own = || rounds.iter().skip(first).step_by(2);
        println!("node {node} killed");
        print_spread("  pause of its group:            ", own(), |it| time(it, "moved_us"));
        print_spread("  backup removal, other group:   ", own(), |it| time(it, "removal_us"));
        print_spread("  pause of the other group:      ", own(), |it| time(it, "stayed_us"));
        for service in rounds[first]["stayed_us"].as_object().unwrap().keys() {
            let label = format!("    {:29}", format!("{service}:"));
            print_spread(&label, own(), |it| it["stayed_us"][service].as_f64());
        }
        print_spread("  pause excluding the removal:   ", own(), |it| time(it, "excess"));
    }
}
