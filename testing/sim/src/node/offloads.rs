//! Emulates NIC offloads: coalescing, segmentation and checksums. Shares no code with the product.

use worker::nic::TxChecksum;

use crate::check::segment::flags::ACK;
use crate::wire::{LINK_HEADER, Packet, TCP, be32, fix_tcp, sum};

const PSH: u8 = 8;
/// Maximum length of a coalesced frame in bytes.
pub const MAX_GSO_FRAME: usize = 65_300;
/// Size of the buffer for an outgoing GSO frame in bytes.
pub const GSO_BUFFER: usize = 65_407;

/// The offloads that a NIC supports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Whether the NIC computes TCP checksums and splits GSO segments.
    pub tso: bool,
    /// Whether the NIC coalesces received segments.
    pub lro: bool,
}

/// Returns the offsets of the TCP header and the payload if the frame is a valid segment with data.
fn layout(frame: &[u8]) -> Option<(usize, usize)> {
    let packet = Packet::parse(frame).ok()?.filter(|packet| packet.protocol == TCP)?;
    let tcp = LINK_HEADER + packet.bytes.len() - packet.payload.len();
    let payload = tcp + usize::from(packet.payload.get(12)? >> 4) * 4;
    let has_data = payload < frame.len() && frame.len() == LINK_HEADER + packet.bytes.len();
    (has_data && packet.verify_checksum().is_ok()).then_some((tcp, payload))
}

/// Updates the IP header to match the length of the frame.
fn set_length(frame: &mut [u8]) {
    let ip = &mut frame[LINK_HEADER..];
    let len = ip.len() as u16;
    if ip[0] >> 4 == 6 {
        return ip[4..6].copy_from_slice(&(len - 40).to_be_bytes());
    }
    ip[2..4].copy_from_slice(&len.to_be_bytes());
    ip[10..12].fill(0);
    let checksum = !sum(&ip[..20]);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
}

/// Appends the payload of the segments that follow `first` in its flow, without updating the TCP checksum. Returns the
/// number of segments appended and the segment size.
pub fn coalesce<'f>(
    first: &mut Vec<u8>,
    others: impl Iterator<Item = &'f Vec<u8>>,
) -> Option<(usize, u16)> {
    let mut others = others.peekable();
    others.peek()?;
    let (tcp, payload) = layout(first)?;
    let common = |frame: &[u8]| {
        let mut header = frame[..payload].to_vec();
        // Ignore the IPv4 identification or the IPv6 payload length.
        header[LINK_HEADER + 4..][..2].fill(0);
        set_length(&mut header);
        header[tcp + 4..][..4].fill(0);
        header[tcp + 13] &= !PSH;
        header[tcp + 16..][..2].fill(0);
        header
    };
    let (mss, mut taken) = (first.len() - payload, 0);
    for next in others {
        let len = first.len() - payload;
        let is_open =
            first[tcp + 13] == ACK && len.is_multiple_of(mss) && first.len() + mss <= MAX_GSO_FRAME;
        let follows = layout(next) == Some((tcp, payload))
            && next.len() - payload <= mss
            && be32(next, tcp + 4) == be32(first, tcp + 4).wrapping_add(len as u32)
            && common(next) == common(first);
        if !(is_open && follows) {
            break;
        }
        first[tcp + 13] = next[tcp + 13];
        first.extend_from_slice(&next[payload..]);
        set_length(first);
        taken += 1;
    }
    (taken > 0).then_some((taken, mss as u16))
}

/// Applies the transmit offloads, and returns the frames that go on the wire.
///
/// # Panics
/// Panics if the frame's headers do not match the requested offloads.
#[must_use]
pub fn finish(mut frame: Vec<u8>, work: Option<TxChecksum>) -> Vec<Vec<u8>> {
    let Some(work) = work else { return vec![frame] };
    let tcp = usize::from(work.l2_len + work.l3_len);
    let checksum = !sum(&frame[tcp..]);
    frame[tcp + 16..][..2].copy_from_slice(&checksum.to_be_bytes());
    let Some(mss) = work.mss else { return vec![frame] };
    let (header, payload) = frame.split_at(tcp + usize::from(work.l4_len));
    assert_eq!(layout(&frame), Some((tcp, header.len())), "GSO segment with invalid headers");
    let build_segment = |(offset, data): (usize, &[u8])| {
        let mut segment = [header, data].concat();
        let seq = be32(header, tcp + 4).wrapping_add(offset as u32);
        segment[tcp + 4..][..4].copy_from_slice(&seq.to_be_bytes());
        if offset + data.len() < payload.len() {
            segment[tcp + 13] &= !PSH;
        }
        set_length(&mut segment);
        fix_tcp(&mut segment);
        segment
    };
    (0..).step_by(mss.into()).zip(payload.chunks(mss.into())).map(build_segment).collect()
}
