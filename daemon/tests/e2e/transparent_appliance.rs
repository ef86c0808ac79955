//! Transparent pools on an appliance, whose backend reports the address that it sees.

use std::fmt::Write as _;

use harness::{
    Client, Fault, Lab, Scenario, Service, VIP, VIP6, VMAC, Workload as _, eventually, wait_for,
};

use crate::host::echo_client;
use crate::networks::rewire;
use crate::sticky::serve_with_greeting;

const BACKEND_PORT: u16 = 9000;
const MODES: [&str; 3] = ["forwarded", "relayed", "tls"];

/// The addresses of one IP version. A prefix lacks only the host's number.
struct Family {
    version: u16,
    vip: &'static str,
    client: &'static str,
    backend_prefix: &'static str,
}

impl Family {
    fn gateway(&self) -> String {
        format!("{}100", self.backend_prefix)
    }

    fn pool(&self, mode: &str) -> String {
        format!("{mode}{}", self.version)
    }

    fn port(&self, mode: &str) -> u16 {
        1000 * self.version + MODES.iter().position(|other| *other == mode).unwrap() as u16
    }

    fn service(&self, mode: &str) -> Service {
        Service::relay(&self.pool(mode), self.port(mode))
            .keys(&format!("vip = '{}'", self.vip))
            .keys(if mode == "tls" { Service::TLS } else { "" })
            .pool_keys(&format!("transparent = true\nforward = {}", mode == "forwarded"))
            .pool_keys("check = 'connect'\nconnect_timeout_ms = 1500")
            .backend("one", &endpoint(&format!("{}20", self.backend_prefix), BACKEND_PORT))
    }

    fn connect(&self, lab: &Lab, mode: &str) -> Client {
        let service = endpoint(self.vip, self.port(mode));
        let address = match mode {
            // socat would send an IPv6 address in brackets, which is an invalid server name.
            "tls" => format!("OPENSSL:{service},verify=0,no-sni,pf=ip{}", self.version),
            _ => format!("TCP:{service}"),
        };
        echo_client(lab, "client", &address)
    }
}

fn endpoint(address: &str, port: u16) -> String {
    std::net::SocketAddr::new(address.parse().unwrap(), port).to_string()
}

struct Site {
    lab: Lab,
    families: [Family; 2],
    backend_device: &'static str,
}

impl Site {
    fn with_one_network() -> Site {
        Site::start(Lab::up_with(&["--backend", "--tls"]), "lan0", ["10.77.0.", "fd77::"], "")
    }

    fn with_two_networks() -> Site {
        let edit = r#"/^vip = \[/s|\]|, "10.30.0.100/24", "fd30::100/64"]|"#;
        let lab = Lab::up_with(&["--backend", "--tls"]).set("LAB_EDIT", edit);
        rewire(&lab, "add_second_network");

        let network = "[[node.network]]\nname = 'back'\ndevice = 'back0'\n\
                       address = ['10.30.0.HOST/24', 'fd30::HOST/64']\n";
        Site::start(lab, "back", ["10.30.0.", "fd30::"], network)
    }

