//! Control messages: heartbeats, manifest transfers for reporting a mismatch, and operator commands.
//!
//! All integers are little-endian:
//!
//! ```text
//! bytes  plaintext                       bytes  encrypted
//!   4    magic "HFCP"                      8    receiver's incarnation, or 0 if the sender
//!   1    version                                does not know it
//!   1    kind                              8    sender's clock in µs
//!   2    total length                     ..    sender's name, then the body for this kind
//!   4    ID of the shared key
//!   8    sender's incarnation             16    AES-256-GCM tag over the whole datagram
//!   8    sequence number
//! ```
//!
//! The key is derived from the shared key and the sender's incarnation, and the nonce is the sequence number. A message
//! sent on several paths uses the same datagram on each, and no other message reuses its sequence number. Each path
//! detects duplicates by sequence number.
//!
//! A heartbeat is followed by its [tagged fields](crate::fields): their length in two bytes, the encrypted fields and a
//! second tag, whose nonce is the sequence number with bit 63 set. Bit 62 of the sequence number announces them.
//!
//! Incarnations are random. A peer's incarnation is considered alive only once it addresses this node's incarnation as
//! the receiver; its earlier messages are not acted on. Log sessions are opened only between two incarnations that have
//! verified each other in this way.

pub(crate) mod codec;
mod heartbeat;
#[cfg(test)]
mod tests;

use arrayvec::ArrayVec;
use contract::aead::{Key, TAG_BYTES};
use contract::{Incarnation, KeyId, KeyRing};
use thiserror::Error;

use crate::fields::{Fields, FieldsError};
use crate::identity::{NodeId, NodeName};
use codec::{Reader, Writer};
pub use heartbeat::{Heartbeat, KeyExchange};

const MAGIC: [u8; 4] = *b"HFCP";
pub const VERSION: u8 = 8;
const LENGTH_OFFSET: usize = 6;
const HEADER_BYTES: usize = 28;
/// Set in all sequence numbers. Without it, a heartbeat is [outdated](MessageError::Outdated).
pub const HAS_FIELDS: u64 = 1 << 62;
const FIELDS_NONCE: u64 = 1 << 63;

/// Maximum datagram size in bytes. With IP and UDP headers, it fits a 1500-byte Ethernet MTU.
pub const MAX_DATAGRAM: usize = 1400;
/// Maximum size of a manifest chunk or a command, in bytes.
pub const CHUNK_BYTES: usize = 1200;

pub type Datagram = ArrayVec<u8, MAX_DATAGRAM>;

/// The reason why a datagram was rejected. Each reason has a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MessageError {
    #[error("invalid control message: truncated, or not a Holdfast control message")]
    Malformed,
    #[error(
        "unsupported control message version {0}: expected {VERSION}; run the same release on all nodes"
    )]
    Version(u8),
    #[error(
        "{0} runs a release before 0.7.0, so this node can neither join nor replace it; upgrade all nodes to 0.7.0 \
         first, or stop all nodes and then start them with this release"
    )]
    Outdated(NodeName),
    #[error(
        "control message is encrypted with unknown key {0}: it comes from another cluster, or the nodes have \
         different keys; compare [cluster] name and secret and node.key_file on both nodes"
    )]
    UnknownKey(KeyId),
    #[error("control message failed authentication: it was forged or corrupted in transit")]
    Unauthentic,
    #[error("control message from unknown node {0}: expected a configured peer")]
    UnknownNode(NodeName),
    #[error("control message is a duplicate, or older than one already received on this path")]
    Replayed,
    #[error("control message comes from a previous incarnation of the peer")]
    StaleIncarnation,
    #[error(
        "control message was sent by this node: the network is reflecting or mirroring traffic"
    )]
    Reflected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManifestKind {
    Config = 1,
    Content = 2,
    /// The manifests of a reload offer.
    OfferedConfig = 3,
    OfferedContent = 4,
    /// The text of the configuration in effect.
    Source = 5,
    /// The documents that the nodes [share](crate::peers::documents).
    Decisions = 6,
    ClientTrust = 7,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "kept on the poll loop's stack and never boxed")]
