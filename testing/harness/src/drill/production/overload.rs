//! Servers that stop accepting during each failover. Their listen queues are full, so most of their
//! clients have completed a handshake that the backend holds only as a SYN cookie.

use std::io::{self, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use harness::{VIP, elapse, wait_for};

use super::config::{BUSY_HEADER_PORT, BUSY_PORT, SPARE};
use super::socket::{self, Errors};
use super::{Load, Outcome, Site, Step, TIMEOUT_S};

const BACKLOG: i32 = 8;
/// The time for the new primary's first packets, and the replies to them, to reach the backend.
const STALL_AFTER_FAILOVER_MS: u64 = 500;
/// The time for churning clients that also got a cookie to finish. A cookie encodes only the difference
/// between the sequence numbers, so any late ACK of a closed echo connection would open it again.
const OTHER_COOKIES_MS: u64 = 1000;
const REQUEST: &str = "a request that fits in one segment\n";

#[derive(Default)]
pub struct Overload {
    servers: Vec<Server>,
}

impl Load for Overload {
    fn before(&mut self, site: &Site, step: Step) {
        if !step.is_failover() {
            return;
        }

        // Linux ignores SYNs once the queue is full, so all of them must arrive before the first ACK.
        // The round trip ensures that only on an idle machine.
        let filter = format!(
            "nft 'table ip burst {{ chain input {{ type filter hook input priority 0;
                tcp dport {{ {BUSY_PORT}, {BUSY_HEADER_PORT} }} tcp flags ack drop; }}; }}'"
        );
        site.lab.sh_on("backend", &filter);

        // The first few clients would get request sockets instead of cookies. Linux prunes those
        // from a full queue after 7 s, and resets their clients even without Holdfast.
        site.lab.sh_on("backend", "sysctl -qw net.ipv4.tcp_syncookies=2");
        self.servers = [BUSY_PORT, BUSY_HEADER_PORT].map(|port| Server::stalled(site, port)).into();
        let clients = || self.servers.iter().flat_map(|server| &server.clients);
        wait_for("the handshakes with the overloaded backend", TIMEOUT_S, || {
            clients().all(|client| client.peer_addr().is_ok())
        });
        site.lab.sh_on("backend", "sysctl -qw net.ipv4.tcp_syncookies=1");
        site.lab.sh_on("backend", "nft delete table ip burst");
        elapse(OTHER_COOKIES_MS);

        for mut client in clients() {
            client.write_all(REQUEST.as_bytes()).expect("the overloaded backend lost a client");
        }
        wait_for("the listen queues to fill", TIMEOUT_S, || {
            self.servers.iter().all(|server| server.is_full(site))
        });
    }

    fn completed(&mut self, site: &Site, step: Step, outcome: &mut Outcome) {
        if !step.is_failover() {
            return;
        }

        elapse(STALL_AFTER_FAILOVER_MS);
        let mut cookies = 0;
        for server in &self.servers {
            let sockets = site.backend_sockets(&format!("sport = :{}", server.port));
            let without_socket = (server.clients.len() as u64).saturating_sub(sockets);
            if without_socket == 0 {
                outcome.fail(format!("Port {} held no client as a SYN cookie", server.port));
            }
            cookies += without_socket;
        }
        outcome.row["cookies"] = cookies.into();

        let valid_cookies = || site.backend_counter("TcpExtSyncookiesRecv");
        let earlier = valid_cookies();
        for server in &self.servers {
            server.resume();
        }
        for server in self.servers.drain(..) {
            server.verify(outcome);
        }

        let returned = valid_cookies() - earlier;
        if returned < cookies {
            outcome.fail(format!("Only {returned} of {cookies} SYN cookies were returned"));
        }
    }
}

/// An echo server and its clients.
struct Server {
    port: u16,
    listener: TcpListener,
    clients: Vec<TcpStream>,
}

impl Server {
    fn stalled(site: &Site, port: u16) -> Server {
        let listener = site.lab.within("hf-backend", || TcpListener::bind((SPARE, port)).unwrap());
        rustix::net::listen(&listener, BACKLOG).unwrap();

        let clients = site.lab.within("hf-far", || {
            (0..site.size.waiting_clients).map(|_| socket::connect(None, port)).collect()
        });
        Server { port, listener, clients }
    }

    fn is_full(&self, site: &Site) -> bool {
        let line = format!("ss -Hltn sport = :{} | awk '{{ print $2 }}'", self.port);
        site.lab.sh_on("backend", &line).parse::<i32>().unwrap() > BACKLOG
    }

    fn resume(&self) {
        // The clients retransmit together, and would overflow a short queue many more times.
        rustix::net::listen(&self.listener, self.clients.len() as i32).unwrap();

        let listener = self.listener.try_clone().unwrap();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                std::thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });
    }

    fn verify(self, outcome: &mut Outcome) {
        let deadline = Instant::now() + socket::TIMEOUT;
        let mut errors = Errors::default();
        for client in &self.clients {
            let echo = self.header(client) + REQUEST;
            if let Err(error) = socket::expect(client, echo.as_bytes(), deadline) {
                errors.add(&error);
            }
        }
        if errors.total() > 0 {
            outcome.fail(format!("Clients of the overloaded port {} failed ({errors})", self.port));
        }

        // This ends the thread that accepts.
        rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both).unwrap();
    }

    fn header(&self, client: &TcpStream) -> String {
        if self.port != BUSY_HEADER_PORT {
            return String::new();
        }
        let source = client.local_addr().unwrap();
        format!("PROXY TCP4 {} {VIP} {} {}\r\n", source.ip(), source.port(), self.port)
    }
}
