//! The link datagram format. Each UDP payload is one frame followed by its AEAD trailer (`seal.rs`). A frame carries a
//! confirmation, a chunk of a batch, or both. All integers are little-endian.
//!
//! ```text
//! bytes  always                          if CONFIRM                 if DATA
//!   4    magic "HFL1"                    8  next frame expected     8  frame sequence number
//!   1    version                         4  credit, in frames       2  payload length
//!   1    flags                           1  number of gaps          .. payload, to the end
//!   2    channel                         8  each gap: u32 frames
//!   8    epoch                              missing, then u32
//!   8    sender's incarnation               frames held
//!   8    receiver's incarnation
//! ```
//!
//! A *bundle* carries consecutive frames of one batch in a single datagram, for a NIC with segmentation offload. It has
//! the flags BUNDLE and DATA. In place of a confirmation, 2 bytes give the length of each frame's payload; only the last
//! one may be shorter.
//!
//! With the flag REFERENCES, the payload [encodes](crate::tap) consecutive frames of one batch. The last gap of a
//! confirmation may have no held frames, which requests frames whose references could not be expanded. Releases with an
//! earlier log version receive only snapshots, and therefore neither of these.
//!
//! The first 32 bytes are authenticated but not encrypted, so that a node can distinguish a datagram from an old epoch
//! or incarnation from a forgery. The rest is encrypted.

use std::num::NonZeroU16;

use arrayvec::ArrayVec;

use contract::aead::TAG_BYTES;
use contract::{Address, Epoch, Incarnation};

const MAGIC: [u8; 4] = *b"HFL1";
/// Version of the frame layout and of the record format.
pub const VERSION: u8 = 5;
/// Maximum number of gaps in one confirmation. Later confirmations report the rest.
pub const MAX_GAPS: usize = 16;

const FLAG_DATA: u8 = 1;
const FLAG_BATCH_END: u8 = 2;
const FLAG_CONFIRM: u8 = 4;
const FLAG_BUNDLE: u8 = 8;
const FLAG_REFERENCES: u8 = 16;
const FLAGS: u8 = FLAG_DATA | FLAG_BATCH_END | FLAG_CONFIRM | FLAG_BUNDLE | FLAG_REFERENCES;

/// Maximum payload of a bundle in bytes. It fits into a GSO frame with all headers, and holds the batch of one received
/// GSO segment.
pub const MAX_BUNDLE_BYTES: usize = 65_260;

/// Length of the fixed, unencrypted header.
pub(crate) const CLEAR_BYTES: usize = 32;
const CONFIRM_BYTES: usize = 13;
const GAP_BYTES: usize = 8;
const DATA_BYTES: usize = 10;
const MAX_HEADER_BYTES: usize = CLEAR_BYTES + CONFIRM_BYTES + MAX_GAPS * GAP_BYTES + DATA_BYTES;

/// Overhead of a data frame in bytes. Includes space to piggyback a confirmation without gaps.
pub const DATA_OVERHEAD_BYTES: usize = CLEAR_BYTES + CONFIRM_BYTES + DATA_BYTES + SEAL_BYTES;
/// Length of a sealed frame's trailer: tag, key ID and nonce.
pub const SEAL_BYTES: usize = TAG_BYTES + KEY_ID_BYTES + NUMBER_BYTES;
pub(crate) const KEY_ID_BYTES: usize = 4;
pub(crate) const NUMBER_BYTES: usize = 8;
/// Minimum datagram size that can hold any confirmation, in bytes.
pub const MIN_DATAGRAM_BYTES: usize = MAX_HEADER_BYTES + SEAL_BYTES;

/// A count of consecutive missing frames, and the count of received frames that follow them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub missing: u32,
    pub held: u32,
}

/// Confirms all frames below `next` and those that `gaps` lists as held. Later frames are not reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Confirm {
    pub next: u64,
    /// Number of frames, starting at `next`, that the receiver has space for.
    pub credit: u32,
    pub gaps: ArrayVec<Gap, MAX_GAPS>,
}

/// A chunk of a batch. A batch is the concatenated payloads of consecutive frames, through the one with `batch_end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Data<'a> {
    pub sequence: u64,
    pub batch_end: bool,
    /// Never empty.
    pub payload: &'a [u8],
}

/// A parsed datagram. At least one of `confirm`, `data` and `references` is present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame<'a> {
    pub address: Address,
    pub confirm: Option<Confirm>,
    pub data: Option<Data<'a>>,
    /// If `data` is a bundle, the payload length of its frames.
    pub bundled_bytes: Option<NonZeroU16>,
    /// Frames that must be [expanded](crate::tap) first. They take the place of `data`.
    pub references: Option<Data<'a>>,
}

