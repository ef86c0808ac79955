//! Small loopback servers, both well-behaved and faulty.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

/// Starts a server that handles each connection on its own thread and runs until the test process exits.
pub fn serve(handler: impl Fn(TcpStream) + Send + Sync + Clone + 'static) -> SocketAddr {
    serve_on(TcpListener::bind("127.0.0.1:0").unwrap(), handler)
}

/// Like `serve`, but limits receive buffers to `bytes`, so that the sender stalls when the server stops reading.
pub fn serve_with_receive_buffer(
    bytes: usize,
    handler: impl Fn(TcpStream) + Send + Sync + Clone + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, bytes).unwrap();
    serve_on(listener, handler)
}

fn serve_on(
    listener: TcpListener,
    handler: impl Fn(TcpStream) + Send + Sync + Clone + 'static,
) -> SocketAddr {
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let handler = handler.clone();
            thread::spawn(move || handler(stream.unwrap()));
        }
    });
    address
}

/// Echoes all data after passing its position and contents to `change`. Closes when the peer does.
pub fn echo_changed(mut stream: TcpStream, change: impl Fn(u64, &mut [u8])) {
    let mut buffer = [0; 16384];
    let mut at = 0;
    while let Ok(len @ 1..) = stream.read(&mut buffer) {
        change(at, &mut buffer[..len]);
        if stream.write_all(&buffer[..len]).is_err() {
            return;
        }
        at += len as u64;
    }
}

/// Echoes all data unchanged.
pub fn echo(stream: TcpStream) {
    echo_changed(stream, |_, _| {});
}

/// Echoes all data, but flips a bit of the byte at `position`.
pub fn echo_corrupted(stream: TcpStream, position: u64) {
    echo_changed(stream, |at, bytes| {
        if let Some(byte) = position.checked_sub(at).and_then(|at| bytes.get_mut(at as usize)) {
            *byte ^= 1;
        }
    });
}

/// Discards all data, pausing once after `at` bytes have been received.
pub fn discard_with_pause(mut stream: TcpStream, at: u64, pause: Duration) {
    let mut buffer = [0; 65536];
    let (mut total, mut paused) = (0, false);
    while let Ok(len @ 1..) = stream.read(&mut buffer) {
        total += len as u64;
        if total >= at && !paused {
            paused = true;
            thread::sleep(pause);
        }
    }
}

/// Returns a range of the documented pattern, computed directly from its definition.
pub fn pattern(at: u64, len: usize) -> Vec<u8> {
    (at..at + len as u64).map(|i| (i.wrapping_mul(2_654_435_761) >> 16) as u8).collect()
}

/// Reads a line with a decimal byte count, sends that much of the pattern as modified by `change`, and sends a FIN.
pub fn stream_n(mut stream: TcpStream, change: impl Fn(u64, &mut Vec<u8>)) {
    let mut line = Vec::new();
    let mut byte = [0];
    while stream.read(&mut byte).unwrap() == 1 && byte[0] != b'\n' {
        line.push(byte[0]);
    }
    let total: u64 = String::from_utf8(line).unwrap().parse().unwrap();
    let mut at = 0;
    while at < total {
        let mut chunk = pattern(at, usize::try_from((total - at).min(50_000)).unwrap());
        at += chunk.len() as u64;
        change(at, &mut chunk);
        if stream.write_all(&chunk).is_err() {
            return;
        }
    }
    let _ = stream.shutdown(Shutdown::Write);
    let _ = stream.read(&mut byte);
}

/// Sends the pattern until the peer disconnects.
pub fn stream_endless(mut stream: TcpStream) {
    let mut at = 0;
    loop {
        let chunk = pattern(at, 100_000);
        if stream.write_all(&chunk).is_err() {
            return;
        }
        at += chunk.len() as u64;
    }
}
