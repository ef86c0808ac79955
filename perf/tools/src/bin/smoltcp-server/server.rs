//! The services and one iteration of the poll loop.

use std::net::Ipv4Addr;

use anyhow::Context;
use engine::buffer::pattern;
use smoltcp::iface::{
    Config, Interface, PollIngressSingleResult, PollResult, SocketHandle, SocketSet,
};
use smoltcp::phy::Device;
use smoltcp::socket::tcp::{CongestionControl, ListenError, Socket, SocketBuffer, State};
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{HardwareAddress, IpCidr};

/// Size in bytes of each buffer of an echo socket. It is small so that many sockets fit in the cache.
const REQUEST_BUFFER: usize = 4 * 1024;
/// Size in bytes of each buffer of a stream or discard socket.
const STREAM_BUFFER: usize = 512 * 1024;
/// Maximum payload of one segment, in bytes.
const MSS: usize = 1460;
/// Interval at which an idle loop polls the sockets to run their timers.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The smoltcp interface and its sockets.
pub struct Server {
    interface: Interface,
    sockets: SocketSet<'static>,
    slots: Vec<Slot>,
    next_poll_at: Instant,
    scratch: Vec<u8>,
}

/// A socket that serves one connection at a time and is then reused.
#[derive(Debug)]
struct Slot {
    handle: SocketHandle,
    service: Service,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Echo,
    Discard,
    /// The stream service, with the current position in the pattern.
    Stream(u64),
}

impl Service {
    fn port(self) -> u16 {
        match self {
            Service::Echo => 7,
            Service::Discard => 9,
            Service::Stream(_) => 19,
        }
    }

    fn buffer_bytes(self) -> usize {
        if self == Service::Echo { REQUEST_BUFFER } else { STREAM_BUFFER }
    }
}

impl Server {
    /// Creates a server with `count` echo sockets, one discard socket and one stream socket.
    pub fn new(device: &mut impl Device, address: Ipv4Addr, count: u32) -> anyhow::Result<Server> {
        let mut interface = Interface::new(Config::new(HardwareAddress::Ip), device, Instant::ZERO);
        let mut result = Ok(());
        interface.update_ip_addrs(|addresses| {
            result = addresses.push(IpCidr::new(address.into(), 24));
        });
        result.ok().context("cannot add the IP address: smoltcp's address list is full")?;
        // smoltcp searches its sockets in order, so the ones being measured come first.
        let echoes = std::iter::repeat_n(Service::Echo, count as usize);
        let services = echoes.chain([Service::Discard, Service::Stream(0)]);
        let mut sockets = SocketSet::new(Vec::new());
        let slots = services
            .map(|service| Ok(Slot { handle: sockets.add(new_socket(service)?), service }))
            .collect::<Result<_, ListenError>>()?;
        let (next_poll_at, scratch) = (Instant::ZERO, vec![0; REQUEST_BUFFER]);
        Ok(Server { interface, sockets, slots, next_poll_at, scratch })
    }

    /// Receives from the device, runs the services, and sends their responses.
    #[inline]
    pub fn poll_once(&mut self, now: Instant, device: &mut impl Device) {
        let Server { interface, sockets, .. } = self;
        let mut received = false;
        while interface.poll_ingress_single(now, device, sockets) != PollIngressSingleResult::None {
            received = true;
        }
        if !received && now < self.next_poll_at {
            return;
        }
        let is_streaming = self.serve();
        // Each call sends one segment per socket, which is enough for requests but not for a stream.
        let Server { interface, sockets, .. } = self;
        while interface.poll_egress(now, device, sockets) == PollResult::SocketStateChanged
            && is_streaming
        {}
        self.next_poll_at = if is_streaming { now } else { now + IDLE_POLL_INTERVAL };
    }

    /// Runs the service of each socket. Returns true if any socket has more than one segment to send.
    #[inline]
    fn serve(&mut self) -> bool {
        let mut is_streaming = false;
        for slot in &mut self.slots {
            let socket = self.sockets.get_mut::<Socket<'_>>(slot.handle);
            if socket.can_recv() {
                is_streaming |= read(socket, slot.service, &mut self.scratch);
            }
            match socket.state() {
                State::Established => {
                    if let Service::Stream(offset) = &mut slot.service {
                        is_streaming = true;
                        write(socket, offset);
                    }
                }
                State::CloseWait if !socket.can_recv() => socket.close(),
                State::Closed => {
                    if let Service::Stream(offset) = &mut slot.service {
                        *offset = 0;
                    }
                    // This cannot fail: the socket is closed and the port is not zero.
                    let _result = socket.listen(slot.service.port());
                }
                _ => {}
            }
        }
        is_streaming
    }
}

