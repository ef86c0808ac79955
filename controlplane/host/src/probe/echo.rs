//! Finds an MTU black hole with ICMP echo requests (RFC 792, RFC 4443 4.1).

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use engine::wire::{ipv4, ipv6};
use socket2::{Domain, Protocol, Socket, Type};

const TIMEOUT: Duration = Duration::from_millis(100);
const SMALL_PACKET: usize = 64;
/// The headers of a request and its reply. The payload consists of zeros, so the ICMP checksum is constant. The kernel
/// computes that of ICMPv6.
const IPV4: [[u8; 8]; 2] =
    [[8, 0, !(8 + b'h'), !b'f', b'h', b'f', 0, 0], [0, 0, 0, 0, b'h', b'f', 0, 0]];
const IPV6: [[u8; 8]; 2] = [[128, 0, 0, 0, b'h', b'f', 0, 0], [129, 0, 0, 0, b'h', b'f', 0, 0]];

/// Returns whether `neighbor` replies to a small packet, but not to one of `len` bytes.
pub fn drops_only_large(neighbor: IpAddr, len: usize) -> io::Result<bool> {
    // A raw socket returns the header of IPv4, but not that of IPv6.
    let (domain, protocol, [request, reply], header_len, offset) = match neighbor {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4, IPV4, ipv4::HEADER_LEN, ipv4::HEADER_LEN),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6, IPV6, ipv6::HEADER_LEN, 0),
    };
    let mut socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    socket.connect(&SocketAddr::new(neighbor, 0).into())?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    // The large request goes first, so that a rate limit cannot look like a black hole.
    for len in [len, SMALL_PACKET] {
        let mut packet = request.to_vec();
        packet.resize(len - header_len, 0);
        socket.send(&packet)?;
    }
    let (deadline, mut packet, mut has_small) =
        (Instant::now() + TIMEOUT, [0; 2 * SMALL_PACKET], false);
    while Instant::now() < deadline
        && let Ok(received) = socket.read(&mut packet)
    {
        let is_reply = packet[offset] == reply[0] && packet[offset + 4..].starts_with(&reply[4..]);
        if is_reply && received > SMALL_PACKET {
            return Ok(false);
        }
        has_small |= is_reply;
    }
    Ok(has_small)
}
