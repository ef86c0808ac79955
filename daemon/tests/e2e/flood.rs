//! Flood generators. IPv4 floods use `hping3`. It does not support IPv6, so those packets are built here.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::thread::sleep;
use std::time::{Duration, Instant};

use random::Random;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

use harness::{Lab, VIP, VIP6};

/// The rate in packets per second, and the number of packets per burst.
const RATE: u64 = 50_000;
const BURST: u64 = 50;

/// TCP flag bits and the corresponding `hping3` options.
const FLAG_OPTIONS: [(u8, &str); 6] =
    [(1, "-F"), (2, "-S"), (4, "-R"), (8, "-P"), (16, "-A"), (32, "-U")];
const SYN: u8 = 2;

#[derive(Clone, Copy)]
pub enum Kind {
    /// SYNs from random source addresses.
    Syns,
    /// Segments with the given flags that match a client's address and source port `from`, but have random sequence and
    /// acknowledgment numbers.
    Blind { flags: u8, from: u16 },
}

/// Sends 50,000 packets per second to `port` over IPv4.
pub fn flood(lab: &Lab, seconds: u64, port: u16, kind: Kind) {
    let mut timeout = lab.client("timeout");
    timeout.arg(seconds.to_string()).args(["hping3", "-q", "-n", "-i", "u20", "-p"]);
    timeout.arg(port.to_string());
    match kind {
        Kind::Syns => timeout.args(["-S", "--rand-source"]),
        Kind::Blind { flags, from } => {
            let options = FLAG_OPTIONS.iter().filter(|(bit, _)| flags & bit != 0);
            timeout.args(options.map(|(_, option)| option));
            timeout.args(["-a", "10.77.0.10", "-k", "-d", "20", "-s"]).arg(from.to_string())
        }
    };
    // `timeout` kills `hping3` with a signal, so a failure status is expected.
    let output = timeout.arg(VIP).output().expect("cannot run timeout");
    assert_ne!(output.status.code(), Some(127), "hping3 not found: run scripts/setup");
}

/// Like [`flood`], but over IPv6.
pub fn flood_v6(lab: &Lab, seconds: u64, port: u16, kind: Kind) {
    let to: Ipv6Addr = VIP6.parse().expect("invalid IP address");
    lab.as_client(|| {
        let flags = SocketFlags::empty();
        let socket = socket_with(AddressFamily::INET6, SocketType::RAW, flags, Some(ipproto::RAW));
        let socket = socket.expect("cannot open a raw socket; run the test as root");
        let (started, mut sent) = (Instant::now(), 0_u64);
        let destination = SocketAddr::V6(SocketAddrV6::new(to, 0, 0, 0));
        while started.elapsed() < Duration::from_secs(seconds) {
            for _ in 0..BURST {
                let packet = forge(kind, Random::new(sent, 0).bits(), (to, port));
                // Ignore errors, so that a full send queue does not stop the flood.
                let _ = sendto(&socket, &packet, SendFlags::DONTWAIT, &destination);
                sent += 1;
            }
            let due = Duration::from_micros(sent * 1_000_000 / RATE);
            sleep(due.saturating_sub(started.elapsed()));
        }
    });
}

fn forge(kind: Kind, random: u64, to: (Ipv6Addr, u16)) -> Vec<u8> {
    let numbers = Random::new(random, 0).bits().to_be_bytes();
    let (source, flags, payload) = match kind {
        Kind::Syns => {
            let address = (0x2000 << 112) | u128::from(random);
            ((Ipv6Addr::from_bits(address), 1024 + (random % 60_000) as u16), SYN, 0)
        }
        Kind::Blind { flags, from } => {
            ((Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x10), from), flags, 20)
        }
    };
    packet(source, to, numbers, flags, payload)
}

/// Builds an IPv6 TCP packet with `payload` zero bytes. `numbers` holds the sequence and acknowledgment numbers.
fn packet(
    (source, source_port): (Ipv6Addr, u16),
    (to, port): (Ipv6Addr, u16),
    numbers: [u8; 8],
    flags: u8,
    payload: u16,
) -> Vec<u8> {
    let len = 20 + payload;
    let mut bytes = vec![0x60, 0, 0, 0];
    bytes.extend(len.to_be_bytes());
    bytes.extend([6, 64]);
    bytes.extend(source.octets());
    bytes.extend(to.octets());
    bytes.extend(source_port.to_be_bytes());
    bytes.extend(port.to_be_bytes());
    bytes.extend(numbers);
    // Data offset (five words), flags and window, then zeros for the checksum and the urgent pointer.
    bytes.extend([0x50, flags, 0x20, 0, 0, 0, 0, 0]);
    bytes.resize(40 + usize::from(len), 0);
    let words = |bytes: &[u8]| -> u32 {
        bytes.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum()
    };
    // The checksum covers both addresses, the segment, its length and the protocol number (RFC 8200 8.1).
    let sum = words(&bytes[8..]) + u32::from(len) + 6;
    let folded = (sum >> 16) + (sum & 0xffff);
    let sum = !((folded >> 16) + (folded & 0xffff)) as u16;
    bytes[56..58].copy_from_slice(&sum.to_be_bytes());
    bytes
}
