//! Builds, parses and records packets for unit tests.

use super::segment::{MAX_HEADER_LEN, Segment, SegmentHeader, ip_header_len};
use super::{Checksums, checksum, ipv6};
use crate::egress::{Egress, Outgoing};
use crate::shard::{Arrival, Input, NO_SLOT, Shard};
use crate::time::Instant;

/// Records the packets that a shard sends, without completing their checksums.
#[derive(Default)]
pub struct Packets(pub Vec<Vec<u8>>);

impl Egress for Packets {
    const WANTS_PAYLOAD: bool = true;

    fn emit(&mut self, packet: &Outgoing<'_>) {
        self.0.push([packet.header, &packet.payload.concat()].concat());
    }
}

/// Builds a TCP packet with valid checksums.
pub fn packet(header: &SegmentHeader, data: &[u8]) -> Vec<u8> {
    let mut bytes = [0; MAX_HEADER_LEN];
    let len = header.emit(data.len() as u16, &mut bytes);
    checksum::finish_tcp(&mut bytes[..len], ip_header_len(header.flow.local.addr), &[data]);
    [&bytes[..len], data].concat()
}

pub fn verified(packet: &[u8]) -> Segment<'_> {
    Segment::parse(packet, Checksums::Verify).expect("the segment must be well-formed")
}

/// Returns the header for a source and a destination address, in that order.
pub fn ipv6_header(addresses: [&str; 2], protocol: u8, hop_limit: u8) -> ipv6::Header {
    let [source, destination] = addresses.map(|text| text.parse().unwrap());
    ipv6::Header { source, destination, protocol, hop_limit, traffic_class: 0, flow_label: 0 }
}

/// Steps a shard with the packets of `segments`, and returns what it sends.
pub(crate) fn step(shard: &mut Shard, now: Instant, segments: &[Segment<'_>]) -> Packets {
    let arrivals = segments.iter().map(|segment| Arrival { packet: segment.packet, slot: NO_SLOT });
    let mut out = Packets::default();
    shard.apply(now, Input::Segments(&Vec::from_iter(arrivals)), &mut out).unwrap();
    out
}