impl<'a> Frame<'a> {
    /// Iterates over the data frames in the datagram.
    pub fn data_frames(&self) -> impl Iterator<Item = Data<'a>> + use<'a> {
        let frame_bytes = usize::from(self.bundled_bytes.unwrap_or(NonZeroU16::MAX).get());
        let all = self.data.unwrap_or(Data { sequence: 0, batch_end: false, payload: &[] });
        all.split(frame_bytes)
    }
}

impl<'a> Data<'a> {
    /// Splits the concatenated payloads of consecutive frames.
    pub(crate) fn split(self, frame_bytes: usize) -> impl Iterator<Item = Data<'a>> {
        self.payload.chunks(frame_bytes).enumerate().map(move |(index, payload)| Data {
            sequence: self.sequence.saturating_add(index as u64),
            batch_end: self.batch_end && (index + 1) * frame_bytes >= self.payload.len(),
            payload,
        })
    }
}

/// Consecutive frames of one batch, for sending.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frames<'a> {
    /// The sequence number of the first frame.
    pub sequence: u64,
    /// Whether the last frame ends its batch.
    pub batch_end: bool,
    /// If there are several frames, the payload length of all but the last one.
    pub bundled_bytes: Option<u16>,
    pub has_references: bool,
    /// The concatenated payloads, in parts of any length.
    pub parts: &'a [&'a [u8]],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("truncated datagram: got {length} bytes, expected at least {needed}")]
    Truncated { length: usize, needed: usize },
    #[error("invalid datagram: missing the replication link's magic number")]
    BadMagic,
    #[error(
        "unsupported datagram version {0}: expected {VERSION}; run the same release on all nodes"
    )]
    Version(u8),
    #[error("invalid datagram flags {0:#04x}: empty, unknown or contradictory")]
    Flags(u8),
    #[error("invalid payload length: header specifies {stated} bytes, datagram contains {actual}")]
    Length { stated: usize, actual: usize },
    #[error("invalid confirmation with {0} gaps: expected at most {MAX_GAPS}")]
    TooManyGaps(u8),
    #[error("frame or confirmation contains an out-of-range number")]
    Range,
}

/// The encoded part of a frame that precedes the payload.
pub type Header = ArrayVec<u8, MAX_HEADER_BYTES>;

/// Encodes a frame's header. On the wire, the payload follows the returned bytes.
///
/// # Panics
/// Panics if the payload is too long for a UDP datagram, which the session's limits prevent.
#[must_use]
pub fn encode(address: &Address, confirm: Option<&Confirm>, data: Option<&Data<'_>>) -> Header {
    let frames = data.map(|Data { sequence, batch_end, payload }| Frames {
        sequence: *sequence,
        batch_end: *batch_end,
        bundled_bytes: None,
        has_references: false,
        parts: std::slice::from_ref(payload),
    });
    encode_frames(address, confirm, frames.as_ref())
}

/// Like [`encode`], but encodes several frames as a bundle, which cannot carry a confirmation.
pub(crate) fn encode_frames(
    address: &Address,
    confirm: Option<&Confirm>,
    data: Option<&Frames<'_>>,
) -> Header {
    let bundle = data.and_then(|data| data.bundled_bytes);
    debug_assert!(bundle.is_none() || confirm.is_none());

    let confirm_flag = if confirm.is_some() { FLAG_CONFIRM } else { 0 };
    let data_flags = match data {
        Some(data) if data.batch_end => FLAG_DATA | FLAG_BATCH_END,
        Some(_) => FLAG_DATA,
        None => 0,
    };
    let encoding_flag = match data {
        Some(data) if data.has_references => FLAG_REFERENCES,
        _ if bundle.is_some() => FLAG_BUNDLE,
        _ => 0,
    };

    let mut header = Header::new();
    let mut put =
        |bytes: &[u8]| header.try_extend_from_slice(bytes).expect("buffer fits the largest header");
    put(&MAGIC);
    put(&[VERSION, confirm_flag | data_flags | encoding_flag]);
    put(&address.channel.to_le_bytes());
    put(&address.epoch.0.to_le_bytes());
    put(&address.sender.0.to_le_bytes());
    put(&address.receiver.0.to_le_bytes());

    if let Some(confirm) = confirm {
        put(&confirm.next.to_le_bytes());
        put(&confirm.credit.to_le_bytes());
        put(&[confirm.gaps.len() as u8]);
        for gap in &confirm.gaps {
            put(&gap.missing.to_le_bytes());
            put(&gap.held.to_le_bytes());
        }
    }

    if let Some(frame_bytes) = bundle {
        put(&frame_bytes.to_le_bytes());
    }
    if let Some(data) = data {
        let length: usize = data.parts.iter().map(|part| part.len()).sum();
        let length = u16::try_from(length).expect("payload fits in a datagram");
        put(&data.sequence.to_le_bytes());
        put(&length.to_le_bytes());
    }
    header
}

