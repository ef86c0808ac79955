//! What a card with offloads does to segments: it puts them together, cuts them, and finishes their checksums. It
//! shares no code with the product.

use worker::nic::TxChecksum;

use crate::check::segment::flags::ACK;
use crate::wire::{LINK_HEADER, Packet, TCP, be32, fix_tcp, sum};

const PSH: u8 = 8;
/// Bytes of a long frame at most.
pub const MAX_GSO_FRAME: usize = 65_400;

/// What a card of the service LAN can do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// It finishes TCP checksums, and cuts long segments.
    pub tso: bool,
    /// It puts segments together.
    pub lro: bool,
}

/// Where TCP header and payload begin in the frame of a sound segment with data.
fn layout(frame: &[u8]) -> Option<(usize, usize)> {
    let packet = Packet::parse(frame).ok()?.filter(|packet| packet.protocol == TCP)?;
    let tcp = LINK_HEADER + packet.bytes.len() - packet.payload.len();
    let payload = tcp + usize::from(packet.payload.get(12)? >> 4) * 4;
    let has_data = payload < frame.len() && frame.len() == LINK_HEADER + packet.bytes.len();
    (has_data && packet.verify_checksum().is_ok()).then_some((tcp, payload))
}

/// Makes the IP header fit the frame's length.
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

/// Appends the payload of those that follow `first` in its flow, and leaves its TCP checksum wrong. Says how many it
/// took, and the size of the segments.
pub fn coalesce<'f>(
    first: &mut Vec<u8>,
    others: impl Iterator<Item = &'f Vec<u8>>,
) -> Option<(usize, u16)> {
    let mut others = others.peekable();
    others.peek()?;
    let (tcp, payload) = layout(first)?;
    let common = |frame: &[u8]| {
        let mut header = frame[..payload].to_vec();
        // IPv4's identification, IPv6's length.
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

/// The frames that reach the wire.
///
/// # Panics
/// If the frame is not prepared as a card needs it.
#[must_use]
pub fn finish(mut frame: Vec<u8>, work: Option<TxChecksum>) -> Vec<Vec<u8>> {
    let Some(work) = work else { return vec![frame] };
    let tcp = usize::from(work.l2_len + work.l3_len);
    let checksum = !sum(&frame[tcp..]);
    frame[tcp + 16..][..2].copy_from_slice(&checksum.to_be_bytes());
    let Some(mss) = work.mss else { return vec![frame] };
    let (header, payload) = frame.split_at(tcp + usize::from(work.l4_len));
    assert_eq!(layout(&frame), Some((tcp, header.len())), "a long segment with wrong headers");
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