fn new_socket(service: Service) -> Result<Socket<'static>, ListenError> {
    let buffer = || SocketBuffer::new(vec![0; service.buffer_bytes()]);
    let mut socket = Socket::new(buffer(), buffer());
    // A memif link is lossless, and small responses must not be delayed.
    socket.set_congestion_control(CongestionControl::None);
    socket.set_nagle_enabled(false);
    socket.listen(service.port())?;
    Ok(socket)
}

/// Consumes received data and, for the echo service, sends it back. Returns true if the echo exceeds one segment.
#[inline]
fn read(socket: &mut Socket<'_>, service: Service, scratch: &mut [u8]) -> bool {
    if service != Service::Echo {
        while socket.can_recv() && socket.recv(|bytes| (bytes.len(), ())).is_ok() {}
        return false;
    }
    let space = (socket.send_capacity() - socket.send_queue()).min(scratch.len());
    let len = socket.recv_slice(&mut scratch[..space]).unwrap_or(0);
    // The data always fits. If the connection was reset in the meantime, the response no longer matters.
    let _sent = socket.send_slice(&scratch[..len]);
    len > MSS
}

/// Fills the send buffer with the pattern.
fn write(socket: &mut Socket<'_>, offset: &mut u64) {
    while socket.can_send() {
        let written = socket.send(|buffer| {
            pattern::fill(*offset, buffer);
            (buffer.len(), buffer.len())
        });
        *offset += written.unwrap_or(0) as u64;
    }
}

#[cfg(test)]
mod tests {
    use smoltcp::phy::{Loopback, Medium};

    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

    /// Polls until `is_done` returns true for the client socket and the state of the server's first socket.
    fn poll_until(
        (server, device): (&mut Server, &mut Loopback),
        client: SocketHandle,
        is_done: impl Fn(&mut Socket<'_>, State) -> bool,
    ) {
        for us in 0..1000 {
            server.poll_once(server.next_poll_at + Duration::from_micros(us), device);
            let state = server.sockets.get::<Socket<'_>>(server.slots[0].handle).state();
            if is_done(server.sockets.get_mut(client), state) {
                return;
            }
        }
        panic!("condition not met within the poll limit");
    }

    #[test]
    fn echo_socket_serves_consecutive_connections() {
        let mut device = Loopback::new(Medium::Ip);
        let mut server = Server::new(&mut device, ADDRESS, 1).unwrap();
        for port in 5000..5003 {
            let buffer = || SocketBuffer::new(vec![0; 1024]);
            let client = server.sockets.add(Socket::new(buffer(), buffer()));
            let socket = server.sockets.get_mut::<Socket<'_>>(client);
            socket.connect(server.interface.context(), (ADDRESS, 7), port).unwrap();
            poll_until((&mut server, &mut device), client, |socket, _| socket.may_send());
            server.sockets.get_mut::<Socket<'_>>(client).send_slice(b"request").unwrap();
            poll_until((&mut server, &mut device), client, |socket, _| socket.can_recv());
            let socket = server.sockets.get_mut::<Socket<'_>>(client);
            assert_eq!(socket.recv(|bytes| (bytes.len(), bytes.to_vec())).unwrap(), b"request");
            socket.close();
            poll_until((&mut server, &mut device), client, |_, state| state == State::Listen);
            server.sockets.remove(client);
        }
    }

    #[test]
    fn each_stream_starts_at_the_beginning_of_the_pattern() {
        let mut device = Loopback::new(Medium::Ip);
        let mut server = Server::new(&mut device, ADDRESS, 1).unwrap();
        for port in 5000..5002 {
            let buffer = || SocketBuffer::new(vec![0; 10_000]);
            let client = server.sockets.add(Socket::new(buffer(), buffer()));
            let socket = server.sockets.get_mut::<Socket<'_>>(client);
            socket.connect(server.interface.context(), (ADDRESS, 19), port).unwrap();
            let mut received = 0;
            while received < 2 * STREAM_BUFFER {
                poll_until((&mut server, &mut device), client, |socket, _| socket.can_recv());
                let socket = server.sockets.get_mut::<Socket<'_>>(client);
                let read =
                    |bytes: &mut [u8]| (bytes.len(), pattern::matching(received as u64, bytes));
                let before = socket.recv_queue();
                let matching = socket.recv(read).unwrap();
                assert_eq!(
                    matching,
                    before - socket.recv_queue(),
                    "pattern mismatch after offset {received}"
                );
                received += matching;
            }
            server.sockets.get_mut::<Socket<'_>>(client).abort();
            poll_until((&mut server, &mut device), client, |socket, _| !socket.is_open());
        }
    }
}