    /// `HOST` in `tables` stands for each node's number.
    fn start(
        lab: Lab,
        backend_device: &'static str,
        prefixes: [&'static str; 2],
        tables: &str,
    ) -> Site {
        let lab = lab.with_slow_detection().set("LAB_CORES", "0,1");
        serve_with_greeting(&lab, BACKEND_PORT, |client| client.to_string());
        let families = [
            Family { version: 4, vip: VIP, client: "10.77.0.10", backend_prefix: prefixes[0] },
            Family { version: 6, vip: VIP6, client: "fd77::10", backend_prefix: prefixes[1] },
        ];

        let mut tables = tables.to_owned();
        for service in families.iter().flat_map(|family| MODES.map(|mode| family.service(mode))) {
            write!(tables, "{service}").unwrap();
        }
        let tables = tables.replace("$LAB_DIR/", lab.file("").to_str().unwrap());

        lab.run(&["start", "w"]);
        for (node, host) in [("a", "1"), ("b", "2")] {
            lab.run_with(&[("LAB_EXTRA", &tables.replace("HOST", host))], &["start", node]);
            lab.sh(&format!("cp -p \"$LAB_DIR\"/{node}{{,.custom}}.toml"));
        }
        lab.settle();
        lab.await_backends("");
        Site { lab, families, backend_device }
    }

    fn add_return_routes(&self) {
        for family @ Family { version, client, backend_prefix, .. } in &self.families {
            let gateway = family.gateway();
            let commands = format!(
                "ip route get {client} || ip -{version} route add default via {gateway}
                 ip -{version} route add default via {gateway} table 100
                 ip -{version} route add throw {backend_prefix}1 table 100
                 ip -{version} route add throw {backend_prefix}2 table 100
                 ip -{version} rule add fwmark 100 table 100
                 nft 'table inet via_vip {{ chain output {{ type route hook output priority mangle
                     tcp sport {BACKEND_PORT} meta mark set 100; }}; }}'"
            );
            self.lab.sh_on("backend", &commands);
        }
    }

    /// Opens a connection in each mode and IP version, and checks the address that the backend sees.
    fn connect_all(&self) -> Vec<Client> {
        let mut clients = Vec::new();
        for family in &self.families {
            for client in MODES.map(|mode| family.connect(&self.lab, mode)) {
                let is_greeted = eventually(10, || client.received().contains(&b'\n'));
                assert!(is_greeted, "{} got no greeting: {:?}", client.name(), client.wait(0));
                assert_eq!(client.output().lines().next(), Some(family.client));
                clients.push(client);
            }
        }
        clients
    }

    /// Linux probes an idle neighbor from its link-local address, which belongs to no particular network.
    fn probe_ipv6_gateway(&self) {
        let device = self.backend_device;
        let run = |line: String| self.lab.sh_on("backend", &line);
        wait_for("a link-local address", 10, || {
            !run(format!("ip -6 address show dev {device} scope link -tentative")).is_empty()
        });

        let neighbor = format!("{} dev {device}", self.families[1].gateway());
        run(format!("ip neighbor replace {neighbor} lladdr {VMAC} nud probe"));
        wait_for("the VIP to reply to the probe", 10, || {
            run(format!("ip neighbor show {neighbor}")).contains("REACHABLE")
        });
    }

    fn survive_failovers(&self) {
        let lab = &self.lab;
        self.add_return_routes();
        self.probe_ipv6_gateway();
        let mut clients = self.connect_all();

        Scenario::new(lab, &clients).round(&[Fault::Kill(lab.primary())]);
        clients.extend(self.connect_all());
        lab.settle();
        lab.await_backends("");
        lab.run(&["switchover"]);
        clients.extend(self.connect_all());
        Scenario::new(lab, &clients).await_progress();

        let rows = lab.rows("conns", lab.primary());
        assert_eq!(rows.iter().filter(|row| row["forwarded"] == true).count(), 6, "{rows:?}");
        assert!(self.reported_routes().is_empty());

        Scenario::new(lab, &clients).verify();
        for client in clients {
            let received = String::from_utf8(client.received()).unwrap();
            assert_eq!(received.split_once('\n').unwrap().1.as_bytes(), client.sent());
        }
    }

    fn reported_routes(&self) -> Vec<String> {
        let status = self.lab.holdfast("status", self.lab.primary(), &[]);
        status.lines().filter(|line| line.contains("NO RETURN ROUTE")).map(String::from).collect()
    }

    /// Connects without a return route, over IPv4 in the first mode and over IPv6 in the second.
    fn report_missing_routes(&self, modes: [&str; 2]) {
        let lab = &self.lab;
        let cases = || self.families.iter().zip(modes);
        let _clients = Vec::from_iter(cases().map(|(family, mode)| family.connect(lab, mode)));

        for (family, mode) in cases() {
            let pool = family.pool(mode);
            let cause = format!("{pool}/one sent no reply to client {} ", family.client);
            let remedy =
                format!("through the VIP {}; see docs/client-address.md", family.gateway());
            wait_for(&cause, 20, || {
                self.reported_routes()
                    .iter()
                    .any(|line| line.contains(&cause) && line.ends_with(&remedy))
            });
            assert!(lab.holdfast("backends", lab.primary(), &[]).contains(&cause));

            let backend = &lab.pool(&pool)["backends"][0];
            assert_eq!(backend["health"]["state"], "up");
            assert_eq!(backend["unanswered"]["client"], family.client);
            assert_eq!(backend["unanswered"]["gateway"], family.gateway());
        }

        wait_for("the event", 10, || {
            lab.holdfast("events", lab.primary(), &["--json"]).contains("no_return_route")
        });
    }

    /// Sends the client a SYN, a datagram and a reply of an unknown connection through the VIP.
    fn drop_foreign_traffic(&self) {
        let lab = &self.lab;
        let count = |rule| {
            format!(
            "nft 'add table inet seen; add chain inet seen input {{ type filter hook input priority 0; }}
                  add rule inet seen input {rule} counter'"
        )
        };
        lab.sh(&count("meta l4proto { tcp, udp } th dport 9"));
        lab.sh_on("backend", &count("tcp sport 9"));

        let dropped = || {
            let status = lab.node(lab.primary());
            status.worker_counter("drop_not_for_us") + status.worker_counter("drop_wrong_network")
        };
        for family @ Family { version, client, .. } in &self.families {
            let before = dropped();
            let route = format!("{client} via {}", family.gateway());
            let send = format!(
                "ip -{version} route add {route}
                 python3 \"$CLIENTS/strays.py\" {BACKEND_PORT} {client} 9
                 ip -{version} route delete {route}"
            );
            lab.sh_on("backend", &send);
            wait_for("the packets to be dropped", 10, || dropped() >= before + 40);
        }

        // Any packet that the node has sent in response arrives before these greetings.
        self.connect_all().into_iter().for_each(Client::finish);
        for host in ["client", "backend"] {
            let table = lab.sh_on(host, "nft list table inet seen");
            assert!(table.contains("counter packets 0 "), "{host}: {table}");
        }
    }
}

#[test]
fn backend_on_another_network_sees_the_client_across_failovers() {
    Site::with_two_networks().survive_failovers();
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn backend_on_the_clients_network_sees_the_client_across_failovers() {
    Site::with_one_network().survive_failovers();
}

#[test]
fn missing_route_is_reported_and_foreign_traffic_is_dropped() {
    let site = Site::with_one_network();
    site.report_missing_routes(["forwarded", "relayed"]);
    site.add_return_routes();
    site.drop_foreign_traffic();

    let summary = site.lab.sh("holdfast check -c \"$LAB_DIR/a.toml\"");
    assert!(summary.contains("pool relayed4 (transparent)"), "{summary}");
}

#[test]
#[ignore = "slow: run with scripts/test --all"]
fn missing_route_is_reported_and_foreign_traffic_is_dropped_on_another_network() {
    let site = Site::with_two_networks();
    site.report_missing_routes(["relayed", "forwarded"]);
    site.add_return_routes();
    site.drop_foreign_traffic();
}
