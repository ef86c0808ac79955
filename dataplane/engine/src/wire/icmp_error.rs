//! A common representation of ICMP and ICMPv6 (RFC 4443 3) errors about our TCP segments.

use super::{Checksums, Malformed, be16, be32, icmpv4, icmpv6, ipv4, ipv6};
use crate::addr::{Addr, Endpoint, Flow};
use crate::seq::SeqNumber;

/// An ICMP error about one segment. It may be forged, so TCP validates its sequence number (RFC 5927 4.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IcmpError {
    /// The connection of the quoted segment. `local` is the segment's source.
    pub flow: Flow,
    pub seq: SeqNumber,
    pub kind: IcmpErrorKind,
}

impl IcmpError {
    /// Parses an IPv4 or IPv6 packet and verifies all its checksums.
    ///
    /// # Errors
    /// Fails if the packet is corrupted, truncated, or not an ICMP error about a TCP segment.
    pub fn parse(packet: &[u8]) -> Result<IcmpError, Malformed> {
        if packet.first().is_some_and(|first| first >> 4 == 6) {
            return icmpv6::parse_error(&ipv6::Packet::parse(packet)?);
        }
        icmpv4::parse_error(&ipv4::Packet::parse(packet, Checksums::Verify)?)
    }

    /// Creates an error about the segment from `local` to `remote` whose TCP header starts with `tcp`.
    pub(super) fn for_segment(
        local: Addr,
        remote: Addr,
        tcp: &[u8; 8],
        kind: IcmpErrorKind,
    ) -> Self {
        let endpoint = |addr, at| Endpoint::new(addr, be16(tcp, at));
        let flow = Flow { local: endpoint(local, 0), remote: endpoint(remote, 2) };
        IcmpError { flow, seq: SeqNumber(be32(tcp, 4)), kind }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IcmpErrorKind {
    /// The segment exceeded the next hop's MTU and could not be fragmented.
    TooBig {
        /// The next hop's MTU in bytes, never 0.
        mtu: u16,
    },
    /// The protocol or port is unreachable (RFC 1122 4.2.3.9), or a filter rejected the segment.
    Hard,
    /// A transient failure.
    Soft,
}
