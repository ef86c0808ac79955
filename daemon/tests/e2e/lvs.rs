//! Runs the files and the backends' commands of `docs/lvs.md`, with the page's own addresses.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::time::Duration;

use harness::{Backend, Lab};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

const NAT: &str = "NAT";
const DIRECT_ROUTING: &str = "Direct routing";
const SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 100), 6379);
/// The lab's hosts for the two real servers.
const SERVERS: [&str; 2] = ["backend", "far"];
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(20));

#[test]
fn nat_keeps_addresses_and_backends_through_a_failover() {
    let lab = directors();
    lab.sh("ip link add inner up type bridge");
    for (host, address) in [("a", "198.51.100.11"), ("b", "198.51.100.12")] {
        plug(&lab, host, "inner", address);
        lab.sh_on(
            host,
            "sysctl -qw net.ipv4.ip_forward=1
            nft 'table ip nat { chain out { type nat hook postrouting priority srcnat;
                ip saddr 198.51.100.0/24 oifname lan0 masquerade; }; }'",
        );
    }
    for (host, address) in SERVERS.into_iter().zip(["198.51.100.21", "198.51.100.22"]) {
        plug(&lab, host, "inner", address);
    }

    let _servers = start(&lab, NAT);
    survive_failover(&lab);

    // The new primary's host still routes the backends' other traffic.
    lab.sh_on("backend", "ping -c 1 -w 10 203.0.113.1");
}

#[test]
fn direct_routing_keeps_addresses_and_backends_through_a_failover() {
    let lab = directors();
    for (host, address) in SERVERS.into_iter().zip(["192.0.2.21", "192.0.2.22"]) {
        plug(&lab, host, "lan", address);
        lab.sh_on(host, "ip route add default via 192.0.2.1");
    }

    let _servers = start(&lab, DIRECT_ROUTING);
    survive_failover(&lab);
}

#[test]
#[ignore = "needs keepalived"]
fn keepalived_accepts_the_original_files() {
    let lab = Lab::up_with(&["--host"]);
    lab.sh_on("a", "ip link add eth0 type veth peer name eth1");
    for section in [NAT, DIRECT_ROUTING] {
        lab.write("keepalived.conf", &example(section, "keepalived"));
        lab.sh_on("a", "keepalived --config-test --use-file \"$WORK/keepalived.conf\"");
    }
}

/// Returns the first code block in this language after a heading of the page.
fn example(section: &str, language: &str) -> String {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/lvs.md")).unwrap();
    let (_, rest) = page.split_once(&format!("\n## {section}\n")).expect("missing section");
    let (_, rest) = rest.split_once(&format!("```{language}\n")).expect("missing code block");
    rest.split("```").next().unwrap().into()
}

/// The client's host is the gateway, and has all addresses of 203.0.113.0/24.
fn directors() -> Lab {
    let lab = Lab::up_with(&["--host"]);
    lab.sh("ip address add 192.0.2.1/24 dev lan; ip address add 203.0.113.1/24 dev lo
        ip route add 192.0.2.100 dev lan src 203.0.113.1");
    for (host, address) in [("a", "192.0.2.11"), ("b", "192.0.2.12")] {
        let line = format!(
            "ip address flush dev lan0; ip address add {address}/24 dev lan0
            ip -6 route flush default; ip route add default via 192.0.2.1"
        );
        lab.sh_on(host, &line);
    }

    for host in SERVERS {
        let namespace = format!("hf-{host}");
        harness::stdout_of(std::process::Command::new("ip").args(["netns", "add", &namespace]));
        lab.sh_on(host, "ip link set lo up");
    }
    lab
}

fn plug(lab: &Lab, host: &str, bridge: &str, address: &str) {
    lab.sh(&format!(
        "ip link add to-{host} up master {bridge} type veth peer name eth1 netns hf-{host}
        ip -n hf-{host} address add {address}/24 dev eth1
        ip -n hf-{host} link set eth1 up"
    ));
}

fn start(lab: &Lab, section: &str) -> [Backend; 2] {
    let servers = SERVERS.map(|host| {
        lab.sh_on(host, &example(section, "sh"));
        // See `Backend::redis`, which listens on only one address.
        let redis = "exec -a redis-server redis-check-rdb --protected-mode no --save ''";
        let server = Backend::start(lab, "redis", host, SERVICE.port(), redis);
        lab.sh_on(host, &format!("redis-cli set host {host}"));
        server
    });

    let file = example(section, "toml").replace("REPLACE-WITH-64-HEX-DIGITS", &"5a".repeat(32));
    lab.write("a.toml", &file);
    lab.sh_on("b", "holdfast init --directory b --join - <a.toml; mv b/node.toml b.toml");
    lab.sh(r#"for node in a b; do
        printf '\n[admin]\nsocket = "%s"\n' "$LAB_DIR/$node.sock" | cat $node.toml - >"$LAB_DIR/$node.custom.toml"
    done"#);

    lab.run(&["start"]);
    lab.settle();
    lab.await_backends("");
    servers
}

fn survive_failover(lab: &Lab) {
    let clients: Vec<_> = (1..=30).map(|number| Ipv4Addr::new(203, 0, 113, number)).collect();
    let mut sessions: Vec<_> = clients.iter().map(|&client| Session::open(lab, client)).collect();
    let hosts: Vec<_> = sessions.iter_mut().map(Session::host).collect();
    assert!(SERVERS.iter().all(|server| hosts.iter().any(|host| host == server)), "{hosts:?}");

    // The other clients must keep their backends without a connection.
    sessions.truncate(10);
    lab.fail_over_from(lab.primary());

    for (session, host) in sessions.iter_mut().zip(&hosts) {
        assert_eq!(session.host(), *host);
    }
    // In the same order, the algorithm could repeat its choices without any persistence.
    for (&client, host) in clients.iter().zip(&hosts).rev() {
        assert_eq!(Session::open(lab, client).host(), *host, "{client} changed its backend");
    }
}

/// A connection to Redis. Unlike `redis-cli`, it never reconnects.
struct Session(BufReader<TcpStream>);

impl Session {
    /// Connects from `client`, and verifies that Redis sees this address.
    fn open(lab: &Lab, client: Ipv4Addr) -> Session {
        let socket = lab.as_client(|| {
            net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)
                .unwrap()
        });
        for direction in [sockopt::Timeout::Send, sockopt::Timeout::Recv] {
            sockopt::set_socket_timeout(&socket, direction, TIMEOUT).unwrap();
        }
        net::bind(&socket, &SocketAddrV4::new(client, 0)).unwrap();
        net::connect(&socket, &SERVICE).expect("cannot connect to the VIP");

        let mut session = Session(BufReader::new(socket.into()));
        let info = session.query("CLIENT INFO");
        assert!(info.contains(&format!(" addr={client}:")), "{client} appears as {info}");
        session
    }

    fn host(&mut self) -> String {
        self.query("GET host")
    }

    /// Runs a command that returns one line as a bulk string.
    fn query(&mut self, command: &str) -> String {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
        let mut lines = (&mut self.0).lines().map(|line| line.expect("the connection failed"));
        lines.find(|line| !line.is_empty() && !line.starts_with('$')).expect("the connection ended")
    }
}
