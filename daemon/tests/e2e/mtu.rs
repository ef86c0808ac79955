//! The path MTU behind a router drops during downloads. The router is the Linux kernel. It either reports oversized
//! packets with ICMP errors, or a filter suppresses those errors.

use std::net::{IpAddr, TcpStream};
use std::process::Command;

use serde_json::Value;

use crate::{direct, relay::forward};
use harness::{Client, Lab, RATE, VIP, VIP6, in_namespace, wait_for};

/// The namespace of the remote clients, and the router's interface toward them.
const REMOTE: &str = "hf-far";
const PORT: &str = "to-far";
/// The reduced MTU of the remote network. The clients connect before the reduction, so their MSS assumes 1500.
const REDUCED_MTU: u64 = 1300;
/// The first MTU that is tried if no ICMP error arrives.
const BLACK_HOLE_MTU: u64 = 1280;
/// The header length of a data segment with timestamps, in bytes.
const HEADERS: u64 = 20 + 32;
const HEADERS_V6: u64 = 40 + 32;
/// The minimum number of bytes that a download must transfer to count as making progress.
const MIN_PROGRESS: u64 = 2_000_000;

/// The namespace of the remote clients, which uses the client namespace as its router.
struct RemoteNetwork<'a>(&'a Lab);

impl<'a> RemoteNetwork<'a> {
    fn create(lab: &'a Lab) -> RemoteNetwork<'a> {
        // Remove any namespace left over from a killed test.
        let _ = Command::new("ip").args(["netns", "del", REMOTE]).output();
        let remote = RemoteNetwork(lab);
        let added = Command::new("ip").args(["netns", "add", REMOTE]).status();
        assert!(added.is_ok_and(|status| status.success()), "cannot create namespace {REMOTE}");
        remote.on_router("ip", &format!("link add {PORT} type veth peer name far0 netns {REMOTE}"));
        for key in [
            "ipv4.ip_forward=1",
            "ipv6.conf.all.forwarding=1",
            &format!("ipv6.conf.{PORT}.disable_ipv6=0"),
        ] {
            remote.on_router("sysctl", &format!("-qw net.{key}"));
        }
        for (address, flags) in [("10.79.0.1/24", ""), ("fd79::1/64", " nodad")] {
            remote.on_router("ip", &format!("address add {address} dev {PORT}{flags}"));
        }
        remote.on_router("ip", &format!("link set {PORT} up"));
        remote.inside("sysctl", "-qw net.ipv6.conf.far0.disable_ipv6=0");
        for (address, flags) in [("10.79.0.20/24", ""), ("fd79::20/64", " nodad")] {
            remote.inside("ip", &format!("address add {address} dev far0{flags}"));
        }
        remote.inside("ip", "link set far0 up");
        remote.inside("ip", "route add default via 10.79.0.1");
        remote.inside("ip", "route add default via fd79::1");
        remote
    }

    fn on_router(&self, program: &str, arguments: &str) {
        run(self.0.client(program), arguments);
    }

    fn inside(&self, program: &str, arguments: &str) {
        run(in_namespace(REMOTE, program), arguments);
    }

    fn reduce_mtu(&self) {
        self.on_router("ip", &format!("link set {PORT} mtu {REDUCED_MTU}"));
    }

    /// Makes the router drop oversized packets without sending an ICMP error.
    fn suppress_icmp_errors(&self) {
        let chain = "chain out { type filter hook output priority 0; \
                     icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; };";
        self.on_router("nft", &format!("add table inet mute {{ {chain} }}"));
    }

    /// Starts a verified download from `address` that runs until the file `stop` appears.
    fn download(&self, address: &str, stop: &str) -> Client {
        let target = format!("{address}:19");
        let until = ["--duration", "60", "--until-file", stop];
        let download = ["download", "--target", &target, "--endless"];
        self.0.probe_in(REMOTE, &[&download[..], &RATE, &until].concat())
    }
}

impl Drop for RemoteNetwork<'_> {
    fn drop(&mut self) {
        let _ = Command::new("ip").args(["netns", "del", REMOTE]).status();
    }
}

fn run(mut command: Command, arguments: &str) {
    let output = command.args(arguments.split(' ')).output().expect("cannot run the command");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments}: {text}");
}