pub enum Body<'a> {
    Heartbeat(Heartbeat),
    ManifestRequest { which: ManifestKind, chunk: u32 },
    ManifestChunk { which: ManifestKind, chunk: u32, chunks: u32, bytes: &'a [u8] },
    Command { number: u64, text: &'a [u8] },
    CommandOutcome { number: u64, done: bool },
}

/// One authenticated datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message<'a> {
    pub from: NodeId,
    /// The receiver's incarnation, if the sender knows it.
    pub to: Option<Incarnation>,
    /// Increases by at least one with each message of an incarnation.
    pub seq: u64,
    /// The send time in µs, on the sender's clock.
    pub sent_us: u64,
    pub body: Body<'a>,
}

impl Message<'_> {
    /// Encodes the message and seals it with the first key in `keys`.
    ///
    /// # Panics
    /// Panics if a manifest chunk or a command is longer than [`CHUNK_BYTES`].
    #[must_use]
    pub fn encode(&self, keys: &KeyRing) -> Datagram {
        let key_id = keys.sealing_id();
        let sender = self.from.incarnation;

        // The two zero bytes are replaced by the length, once that is known.
        let mut out = Writer(Datagram::new());
        out.put(&MAGIC);
        out.put(&[VERSION, self.body.kind(), 0, 0]);
        out.u32(key_id.0);
        out.u64(sender.0);
        out.u64(self.seq);

        out.u64(self.to.map_or(0, |to| to.0));
        out.u64(self.sent_us);
        out.name(&self.from.name);
        self.body.write(&mut out);

        // The AEAD tag also covers the plaintext header, so the length must be set before sealing.
        let mut datagram = out.0;
        let length = (datagram.len() + TAG_BYTES) as u16;
        datagram[LENGTH_OFFSET..LENGTH_OFFSET + 2].copy_from_slice(&length.to_le_bytes());
        let (clear, text) = datagram.split_at_mut(HEADER_BYTES);
        let key = keys.control(key_id, sender).expect("a key ring always contains its sealing key");
        let tag = key.seal(self.seq, clear, text);
        datagram.extend(tag);

        // The tagged fields lie beyond the stated length, so they are sealed with their own nonce.
        if let Body::Heartbeat(heartbeat) = &self.body {
            let mut fields = Writer(Datagram::new());
            heartbeat.fields.write(|bytes| fields.put(bytes));
            append_fields(&mut datagram, &key, self.seq, &mut fields.0);
        }
        datagram
    }

    /// Decodes a datagram, using `opened` as the decryption buffer. Bytes after the stated length, such as the padding
    /// of a short frame, are ignored.
    ///
    /// # Errors
    /// Fails if the datagram is malformed or corrupted, comes from an unsupported release, or belongs to another cluster.
    pub fn decode<'a>(
        datagram: &[u8],
        keys: &KeyRing,
        opened: &'a mut Datagram,
    ) -> Result<Message<'a>, MessageError> {
        let header = datagram.get(..LENGTH_OFFSET + 2).ok_or(MessageError::Malformed)?;
        if header[..4] != MAGIC {
            return Err(MessageError::Malformed);
        }
        if header[4] != VERSION {
            return Err(MessageError::Version(header[4]));
        }
        let length = usize::from(u16::from_le_bytes([header[6], header[7]]));
        let whole = datagram.get(..length).ok_or(MessageError::Malformed)?;
        opened.clear();
        opened.try_extend_from_slice(whole).map_err(|_| MessageError::Malformed)?;
        let (clear, sealed) =
            opened.split_at_mut_checked(HEADER_BYTES).ok_or(MessageError::Malformed)?;
        let kind = clear[5];
        let mut header_reader = Reader(&clear[LENGTH_OFFSET + 2..]);
        let (id, incarnation, seq) =
            header_reader.header_fields().ok_or(MessageError::Malformed)?;
        let key = keys.control(id, incarnation).ok_or(MessageError::UnknownKey(id))?;
        let text = key.open(seq, clear, sealed).ok_or(MessageError::Unauthentic)?;
        let mut reader = Reader(text);
        let message = Message::read(kind, incarnation, seq, &mut reader);
        let mut message = message.filter(|_| reader.0.is_empty()).ok_or(MessageError::Malformed)?;
        if let Body::Heartbeat(heartbeat) = &mut message.body {
            heartbeat.fields = open_fields(&datagram[length..], &key, seq, message.from.name)?;
            heartbeat.view.decided = heartbeat.fields.decided;
        }
        Ok(message)
    }

    fn read<'a>(
        kind: u8,
        incarnation: Incarnation,
        seq: u64,
        reader: &mut Reader<'a>,
    ) -> Option<Message<'a>> {
        let to = reader.incarnation()?;
        let sent_us = reader.u64()?;
        let from = NodeId { name: reader.name()?, incarnation };
        let body = match kind {
            1 => Body::Heartbeat(Heartbeat::read(reader)?),
            2 => Body::ManifestRequest { which: reader.manifest_kind()?, chunk: reader.u32()? },
            3 => {
                let (which, chunk, chunks) =
                    (reader.manifest_kind()?, reader.u32()?, reader.u32()?);
                let length = usize::from(reader.u16()?);
                Body::ManifestChunk { which, chunk, chunks, bytes: reader.take(length)? }
            }
            4 => {
                let number = reader.u64()?;
                Body::Command { number, text: reader.take(reader.0.len().min(CHUNK_BYTES))? }
            }
            5 => {
                let number = reader.u64()?;
                Body::CommandOutcome { number, done: reader.u8().filter(|done| *done <= 1)? == 1 }
            }
            _ => return None,
        };
        Some(Message { from, to, seq, sent_us, body })
    }
}

