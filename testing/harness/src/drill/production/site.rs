//! The machines of the drill. The lab's client host is the router.
//!
//! ```text
//! hf-far               hf-client
//! far0 --- line-far (delay) line-wan --- wan0 (routing) lan --- hf-a, hf-b, hf-backend
//! 10.63.0.2, 10.64.0.0/16                10.63.0.1      10.77.0.10
//! ```

use harness::{Lab, VIP, wait_for};
use nix::sched::{CloneFlags, unshare};

use super::Size;
use super::config::{self, DOWNLOAD_PORT, NEW_WRITER, OLD_WRITER, SPARE, STICKY_BACKENDS};
use super::delay::DelayLine;
use super::reporter::Reporter;

const ROUTER: &str = "10.77.0.10";

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Mode {
    Host,
    Appliance,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Mode::Host => "host",
            Mode::Appliance => "appliance",
        }
    }
}

pub struct Site {
    _delay: DelayLine,
    _reporter: Reporter,
    pub lab: Lab,
    pub(super) size: Size,
}

impl Site {
    /// Returns when the nodes are in sync and all backends are up.
    pub(super) fn start(mode: Mode, size: Size, overrides: &[toml::Table]) -> Site {
        size_socket_tables(size);
        let device = match mode {
            Mode::Host => "host",
            Mode::Appliance => "af_packet",
        };
        let lab = Lab::up_with(&["--vdev", device, "--register", "raft", "--backend", "--tls"]);
        let lab = config::install(lab, size, overrides).set("LAB_GATEWAY", format!("'{ROUTER}'"));

        add_distant_host(&lab);
        let delay = lab.as_client(|| DelayLine::between("line-far", "line-wan"));
        start_backends(&lab, size);
        let reporter = Reporter::start(&lab);

        lab.run(&["start"]);
        lab.settle();
        lab.await_backends("");
        Site { _delay: delay, _reporter: reporter, lab, size }
    }

    /// Counts the backends' connections from the VIP or a client that match a filter of `ss`.
    pub fn backend_sockets(&self, filter: &str) -> u64 {
        let peers = format!("'( dst {VIP} or dst 10.64.0.0/16 )'");
        let line = format!("ss -Htn4 state connected exclude time-wait {peers} {filter} | wc -l");
        self.lab.sh_on("backend", &line).parse().unwrap()
    }

    /// Returns a counter of the backends' kernel, by its name in `nstat`.
    pub fn backend_counter(&self, name: &str) -> u64 {
        let line = format!("nstat -asz {name} | awk 'NR == 2 {{ print $2 }}'");
        self.lab.sh_on("backend", &line).parse().unwrap()
    }
}

/// Gives each namespace that this thread creates its own hash table of TCP sockets.
fn size_socket_tables(size: Size) {
    // The setting belongs to the creator's namespace, and the machine's must not change.
    unshare(CloneFlags::CLONE_NEWNET).expect("root is required for namespaces and raw sockets");
    let entries = size.idle_connections + size.writer_connections;
    // Before Linux 6.1, all namespaces share one table, which is only slower.
    let _ = std::fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", entries.to_string());
}

fn add_distant_host(lab: &Lab) {
    harness::stdout_of(std::process::Command::new("ip").args(["netns", "add", "hf-far"]));

    // The delay line needs single frames with complete checksums.
    lab.sh("ip link add line-far up type veth peer name far0 netns hf-far
        ip link add line-wan up type veth peer name wan0
        ethtool -K wan0 tx off tso off gso off
        ip link set wan0 up
        ip address add 10.63.0.1/24 dev wan0
        ip route add 10.64.0.0/16 via 10.63.0.2
        sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.line-{far,wan}.{forwarding=0,arp_ignore=8}");
    lab.sh_on(
        "far",
        "ethtool -K far0 tx off tso off gso off
        ip link set lo up
        ip link set far0 up
        ip address add 10.63.0.2/24 dev far0
        ip route add local 10.64.0.0/16 dev lo
        ip route add default via 10.63.0.1",
    );

    // Otherwise the churning clients fill the ephemeral range with TIME-WAIT sockets in a minute.
    lab.sh_on("far", "sysctl -qw net.ipv4.tcp_tw_reuse=1");
}

fn start_backends(lab: &Lab, size: Size) {
    let mut addresses = config::main_backends(size);
    addresses.extend([OLD_WRITER, NEW_WRITER, SPARE].map(String::from));
    for address in &addresses {
        lab.sh_on("backend", &format!("ip address add {address}/24 dev lan0"));
        let server = format!("exec echo-server --listen {address} 2>>backends.err");
        lab.spawn_on("backend", "backend", &server);
    }

    for address in STICKY_BACKENDS {
        lab.sh_on("backend", &format!("ip address add {address}/24 dev lan0"));
    }
    // The transparent pools need this route.
    lab.sh_on("backend", "ip route add default via $VIP");

    let listeners = format!("ss -Hltn sport = :{DOWNLOAD_PORT}");
    wait_for("the backends to listen", 120, || {
        lab.sh_on("backend", &listeners).lines().count() == addresses.len()
    });
}
