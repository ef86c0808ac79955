//! Writes packets in pcapng format and scans the blocks of such a file
//! (<https://datatracker.ietf.org/doc/draft-ietf-opsawg-pcapng/>). Only four block types and five options are needed,
//! which does not justify a dependency.

use std::time::Duration;

const SECTION_HEADER: u32 = 0x0a0d_0d0a;
const INTERFACE: u32 = 1;
const STATISTICS: u32 = 5;
const PACKET: u32 = 6;

/// The magic number that indicates the byte order of a file.
const BYTE_ORDER: u32 = 0x1a2b_3c4d;
const ETHERNET: u16 = 1;

const END_OF_OPTIONS: u16 = 0;
const COMMENT: u16 = 1;
const APPLICATION: u16 = 4;
const INTERFACE_NAME: u16 = 2;
const INTERFACE_DESCRIPTION: u16 = 3;
const TIME_RESOLUTION: u16 = 9;
const PACKET_FLAGS: u16 = 2;
const PACKETS_LOST: u16 = 5;

#[derive(Debug)]
pub struct Packet<'a> {
    /// The index of the packet's [`interface`].
    pub interface: u32,
    /// The capture time, relative to the Unix epoch.
    pub time: Duration,
    pub outbound: bool,
    pub wire_len: u32,
    pub bytes: &'a [u8],
    pub comment: Option<String>,
}

/// Appends the header blocks of a file with one Ethernet interface.
pub fn header(out: &mut Vec<u8>, name: &str, description: &str, snaplen: u32) {
    block(out, SECTION_HEADER, |out| {
        out.extend(BYTE_ORDER.to_le_bytes());
        // Write version 1.0 and an unspecified section length.
        out.extend([1, 0, 0, 0]);
        out.extend(u64::MAX.to_le_bytes());
        option(out, APPLICATION, concat!("holdfast ", env!("CARGO_PKG_VERSION")).as_bytes());
        option(out, END_OF_OPTIONS, &[]);
    });
    interface(out, name, description, snaplen);
}

/// Appends the description of another Ethernet interface.
pub fn interface(out: &mut Vec<u8>, name: &str, description: &str, snaplen: u32) {
    block(out, INTERFACE, |out| {
        out.extend(ETHERNET.to_le_bytes());
        out.extend([0; 2]);
        out.extend(snaplen.to_le_bytes());
        option(out, INTERFACE_NAME, name.as_bytes());
        option(out, INTERFACE_DESCRIPTION, description.as_bytes());
        // Timestamps are in nanoseconds (10⁻⁹ s).
        option(out, TIME_RESOLUTION, &[9]);
        option(out, END_OF_OPTIONS, &[]);
    });
}

pub fn packet(out: &mut Vec<u8>, packet: &Packet<'_>) {
    block(out, PACKET, |out| {
        out.extend(packet.interface.to_le_bytes());
        time(out, packet.time);
        out.extend((packet.bytes.len() as u32).to_le_bytes());
        out.extend(packet.wire_len.to_le_bytes());
        padded(out, packet.bytes);
        let direction: u32 = if packet.outbound { 2 } else { 1 };
        option(out, PACKET_FLAGS, &direction.to_le_bytes());
        if let Some(comment) = &packet.comment {
            option(out, COMMENT, comment.as_bytes());
        }
        option(out, END_OF_OPTIONS, &[]);
    });
}

/// Appends a statistics block with the number of packets lost so far. It supersedes earlier ones.
pub fn statistics(out: &mut Vec<u8>, now: Duration, lost: u64) {
    block(out, STATISTICS, |out| {
        out.extend([0; 4]);
        time(out, now);
        option(out, PACKETS_LOST, &lost.to_le_bytes());
        option(out, END_OF_OPTIONS, &[]);
    });
}

fn block(out: &mut Vec<u8>, kind: u32, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend(kind.to_le_bytes());
    out.extend([0; 4]);
    body(out);
    let len = ((out.len() - start + 4) as u32).to_le_bytes();
    out.extend(len);
    out[start + 4..start + 8].copy_from_slice(&len);
}