/// Returns the address in a datagram's header. Do not trust it until the datagram has been authenticated.
///
/// # Errors
/// Fails if the datagram does not start with a frame header of this version.
pub fn address_of(datagram: &[u8]) -> Result<Address, FrameError> {
    let mut reader = Reader { bytes: datagram, at: 0 };
    parse_start(&mut reader).map(|(_, address)| address)
}

/// Parses a frame whose trailer has been removed.
///
/// # Errors
/// Fails if the input is not exactly one valid frame of this version.
pub fn parse(frame: &[u8]) -> Result<Frame<'_>, FrameError> {
    let mut reader = Reader { bytes: frame, at: 0 };
    let (flags, address) = parse_start(&mut reader)?;
    let has_data = flags & FLAG_DATA != 0;
    let batch_end = flags & FLAG_BATCH_END != 0;
    let has_references = flags & FLAG_REFERENCES != 0;
    if flags & !FLAGS != 0
        || flags & (FLAG_DATA | FLAG_CONFIRM) == 0
        || ((batch_end || has_references) && !has_data)
    {
        return Err(FrameError::Flags(flags));
    }
    let (confirm, bundled_bytes) = match flags & (FLAG_CONFIRM | FLAG_BUNDLE) {
        0 => (None, None),
        FLAG_CONFIRM => (Some(parse_confirm(&mut reader)?), None),
        FLAG_BUNDLE if !has_references => {
            let length = NonZeroU16::new(u16::from_le_bytes(reader.array()?));
            (None, Some(length.ok_or(FrameError::Range)?))
        }
        _ => return Err(FrameError::Flags(flags)),
    };
    let data = if has_data { Some(parse_data(&mut reader, batch_end)?) } else { None };
    let left = reader.rest().len();
    if left != 0 {
        return Err(FrameError::Length { stated: 0, actual: left });
    }
    let (data, references) = if has_references { (None, data) } else { (data, None) };
    Ok(Frame { address, confirm, data, bundled_bytes, references })
}

fn parse_start(reader: &mut Reader<'_>) -> Result<(u8, Address), FrameError> {
    if reader.array::<4>()? != MAGIC {
        return Err(FrameError::BadMagic);
    }
    let [version, flags] = reader.array()?;
    if version != VERSION {
        return Err(FrameError::Version(version));
    }
    let address = Address {
        channel: u16::from_le_bytes(reader.array()?),
        epoch: Epoch(reader.u64()?),
        sender: Incarnation(reader.u64()?),
        receiver: Incarnation(reader.u64()?),
    };
    Ok((flags, address))
}

fn parse_confirm(reader: &mut Reader<'_>) -> Result<Confirm, FrameError> {
    let next = reader.u64()?;
    let credit = reader.u32()?;
    let [count] = reader.array()?;
    if usize::from(count) > MAX_GAPS {
        return Err(FrameError::TooManyGaps(count));
    }
    let mut gaps = ArrayVec::new();
    for number in 1..=count {
        let gap = Gap { missing: reader.u32()?, held: reader.u32()? };
        if gap.missing == 0 || gap.held == 0 && number < count {
            return Err(FrameError::Range);
        }
        gaps.push(gap);
    }
    Ok(Confirm { next, credit, gaps })
}

