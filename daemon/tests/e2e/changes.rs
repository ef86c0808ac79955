//! Changes the configuration by reloads and rolling restarts, while all kinds of connections are open.

use std::process::Command;
use std::sync::atomic::Ordering;

use config::changes::{Effect, KEYS, declaration};
use serde_json::Value;

use crate::host::{echo_client, verify};
use crate::relay::{forward, relay, serve};
use crate::reload::SERVICE;
use harness::{Client, Lab, Scenario, Signal, VIP, elapse, items, stdout_of, text, wait_for};

const BACKEND: &str = "10.77.0.10:9000";
pub const MORE_CONNECTIONS: &str = "s/^max_connections = .*/max_connections = 30000/";
pub const SECOND_VIP: &str = r#"s|^vip = \[|&"10.77.0.101/24", |"#;

/// For each entry of [`KEYS`], a sed script that changes it. Those that a reload can apply build on each other.
const EDITS: &[(&str, &str)] = &[
    ("cluster.name", r#"s/^name = "lab"/name = "other"/"#),
    ("cluster.secret", r#"s/^secret = "../secret = "fe/"#),
    ("cluster.encryption", "/^tls_/d;/^shards/a encryption = 'none'"),
    ("cluster.vip", SECOND_VIP),
    ("cluster.vmac", r#"s/^vmac = .*/vmac = "02:48:46:4d:00:65"/"#),
    ("cluster.ingress", r#"s/"switch"/"flood"/;/^vmac/d"#),
    ("cluster.flood_keep_ms", "/^shards/a flood_keep_ms = 3000"),
    ("cluster.flood_keep_frames", "/^shards/a flood_keep_frames = 4096"),
    ("cluster.groups", "/^shards/a groups = 2"),
    ("cluster.size", r#"s/^size = .*/size = "small"/"#),
    ("cluster.shards", "s/^shards = 4/shards = 8/"),
    ("cluster.max_connections", MORE_CONNECTIONS),
    ("cluster.buffer_mib", "s/^buffer_mib = .*/buffer_mib = 128/"),
    ("cluster.detection_timeout_ms", "s/^detection_timeout_ms = .*/detection_timeout_ms = 700/"),
    ("cluster.heartbeat_ms", "/^shards/a heartbeat_ms = 50"),
    ("cluster.lan_watch", "/^shards/a lan_watch = false"),
    ("cluster.control_port", "/^shards/a control_port = 7600"),
    ("cluster.mtu", "0,/^mtu = .*/s//mtu = 1400/"),
    ("cluster.allow_split_brain", "/^shards/a allow_split_brain = true"),
    ("cluster.tcp", r"/^\[cluster.commit\]/i [cluster.tcp]\nttl = 99"),
    ("cluster.commit", "/^rule = /a confirm_bytes = 32768"),
    ("cluster.commit.rule", r#"s/^rule = .*/rule = "majority"/"#),
    ("cluster.per_source", r"/^\[cluster.commit\]/i [cluster.per_source]\nmax_connections = 999"),
    ("cluster.service", "s/^port = 20$/port = 21/"),
    ("cluster.pool", r#"/^\[\[cluster.pool\]\]/a balance = "least""#),
    ("node", "s/^priority = .*/priority = 7/"),
    ("node.name", r#"s/^name = "a"/name = "c"/;s/{ a = /{ c = /"#),
    ("node.link.mtu", "s/^mtu = 9000/mtu = 1500/"),
    ("peer.name", r#"s/^name = "b"/name = "c"/;s/, b = /, c = /"#),
    ("peer.lan", r#"s/^lan = .*/lan = "10.77.0.9"/"#),
    ("peer.link", r#"s/^link = .*/link = "10.78.0.9"/"#),
    ("register", r#"s/\.register"/.other"/"#),
    ("admin", r#"s/\.sock"/.socket"/"#),
    ("metrics", r#"$a [metrics]\nlisten = "127.0.0.1:9464""#),
    ("log.level", r#"/^\[admin\]/i [log]\nlevel = "info,worker=info""#),
    ("log.format", r#"/^level = /a format = "json""#),
];

/// Keys that need another topology, and that this test therefore skips.
const ELSEWHERE: [&str; 7] = [
    "cluster.group_by",
    "cluster.copies",
    "peer.address",
    "node.profile_file",
    "register.prefix",
    "register.kind",
    "register.voters",
];

/// Starts a cluster, and returns it with served, relayed, forwarded and optionally TLS connections.
pub fn start(options: &[&str]) -> (Lab, Vec<Client>) {
    let lab = Lab::up_with(options).with_slow_detection().set("LAB_HOME_AFTER_S", "1");
    let services = services(&lab);
    let lab = lab.serving(services);
    let clients = connect(&lab, options.contains(&"--tls"));
    (lab, clients)
}

/// Starts a backend, and returns the tables of a relayed and a forwarded service.
pub fn services(lab: &Lab) -> String {
    serve(lab, BACKEND);
    let forwarded = forward(1008, "swmu", &[BACKEND]);
    relay(1007, "swmu", &[BACKEND]) + &forwarded
}

pub fn connect(lab: &Lab, with_tls: bool) -> Vec<Client> {
    let mut targets = [7, 1007, 1008].map(|port| format!("TCP:{VIP}:{port}")).to_vec();
    targets.extend(with_tls.then(|| format!("OPENSSL:{VIP}:7007,verify=0")));
    let clients = targets.iter().map(|target| echo_client(lab, "client", target)).collect();
    Scenario::new(lab, &clients).await_progress();
    clients
}

pub fn edit(lab: &Lab, node: &str, script: &str) {
    stdout_of(Command::new("sed").args(["-i", script]).arg(lab.file(&format!("{node}.toml"))));
}

/// Runs `holdfast reload`, and returns its exit status and output.
pub fn reload(lab: &Lab, node: &str, arguments: &[&str]) -> (bool, String) {
    let output = lab.try_holdfast("reload", node, arguments);
    let text = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    (output.status.success(), String::from_utf8(text).unwrap())
}

/// Reloads a node through its API, which does not wait for the restarts.
fn begin_reload(lab: &Lab, node: &str) {
    admin::AdminClient::new(&lab.file(&format!("{node}.sock"))).reload(false, None).unwrap();
}

/// Waits until every node runs its own file and is in sync.
#[track_caller]
pub fn await_change(lab: &Lab) {
    wait_for("the change to take effect", 60, || {
        lab.nodes().all(|node| reload(lab, node, &["--dry-run"]).1 == "no changes\n")
    });
    lab.settle();
}

#[track_caller]
pub fn reload_all(lab: &Lab, script: &str) {
    for node in lab.nodes() {
        edit(lab, node, script);
        let (succeeded, text) = reload(lab, node, &[]);
        assert!(succeeded, "{script}: {text}");
    }
    await_change(lab);
}

/// Stops a node as its systemd unit does.
fn stop(lab: &Lab, node: &str) {
    lab.holdfast("drain", node, &["--wait=20"]);
    lab.terminate(node);
}

/// Restarts the nodes in this order, each with an edited file.
pub fn restart(lab: &Lab, nodes: &[&str], script: &str) {
    for node in nodes {
        stop(lab, node);
        lab.run_with(&[("LAB_EDIT", script), ("LAB_NO_WAIT", "1")], &["start", node]);
        lab.settle();
    }
}

fn without_indices(text: &str) -> String {
    text.replace("[0]", "").replace("[b]", "")
}

/// Restarts each node with its current file and the edits of all [`Effect::Restart`] keys.
fn restart_with_all_local_edits(lab: &Lab) {
    for node in lab.nodes() {
        stop(lab, node);
        let edits = EDITS.iter().filter(|(key, _)| declaration(key).unwrap().1 == Effect::Restart);
        edits.for_each(|(_, script)| edit(lab, node, script));
        lab.sh(&format!("cd $LAB_DIR; cp {node}.toml edited; ln -sf {node}.socket {node}.sock"));
        let replace_file = format!("1r {}\nd", lab.file("edited").display());
        lab.start_node(node, &[("LAB_EDIT", &replace_file)]);
        await_change(lab);
        assert!(lab.log(node).contains("{\"timestamp\""));
        lab.sh_on(node, "curl -sf http://127.0.0.1:9464/metrics");
    }
}

#[test]
fn every_key_changes_as_declared() {
    let (lab, clients) = start(&["--tls", "--register", "raft"]);
    let load =
        [lab.load("upload", &format!("{VIP}:1007"), "upload-echo --bytes 99999999999 --rate 8")];
    for (key, effect, _) in KEYS.iter().filter(|(key, ..)| !ELSEWHERE.contains(key)) {
        let (_, script) = EDITS.iter().find(|it| it.0 == *key).expect("add the key to EDITS");
        let before = std::fs::read(lab.file("a.toml")).unwrap();
        let moves_peer = key.starts_with("peer.") && *effect == Effect::Reload;
        if moves_peer {
            lab.holdfast("drain", "b", &["--wait=20"]);
            wait_for("a to see that b is drained", 10, || {
                lab.node("a").details["member"]["peers"][0]["standing"] == "spare"
            });
        }
        edit(&lab, "a", script);
        let (is_possible, json) = reload(&lab, "a", &["--dry-run", "--json"]);
        let preview: Value =
            serde_json::from_str(&json).unwrap_or_else(|_| panic!("{key}: {json}"));
        let is_listed = |it: &Value| {
            without_indices(&text(&it["key"])).starts_with(key) && it["effect"] == effect.name()
        };
        assert!(items(&preview["keys"]).iter().any(is_listed), "{key}: {json}");
        assert_eq!(is_possible, *effect <= Effect::Switchover, "{key}: {json}");
        if !is_possible {
            let (succeeded, error) = reload(&lab, "a", &[]);
            assert!(!succeeded && without_indices(&error).contains(key), "{key}: {error}");
        } else if moves_peer {
            lab.holdfast("reload", "a", &[]);
        }
        std::fs::write(lab.file("a.toml"), before).unwrap();
        if moves_peer {
            lab.holdfast("reload", "a", &[]);
            lab.holdfast("undrain", "b", &[]);
            await_change(&lab);
        } else if is_possible {
            reload_all(&lab, script);
            Scenario::new(&lab, clients.iter().chain(&load)).await_progress();
        }
    }
    restart_with_all_local_edits(&lab);
    lab.fail_over_from(lab.primary());
    lab.sh("echo new | socat -t 5 - TCP:10.77.0.101:1007 | grep new");
    Scenario::new(&lab, &load).await_progress();
    load[0].kill();
    verify(&lab, &clients);
}

#[test]
fn rolling_restart_applies_an_edited_file() {
    let (lab, clients) = start(&[]);
    let add_service = format!("$a {}", SERVICE.replace('\n', r"\n"));
    let script = format!("{MORE_CONNECTIONS}\n{SECOND_VIP}\n{add_service}");
    restart(&lab, &["b"], &script);
    let status = lab.holdfast("status", "b", &[]);
    assert!(
        status.contains("cluster.max_connections") && status.contains("cluster.vip"),
        "{status}"
    );
    restart(&lab, &["a"], &script);
    await_change(&lab);
    lab.sh("echo new | socat -t 5 - TCP:10.77.0.101:8007 | grep new");
    // The reverse change starts with the primary.
    restart(&lab, &[lab.primary(), lab.backup()], "");
    await_change(&lab);
    for line in lab.nodes().flat_map(|it| Vec::from_iter(lab.log(it).lines().map(String::from))) {
        assert!(
            !line.contains(" WARN ") && !line.contains("ERROR") || line.contains("stall"),
            "{line}"
        );
    }
    verify(&lab, &clients);
}

#[test]
fn rolling_restart_adds_the_first_tls_service() {
    let lab = Lab::up_with(&["--tls"]).with_slow_detection();
    lab.run_with(&[("LAB_EDIT", "/^tls_.*_file/d")], &["start"]);
    let clients = [echo_client(&lab, "client", &format!("TCP:{VIP}:7"))];
    Scenario::new(&lab, &clients).await_progress();
    restart(&lab, &["a"], "");
    wait_for("the advice to restart the other node", 30, || {
        let status = lab.try_holdfast("status", "a", &[]).stdout;
        String::from_utf8_lossy(&status).contains("run `systemctl restart holdfast` there")
    });
    restart(&lab, &["b"], "");
    await_change(&lab);
    lab.sh("echo new | socat -t 5 - OPENSSL:$VIP:7007,verify=0 | grep new");
    verify(&lab, &clients);
}

#[test]
#[ignore = "starts three nodes several times"]
fn rolling_restart_undoes_a_reload_that_only_one_groups_nodes_have() {
    let (lab, mut clients) = start(&["--nodes", "3", "--groups", "3", "--copies", "2"]);
    let group = |node, index: usize| lab.node(node).details["groups"][index]["member"].clone();
    let await_groups = |node, groups: &[usize]| {
        wait_for("the groups to be in sync", 30, || {
            groups.iter().all(|it| items(&group(node, *it)["in_sync"]).len() == 2)
        });
    };
    // Node a must hold group 0, but not group 1.
    stop(&lab, "a");
    await_groups("b", &[0, 1, 2]);
    lab.run(&["start", "a"]);
    wait_for("group 0 to return", 30, || group("a", 0)["standing"] == "primary");
    for node in ["b", "c"] {
        edit(&lab, node, "s/^port = 7$/port = 8/");
        assert!(reload(&lab, node, &[]).0);
    }
    clients.push(echo_client(&lab, "client", "TCP:10.77.0.101:7"));
    Scenario::new(&lab, &clients).await_progress();
    assert!(group("b", 1)["reload"].is_object(), "group 1 should wait for group 0");
    for node in ["c", "b"] {
        stop(&lab, node);
        lab.run_with(&[("LAB_NO_WAIT", "1")], &["start", node]);
        await_groups("a", &[0, 1, 2]);
    }
    lab.sh("echo new | socat -t 5 - TCP:10.77.0.101:7 | grep new");
    verify(&lab, &clients);
}

#[test]
#[ignore = "starts three nodes"]
fn reload_waits_for_a_node_outside_the_first_group() {
    let (lab, clients) = start(&["--nodes", "3", "--groups", "3", "--copies", "2"]);
    let member = |node| lab.node(node).details["groups"][0]["member"].clone();
    let outsider = || ["b", "c"].into_iter().find(|node| member(node)["standing"] == "spare");
    wait_for("group 0 to settle", 30, || {
        let home = member("a");
        home["standing"] == "primary" && items(&home["in_sync"]).len() == 2 && outsider().is_some()
    });
    let last = outsider().unwrap();
    lab.nodes().for_each(|node| edit(&lab, node, "s/^port = 20$/port = 21/"));
    lab.nodes().filter(|node| *node != last).for_each(|node| assert!(reload(&lab, node, &[]).0));
    Scenario::new(&lab, &clients).await_progress();
    assert_eq!(member("a")["reload"]["waits_for"][0], last);
    assert!(reload(&lab, last, &["--wait"]).0);
    verify(&lab, &clients);
}

#[test]
fn single_writer_fails_back_to_a_new_backend_only_after_its_check() {
    const NEW: &str = "10.77.0.10:9001";
    let keys = "[[cluster.pool]]\nbalance = \"single_writer\"\nfailback = true\ncheck = \"connect\"\n\
                check_every_ms = 500\n";
    let lab =
        Lab::up().with_slow_detection().set("LAB_EDIT", "/^shards/a allow_split_brain = true");
    serve(&lab, BACKEND);
    let lab = lab.serving(relay(1007, "swmu", &[BACKEND]).replace("[[cluster.pool]]\n", keys));
    let clients = vec![echo_client(&lab, "client", &format!("TCP:{VIP}:1007"))];
    let prepend = |name: &str, address: &str| {
        format!(
            r#"/^forward = false/a [[cluster.pool.backend]]\nname = "{name}"\naddress = "{address}""#
        )
    };
    Scenario::new(&lab, &clients).await_progress();
    reload_all(&lab, &prepend("dead", "10.77.0.10:9002"));
    reload_all(&lab, &format!("{MORE_CONNECTIONS}\n{}", prepend("also-dead", "10.77.0.10:9003")));
    verify(&lab, &clients);

    let new = serve(&lab, NEW);
    reload_all(&lab, &prepend("healthy", NEW));
    wait_for("the failback", 20, || {
        lab.sh(&format!("echo new | socat -t 1 - TCP:{VIP}:1007 || true"));
        new.connections.load(Ordering::Relaxed) > 0
    });
}

#[test]
fn backup_that_missed_a_reload_protects_the_connections() {
    let (lab, mut clients) = start(&[]);
    stop(&lab, "b");
    edit(&lab, "a", "s/^port = 7$/port = 8/");
    assert!(reload(&lab, "a", &["--wait"]).0);
    clients.push(echo_client(&lab, "client", &format!("TCP:{VIP}:8")));
    lab.run(&["start", "b"]);
    lab.settle();
    Scenario::new(&lab, &clients).await_progress();
    lab.fail_over_from("a");
    // The outdated file must not take effect, although its node is now alone.
    lab.sh("echo new | socat -t 5 - TCP:$VIP:8 | grep new");
    verify(&lab, &clients);
}

#[test]
fn change_that_cannot_work_leaves_the_cluster_serving() {
    let (lab, clients) = start(&[]);
    let before = std::fs::read(lab.file("a.toml")).unwrap();
    let idle = lab.load("idle", &format!("{VIP}:7"), "idle -n 400");
    wait_for("the connections to open", 20, || lab.node("a").connections > 400);
    for (script, reason) in [
        ("s/10.77.0.100/10.77.0.102/", "open connections use the VIP 10.77.0.100"),
        ("s/^max_connections = .*/max_connections = 100/", "share of max_connections"),
    ] {
        edit(&lab, "a", script);
        let (succeeded, text) = reload(&lab, "a", &[]);
        assert!(!succeeded && text.contains(reason), "{text}");
        std::fs::write(lab.file("a.toml"), &before).unwrap();
    }
    // The file is valid, but no machine has this much memory.
    lab.nodes().for_each(|node| edit(&lab, node, "s/^buffer_mib = .*/buffer_mib = 500000/"));
    assert!(reload(&lab, "a", &[]).0);
    let (succeeded, text) = reload(&lab, "b", &["--wait"]);
    assert!(!succeeded && text.contains("lower cluster.buffer_mib"), "{text}");
    lab.settle();
    // A status without the pending change would make `reload --wait` report a success.
    let incarnation = lab.node("b").details["member"]["incarnation"].clone();
    begin_reload(&lab, "b");
    wait_for("the second attempt to fail", 30, || {
        let status = lab.node("b").details;
        let member = &status["member"];
        assert!(member.is_null() || member["reload"].is_object(), "{member}");
        member["incarnation"] != incarnation && member["reload"]["failure"].is_string()
    });
    lab.settle();
    lab.fail_over_from("a");
    idle.finish();
    verify(&lab, &clients);
}

#[test]
fn backup_does_not_restart_without_its_certificate() {
    let (lab, clients) = start(&["--tls"]);
    lab.sh(r#"cp -r "$LAB_DIR/tls" "$LAB_DIR/tls-b""#);
    edit(&lab, "b", "s|/tls/|/tls-b/|");
    lab.nodes().for_each(|node| edit(&lab, node, MORE_CONNECTIONS));
    assert!(reload(&lab, "b", &[]).0);
    std::fs::remove_dir_all(lab.file("tls-b")).unwrap();
    let (succeeded, error) = reload(&lab, "a", &[]);
    assert!(!succeeded && error.contains("b has abandoned this change"), "{error}");
    wait_for("the backup to report the file", 10, || {
        text(&lab.node("b").details["member"]["reload"]["failure"]).contains("tls-b")
    });
    lab.fail_over_from("a");
    verify(&lab, &clients);
}

#[test]
fn status_check_fails_from_the_agreement_until_the_change_is_complete() {
    let (lab, clients) = start(&[]);
    lab.nodes().for_each(|node| edit(&lab, node, MORE_CONNECTIONS));
    assert!(reload(&lab, "b", &[]).0);
    let check = || lab.try_holdfast("status", "a", &["--check"]).status.success();
    assert!(check());
    // The pause keeps the backup in sync, just before its restart.
    lab.signal("b", Signal::STOP);
    begin_reload(&lab, "a");
    assert!(!check());
    lab.signal("b", Signal::CONT);
    await_change(&lab);
    verify(&lab, &clients);
}

#[test]
fn drain_postpones_an_automatic_restart() {
    let lab = Lab::up().set("LAB_DETECTION_MS", "5000").set("LAB_LONE_START_MS", "50000");
    let services = services(&lab);
    let lab = lab.serving(services);
    let clients = connect(&lab, false);
    lab.nodes().for_each(|node| edit(&lab, node, MORE_CONNECTIONS));
    assert!(reload(&lab, "b", &[]).0);
    // The backup is selected while it is paused. It then drains itself, and waits for the paused primary to remove it.
    lab.signal("b", Signal::STOP);
    begin_reload(&lab, "a");
    elapse(1500);
    lab.signal("a", Signal::STOP);
    lab.signal("b", Signal::CONT);
    wait_for("the backup to drain itself", 4, || lab.log("b").contains("node drained"));
    lab.holdfast("drain", "b", &[]);
    lab.signal("a", Signal::CONT);
    lab.holdfast("drain", "b", &["--wait=20"]);
    // A restart would begin within this time.
    elapse(500);
    assert!(!lab.log("b").contains("node stopped"));
    lab.holdfast("undrain", "b", &[]);
    await_change(&lab);
    verify(&lab, &clients);
}

#[test]
fn node_that_is_terminated_during_its_restart_does_not_take_over() {
    let (lab, clients) = start(&[]);
    for node in ["b", "a"] {
        edit(&lab, node, MORE_CONNECTIONS);
        begin_reload(&lab, node);
    }
    wait_for("the backup to restart", 20, || lab.log("b").matches("content loaded").count() == 2);
    lab.signal("b", Signal::STOP);
    // On a busy machine, the signal can arrive after the startup.
    if lab.log("b").matches("port opened").count() == 4 {
        lab.signal("b", Signal::CONT);
        stop(&lab, "b");
    } else {
        lab.signal("b", Signal::TERM);
        lab.signal("b", Signal::CONT);
        wait_for("the node to stop", 20, || lab.log("b").matches("node stopped").count() == 2);
        assert!(!lab.log("a").contains("peer b restarted"));
    }
    verify(&lab, &clients);
}

#[test]
fn primary_that_is_terminated_during_a_change_waits_for_its_successor() {
    let (lab, clients) = start(&[]);
    for node in ["b", "a"] {
        edit(&lab, node, MORE_CONNECTIONS);
        begin_reload(&lab, node);
    }
    wait_for("the backup to leave", 20, || lab.log("b").contains("node stopped"));

    lab.signal("b", Signal::STOP);
    lab.signal("a", Signal::TERM);
    elapse(1000);
    lab.signal("b", Signal::CONT);

    wait_for("the primary to stop", 20, || lab.log("a").contains("node stopped"));
    verify(&lab, &clients);
}

#[test]
fn empty_pool_refuses_only_its_new_clients() {
    let (lab, clients) = start(&[]);
    let echoes = |port| lab.succeeds(&format!("echo x | socat -t 5 - TCP:{VIP}:{port} | grep x"));
    let remove_backends = r"/^\[\[cluster.pool.backend/,+2d";
    let add_checks = r#"/^\[\[cluster.pool\]\]/a check = "connect"\nbalance = "least""#;
    let script = format!("{remove_backends}\n{add_checks}");

    reload_all(&lab, &script);
    assert_eq!([7, 1007, 1008].map(echoes), [true, false, false]);
    restart(&lab, &["a", "b"], &script);
    assert_eq!([7, 1007, 1008].map(echoes), [true, false, false]);

    restart(&lab, &["a", "b"], "");
    await_change(&lab);
    assert_eq!([7, 1007, 1008].map(echoes), [true; 3]);
    verify(&lab, &clients);
}

#[test]
fn host_mode_changes_by_a_switchover() {
    let (lab, clients) = start(&["--host"]);
    reload_all(&lab, &format!("{MORE_CONNECTIONS}\n{SECOND_VIP}"));
    lab.sh("echo new | socat -t 5 - TCP:10.77.0.101:1007 | grep new");
    verify(&lab, &clients);
}

#[test]
#[ignore = "starts three nodes several times"]
fn three_nodes_with_groups_change_by_a_switchover() {
    let (lab, clients) = start(&["--nodes", "3", "--groups", "3"]);
    reload_all(&lab, MORE_CONNECTIONS);
    reload_all(&lab, "/^shards/a copies = 3");
    restart(&lab, &["c", "a", "b"], "");
    await_change(&lab);
    verify(&lab, &clients);
}
