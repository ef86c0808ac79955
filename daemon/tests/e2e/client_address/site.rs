//! A lab with a distant client, and a backend that is set up with the commands in `docs/client-address.md`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use harness::{Lab, stdout_of};

use crate::fast_path::Connection;

const PATIENCE: Duration = Duration::from_secs(30);
pub const TRANSPARENT_PORT: u16 = 9000;
pub const DIRECT_PORT: u16 = 9001;

pub struct Site {
    pub lab: Lab,
    accepted: Receiver<TcpStream>,
}

impl Site {
    pub fn new(lab: Lab) -> Site {
        // The router's smaller MTU is not in the MSS, so large replies depend on its ICMP errors.
        add_host(&lab, "far", "client", 9);
        lab.sh("ip route add 10.9.0.50 dev far mtu lock 1300; ip route add fd09::50 dev far mtu lock 1300");
        lab.sh_on(
            "backend",
            "ip route replace default via 10.77.0.10; ip route replace ::/0 via fd77::10
             sysctl -w net.ipv6.conf.lo.disable_ipv6=0 net.ipv4.conf.all.rp_filter=1
             sysctl -w net.ipv{4,6}.neigh.lan0.{base_reachable_time_ms=1000,delay_first_probe_time=1}",
        );

        let (sender, accepted) = mpsc::channel();
        for port in [TRANSPARENT_PORT, DIRECT_PORT] {
            let listener = lab.within("hf-backend", || TcpListener::bind(("::", port)).unwrap());
            let sender = sender.clone();
            std::thread::spawn(move || {
                for mut stream in listener.incoming().flatten() {
                    let sender = sender.clone();
                    // A health check sends nothing.
                    std::thread::spawn(move || {
                        stream.read_exact(&mut [0]).map(|()| sender.send(stream))
                    });
                }
            });
        }
        Site { lab, accepted }
    }

    pub fn serving(self, services: &str) -> Site {
        let lab = self.lab.serving(services);
        lab.await_backends("");
        Site { lab, ..self }
    }

    /// Runs the guide's shell blocks that contain `keyword` on the backend.
    pub fn follow_guide(self, keyword: &str) -> Site {
        let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/client-address.md");
        let guide = std::fs::read_to_string(guide).unwrap();
        let blocks = guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        let mut script = String::from_iter(blocks.filter(|block| block.contains(keyword)));
        assert!(!script.is_empty(), "the guide has no commands with {keyword}");

        for (theirs, ours) in [("192.0.2.", "10.77.0."), ("2001:db8::", "fd77::")] {
            for (their_host, our_host) in [(100, 100), (11, 1), (12, 2)] {
                script =
                    script.replace(&format!("{theirs}{their_host}"), &format!("{ours}{our_host}"));
            }
        }
        let script = script.replace("5432", &TRANSPARENT_PORT.to_string());
        self.lab.sh_on("backend", &format!("set -e\n{script}"));
        self
    }

    /// Connects from a host, and asserts which address the backend sees.
    #[track_caller]
    pub fn connect(&self, host: &str, address: &str, port: u16, seen: &str) -> Connection {
        let target = SocketAddr::new(address.parse().unwrap(), port);
        eprintln!("connecting from {host} to {target}");
        let connect = || TcpStream::connect_timeout(&target, PATIENCE);
        let mut client = self.lab.within(&format!("hf-{host}"), connect).unwrap();
        client.write_all(b"x").unwrap();
        let backend = self.accepted.recv_timeout(PATIENCE).unwrap();
        assert_eq!(backend.peer_addr().unwrap().ip().to_canonical().to_string(), seen);

        for end in [&client, &backend] {
            end.set_read_timeout(Some(PATIENCE)).unwrap();
            end.set_write_timeout(Some(PATIENCE)).unwrap();
        }
        let connection = Connection { client, backend };
        connection.exchange(50_000, 50_000);
        connection
    }

    /// Makes the nodes' hosts routers with NAT and a stateful firewall, which has only the rules from `doctor`.
    pub fn harden(&self) {
        self.lab.run(&["stop"]);
        self.lab.write("firewall", "table inet site {
            chain early { type filter hook prerouting priority mangle; ct state invalid drop; meta mark set 0; }
            chain forward { type filter hook forward priority 0; ct state established accept; meta l4proto tcp reject with tcp reset; }
            chain out { type nat hook postrouting priority srcnat; oifname lan0 fib saddr type != local masquerade; }
        }\n");
        for node in ["a", "b"] {
            self.lab.sh_on(node, &format!(
                "nft -f firewall
                 sysctl -w net.ipv{{4,6}}.conf.all.forwarding=1 net.ipv4.conf.all.{{rp_filter,src_valid_mark}}=1
                 sysctl -w net.netfilter.nf_conntrack_tcp_loose=0
                 holdfast doctor -c $LAB_DIR/{node}.toml --json |
                     jq -r '.findings[] | select(.area == \"firewall\").fix // empty' | sh -e"
            ));
        }
        self.lab.run(&["start"]);
        self.lab.await_backends("");
    }
}

/// Adds a host behind `router`, with the addresses `10.NETWORK.0.50` and `fd0NETWORK::50`.
pub fn add_host(lab: &Lab, name: &str, router: &str, network: u8) {
    stdout_of(Command::new("ip").args(["netns", "add", &format!("hf-{name}")]));
    lab.sh_on(router, &format!(
        "ip link add {name} up type veth peer name {name} netns hf-{name}; sysctl -w net.ipv{{4,6}}.conf.all.forwarding=1"
    ));
    for (host, number) in [(router, 1), (name, 50)] {
        lab.sh_on(host, &format!(
            "sysctl -w net.ipv6.conf.{name}.{{accept_dad,disable_ipv6}}=0; ip link set lo up; ip link set {name} up
             ip address add 10.{network}.0.{number}/24 dev {name}; ip address add fd0{network}::{number}/64 dev {name} nodad"
        ));
    }
    lab.sh_on(
        name,
        &format!(
            "ip route add default via 10.{network}.0.1; ip route add ::/0 via fd0{network}::1"
        ),
    );
}