fn append_fields(datagram: &mut Datagram, key: &Key, seq: u64, fields: &mut [u8]) {
    let tag = key.seal(seq | FIELDS_NONCE, &[], fields);
    datagram.extend((fields.len() as u16).to_le_bytes());
    datagram.extend(fields.iter().copied().chain(tag));
}

fn open_fields(bytes: &[u8], key: &Key, seq: u64, from: NodeName) -> Result<Fields, MessageError> {
    if seq & HAS_FIELDS == 0 {
        return Err(MessageError::Outdated(from));
    }

    let mut reader = Reader(bytes);
    let sealed = reader.u16().and_then(|length| reader.take(usize::from(length) + TAG_BYTES));
    let sealed = sealed.and_then(|sealed| Datagram::try_from(sealed).ok());
    let mut sealed = sealed.ok_or(MessageError::Malformed)?;
    let text = key.open(seq | FIELDS_NONCE, &[], &mut sealed).ok_or(MessageError::Unauthentic)?;

    Fields::read(text).map_err(|error| match error {
        FieldsError::Truncated => MessageError::Malformed,
        FieldsError::Outdated => MessageError::Outdated(from),
    })
}

impl Body<'_> {
    fn kind(&self) -> u8 {
        match self {
            Body::Heartbeat(_) => 1,
            Body::ManifestRequest { .. } => 2,
            Body::ManifestChunk { .. } => 3,
            Body::Command { .. } => 4,
            Body::CommandOutcome { .. } => 5,
        }
    }

    fn write(&self, out: &mut Writer) {
        match self {
            Body::Heartbeat(heartbeat) => heartbeat.write(out),
            Body::ManifestRequest { which, chunk } => {
                out.put(&[*which as u8]);
                out.u32(*chunk);
            }
            Body::ManifestChunk { which, chunk, chunks, bytes } => {
                assert!(bytes.len() <= CHUNK_BYTES, "manifest chunk exceeds CHUNK_BYTES");
                out.put(&[*which as u8]);
                out.u32(*chunk);
                out.u32(*chunks);
                out.u16(bytes.len() as u16);
                out.put(bytes);
            }
            Body::Command { number, text } => {
                assert!(text.len() <= CHUNK_BYTES, "command exceeds CHUNK_BYTES");
                out.u64(*number);
                out.put(text);
            }
            Body::CommandOutcome { number, done } => {
                out.u64(*number);
                out.put(&[u8::from(*done)]);
            }
        }
    }
}
