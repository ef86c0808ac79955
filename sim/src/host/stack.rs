//! smoltcp's TCP behind a card of the world: what its clients and its servers share.

use std::cell::Cell;
use std::collections::VecDeque;

use smoltcp::iface::{Config, Interface};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{CongestionControl, Socket, SocketBuffer, State};
use smoltcp::time::{Duration, Instant};
use smoltcp::wire::{EthernetAddress, HardwareAddress, IpCidr};

use super::work::{Phase, Pipe};
use super::{Address, Settings};
use crate::check::segment::{Segment, flags};
use crate::node;
use crate::plan::{Congestion, Manner};
use crate::time::{MS, US};
use crate::wire::{LINK_HEADER, Packet, TCP, be16, be32, fix_tcp};

thread_local! {
    /// smoltcp asks a function without arguments for the clock of timestamps.
    static NOW_MS: Cell<u32> = const { Cell::new(0) };
}

impl Manner {
    /// A socket for one connection.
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

/// The machine's IP, on a card.
pub(super) fn interface(settings: &Settings, device: &mut Queues) -> Interface {
    let Address { mac, ip } = settings.address;
    let mut config = Config::new(HardwareAddress::Ethernet(EthernetAddress(mac.0)));
    config.random_seed = settings.seed;
    let mut interface = Interface::new(config, device, Instant::ZERO);
    interface.update_ip_addrs(|addresses| {
        // There is room for one, which is all that a machine has.
        let _full = addresses.push(IpCidr::new(ip.into(), settings.version.prefix_len()));
    });
    interface
}

/// What `now_ns` is to the stack, also for its timestamps.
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
            State::Closed if self.can_recv() => Phase::Over,
            State::Closed => Phase::Gone,
            State::TimeWait => Phase::Over,
            _ => Phase::Alive,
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

/// The card.
pub(super) struct Queues {
    /// With the Ethernet header.
    longest: usize,
    pub received: VecDeque<Vec<u8>>,
    pub sent: Vec<Vec<u8>>,
    /// Numbers of the FINs that were sent, and the window that last came with an ACK of all before each.
    fins: Vec<(u32, u16)>,
    /// The MAC address to which the last segment went.
    next_hop: Option<[u8; 6]>,
}

pub(super) struct Received(Vec<u8>);
pub(super) struct Sent<'a>(&'a mut Queues);

impl Queues {
    pub fn new(mtu: u16) -> Queues {
        let longest = usize::from(mtu) + LINK_HEADER;
        Queues {
            longest,
            received: VecDeque::new(),
            sent: Vec::new(),
            fins: Vec::new(),
            next_hop: None,
        }
    }

    /// `smoltcp` drops an ACK for which it must ask the way, and only frames from the same MAC address keep its entry
    /// alive. So segments from a node's own address seem to come from there.
    fn renew_next_hop(&self, frame: &mut [u8]) {
        if let Some(mac) =
            self.next_hop.filter(|_| is_tcp(frame) && frame[6..11] == node::mac(0, 1).0[..5])
        {
            frame[6..12].copy_from_slice(&mac);
        }
    }

    /// After three duplicate ACKs `smoltcp` never repeats a FIN without data. So these become window updates.
    fn hide_duplicate(&mut self, frame: &mut [u8]) -> Option<()> {
        let tcp = tcp_at(frame)?;
        let (_, window) = self.fins.iter_mut().find(|(fin, _)| *fin == be32(frame, tcp + 8))?;
        Segment::parse(frame).ok()??;
        if be16(frame, tcp + 14) == *window && *window > 1 {
            frame[tcp + 14..][..2].copy_from_slice(&(*window - 1).to_be_bytes());
            fix_tcp(frame);
        }
        *window = be16(frame, tcp + 14);
        Some(())
    }
}

/// Where a frame has its TCP header, if it is a segment.
fn tcp_at(frame: &[u8]) -> Option<usize> {
    let ip_len = if frame.get(LINK_HEADER)? >> 4 == 6 { 40 } else { 20 };
    Some(LINK_HEADER + ip_len).filter(|at| at + 20 <= frame.len())
}

fn is_tcp(frame: &[u8]) -> bool {
    matches!(Packet::parse(frame), Ok(Some(packet)) if packet.protocol == TCP)
}

impl Device for Queues {
    type RxToken<'a> = Received;
    type TxToken<'a> = Sent<'a>;

    fn receive(&mut self, _now: Instant) -> Option<(Received, Sent<'_>)> {
        let mut frame = self.received.pop_front()?;
        self.hide_duplicate(&mut frame);
        self.renew_next_hop(&mut frame);
        Some((Received(frame), Sent(self)))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Sent<'_>> {
        Some(Sent(self))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = self.longest;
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
        if tcp_at(&frame).is_some_and(|tcp| frame[tcp + 13] & flags::FIN != 0)
            && let Ok(Some(fin)) = Segment::parse(&frame)
        {
            self.0.fins.push((fin.seq.wrapping_add(fin.payload.len() as u32), 0));
        }
        if is_tcp(&frame) {
            self.0.next_hop = frame.first_chunk().copied();
        }
        self.0.sent.push(frame);
        result
    }
}
