//! HTTP clients that compare each byte with its file.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use harness::{Lab, Progress, Sockets, Workload, elapse, wait_for};

const PIECE: usize = 256 << 10;

/// Either one download, or small requests on a persistent connection.
#[derive(Default)]
pub struct Fetcher {
    /// The size of the download.
    pub size: u64,
    pub received: AtomicU64,
    /// The client reads slowly beyond this offset, so that a download lasts for many kills.
    pub goal: AtomicU64,
    pub stall_us: AtomicU64,
    pub responses: AtomicU64,
    pub outages: AtomicU64,
    pub is_corrupt: AtomicBool,
    is_stopping: AtomicBool,
    pub end: OnceLock<io::Result<()>>,
}

fn connect(address: &str, port: u16) -> io::Result<BufReader<TcpStream>> {
    let stream = TcpStream::connect((address, port))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    // A large buffer would hide stalls.
    rustix::net::sockopt::set_socket_recv_buffer_size(&stream, PIECE)?;
    Ok(BufReader::new(stream))
}

impl Fetcher {
    pub fn download(lab: &Lab, address: &'static str, name: &str) -> Arc<Fetcher> {
        let file = lab.scratch(name);
        let fetcher = Fetcher { size: file.metadata().unwrap().len(), ..Fetcher::default() };
        fetcher.start(lab, move |this| this.get(&mut connect(address, 8080)?, &file))
    }

    pub fn small_requests(lab: &Lab, address: &'static str) -> Arc<Fetcher> {
        let files = ["small-1", "small-4", "small-30"].map(|name| lab.scratch(name));
        Fetcher { goal: u64::MAX.into(), ..Fetcher::default() }.start(lab, move |this| {
            let mut connection = connect(address, 8081);
            for file in files.iter().cycle().take_while(|_| !this.is_stopping.load(SeqCst)) {
                let was_working = connection.is_ok();
                let stream = connection.or_else(|_| connect(address, 8081));
                connection = stream.and_then(|mut it| this.get(&mut it, file).map(|()| it));
                this.outages.fetch_add((was_working && connection.is_err()).into(), SeqCst);
                elapse(20);
            }
            Ok(())
        })
    }

    fn start(
        self,
        lab: &Lab,
        work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> Arc<Self> {
        let this = Arc::new(self);
        let own = Arc::clone(&this);
        lab.as_client(|| std::thread::spawn(move || own.end.set(work(&own))));
        this
    }

    fn get(&self, stream: &mut BufReader<TcpStream>, path: &Path) -> io::Result<()> {
        let request =
            format!("GET /{} HTTP/1.1\r\nHost: lab\r\n\r\n", path.file_name().unwrap().display());
        stream.get_mut().write_all(request.as_bytes())?;
        let (mut head, mut file) = (String::new(), File::open(path)?);
        while stream.read_line(&mut head)? > 2 {}
        let (mut left, lower) = (file.metadata()?.len() as usize, head.to_lowercase());
        let has_length = lower.contains(&format!("content-length: {left}\r"));
        if !head.starts_with("HTTP/1.1 200") || !has_length || lower.contains("connection: close") {
            return Err(io::Error::other(head));
        }
        let [mut piece, mut expected] = [(); 2].map(|()| vec![0; left.min(PIECE)]);
        while left > 0 {
            let (began, is_slow) = (Instant::now(), self.received() >= self.goal.load(SeqCst));
            let max = left.min(if is_slow { PIECE / 8 } else { PIECE });
            let len @ 1.. = stream.read(&mut piece[..max])? else {
                return Err(io::ErrorKind::UnexpectedEof.into());
            };
            self.stall_us.fetch_max(began.elapsed().as_micros() as u64, SeqCst);
            file.read_exact(&mut expected[..len])?;
            self.is_corrupt.fetch_or(piece[..len] != expected[..len], SeqCst);
            self.received.fetch_add(len as u64, SeqCst);
            left -= len;
            elapse(if is_slow { len as u64 / 4000 } else { 0 });
        }
        self.responses.fetch_add(1, SeqCst);
        Ok(())
    }

    pub fn received(&self) -> u64 {
        self.received.load(SeqCst)
    }

    /// Reads at full speed up to `goal`, and returns whether the download got that far.
    pub fn reach(&self, goal: u64) -> bool {
        self.goal.store(goal, SeqCst);
        wait_for("the download", 300, || self.received() >= goal || self.end.get().is_some());
        self.received() >= goal
    }
}

impl Workload for Fetcher {
    fn name(&self) -> &str {
        "small requests"
    }

    fn progress(&self, _: &Sockets) -> Progress {
        Progress::At(self.responses.load(SeqCst))
    }

    fn stop(&self) {
        self.is_stopping.store(true, SeqCst);
    }

    fn verify(&self) -> Result<(), String> {
        self.end.wait().as_ref().map(drop).map_err(io::Error::to_string)
    }
}
