//! A backend for the web clients, and a relay that delays handshakes.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};
use std::thread;

use harness::{Lab, VIP, elapse};

/// A browser silently repeats a failed request, but it cannot resume a response. The page therefore reads one response.
const PAGE: &str = r#"<!doctype html><link rel="icon" href="data:,"><script type="module">
try {
    const reader = (await fetch("/lines")).body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await reader.read()).done; ) {
        const lines = (rest + chunk.value).split("\n");
        rest = lines.pop();
        lines.forEach(line => console.log(line));
    }
} finally {
    console.log("line=none");
}
</script>"#;

/// Handles each connection to `address` in a thread on the client's host. Returns the port.
fn serve(
    lab: &Lab,
    address: &str,
    handle: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static,
) -> u16 {
    lab.as_client(|| {
        let listener = TcpListener::bind(address).unwrap();
        let port = listener.local_addr().unwrap().port();
        thread::spawn(move || {
            for (stream, handle) in listener.incoming().flatten().zip(std::iter::repeat(handle)) {
                thread::spawn(move || handle(stream));
            }
        });
        port
    })
}

pub fn serve_pages(lab: &Lab, address: &str) {
    serve(lab, address, |mut stream| {
        let (mut head, mut reader) = (String::new(), BufReader::new(&stream));
        while reader.read_line(&mut head)? > 2 {}
        stream.write_all(
            b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\nCache-Control: no-store\r\n\r\n",
        )?;
        if !head.starts_with("GET /lines") {
            return stream.write_all(PAGE.as_bytes());
        }
        (0..).try_for_each(|number| {
            elapse(super::clients::INTERVAL_MS);
            stream.write_all(format!("line={number}\n").as_bytes())
        })
    });
}

/// A TCP relay on the loopback interface that holds back its clients' second flights.
#[derive(Default)]
pub struct Delay {
    pub holding: OnceLock<()>,
    pub released: OnceLock<()>,
}

impl Delay {
    /// Starts a relay to a port of the VIP, and returns its own port.
    pub fn start(self: Arc<Self>, lab: &Lab, port: u16) -> u16 {
        serve(lab, "127.0.0.1:0", move |client| {
            let (server, responded) = (TcpStream::connect((VIP, port))?, OnceLock::new());
            let hold = || {
                if responded.get().is_some() {
                    let _ = self.holding.set(());
                    self.released.wait();
                }
            };
            thread::scope(|scope| {
                scope.spawn(|| pump(&server, &client, || _ = responded.set(())));
                pump(&client, &server, hold)
            })
        })
    }
}

fn pump(mut from: &TcpStream, mut to: &TcpStream, before_write: impl Fn()) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        before_write();
        to.write_all(&buffer[..len])?;
    }
    to.shutdown(Shutdown::Both)
}
