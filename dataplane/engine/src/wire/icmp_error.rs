//! ICMP and ICMPv6 (RFC 4443 3) errors about our TCP segments, in one form.

use super::{Checksums, Malformed, be16, be32, icmpv4, icmpv6, ipv4, ipv6};
use crate::addr::{Addr, Endpoint, Flow};
use crate::seq::SeqNumber;

/// An error about one segment. It may be forged, so TCP checks its number (RFC 5927 4.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IcmpError {
    /// The connection that the quoted segment belongs to; `local` is where it came from.
    pub flow: Flow,
    /// Its sequence number.
    pub seq: SeqNumber,
    /// What became of it.
    pub kind: IcmpErrorKind,
}

impl IcmpError {
    /// Reads an L3 packet of either version, all its checksums verified.
    ///
    /// # Errors
    /// It is damaged, truncated, or not an error about a TCP segment.
    pub fn parse(packet: &[u8]) -> Result<IcmpError, Malformed> {
        if packet.first().is_some_and(|first| first >> 4 == 6) {
            return icmpv6::parse_error(&ipv6::Packet::parse(packet)?);
        }
        icmpv4::parse_error(&ipv4::Packet::parse(packet, Checksums::Verify)?)
    }

    /// An error about the segment from `local` to `remote` whose TCP header begins with `tcp`.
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

/// What became of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IcmpErrorKind {
    /// It exceeded the next hop's MTU, and must not be fragmented.
    TooBig {
        /// The next hop's MTU in bytes; not 0.
        mtu: u16,
    },
    /// Protocol or port unreachable (RFC 1122 4.2.3.9), or prohibited by a filter.
    Hard,
    /// A transient failure.
    Soft,
}
