//! Runs smoltcp on a simulated NIC. Shared by clients and backends.

use std::cell::Cell;
use std::collections::VecDeque;

use smoltcp::iface::{Config, Interface};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{CongestionControl, Socket, SocketBuffer, State};
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr};

use super::work::{Phase, Pipe};
use super::{Address, Settings};
use crate::plan::{Congestion, SocketOptions};
use crate::time::{MS, US};
use crate::wire::LINK_HEADER;

thread_local! {
    /// The clock for TCP timestamps, which smoltcp reads through a function without arguments.
    static NOW_MS: Cell<u32> = const { Cell::new(0) };
}

impl SocketOptions {
    /// Creates a socket with these options.
    pub(super) fn socket(&self) -> Socket<'static> {
        let buffer = || SocketBuffer::new(vec![0; self.buffer]);
        let mut socket = Socket::new(buffer(), buffer());
        if self.timestamps {
            socket.set_tsval_generator(Some(|| NOW_MS.get()));
        }
        socket.set_ack_delay(self.delays_acks.then(|| Duration::from_millis(40)));
        socket.set_congestion_control(match self.congestion {
            Congestion::None => CongestionControl::None,
            Congestion::Reno => CongestionControl::Reno,
            Congestion::Cubic => CongestionControl::Cubic,
        });
        socket
    }
}

/// Creates the host's IP interface on `device`.
pub(super) fn interface(settings: &Settings, device: &mut Queues) -> Interface {
    let Address { mac, ip } = settings.address;
    let mut config = Config::new(HardwareAddress::Ethernet(EthernetAddress(mac.0)));
    config.random_seed = settings.seed;
    let mut interface = Interface::new(config, device, Instant::ZERO);
    interface.update_ip_addrs(|addresses| {
        // The list has space for one address, and a host never has more.
        let _full = addresses.push(IpCidr::new(ip.into(), settings.version.prefix_len()));
    });
    interface
}

/// Sets the clock for TCP timestamps, and returns `now_ns` as a smoltcp instant.
pub(super) fn set_clock(now_ns: u64) -> Instant {
    NOW_MS.set((now_ns / MS) as u32);
    instant(now_ns)
}

pub(super) fn instant(now_ns: u64) -> Instant {
    Instant::from_micros((now_ns / US) as i64)
}

impl Pipe for Socket<'static> {
    fn phase(&self) -> Phase {
        match self.state() {
            State::SynSent | State::SynReceived | State::Listen => Phase::Opening,
            State::Closed if self.can_recv() => Phase::Closed,
            State::Closed => Phase::Aborted,
            State::TimeWait => Phase::Closed,
            _ => Phase::Open,
        }
    }

    fn send(&mut self, bytes: &[u8]) -> usize {
        if self.can_send() { self.send_slice(bytes).unwrap_or(0) } else { 0 }
    }

    fn receive(&mut self, take: &mut impl FnMut(&[u8])) {
        while self.can_recv() {
            let taken = self.recv(|bytes| {
                take(bytes);
                (bytes.len(), ())
            });
            if taken.is_err() {
                return;
            }
        }
    }

    fn ended(&self) -> bool {
        !self.may_recv() && self.state() != State::Closed
    }

    fn close(&mut self) {
        Socket::close(self);
    }

    fn abort(&mut self) {
        Socket::abort(self);
    }
}

/// The NIC.
pub(super) struct Queues {
    /// Maximum frame length, including the Ethernet header.
    max_frame_len: usize,
    pub received: VecDeque<Vec<u8>>,
    pub sent: Vec<Vec<u8>>,
}

pub(super) struct Received(Vec<u8>);
pub(super) struct Sent<'a>(&'a mut Queues);

impl Queues {
    pub fn new(mtu: u16) -> Queues {
        let max_frame_len = usize::from(mtu) + LINK_HEADER;
        Queues { max_frame_len, received: VecDeque::new(), sent: Vec::new() }
    }
}

impl Device for Queues {
    type RxToken<'a> = Received;
    type TxToken<'a> = Sent<'a>;

    fn receive(&mut self, _now: Instant) -> Option<(Received, Sent<'_>)> {
        let frame = self.received.pop_front()?;
        Some((Received(frame), Sent(self)))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Sent<'_>> {
        Some(Sent(self))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = self.max_frame_len;
        capabilities
    }
}

impl RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(&self.0)
    }
}

impl TxToken for Sent<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let mut frame = vec![0; len];
        let result = f(&mut frame);
        self.0.sent.push(frame);
        result
    }
}
