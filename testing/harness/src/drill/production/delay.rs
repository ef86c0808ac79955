//! A delay line between two interfaces, which works without netem.
//!
//! `holdfast-path` polls a small ring, and drops frames on a busy machine. A RST is never
//! retransmitted, so the drill would blame the nodes for that loss.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use harness::elapse;
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

pub const ROUND_TRIP: Duration = Duration::from_millis(50);
/// Enough for the frames of several seconds.
const SOCKET_BUFFER_BYTES: usize = 256 << 20;
/// Keeps one direction from delaying the other.
const BURST: usize = 64;

/// Forwards frames until it is dropped.
pub struct DelayLine {
    is_stopped: Arc<AtomicBool>,
}

impl DelayLine {
    pub fn between(left: &str, right: &str) -> DelayLine {
        let [left, right] = [left, right].map(packet_socket);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let line = DelayLine { is_stopped: Arc::clone(&is_stopped) };

        std::thread::spawn(move || {
            // Any time that this thread waits for a core would count as a pause of the nodes.
            let _ = rustix::process::setpriority_process(None, -20);

            let mut rightward = VecDeque::new();
            let mut leftward = VecDeque::new();
            while !is_stopped.load(Relaxed) {
                let frames =
                    forward(&left, &mut rightward, &right) + forward(&right, &mut leftward, &left);
                if frames < BURST {
                    elapse(1);
                }
            }
        });
        line
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
    }
}

struct Frame {
    due: Instant,
    bytes: Vec<u8>,
}

/// Returns the number of frames received or sent.
fn forward(from: &OwnedFd, queue: &mut VecDeque<Frame>, to: &OwnedFd) -> usize {
    let now = Instant::now();
    let due = now + ROUND_TRIP / 2;

    let mut buffer = [0; 2048];
    let mut received = 0;
    while received < BURST
        && let Ok((len, _)) = net::recv(from, &mut buffer, RecvFlags::DONTWAIT)
    {
        queue.push_back(Frame { due, bytes: buffer[..len].to_vec() });
        received += 1;
    }

    let mut sent = 0;
    while sent < BURST
        && let Some(frame) = queue.front().filter(|frame| frame.due <= now)
        && net::send(to, &frame.bytes, SendFlags::empty()).is_ok()
    {
        queue.pop_front();
        sent += 1;
    }
    received + sent
}

fn packet_socket(interface: &str) -> OwnedFd {
    let address = nix::ifaddrs::getifaddrs()
        .unwrap()
        .filter(|entry| entry.interface_name == interface)
        .find_map(|entry| entry.address?.as_link_addr().copied())
        .unwrap_or_else(|| panic!("cannot find the interface {interface}"));

    let protocol = Some(net::eth::ALL);
    let socket =
        net::socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, protocol)
            .expect("cannot open a packet socket");
    nix::sys::socket::bind(socket.as_raw_fd(), &address).expect("cannot bind a packet socket");
    net::sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES).unwrap();
    socket
}
