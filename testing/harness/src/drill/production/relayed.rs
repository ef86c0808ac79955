//! Relayed clients with and without TLS, which last through all steps and verify every byte.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use engine::buffer::pattern;
use harness::VIP;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::config::{DOWNLOAD_PORT, ECHO_PORT};
use super::socket::{self, Errors};
use super::{Load, Outcome, Site};

/// A client transfers one block in each period.
const PERIOD: Duration = Duration::from_millis(100);
/// This makes 8 kB/s.
const SLOW_BLOCK_BYTES: usize = 800;
/// More than the TLS library can have read ahead.
const READ_AHEAD_BYTES: usize = 24 << 10;
/// A slow client finally reads this much, which includes what the nodes have held for it.
const FINAL_BYTES: usize = 512 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Tls,
}

impl Transport {
    pub const ALL: [Transport; 2] = [Transport::Plain, Transport::Tls];

    pub fn service_port(self, backend_port: u16) -> u16 {
        match self {
            Transport::Plain => 1000 + backend_port,
            Transport::Tls => 2000 + backend_port,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    SlowDownload,
    Download,
    Upload,
}

pub struct Relayed(Vec<Group>);

struct Group {
    transport: Transport,
    work: Work,
    clients: Vec<Client>,
}

/// A thread that ends at its first error, or when this handle is dropped.
struct Client {
    /// Each request makes the client receive that many new bytes immediately.
    requests: Sender<usize>,
    results: Receiver<io::Result<()>>,
}

impl Relayed {
    pub fn start(site: &Site) -> Relayed {
        let tls = crate::tls::Echo::config(&site.lab);
        let bulk_bytes = site.size.bulk_mbit as usize * PERIOD.as_micros() as usize / 8;
        let loads = [
            (Work::SlowDownload, site.size.slow_downloads, SLOW_BLOCK_BYTES),
            (Work::Download, 1, bulk_bytes / 2),
            (Work::Upload, 1, bulk_bytes / 4),
        ];

        let mut groups = Vec::new();
        site.lab.within("hf-far", || {
            for transport in Transport::ALL {
                for (work, count, block_bytes) in loads {
                    let start = |_| Connection::open(transport, work, &tls).spawn(block_bytes);
                    groups.push(Group {
                        transport,
                        work,
                        clients: (0..count).map(start).collect(),
                    });
                }
            }
        });

        for client in groups.iter().flat_map(|group| &group.clients) {
            client.results.recv().unwrap().expect("a relayed client's first transfer failed");
        }
        Relayed(groups)
    }

    /// Checks that the selected clients can still receive `bytes` from the nodes.
    fn check(&self, selects: impl Fn(Work) -> bool, bytes: usize, outcome: &mut Outcome) {
        let groups = || self.0.iter().filter(|group| selects(group.work));
        for client in groups().flat_map(|group| &group.clients) {
            // A thread that has ended has left its error in `results`.
            let _ = client.requests.send(bytes);
        }

        for Group { transport, work, clients } in groups() {
            let mut errors = Errors::default();
            for client in clients {
                let result =
                    client.results.recv().unwrap_or(Err(io::ErrorKind::NotConnected.into()));
                if let Err(error) = result {
                    errors.add(&error);
                }
            }
            if errors.total() > 0 {
                outcome.fail(format!("Relayed clients failed: {transport:?} {work:?} ({errors})"));
            }
        }
    }
}

impl Load for Relayed {
    fn observed(&mut self, _site: &Site, outcome: &mut Outcome) {
        // A check would make the slow clients fast.
        self.check(|work| work != Work::SlowDownload, READ_AHEAD_BYTES, outcome);
    }

    fn finish(&mut self, outcome: &mut Outcome) -> u64 {
        self.check(|work| work == Work::SlowDownload, FINAL_BYTES, outcome);
        self.check(|work| work != Work::SlowDownload, READ_AHEAD_BYTES, outcome);
        self.0.clear();
        0
    }
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

struct Connection {
    socket: TcpStream,
    stream: Box<dyn Stream>,
    work: Work,
    /// The number of bytes that have been verified.
    offset: u64,
}

impl Connection {
    fn open(transport: Transport, work: Work, tls: &Arc<ClientConfig>) -> Connection {
        let backend_port = if work == Work::Upload { ECHO_PORT } else { DOWNLOAD_PORT };
        let socket = socket::connect(None, transport.service_port(backend_port));
        socket.set_read_timeout(Some(socket::TIMEOUT)).unwrap();
        socket.set_write_timeout(Some(socket::TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();

        let plain = socket.try_clone().unwrap();
        let stream: Box<dyn Stream> = match transport {
            Transport::Plain => Box::new(plain),
            Transport::Tls => {
                let session = ClientConnection::new(Arc::clone(tls), VIP.try_into().unwrap());
                Box::new(StreamOwned::new(session.unwrap(), plain))
            }
        };
        Connection { socket, stream, work, offset: 0 }
    }

    fn spawn(mut self, block_bytes: usize) -> Client {
        let (requests, request_receiver) = mpsc::channel();
        let (result_sender, results) = mpsc::channel();
        std::thread::spawn(move || {
            let result =
                self.run(block_bytes, &request_receiver, || _ = result_sender.send(Ok(())));
            let _ = result_sender.send(result);
        });
        Client { requests, results }
    }

    /// Calls `report` after the first block, and after each request.
    fn run(
        &mut self,
        block_bytes: usize,
        requests: &Receiver<usize>,
        report: impl Fn(),
    ) -> io::Result<()> {
        self.transfer(block_bytes)?;
        report();

        loop {
            let start = Instant::now();
            self.transfer(block_bytes)?;

            match requests.recv_timeout(PERIOD.saturating_sub(start.elapsed())) {
                Ok(bytes) => {
                    // Data that is already in the socket does not prove that the connection is alive.
                    let queued = rustix::io::ioctl_fionread(&self.socket)?;
                    self.transfer(queued as usize + bytes)?;
                    report();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    }

    /// Receives the next bytes of the backend's pattern. An upload sends them first.
    fn transfer(&mut self, bytes: usize) -> io::Result<()> {
        let mut expected = vec![0; bytes];
        pattern::fill(self.offset, &mut expected);
        if self.work == Work::Upload {
            self.stream.write_all(&expected)?;
            self.stream.flush()?;
        }

        let mut block = vec![0; bytes];
        self.stream.read_exact(&mut block)?;
        if block != expected {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.offset += bytes as u64;
        Ok(())
    }
}
