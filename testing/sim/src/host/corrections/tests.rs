//! Minimal reproductions of the smoltcp bugs, run with and without the corrections.

use smoltcp::iface::{Interface, SocketHandle};
use smoltcp::wire::IpAddress;

use super::*;
use crate::host::stack::{Queues, interface, set_clock};
use crate::host::{Address, Settings};
use crate::plan::{Congestion, SocketOptions, Version};
use crate::time::{MS, S};

const PORT: u16 = 80;
const OPTIONS: SocketOptions = SocketOptions {
    timestamps: false,
    buffer: 8192,
    delays_acks: false,
    congestion: Congestion::Reno,
};

struct Host {
    device: Queues,
    interface: Interface,
    sockets: SocketSet<'static>,
    corrections: Corrections,
}

/// Two directly connected hosts, with a connection from the first to the second.
struct Cable {
    hosts: [Host; 2],
    handles: [SocketHandle; 2],
    corrected: bool,
    now_ns: u64,
    /// All frames that each host has sent.
    sent: [Vec<Vec<u8>>; 2],
}

impl Cable {
    fn connected(corrected: bool) -> Cable {
        let version = Version::V4;
        let mut hosts = [0, 1].map(|index| {
            let (address, vip) = (Address::of(index, version), version.vip());
            let settings = Settings { address, version, vip, mtu: 1500, ecn: false, seed: 7 };
            let mut device = Queues::new(settings.mtu);
            let interface = interface(&settings, &mut device);
            let (sockets, corrections) = (SocketSet::new(Vec::new()), Corrections::default());
            Host { device, interface, sockets, corrections }
        });
        let (mut client, mut backend) = (OPTIONS.socket(), OPTIONS.socket());
        let remote = (IpAddress::from(Address::of(1, version).ip), PORT);
        client.connect(hosts[0].interface.context(), remote, 40_000).unwrap();
        backend.listen(PORT).unwrap();
        // Free the first index so that a later socket reuses it, as happens after a connection has closed.
        let earlier = hosts[1].sockets.add(OPTIONS.socket());
        let handles = [hosts[0].sockets.add(client), hosts[1].sockets.add(backend)];
        hosts[1].sockets.remove(earlier);
        let mut cable = Cable { hosts, handles, corrected, now_ns: 0, sent: Default::default() };
        cable.run(S, |_| false);
        assert_eq!(cable.socket(1).state(), State::Established);
        cable
    }

    fn socket(&mut self, host: usize) -> &mut Socket<'static> {
        self.hosts[host].sockets.get_mut(self.handles[host])
    }

    fn deliver(&mut self, to: usize, mut frame: Vec<u8>) {
        let host = &mut self.hosts[to];
        if self.corrected {
            if is_duplicate_syn(&frame, &host.sockets) {
                return;
            }
            host.corrections.receive(&mut frame);
        }
        host.device.received.push_back(frame);
    }

    /// Runs both hosts. The cable has a delay of 10 ms.
    fn run(&mut self, for_ns: u64, mut loses: impl FnMut(&Header) -> bool) {
        for _ in 0..for_ns / (10 * MS) {
            self.now_ns += 10 * MS;
            let sent = self.hosts.each_mut().map(|host| {
                host.interface.poll(set_clock(self.now_ns), &mut host.device, &mut host.sockets);
                std::mem::take(&mut host.device.sent)
            });
            for (from, mut frames) in sent.into_iter().enumerate() {
                if self.corrected {
                    let Host { corrections, sockets, .. } = &mut self.hosts[from];
                    corrections.add_requests(Address::of(from, Version::V4), sockets, &mut frames);
                }
                for mut frame in frames {
                    if self.corrected {
                        self.hosts[from].corrections.send(&mut frame);
                    }
                    self.sent[from].push(frame.clone());
                    if !Header::read(&frame).is_some_and(|header| loses(&header)) {
                        self.deliver(1 - from, frame);
                    }
                }
            }
        }
    }
}