fn time(out: &mut Vec<u8>, time: Duration) {
    let ns = time.as_nanos() as u64;
    out.extend(((ns >> 32) as u32).to_le_bytes());
    out.extend((ns as u32).to_le_bytes());
}

fn option(out: &mut Vec<u8>, code: u16, value: &[u8]) {
    out.extend(code.to_le_bytes());
    out.extend((value.len() as u16).to_le_bytes());
    padded(out, value);
}

fn padded(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend(bytes);
    out.resize(out.len() + bytes.len().wrapping_neg() % 4, 0);
}

/// Packet counts of a file that was written by this module.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    pub packets: u64,
    pub lost: u64,
}

impl Contents {
    /// Counts the complete blocks at the start of `bytes` and returns their total length.
    pub fn add(&mut self, bytes: &[u8]) -> usize {
        let mut offset = 0;
        let word = |offset: usize| {
            let word = bytes.get(offset..).and_then(<[u8]>::first_chunk);
            word.map(|word| u32::from_le_bytes(*word))
        };
        while let (Some(kind), Some(len)) = (word(offset), word(offset + 4))
            && let Some(block) = bytes.get(offset..offset + (len as usize).max(12))
        {
            match (kind, block.get(24..).and_then(<[u8]>::first_chunk)) {
                (PACKET, _) => self.packets += 1,
                (STATISTICS, Some(lost)) => self.lost = u64::from_le_bytes(*lost),
                _ => {}
            }
            offset += block.len();
        }
        offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(bytes: &[u8]) -> Vec<u32> {
        bytes.chunks(4).map(|word| u32::from_le_bytes(word.try_into().unwrap())).collect()
    }

    #[test]
    fn file_begins_with_its_section_and_interface() {
        let mut out = Vec::new();
        header(&mut out, "eth1", "LAN", 2000);
        let len = out[4] as usize;
        assert_eq!(words(&out[..24])[..], [0x0a0d_0d0a, len as u32, BYTE_ORDER, 1, !0, !0]);
        let interface = words(&out[len..]);
        let (name, description) = (u32::from_le_bytes(*b"eth1"), u32::from_le_bytes(*b"LAN\0"));
        let expected =
            [1, 48, 1, 2000, 4 << 16 | 2, name, 3 << 16 | 3, description, 1 << 16 | 9, 9, 0, 48];
        assert_eq!(interface, expected);
    }

    #[test]
    fn packet_block_has_time_direction_and_comment() {
        let mut out = Vec::new();
        let time = Duration::new(5, 1);
        let bytes = &[1, 0, 0, 0, 2];
        let comment = Some("no!".into());
        packet(
            &mut out,
            &Packet { interface: 0, time, outbound: true, wire_len: 60, bytes, comment },
        );
        let ns = 5_000_000_001u64;
        let comment = u32::from_le_bytes(*b"no!\0");
        let expected = [
            6,
            60,
            0,
            (ns >> 32) as u32,
            ns as u32,
            5,
            60,
            1,
            2,
            4 << 16 | 2,
            2,
            3 << 16 | 1,
            comment,
            0,
            60,
        ];
        assert_eq!(words(&out), expected);
    }

    #[test]
    fn contents_counts_only_complete_blocks() {
        let mut out = Vec::new();
        header(&mut out, "eth1", "", 100);
        let sample = Packet {
            interface: 0,
            time: Duration::ZERO,
            outbound: false,
            wire_len: 3,
            bytes: &[1, 2, 3],
            comment: None,
        };
        packet(&mut out, &sample);
        statistics(&mut out, Duration::ZERO, 1 << 40);
        let whole = out.len();
        packet(&mut out, &sample);
        for end in whole..out.len() {
            let mut contents = Contents::default();
            assert_eq!(contents.add(&out[..end]), whole);
            assert_eq!(contents, Contents { packets: 1, lost: 1 << 40 });
        }
        assert_eq!(
            Contents::default().add(&[0; 100]),
            96,
            "scanning must terminate on invalid input"
        );
    }
}
