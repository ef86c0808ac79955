//! Service while a fault lasts. `scripts/drill outages` measures the downtime, so the deadlines here are generous.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use harness::{Backend, Fault, Lab, Node, Service, VIP, peer_of, wait_for};

const FORWARDED: u16 = 1000;
const RELAYED: u16 = 1001;
/// Well below the 60 s that a node waits if a pool has a single writer.
const DEADLINE_S: u64 = 30;

/// A pair in host mode, usually with a witness.
struct Site {
    _backends: [Backend; 2],
    lab: Lab,
    primary: Node,
    backup: Node,
}

impl Site {
    fn start() -> Site {
        Site::start_with(&["--host", "--backend", "--register", "raft"])
    }

    fn start_with(options: &[&str]) -> Site {
        let lab = Lab::up_with(options).set("LAB_DETECTION_MS", "1000");
        let backends = [9000, 9010].map(|port| Backend::echo(&lab, "backend", port));
        let forwarded = Service::relay("forwarded", FORWARDED)
            .pool_keys("forward = true")
            .backend("first", "10.77.0.20:9000")
            .backend("second", "10.77.0.20:9010");
        let relayed = Service::relay("relayed", RELAYED).backend("first", "10.77.0.20:9000");

        let lab = lab.serving(format!("{forwarded}{relayed}")).set("LAB_NO_INIT", "1");
        lab.settle();
        let primary = lab.primary();
        Site { _backends: backends, lab, primary, backup: peer_of(primary) }
    }

    #[track_caller]
    fn connect(&self, port: u16) -> TcpStream {
        let address = format!("{VIP}:{port}").parse().unwrap();
        let timeout = Duration::from_secs(DEADLINE_S);
        let stream = self.lab.as_client(|| TcpStream::connect_timeout(&address, timeout)).unwrap();
        stream.set_read_timeout(Some(timeout)).unwrap();
        echo(&stream).unwrap();
        stream
    }

    /// Kills the witness and `node`, and waits until the other node has noticed.
    fn lose_majority_with(&self, node: Node) {
        self.lab.run(&["kill", "w"]);
        self.lab.run(&["kill", node]);
        wait_for("a change to remain undecided", DEADLINE_S, || {
            self.lab.log(peer_of(node)).contains("register_delays")
        });
    }

    /// Restarts the witness and `node`, and waits until both nodes pass their check.
    fn regain_majority_with(&self, node: Node) {
        self.lab.run(&["start", "w"]);
        self.lab.run(&["start", node]);
        wait_for("the check to pass", 60, || {
            self.lab.nodes().all(|node| self.run("status", node, &["--check"]).is_ok())
        });
    }

    /// Returns the command's output as the error if it fails.
    fn run(&self, command: &str, node: Node, arguments: &[&str]) -> Result<(), String> {
        let output = self.lab.try_holdfast(command, node, arguments);
        if output.status.success() {
            return Ok(());
        }
        Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
    }
}

fn echo(mut stream: &TcpStream) -> std::io::Result<()> {
    let request = stream.local_addr()?.port().to_be_bytes();
    stream.write_all(&request)?;

    let mut response = [0; 2];
    stream.read_exact(&mut response)?;
    assert_eq!(response, request);
    Ok(())
}

