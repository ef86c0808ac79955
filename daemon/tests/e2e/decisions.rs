//! Decisions about backends and clients survive restarts of all nodes, and a node that has missed one does not guess.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use crate::relay::relay;
use crate::reload::reload;
use harness::{Lab, VIP, wait_for};

const BACKENDS: [&str; 2] = ["10.77.0.10:9000", "10.77.0.10:9001"];
const WRITER_PORT: u16 = 8080;
const ORDINARY_PORT: u16 = 8081;

struct Site {
    lab: Lab,
}

impl Site {
    fn start() -> Site {
        let writer = relay(WRITER_PORT, "swmu", &BACKENDS).replace(
            "[[cluster.pool]]\n",
            "[[cluster.pool]]\nbalance = \"single_writer\"\ncheck = \"connect\"\n",
        );
        let lab = Lab::up()
            .with_slow_detection()
            .set("LAB_EXTRA", writer + &relay(ORDINARY_PORT, "swmu", &BACKENDS))
            .set("LAB_EDIT", "/^shards/a allow_split_brain = true")
            .set("LAB_LONE_START_MS", "5000");

        // Each backend sends its index.
        for (index, address) in (0..).zip(BACKENDS) {
            let listener = lab.as_client(|| TcpListener::bind(address).unwrap());
            std::thread::spawn(move || {
                listener.incoming().flatten().for_each(|mut stream| _ = stream.write(&[index]));
            });
        }
        lab.run(&["start"]);
        Site { lab }
    }

    /// Returns how many of four clients each backend has served, or `None` if a client gets no response.
    fn shares(&self, port: u16) -> Option<[u32; 2]> {
        let mut shares = [0; 2];
        for _ in 0..4 {
            let address = SocketAddr::new(VIP.parse().unwrap(), port);
            let connect = || TcpStream::connect_timeout(&address, Duration::from_millis(2500));
            let mut client = self.lab.as_client(connect).ok()?;
            client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();

            let mut index = [0];
            client.read_exact(&mut index).ok()?;
            shares[usize::from(index[0])] += 1;
        }
        Some(shares)
    }

    fn command(&self, node: &str, action: &str, backend: &str) {
        self.lab.holdfast("backends", node, &[action, backend]);
    }

    /// Moves the writer to the second backend, and disables the first backend of the ordinary pool.
    fn decide(&self, node: &str) {
        assert_eq!(self.shares(WRITER_PORT), Some([4, 0]));
        self.command(node, "drain", "8080/server-0");
        assert_eq!(self.shares(WRITER_PORT), Some([0, 4]));
        self.command(node, "undrain", "8080/server-0");
        self.command(node, "disable", "8081/server-0");
    }

    /// Lets node a decide while b is down, and then starts only b.
    fn start_the_absent_node(&self) {
        self.lab.run(&["kill", "b"]);
        self.decide("a");
        self.lab.run(&["kill", "a"]);
        self.lab.run(&["start", "b"]);

        wait_for("the pool to be held", 20, || self.lab.log("b").contains("pool 8080 is held"));
        assert_eq!(self.shares(WRITER_PORT), None);
        assert!(self.shares(ORDINARY_PORT).is_some());
    }
}

#[test]
fn writer_and_command_survive_a_power_cut() {
    let site = Site::start();
    site.decide("b");
    site.lab.run(&["kill", "a"]);
    site.lab.run(&["kill", "b"]);
    site.lab.run(&["start"]);

    assert_eq!([WRITER_PORT, ORDINARY_PORT].map(|port| site.shares(port)), [Some([0, 4]); 2]);
}

#[test]
fn absent_node_holds_the_writers_pool_until_its_peer_returns() {
    let site = Site::start();
    site.start_the_absent_node();
    let check = site.lab.try_holdfast("status", "b", &["--check"]);
    assert!(String::from_utf8_lossy(&check.stderr).contains("backends enable 8080/BACKEND"));

    site.lab.run(&["start", "a"]);
    assert_eq!([WRITER_PORT, ORDINARY_PORT].map(|port| site.shares(port)), [Some([0, 4]); 2]);
}

#[test]
fn operator_ends_a_hold_for_good() {
    let site = Site::start();
    site.start_the_absent_node();
    site.command("b", "enable", "8080/server-0");
    assert_eq!(site.shares(WRITER_PORT), Some([4, 0]));

    site.lab.run(&["kill", "b"]);
    site.lab.run(&["start"]);
    assert_eq!(site.shares(WRITER_PORT), Some([4, 0]));
}

const TLS_DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dataplane/handshake/testdata");

/// Returns which of a valid and a revoked client get a response.
fn admitted(lab: &Lab) -> [bool; 2] {
    ["client", "client-revoked"].map(|name| {
        let target = format!("OPENSSL:{VIP}:8443,verify=0,cert={TLS_DATA}/{name}.pem");
        lab.succeeds(&format!(
            "(echo hello; sleep 0.5) | timeout 5 socat - {target} | grep -q hello"
        ))
    })
}

fn add_list(lab: &Lab, node: &str) {
    let path = lab.file(&format!("{node}.toml"));
    let with_list = format!("tls_crl_file = '{TLS_DATA}/crl.pem'\ntls_client_ca_file");
    let text = std::fs::read_to_string(&path).unwrap().replace("tls_client_ca_file", &with_list);
    std::fs::write(path, text).unwrap();
}

/// Revokes a certificate on node a while b is down, and then starts only b.
fn start_node_that_has_missed_a_revocation() -> Lab {
    let service = format!(
        "[[cluster.service]]\nname = 'mutual'\nkind = 'echo'\nport = 8443\n\
         tls_cert_file = '{TLS_DATA}/ecdsa.pem'\ntls_client_ca_file = '{TLS_DATA}/ca.pem'\n"
    );
    let lab = Lab::up_with(&["--tls"]).with_slow_detection().set("LAB_EXTRA", service);
    let lab = lab.set("LAB_LONE_START_MS", "5000");
    lab.run(&["start"]);
    wait_for("both clients to be admitted", 20, || admitted(&lab) == [true, true]);

    lab.run(&["kill", "b"]);
    add_list(&lab, "a");
    assert_eq!(reload(&lab, "a").0, Some(0));

    lab.run(&["kill", "a"]);
    lab.run(&["start", "b"]);
    wait_for("the refusal", 30, || lab.log("b").contains("all client certificates are refused"));
    assert_eq!(admitted(&lab), [false, false]);
    lab
}

#[test]
fn node_that_has_missed_a_revocation_admits_no_client_until_it_has_the_list() {
    let lab = start_node_that_has_missed_a_revocation();
    let with_list = format!("/^tls_client_ca_file/a tls_crl_file = '{TLS_DATA}/crl.pem'");
    lab.run_with(&[("LAB_EDIT", &with_list)], &["start", "a"]);
    wait_for("the list to reach node b", 20, || admitted(&lab) == [true, false]);
    assert_eq!(lab.primary(), "b");
}

#[test]
fn operator_confirms_the_lists_of_the_last_node() {
    let lab = start_node_that_has_missed_a_revocation();
    add_list(&lab, "b");
    let (code, text) = reload(&lab, "b");
    assert!(code == Some(1) && text.contains("reload --force"), "{text}");
    assert_eq!(admitted(&lab), [false, false]);

    assert!(lab.holdfast("reload", "b", &["--force"]).contains("clients are admitted again"));
    assert_eq!(admitted(&lab), [true, false]);
}
