//! A server that responds to each byte with the client's address and its own.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use harness::Lab;

use super::config::REPORTER_PORT;

const BACKLOG: i32 = 1024;

/// Listens on the addresses of all backends until it is dropped.
pub struct Reporter {
    listener: TcpListener,
}

impl Reporter {
    pub fn start(lab: &Lab) -> Reporter {
        let address = (Ipv4Addr::UNSPECIFIED, REPORTER_PORT);
        let listener = lab.within("hf-backend", || TcpListener::bind(address).unwrap());
        rustix::net::listen(&listener, BACKLOG).unwrap();

        let acceptor = listener.try_clone().unwrap();
        std::thread::spawn(move || {
            while let Ok((stream, _)) = acceptor.accept() {
                std::thread::spawn(move || report_addresses(stream));
            }
        });
        Reporter { listener }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        // This ends the thread that accepts.
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

fn report_addresses(mut stream: TcpStream) -> io::Result<()> {
    let response = [stream.peer_addr()?, stream.local_addr()?].map(|address| match address {
        SocketAddr::V4(address) => address.ip().octets(),
        SocketAddr::V6(_) => unreachable!("the listener has an IPv4 address"),
    });
    while stream.read(&mut [0])? > 0 {
        stream.write_all(response.as_flattened())?;
    }
    Ok(())
}