/// Returns the MSS and the acknowledged bytes of the remote client's connection to `address`, as reported by `node`.
fn progress(lab: &Lab, node: &str, address: &str) -> (u64, u64) {
    let rows: Value = serde_json::from_str(&lab.holdfast("conns", node, &["--json"]))
        .expect("the output is not valid JSON");
    let row = rows.as_array().and_then(|rows| {
        rows.iter()
            .find(|row| row["local"].as_str().is_some_and(|local| local.starts_with(address)))
    });
    let number = |key: &str| row.and_then(|row| row[key].as_u64()).unwrap_or_default();
    (number("mss"), number("bytes_out"))
}

fn wait_for_progress(lab: &Lab, node: &str, address: &str) {
    let (_, before) = progress(lab, node, address);
    wait_for(&format!("the download from {address} to make progress on node {node}"), 20, || {
        progress(lab, node, address).1 > before + MIN_PROGRESS
    });
}

/// Reduces the remote network's MTU during an IPv4 and an IPv6 download. Each must adapt to `mtu` and continue, also
/// after a takeover. Returns the number of ICMP errors that node a accepted.
fn survives(mtu: u64, prepare: impl Fn(&RemoteNetwork<'_>)) -> u64 {
    let lab = Lab::up();
    let remote = RemoteNetwork::create(&lab);
    // A node that takes over has not received anything from the router yet, so configure the gateway.
    lab.start_with(&[("LAB_GATEWAY", "\"10.77.0.10\", \"fd77::10\"")]);
    prepare(&remote);
    let addresses = [(VIP.to_owned(), mtu - HEADERS), (format!("[{VIP6}]"), mtu - HEADERS_V6)];
    let stop = lab.scratch("stop");
    let clients = addresses.each_ref().map(|(address, _)| {
        remote.download(address, stop.to_str().expect("the path is not valid UTF-8"))
    });
    for (address, mss) in &addresses {
        wait_for_progress(&lab, "a", address);
        assert_eq!(progress(&lab, "a", address).0, mss + 1500 - mtu);
    }
    remote.reduce_mtu();
    for (address, mss) in &addresses {
        wait_for(&format!("{address} to learn the path MTU"), 20, || {
            progress(&lab, "a", address).0 == *mss
        });
        wait_for_progress(&lab, "a", address);
    }
    let icmp_errors = lab.counter("tcp_path_mtu_told");
    lab.fail_over_from("a");
    for (address, mss) in &addresses {
        // The backup learned the path MTU along with the primary.
        assert_eq!(progress(&lab, "b", address).0, *mss);
        wait_for_progress(&lab, "b", address);
    }
    std::fs::write(&stop, "").expect("cannot create the stop file");
    clients.into_iter().for_each(|client| drop(client.must_succeed()));
    icmp_errors
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn downloads_survive_an_mtu_drop_reported_by_icmp() {
    assert!(survives(REDUCED_MTU, |_| ()) >= 2);
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn downloads_survive_an_mtu_black_hole() {
    assert_eq!(survives(BLACK_HOLE_MTU, |remote| remote.suppress_icmp_errors()), 0);
}

#[test]
fn icmp_errors_reach_backends_of_forwarded_connections() {
    let tables =
        forward(9004, "swmu", &["10.77.0.20:9000"]) + &forward(9006, "swmu", &["[fd77::20]:9000"]);
    let lab = Lab::up_with(&["--backend"])
        .set("LAB_EXTRA", tables)
        .set("LAB_GATEWAY", "\"10.77.0.10\", \"fd77::10\"");
    let remote = RemoteNetwork::create(&lab);
    direct::serve(&lab, 9000);
    lab.run(&["start"]);
    remote.reduce_mtu();
    let downloads = [(VIP, 9004), (VIP6, 9006)].map(|(vip, port)| {
        let to = (vip.parse::<IpAddr>().expect("invalid IP address"), port);
        let stream =
            lab.within(REMOTE, || TcpStream::connect(to).expect("cannot connect to the service"));
        std::thread::spawn(|| direct::download(stream))
    });
    wait_for("both downloads to finish", 30, || {
        downloads.iter().all(|download| download.is_finished())
    });
    for download in downloads {
        download.join().expect("a download failed");
    }
    assert!(lab.counter("icmp_errors") >= 2 && lab.counter("tcp_path_mtu_told") == 0);
}