/// Both endpoints send two segments, all ACKs are lost, and both time out simultaneously.
#[test]
fn both_sides_advance_after_simultaneous_timeout() {
    for corrected in [false, true] {
        let mut cable = Cable::connected(corrected);
        for host in 0..2 {
            cable.socket(host).set_nagle_enabled(false);
            cable.socket(host).send_slice(&[0; 2000]).unwrap();
        }
        cable.run(100 * MS, |header| header.payload_len == 0);
        cable.run(200 * S, |_| false);
        assert_eq!(cable.socket(0).send_queue() == 0, corrected);
    }
}

#[test]
fn duplicate_syn_does_not_reset_its_connection() {
    for corrected in [false, true] {
        let mut cable = Cable::connected(corrected);
        let mut listener = OPTIONS.socket();
        listener.listen(PORT).unwrap();
        cable.hosts[1].sockets.add(listener);
        let is_syn = |frame: &&Vec<u8>| Header::read(frame).is_some_and(|it| it.has(flags::SYN));
        let syn = cable.sent[0].iter().find(is_syn).unwrap().clone();
        cable.deliver(1, syn);
        cable.socket(0).send_slice(b"request").unwrap();
        cable.run(S, |_| false);
        assert_eq!(cable.socket(0).state() == State::Established, corrected);
    }
}

/// The neighbor entry for the client expires while an earlier socket is waiting for an absent host.
#[test]
fn unreachable_neighbor_does_not_block_the_others() {
    for corrected in [false, true] {
        let mut cable = Cable::connected(corrected);
        let (mut blocked, host) = (OPTIONS.socket(), &mut cable.hosts[1]);
        let absent = (IpAddress::from(Address::of(2, Version::V4).ip), PORT);
        blocked.connect(host.interface.context(), absent, 40_001).unwrap();
        host.sockets.add(blocked);
        cable.run(70 * S, |_| false);
        cable.socket(1).send_slice(b"response").unwrap();
        cable.run(100 * S, |_| false);
        assert_eq!(cable.socket(0).can_recv(), corrected);
    }
}

/// The duplicate ACKs come from a different MAC address, after the neighbor entry has expired.
#[test]
fn fast_retransmission_survives_an_expired_neighbor_entry() {
    for corrected in [false, true] {
        let mut cable = Cable::connected(corrected);
        let mut ack = cable.sent[0].last().unwrap().clone();
        ack[11] ^= 0x80;
        cable.run(59 * S - 500 * MS, |_| false);
        cable.socket(1).send_slice(b"response").unwrap();
        cable.run(800 * MS, |header| header.payload_len > 0);
        for _ in 0..3 {
            cable.deliver(1, ack.clone());
        }
        cable.run(200 * S, |_| false);
        assert_eq!(cable.socket(0).can_recv(), corrected);
    }
}

/// The client half-closes the connection. Its window then drops to zero while data is still in flight.
#[test]
fn retransmits_after_zero_window_in_last_ack() {
    for corrected in [false, true] {
        let mut cable = Cable::connected(corrected);
        cable.socket(0).close();
        cable.run(S, |_| false);
        cable.socket(1).set_nagle_enabled(false);
        cable.socket(1).send_slice(&[0; 8000]).unwrap();
        cable.socket(1).close();
        let mut segments = 0..;
        cable.run(100 * MS, |_| segments.next() > Some(0));
        let mut ack = cable.sent[0].last().unwrap().clone();
        let at = Header::read(&ack).unwrap().at;
        ack[at + 14..][..2].fill(0);
        fix_tcp(&mut ack);
        cable.deliver(1, ack);
        cable.run(200 * S, |_| false);
        assert_eq!(cable.socket(1).send_queue() == 0, corrected);
    }
}

#[test]
fn connection_that_has_sent_only_its_syn_ack_challenges_a_syn() {
    let cable = Cable::connected(true);
    let [syn, syn_ack] = cable.sent.each_ref().map(|frames| {
        let is_syn = |frame: &&Vec<u8>| Header::read(frame).is_some_and(|tcp| tcp.has(flags::SYN));
        frames.iter().find(is_syn).unwrap()
    });

    let challenge = cable.hosts[1].corrections.challenge(syn).unwrap();

    let [challenge, syn_ack] = [&challenge, syn_ack].map(|frame| Header::verified(frame).unwrap());
    assert!(challenge.has(flags::ACK) && !challenge.has(flags::SYN));
    assert_eq!((challenge.seq, challenge.ack), (syn_ack.end(), syn_ack.ack));
}