fn parse_data<'a>(reader: &mut Reader<'a>, batch_end: bool) -> Result<Data<'a>, FrameError> {
    let sequence = reader.u64()?;
    let stated = usize::from(u16::from_le_bytes(reader.array()?));
    let payload = reader.rest();
    if payload.len() != stated || stated == 0 {
        return Err(FrameError::Length { stated, actual: payload.len() });
    }
    reader.at = reader.bytes.len();
    Ok(Data { sequence, batch_end, payload })
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn rest(&self) -> &'a [u8] {
        self.bytes.get(self.at..).unwrap_or(&[])
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], FrameError> {
        let Some(array) = self.rest().first_chunk::<N>() else {
            return Err(FrameError::Truncated { length: self.bytes.len(), needed: self.at + N });
        };
        self.at += N;
        Ok(*array)
    }

    fn u32(&mut self) -> Result<u32, FrameError> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, FrameError> {
        self.array().map(u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ADDRESS: Address =
        Address { channel: 0, epoch: Epoch(1), sender: Incarnation(1), receiver: Incarnation(2) };

    fn addresses() -> impl Strategy<Value = Address> {
        (any::<u16>(), any::<u64>(), any::<u64>(), any::<u64>()).prop_map(
            |(channel, epoch, sender, receiver)| Address {
                channel,
                epoch: Epoch(epoch),
                sender: Incarnation(sender),
                receiver: Incarnation(receiver),
            },
        )
    }

    fn confirms() -> impl Strategy<Value = Confirm> {
        let gaps = prop::collection::vec((1..u32::MAX, 1..u32::MAX), 0..=MAX_GAPS);
        (any::<u64>(), any::<u32>(), gaps).prop_map(|(next, credit, gaps)| Confirm {
            next,
            credit,
            gaps: gaps.into_iter().map(|(missing, held)| Gap { missing, held }).collect(),
        })
    }

    fn datagram(address: &Address, confirm: Option<&Confirm>, data: Option<&Data<'_>>) -> Vec<u8> {
        let mut bytes = encode(address, confirm, data).to_vec();
        bytes.extend_from_slice(data.map_or(&[], |data| data.payload));
        bytes
    }

    proptest! {
        #[test]
        fn frames_round_trip_and_truncation_is_detected(
            address in addresses(),
            confirm in prop::option::of(confirms()),
            data in prop::option::of((any::<u64>(), any::<bool>(),
                prop::collection::vec(any::<u8>(), 1..600))),
            cut_point in any::<prop::sample::Index>(), flip in 1..=255_u8,
        ) {
            prop_assume!(confirm.is_some() || data.is_some());
            let data = data.as_ref().map(|(sequence, batch_end, payload)| Data {
                sequence: *sequence, batch_end: *batch_end, payload,
            });
            let mut bytes = datagram(&address, confirm.as_ref(), data.as_ref());
            let parsed = parse(&bytes).expect("an encoded frame parses");
            prop_assert_eq!(parsed.address, address);
            prop_assert_eq!(parsed.confirm, confirm);
            prop_assert_eq!(parsed.data, data);

            let cut = cut_point.index(bytes.len());
            prop_assert!(parse(&bytes[..cut]).is_err());
            bytes.push(flip);
            prop_assert!(parse(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_after_valid_header_never_panic(
            flags in any::<u8>(), tail in prop::collection::vec(any::<u8>(), 0..200)
        ) {
            let bytes = [&MAGIC[..], &[VERSION, flags], &[0; 26], &tail].concat();
            prop_assert!(address_of(&bytes).is_ok());
            if let Ok(Frame { address, confirm, data, bundled_bytes: None, references: None }) = parse(&bytes) {
                let written = datagram(&address, confirm.as_ref(), data.as_ref());
                prop_assert_eq!(written, bytes);
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            prop_assert!(parse(&bytes).is_err());
        }
    }

    #[test]
    fn bundle_is_split_into_its_frames() {
        for last in [&b"g"[..], b"ghi"] {
            let frames = Frames {
                sequence: 7,
                batch_end: true,
                bundled_bytes: Some(3),
                has_references: false,
                parts: &[b"abcd", b"ef", last],
            };
            let header = encode_frames(&ADDRESS, None, Some(&frames));
            let mut bytes = [&header[..], &frames.parts.concat()].concat();
            let parsed = parse(&bytes).unwrap().data_frames();
            let parsed: Vec<_> = parsed.map(|it| (it.sequence, it.batch_end, it.payload)).collect();
            assert_eq!(parsed, [(7, false, &b"abc"[..]), (8, false, b"def"), (9, true, last)]);
            bytes[CLEAR_BYTES] = 0;
            assert_eq!(parse(&bytes), Err(FrameError::Range));
        }
    }

    #[test]
    fn bad_version_and_bad_magic_are_distinguished() {
        let data = Data { sequence: 0, batch_end: true, payload: b"x" };
        let mut bytes = datagram(&ADDRESS, None, Some(&data));
        bytes[4] = 9;
        assert_eq!(parse(&bytes), Err(FrameError::Version(9)));
        bytes[0] = 0;
        assert_eq!(parse(&bytes), Err(FrameError::BadMagic));
    }
}
