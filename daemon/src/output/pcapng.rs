//! The contents of a capture file: a node writes them, and `holdfast capture` counts them as they arrive.

use std::time::Duration;

use pcap_file::{
    DataLink, Endianness,
    pcapng::{
        Block, PcapNgParseError, PcapNgParser, PcapNgWriteError, PcapNgWriter,
        blocks::{
            enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption},
            interface_description::{
                InterfaceDescriptionBlock, InterfaceDescriptionOption, InterfaceTsResolution,
            },
            interface_statistics::{InterfaceStatisticsBlock, InterfaceStatisticsOption},
            opt_common::CommonOption,
            section_header::{SectionHeaderBlock, SectionHeaderOption},
        },
    },
};
use worker::capture::{Captured, Direction};

/// The directions in a packet's flags.
const INBOUND: u32 = 1;
const OUTBOUND: u32 = 2;

pub type Writer = PcapNgWriter<Vec<u8>>;

/// Starts a file with Ethernet interfaces, each given by its name and description.
pub fn start<'a>(
    interfaces: impl IntoIterator<Item = (&'a str, &'a str)>,
    snaplen: u32,
) -> Result<Writer, PcapNgWriteError> {
    let application = concat!("holdfast ", env!("CARGO_PKG_VERSION"));
    let options = vec![SectionHeaderOption::UserApplication(application.into())];
    // The format allows either byte order, but `holdfast capture` of 0.7.0 reads only this one.
    let header =
        SectionHeaderBlock { endianness: Endianness::Little, options, ..Default::default() };
    let mut writer = Writer::with_section_header(Vec::new(), header)?;

    for (name, description) in interfaces {
        let options = vec![
            InterfaceDescriptionOption::IfName(name.into()),
            InterfaceDescriptionOption::IfDescription(description.into()),
            InterfaceDescriptionOption::IfTsResol(InterfaceTsResolution::NANO),
        ];
        let linktype = DataLink::ETHERNET;
        writer.write_pcapng_block(InterfaceDescriptionBlock { linktype, snaplen, options })?;
    }
    Ok(writer)
}

/// Describes a frame. `origin` is the time at which the node's clock was 0, relative to the Unix epoch.
pub fn packet(frame: &Captured, origin: Duration) -> EnhancedPacketBlock<'_> {
    let direction = if frame.direction == Direction::Sent { OUTBOUND } else { INBOUND };
    let mut options = vec![EnhancedPacketOption::Flags(direction)];
    if let Some(reason) = frame.dropped {
        let comment = format!("Dropped ({}): {}", reason.name(), reason.about());
        options.push(EnhancedPacketOption::Common(CommonOption::Comment(comment.into())));
    }

    EnhancedPacketBlock {
        interface_id: frame.network.into(),
        timestamp: origin + Duration::from_nanos(frame.time_ns),
        original_len: frame.wire_len,
        data: frame.bytes.as_slice().into(),
        options,
    }
}

/// Reports the number of packets lost so far. The block supersedes earlier ones.
pub fn statistics(now: Duration, lost: u64) -> InterfaceStatisticsBlock<'static> {
    let options = vec![InterfaceStatisticsOption::IsbIfDrop(lost)];
    InterfaceStatisticsBlock { interface_id: 0, timestamp: now, options }
}

/// The packet counts of a file that arrives in pieces.
#[derive(Debug, Default)]
pub struct Contents {
    pub packets: u64,
    pub lost: u64,
    /// Present once the file's header has arrived.
    parser: Option<PcapNgParser>,
}

impl Contents {
    /// Counts the complete blocks at the start of `bytes` and returns their total length.
    pub fn add(&mut self, bytes: &[u8]) -> Result<usize, PcapNgParseError> {
        let mut rest = bytes;
        loop {
            match self.add_block(rest) {
                Ok(after) => rest = after,
                Err(PcapNgParseError::IncompleteBuffer(..)) => return Ok(bytes.len() - rest.len()),
                Err(error) => return Err(error),
            }
        }
    }

    fn add_block<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], PcapNgParseError> {
        let Some(parser) = &mut self.parser else {
            let (rest, parser) = PcapNgParser::new(bytes)?;
            self.parser = Some(parser);
            return Ok(rest);
        };

        let (rest, block) = parser.next_block(bytes)?;
        match block {
            Block::EnhancedPacket(_) => self.packets += 1,
            Block::InterfaceStatistics(statistics) => {
                if let [InterfaceStatisticsOption::IsbIfDrop(lost)] = statistics.options[..] {
                    self.lost = lost;
                }
            }
            _ => {}
        }
        Ok(rest)
    }
}

#[cfg(test)]
mod tests {
    use worker::Counter;

    use super::*;

    fn frame() -> Captured {
        Captured {
            time_ns: 1,
            direction: Direction::Sent,
            network: 1,
            dropped: Some(Counter::drop_tx_full),
            wire_len: 60,
            bytes: vec![1, 2, 3],
        }
    }

    fn file() -> Writer {
        start([("eth1", "LAN"), ("storage", "eth2")], 100).unwrap()
    }

    #[test]
    fn file_is_little_endian() {
        assert_eq!(file().get_ref()[8..12], 0x1a2b_3c4d_u32.to_le_bytes());
    }

    #[test]
    fn packet_keeps_its_interface_nanoseconds_direction_and_drop_reason() {
        let mut file = file();
        file.write_pcapng_block(packet(&frame(), Duration::from_secs(5))).unwrap();

        let mut reader =
            pcap_file::pcapng::PcapNgReader::new(&file.get_ref()[..]).unwrap().into_iter();
        let Some(Ok(Block::EnhancedPacket(packet))) = reader.nth(2) else { panic!("no packet") };
        assert_eq!((packet.interface_id, packet.timestamp), (1, Duration::new(5, 1)));
        assert_eq!((packet.original_len, &packet.data[..]), (60, &[1, 2, 3][..]));

        let comment = format!("Dropped (drop_tx_full): {}", Counter::drop_tx_full.about());
        let comment = EnhancedPacketOption::Common(CommonOption::Comment(comment.into()));
        assert_eq!(packet.options, [EnhancedPacketOption::Flags(2), comment]);
    }

    #[test]
    fn contents_counts_only_complete_blocks() {
        let mut file = file();
        file.write_pcapng_block(packet(&frame(), Duration::ZERO)).unwrap();
        file.write_pcapng_block(statistics(Duration::ZERO, 1 << 40)).unwrap();
        let whole = file.get_ref().len();
        file.write_pcapng_block(packet(&frame(), Duration::ZERO)).unwrap();

        let bytes = file.into_inner();
        for end in whole..bytes.len() {
            let mut contents = Contents::default();
            assert_eq!(contents.add(&bytes[..end]).unwrap(), whole);
            assert_eq!((contents.packets, contents.lost), (1, 1 << 40));
        }
        assert!(Contents::default().add(&[0; 100]).is_err());
    }
}
