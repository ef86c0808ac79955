//! Clients of transparent and sticky pools, each with its own address. They verify in every
//! response that the backend sees this address, and that it is still the same backend.

use std::collections::HashSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Instant;

use super::config::{STICKY_BACKENDS, STICKY_PORTS, STICKY_PREFIX};
use super::socket::{self, Errors};
use super::{Load, Outcome, Site, Step};

const FIRST_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 64, 128, 1);
/// The number of clients that connect in the same round trip.
const WINDOW: usize = 200;

/// Clients that stay silent until the reload. No traffic renews their entries, so
/// those must survive both the log and the state transfer.
pub struct Sticky {
    clients: Vec<Client>,
}

impl Sticky {
    pub fn start(site: &Site, outcome: &mut Outcome) -> Sticky {
        let mut sticky = Sticky { clients: Vec::new() };
        sticky.add_clients(site, STICKY_BACKENDS.len(), outcome);
        sticky
    }

    /// Lets the earlier clients return, together with new ones. Each pool must use all of its
    /// backends, or its clients would keep theirs even without persistence.
    fn add_clients(&mut self, site: &Site, backends: usize, outcome: &mut Outcome) {
        self.clients.extend((0..site.size.silent_sticky_clients).map(|_| Client::new()));
        let errors = site.lab.within("hf-far", || visit_all(&mut self.clients));
        if errors.total() > 0 {
            outcome.fail(format!("Silent sticky clients failed ({errors})"));
        }

        for port in STICKY_PORTS {
            let clients = self.clients.iter().filter(|client| client.port == port);
            let used: HashSet<_> = clients.filter_map(|client| client.backend).collect();
            if used.len() != backends {
                outcome.fail(format!("Port {port} used {} of {backends} backends", used.len()));
            }
        }
    }
}

impl Load for Sticky {
    fn completed(&mut self, site: &Site, step: Step, outcome: &mut Outcome) {
        if step == Step::Reload {
            site.lab.await_backends(STICKY_PREFIX);
            self.add_clients(site, STICKY_BACKENDS.len() + 1, outcome);
        }
    }

    fn finish(&mut self, _outcome: &mut Outcome) -> u64 {
        self.clients.clear();
        0
    }
}

pub struct Client {
    address: Ipv4Addr,
    port: u16,
    /// Whether its first connection stays open between visits.
    is_lasting: bool,
    backend: Option<Ipv4Addr>,
    streams: Vec<TcpStream>,
}

impl Client {
    /// Any four consecutive clients cover both pools, with and without a lasting connection.
    pub fn new() -> Client {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_NUMBER.fetch_add(1, Relaxed);
        Client {
            address: Ipv4Addr::from_bits(FIRST_CLIENT.to_bits() + number),
            port: STICKY_PORTS[number as usize % 2],
            is_lasting: number % 4 < 2,
            backend: None,
            streams: Vec::new(),
        }
    }

    pub fn visit(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + socket::TIMEOUT;
        self.connect();
        self.request(deadline)?;
        self.verify(deadline)
    }

    /// Two simultaneous connections usually belong to different shards, which must agree.
    fn connect(&mut self) {
        let source = SocketAddrV4::new(self.address, 0);
        self.streams.resize_with(2, || socket::connect(Some(source), self.port));
    }

    fn request(&self, deadline: Instant) -> io::Result<()> {
        for mut stream in &self.streams {
            stream.set_write_timeout(socket::time_until(deadline))?;
            stream.write_all(b"?")?;
        }
        Ok(())
    }

    fn verify(&mut self, deadline: Instant) -> io::Result<()> {
        for mut stream in &self.streams {
            let mut response = [[0; 4]; 2];
            stream.set_read_timeout(socket::time_until(deadline))?;
            stream.read_exact(response.as_flattened_mut())?;

            let [source, backend] = response.map(Ipv4Addr::from);
            if source != self.address {
                return Err(io::Error::other(format!("wrong source on port {}", self.port)));
            }
            if backend != *self.backend.get_or_insert(backend) {
                return Err(io::Error::other(format!("changed backend on port {}", self.port)));
            }
        }

        self.streams.truncate(self.is_lasting.into());
        Ok(())
    }
}

/// Like [`Client::visit`], but overlaps the clients' round trips.
fn visit_all(clients: &mut [Client]) -> Errors {
    let deadline = Instant::now() + socket::TIMEOUT;
    let mut errors = Errors::default();
    for window in clients.chunks_mut(WINDOW) {
        for client in window.iter_mut() {
            client.connect();
        }

        let requests: Vec<_> = window.iter().map(|client| client.request(deadline)).collect();
        for (client, request) in window.iter_mut().zip(requests) {
            if let Err(error) = request.and_then(|()| client.verify(deadline)) {
                errors.add(&error);
                client.streams.clear();
            }
        }
    }
    errors
}