#[track_caller]
fn assert_reset(stream: &TcpStream) {
    assert_eq!(echo(stream).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn survivor_that_is_out_of_sync_keeps_forwarded_connections_and_a_drain() {
    let site = Site::start();
    let lab = &site.lab;
    let forwarded = [FORWARDED; 8].map(|port| site.connect(port));
    site.run("backends", site.primary, &["drain", "forwarded/first"]).unwrap();
    // This echo passes the gate only after the backup has received all earlier records.
    let relayed = site.connect(RELAYED);

    let pause = Fault::Pause(site.backup);
    pause.inject(lab);
    pause.await_handled(lab);
    for stream in forwarded.iter().chain([&relayed]) {
        echo(stream).unwrap();
    }

    lab.run(&["kill", site.primary]);
    pause.repair(lab);
    wait_for("the survivor to serve", DEADLINE_S, || lab.node(site.backup).serving);
    for stream in &forwarded {
        echo(stream).unwrap();
    }
    assert_reset(&relayed);

    let on_second =
        || lab.sh_on("backend", "ss -Htn state established sport = :9010 dst $VIP").lines().count();
    let before = on_second();
    let later = [FORWARDED; 16].map(|port| site.connect(port));
    assert_eq!(on_second(), before + later.len(), "the drained backend received new clients");
}

#[test]
fn primary_without_a_majority_forwards_until_it_is_promoted() {
    let site = Site::start();
    let forwarded = site.connect(FORWARDED);
    let relayed = site.connect(RELAYED);

    site.lose_majority_with(site.backup);
    // The outage may outlast the neighbors' ARP entries.
    for host in ["client", "backend"] {
        site.lab.sh_on(host, "ip neighbor flush to $VIP");
    }
    echo(&forwarded).unwrap();

    let refusal = site.run("promote", site.primary, &[]).unwrap_err();
    assert!(refusal.contains("--force"), "{refusal}");
    assert!(!site.lab.node(site.primary).serving);

    site.run("promote", site.primary, &["--force"]).unwrap();
    assert!(site.lab.node(site.primary).serving);
    assert_reset(&relayed);
    let relayed = site.connect(RELAYED);

    site.regain_majority_with(site.backup);
    site.lab.fail_over_from(site.primary);
    echo(&forwarded).unwrap();
    echo(&relayed).unwrap();
}

#[test]
fn machines_with_empty_disks_rejoin_a_promoted_backup() {
    let site = Site::start();
    let forwarded = site.connect(FORWARDED);
    let relayed = site.connect(RELAYED);

    site.run("promote", site.backup, &["--force"]).expect_err("the primary is serving");
    echo(&relayed).unwrap();

    site.lose_majority_with(site.primary);
    site.run("promote", site.backup, &["--force"]).unwrap();
    echo(&forwarded).unwrap();
    let relayed = site.connect(RELAYED);

    for machine in ["w", site.primary] {
        std::fs::remove_dir_all(site.lab.file(&format!("{machine}.register"))).unwrap();
    }
    site.regain_majority_with(site.primary);
    site.lab.fail_over_from(site.backup);
    echo(&forwarded).unwrap();
    echo(&relayed).unwrap();
}

#[test]
fn machines_at_new_addresses_join_a_promoted_primary() {
    let site = Site::start();
    let forwarded = site.connect(FORWARDED);

    site.lose_majority_with(site.backup);
    site.run("promote", site.primary, &["--force"]).unwrap();
    let relayed = site.connect(RELAYED);

    for (machine, number) in [("w", "39"), (site.backup, "32")] {
        std::fs::remove_dir_all(site.lab.file(&format!("{machine}.register"))).unwrap();
        site.lab.run(&["renumber", machine, number]);
    }
    site.run("reload", site.primary, &[]).unwrap();

    site.regain_majority_with(site.backup);
    site.lab.fail_over_from(site.primary);
    echo(&forwarded).unwrap();
    echo(&relayed).unwrap();
}

#[test]
fn switchover_to_an_unfit_node_needs_force() {
    let site = Site::start();
    site.lab.sh_on(site.backup, "ip route add blackhole 10.77.0.20");
    wait_for("the primary to report the unfit backup", DEADLINE_S, || {
        site.run("status", site.primary, &["--check"])
            .is_err_and(|text| text.contains("backend_paths"))
    });

    let refusal = site.run("switchover", site.primary, &["--wait"]).unwrap_err();
    assert!(refusal.contains("--force"), "{refusal}");
    assert_eq!(site.lab.primary(), site.primary);

    site.run("switchover", site.primary, &["--force", "--wait"]).unwrap();
}

#[test]
fn lossy_primary_of_a_pair_switches_over() {
    let site = Site::start_with(&["--host", "--backend"]);
    let streams = [FORWARDED, RELAYED].map(|port| site.connect(port));

    // The switch drops the frames, because the node would find a rule in its own firewall.
    let port = site.primary;
    let chain = |name: &str, hook: &str, direction: &str| {
        format!(
            "chain {name} {{ type filter hook {hook} priority 0; \
             {direction} \"lan-{port}\" numgen random mod 100 < 55 drop; }};"
        )
    };
    let chains =
        chain("sent", "prerouting", "iifname") + &chain("received", "postrouting", "oifname");
    site.lab.sh_on("client", &format!("nft 'table bridge lossy {{ {chains} }}'"));
    wait_for("the backup to serve", DEADLINE_S, || site.lab.node(site.backup).serving);

    assert!(site.lab.log(site.primary).contains("fails the loss test"));
    for stream in &streams {
        echo(stream).unwrap();
    }
}
