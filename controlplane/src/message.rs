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
//! If bit 62 of its sequence number is set, a heartbeat is followed by its [tagged fields](crate::fields): their length
//! in two bytes, the encrypted fields and a second tag, whose nonce is the sequence number with bit 63 set. Older releases
//! count from 1, and ignore whatever follows the total length.
//!
//! Incarnations are random. A peer's incarnation is considered alive only once it addresses this node's incarnation as
//! the receiver; its earlier messages are not acted on. Log sessions are opened only between two incarnations that have
//! verified each other in this way.

use arrayvec::ArrayVec;
use contract::aead::{Key, TAG_BYTES};
use contract::keys::MAX_KEYS;
use contract::{Epoch, Incarnation, KeyId, KeyRing, MAX_LINKS};
use thiserror::Error;

use crate::fields::Fields;
use crate::identity::{Digests, MAX_NAME_BYTES, NodeId, NodeName};
use crate::node_state::NodeState;
use crate::register::{MAX_IN_SYNC, RegisterKind, View};
use crate::status::LanState;

const MAGIC: [u8; 4] = *b"HFCP";
pub const VERSION: u8 = 8;
const LENGTH_OFFSET: usize = 6;
const HEADER_BYTES: usize = 28;
/// Set in all sequence numbers of a node that sends tagged fields.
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

const SILENT: u16 = 1;
const REPLY_REQUESTED: u16 = 2;
const LINK_UP: u16 = 4;
const LAN_UP: u16 = 8;
const PENDING: u16 = 16;
const RESTORED: u16 = 32;
const DRAINED: u16 = 64;
const SWITCHING_OVER: u16 = 128;
const ADMITTING: u16 = 256;
const LINK_LAGGING: u16 = 512;
const SECOND_LINK_LAGGING: u16 = 1024;
const LAN_RESPONDING: u16 = 2048;
const LAN_SILENT: u16 = 4096;
const FROZEN: u16 = 8192;
const PUBLIC_KEY: u16 = 16384;
const SELECTS: u16 = 32768;
/// Set in the link version of a heartbeat that takes part in a key exchange. A release without the exchange would drop
/// a heartbeat with an unknown flag. With a different link version, such a release still sees the sender, but refuses
/// to share a log with it.
const KEY_EXCHANGE: u16 = 256;
/// The upper bits of the state byte describe the register.
const STATE_MASK: u8 = 0x1f;
const LACKS_VOTERS: u8 = 0x20;
const REGISTER_SHIFT: u8 = 6;

/// The key exchange data in a heartbeat, used for forward secrecy (`peers/exchange.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyExchange {
    Off,
    /// The sender requires the exchange, and does not know yet whether the receiver supports it.
    Requested,
    /// The sender's X25519 public key for the receiver's incarnation.
    PublicKey([u8; 32]),
}

/// The sender's state, addressed to one receiver. Sent on every path in each heartbeat interval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    pub priority: u16,
    pub state: NodeState,
    /// The sender is in post-stall quarantine and is not serving.
    pub silent: bool,
    /// The sender requests an immediate reply, as proof that it is still reachable.
    pub reply_requested: bool,
    /// The sender's view awaits the receiver's acknowledgment, and loses to a conflicting view of the same epoch. Also
    /// set if the sender has proposed to serve alone, and may already be doing so although it reports no state.
    pub pending: bool,
    /// The sender is receiving the receiver's heartbeats on at least one link.
    pub link_up: bool,
    pub lan_up: bool,
    /// The links on which the receiver's heartbeats arrive late or not at all. Set only if the sender has two links.
    /// The receiver should switch to the other link.
    pub lagging_links: [bool; MAX_LINKS],
    /// The result of the sender's neighbor probes on the service LAN.
    pub lan: LanState,
    /// The sender is joining and has restored the primary's entire state, or it is a backup and has applied the entire
    /// received log.
    pub restored: bool,
    /// The sender was drained by an operator and must not be admitted.
    pub drained: bool,
    /// The sender is a backup that suspects the primary, has stopped confirming, and is sending its log tail to the
    /// other backups. The primary removes it from the in-sync set on seeing this flag.
    pub frozen: bool,
    /// The first epoch of the log that the sender writes for the receiver.
    pub log: Option<Epoch>,
    /// The log in `log` carries a state transfer, which the receiver should accept.
    pub admitting: bool,
    /// The receiver becomes primary once it holds the state.
    pub switching_over: bool,
    /// The sender is the primary, and will switch over to the receiver once that runs the `offered` configuration. In
    /// groups other than the first, it is set even if the configuration stays the same. Not sent to nodes with a log
    /// version below 7.
    pub selects: bool,
    /// Nodes with a log version below 7 neither send nor accept this field and the next.
    pub register: Option<RegisterKind>,
    /// The sender could not change the view after the loss of another node.
    pub lacks_voters: bool,
    /// The IDs of the sender's shared keys. The first key is used for encryption.
    pub keys: ArrayVec<KeyId, MAX_KEYS>,
    pub log_version: u16,
    pub link_version: u16,
    pub snapshot_version: u16,
    pub workers: u16,
    /// The newest `sent_us` seen from the receiver, or 0 if there is none.
    pub echo_sent_us: u64,
    pub config_digest: [u8; 32],
    pub content_digest: [u8; 32],
    pub view: View,
    pub key_exchange: KeyExchange,
    /// Digests of the configuration and files that the sender offers for a reload. Not sent to the previous release.
    pub offered: Option<Digests>,
    /// The digest of the sender's TLS client CAs and revocation lists. Not sent to nodes with a log version below 7.
    pub client_trust: Option<u64>,
    /// `None` if the sender's release has no tagged fields. New fields belong here.
    pub fields: Option<Fields>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManifestKind {
    Config = 1,
    Content = 2,
    /// The manifests of a reload offer. The previous release supports neither.
    OfferedConfig = 3,
    OfferedContent = 4,
    /// The text of the configuration in effect. Nodes with a log version below 7 do not support it.
    Source = 5,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "kept on the poll loop's stack and never boxed")]
pub enum Body<'a> {
    Heartbeat(Heartbeat),
    ManifestRequest { which: ManifestKind, chunk: u32 },
    ManifestChunk { which: ManifestKind, chunk: u32, chunks: u32, bytes: &'a [u8] },
    // Nodes with a log version below 6 support neither of the following messages.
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
        let (id, sender) = (keys.sealing_id(), self.from.incarnation);
        let mut out = Writer(Datagram::new());
        out.put(&MAGIC);
        out.put(&[VERSION, self.body.kind(), 0, 0]);
        out.u32(id.0);
        out.u64(sender.0);
        out.u64(self.seq);
        out.u64(self.to.map_or(0, |to| to.0));
        out.u64(self.sent_us);
        out.name(&self.from.name);
        match &self.body {
            Body::Heartbeat(heartbeat) => heartbeat.write(&mut out),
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
        let mut datagram = out.0;
        let length = (datagram.len() + TAG_BYTES) as u16;
        datagram[LENGTH_OFFSET..LENGTH_OFFSET + 2].copy_from_slice(&length.to_le_bytes());
        let (clear, text) = datagram.split_at_mut(HEADER_BYTES);
        let key = keys.control(id, sender).expect("a key ring always contains its sealing key");
        let tag = key.seal(self.seq, clear, text);
        datagram.extend(tag);
        if let (Body::Heartbeat(heartbeat), true) = (&self.body, self.seq & HAS_FIELDS != 0) {
            let mut fields = Writer(Datagram::new());
            heartbeat.fields.unwrap_or_default().write(|bytes| fields.put(bytes));
            append_fields(&mut datagram, &key, self.seq, &mut fields.0);
        }
        datagram
    }

    /// Decodes a datagram, using `opened` as the decryption buffer. Bytes after the stated length, such as the padding
    /// of a short frame, are ignored.
    ///
    /// # Errors
    /// Fails if the datagram is malformed or corrupted, has a different version, or belongs to another cluster.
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
        if let (Body::Heartbeat(heartbeat), true) = (&mut message.body, seq & HAS_FIELDS != 0) {
            heartbeat.fields = Some(open_fields(&datagram[length..], &key, seq)?);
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

fn open_fields(bytes: &[u8], key: &Key, seq: u64) -> Result<Fields, MessageError> {
    let mut reader = Reader(bytes);
    let sealed = reader.u16().and_then(|length| reader.take(usize::from(length) + TAG_BYTES));
    let sealed = sealed.and_then(|sealed| Datagram::try_from(sealed).ok());
    let mut sealed = sealed.ok_or(MessageError::Malformed)?;
    let text = key.open(seq | FIELDS_NONCE, &[], &mut sealed).ok_or(MessageError::Unauthentic)?;
    Fields::read(text).ok_or(MessageError::Malformed)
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
}

impl Heartbeat {
    /// Returns the digests of the sender's configuration and content.
    #[must_use]
    pub fn digests(&self) -> Digests {
        [self.config_digest, self.content_digest]
    }

    fn write(&self, out: &mut Writer) {
        let flag = |set: bool, bit: u16| if set { bit } else { 0 };
        let flags = flag(self.silent, SILENT)
            | flag(self.reply_requested, REPLY_REQUESTED)
            | flag(self.pending, PENDING)
            | flag(self.link_up, LINK_UP)
            | flag(self.lan_up, LAN_UP)
            | flag(self.restored, RESTORED)
            | flag(self.drained, DRAINED)
            | flag(self.switching_over, SWITCHING_OVER)
            | flag(self.selects, SELECTS)
            | flag(self.admitting, ADMITTING)
            | flag(self.lagging_links[0], LINK_LAGGING)
            | flag(self.lagging_links[1], SECOND_LINK_LAGGING)
            | flag(self.lan == LanState::Answers, LAN_RESPONDING)
            | flag(self.lan == LanState::Silent, LAN_SILENT)
            | flag(self.frozen, FROZEN)
            | flag(matches!(self.key_exchange, KeyExchange::PublicKey(_)), PUBLIC_KEY);
        out.u16(self.priority);
        let register = self.register.map_or(0, |kind| kind as u8) << REGISTER_SHIFT;
        out.put(&[self.state as u8 | register | if self.lacks_voters { LACKS_VOTERS } else { 0 }]);
        out.u16(flags);
        out.u16(self.log_version);
        out.u16(self.link_version | flag(self.key_exchange != KeyExchange::Off, KEY_EXCHANGE));
        out.u16(self.snapshot_version);
        out.u16(self.workers);
        out.u64(self.log.map_or(0, |epoch| epoch.0));
        out.put(&[self.keys.len() as u8]);
        self.keys.iter().for_each(|key| out.u32(key.0));
        out.u64(self.echo_sent_us);
        out.put(&self.config_digest);
        out.put(&self.content_digest);
        out.u64(self.view.epoch.0);
        out.node(self.view.primary);
        out.put(&[self.view.in_sync.len() as u8]);
        self.view.in_sync.iter().for_each(|node| out.node(Some(*node)));
        if let KeyExchange::PublicKey(key) = &self.key_exchange {
            out.put(key);
        }
        self.offered.iter().flatten().for_each(|digest| out.put(digest));
        self.client_trust.iter().for_each(|digest| out.u64(*digest));
    }

    fn read(reader: &mut Reader<'_>) -> Option<Heartbeat> {
        let priority = reader.u16()?;
        let state_byte = reader.u8()?;
        let state = NodeState::from_byte(state_byte & STATE_MASK)?;
        let flags = reader.u16()?;
        let lan = match (flags & LAN_RESPONDING != 0, flags & LAN_SILENT != 0) {
            (false, false) => LanState::Untested,
            (true, false) => LanState::Answers,
            (false, true) => LanState::Silent,
            (true, true) => return None,
        };
        let log_version = reader.u16()?;
        let (link_version, snapshot_version) = (reader.u16()?, reader.u16()?);
        let workers = reader.u16()?;
        let log = reader.epoch()?;
        let mut keys = ArrayVec::new();
        for _ in 0..reader.u8()? {
            keys.try_push(KeyId(reader.u32()?)).ok()?;
        }
        let echo_sent_us = reader.u64()?;
        let (config_digest, content_digest) = (reader.array()?, reader.array()?);
        let epoch = Epoch(reader.u64()?);
        let primary = reader.node()?;
        let count = usize::from(reader.u8()?);
        let mut in_sync = ArrayVec::<NodeId, MAX_IN_SYNC>::new();
        for _ in 0..count {
            in_sync.try_push(reader.node()??).ok()?;
        }
        let key_exchange = match (link_version & KEY_EXCHANGE != 0, flags & PUBLIC_KEY != 0) {
            (false, false) => KeyExchange::Off,
            (true, false) => KeyExchange::Requested,
            (true, true) => KeyExchange::PublicKey(reader.array()?),
            (false, true) => return None,
        };
        // The remaining length determines which of the optional fields are present.
        let has_offer = reader.0.len() > size_of::<u64>();
        let offered = if has_offer { Some([reader.array()?, reader.array()?]) } else { None };
        let client_trust = if reader.0.is_empty() { None } else { Some(reader.u64()?) };
        Some(Heartbeat {
            priority,
            state,
            silent: flags & SILENT != 0,
            reply_requested: flags & REPLY_REQUESTED != 0,
            pending: flags & PENDING != 0,
            link_up: flags & LINK_UP != 0,
            lan_up: flags & LAN_UP != 0,
            lagging_links: [LINK_LAGGING, SECOND_LINK_LAGGING].map(|bit| flags & bit != 0),
            lan,
            restored: flags & RESTORED != 0,
            drained: flags & DRAINED != 0,
            frozen: flags & FROZEN != 0,
            log,
            admitting: flags & ADMITTING != 0,
            switching_over: flags & SWITCHING_OVER != 0,
            selects: flags & SELECTS != 0,
            register: RegisterKind::from_number(state_byte >> REGISTER_SHIFT),
            lacks_voters: state_byte & LACKS_VOTERS != 0,
            keys,
            log_version,
            link_version: link_version & !KEY_EXCHANGE,
            snapshot_version,
            workers,
            echo_sent_us,
            config_digest,
            content_digest,
            view: View { epoch, primary, in_sync },
            key_exchange,
            offered,
            client_trust,
            fields: None,
        })
    }
}

/// Appends fields to a datagram. Every field has a bounded size, so an encoded message always fits.
struct Writer(Datagram);

impl Writer {
    fn put(&mut self, bytes: &[u8]) {
        self.0.try_extend_from_slice(bytes).expect("a message always fits in a datagram");
    }
    fn u16(&mut self, value: u16) {
        self.put(&value.to_le_bytes());
    }
    fn u32(&mut self, value: u32) {
        self.put(&value.to_le_bytes());
    }
    fn u64(&mut self, value: u64) {
        self.put(&value.to_le_bytes());
    }
    fn name(&mut self, name: &NodeName) {
        self.put(&[name.as_str().len() as u8]);
        self.put(name.as_str().as_bytes());
    }
    fn node(&mut self, node: Option<NodeId>) {
        self.u64(node.map_or(0, |node| node.incarnation.0));
        if let Some(node) = node {
            self.name(&node.name);
        }
    }
}

/// Reads fields from a datagram. Methods return `None` if the input is truncated or invalid.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }
    fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }
    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }
    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }
    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
    /// Reads the key ID, the sender's incarnation and the sequence number.
    fn header_fields(&mut self) -> Option<(KeyId, Incarnation, u64)> {
        Some((KeyId(self.u32()?), self.incarnation()??, self.u64()?))
    }
    /// Returns `None` if the input is truncated, and `Some(None)` if the field is unset.
    fn incarnation(&mut self) -> Option<Option<Incarnation>> {
        self.u64().map(|number| (number != 0).then_some(Incarnation(number)))
    }
    /// Returns `None` if the input is truncated, and `Some(None)` if the field is unset.
    fn epoch(&mut self) -> Option<Option<Epoch>> {
        self.u64().map(|number| (number != 0).then_some(Epoch(number)))
    }
    fn name(&mut self) -> Option<NodeName> {
        let length = usize::from(self.u8()?);
        let bytes = self.take(length.min(MAX_NAME_BYTES + 1))?;
        NodeName::new(std::str::from_utf8(bytes).ok()?).ok()
    }
    fn node(&mut self) -> Option<Option<NodeId>> {
        match self.incarnation()? {
            None => Some(None),
            Some(incarnation) => Some(Some(NodeId { incarnation, name: self.name()? })),
        }
    }
    fn manifest_kind(&mut self) -> Option<ManifestKind> {
        match self.u8()? {
            1 => Some(ManifestKind::Config),
            2 => Some(ManifestKind::Content),
            3 => Some(ManifestKind::OfferedConfig),
            4 => Some(ManifestKind::OfferedContent),
            5 => Some(ManifestKind::Source),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fields::RestartStage::{self, Queued, Rejoining, Restarting, Yielding};
    use crate::fields::{FileState, Version};
    use proptest::prelude::*;

    fn keys() -> KeyRing {
        KeyRing::single("lab", b"0123")
    }

    fn decode_error(datagram: &[u8], keys: &KeyRing) -> Option<MessageError> {
        Message::decode(datagram, keys, &mut Datagram::new()).err()
    }

    prop_compose! {
        fn any_node()(name in "[a-zA-Z0-9_.-]{1,32}", number in 1..=u64::MAX) -> NodeId {
            NodeId { name: NodeName::new(&name).unwrap(), incarnation: Incarnation(number) }
        }
    }

    fn any_key_exchange() -> impl Strategy<Value = KeyExchange> {
        let key = any::<[u8; 32]>().prop_map(KeyExchange::PublicKey);
        prop_oneof![Just(KeyExchange::Off), Just(KeyExchange::Requested), key]
    }

    prop_compose! {
        fn any_heartbeat()(
            numbers in any::<(u16, u16, u16, u64, u64, u16, u16)>(),
            state in 1u8..=7,
            flags in any::<(bool, bool, bool, bool, bool, bool, bool)>(),
            (admitting, switching_over, selects, frozen, lacks_voters, kind) in any::<(bool, bool, bool, bool, bool, u8)>(),
            lagging_links in any::<[bool; MAX_LINKS]>(),
            lan in prop::sample::select(&[LanState::Untested, LanState::Answers, LanState::Silent]),
            log in prop::option::of((1..u64::MAX).prop_map(Epoch)),
            keys in prop::collection::vec(any::<u32>(), 0..=MAX_KEYS),
            digests in any::<([u8; 32], [u8; 32])>(),
            (offered, client_trust, key_exchange) in (any::<Option<[[u8; 32]; 2]>>(), any::<Option<u64>>(), any_key_exchange()),
            primary in prop::option::of(any_node()),
            in_sync in prop::collection::vec(any_node(), 0..=MAX_IN_SYNC),
        ) -> Heartbeat {
            Heartbeat {
                priority: numbers.0,
                state: NodeState::from_byte(state).unwrap(),
                silent: flags.0,
                reply_requested: flags.1,
                pending: flags.4,
                link_up: flags.2,
                lan_up: flags.3,
                lagging_links,
                lan,
                restored: flags.5,
                drained: flags.6,
                frozen,
                log,
                admitting,
                switching_over,
                selects,
                register: RegisterKind::from_number(kind % 4),
                lacks_voters,
                keys: keys.into_iter().map(KeyId).collect(),
                log_version: numbers.1,
                link_version: numbers.6 & !KEY_EXCHANGE,
                snapshot_version: numbers.5,
                workers: numbers.2,
                echo_sent_us: numbers.3,
                config_digest: digests.0,
                content_digest: digests.1,
                view: View {
                    epoch: Epoch(numbers.4),
                    primary,
                    in_sync: in_sync.into_iter().collect(),
                },
                key_exchange,
                offered,
                client_trust,
                fields: None,
            }
        }
    }

    prop_compose! {
        fn any_fields()(
            (generation, is_edit, reload_failed, log_revision) in any::<(u64, bool, bool, u8)>(),
            file in prop::sample::select(&[FileState::InEffect, FileState::Pending, FileState::Outdated]),
            restart in prop::sample::select(&[RestartStage::None, Yielding, Queued, Restarting, Rejoining]),
            (faults, masks) in any::<(u16, [(u32, u32); 6])>(),
        ) -> Fields {
            let outcomes = masks.map(|(failed, passed)| contract::Outcomes { failed, passed });
            let fitness = crate::fitness::Fitness { faults: crate::fitness::Faults(faults), outcomes };
            Fields { version: Version { generation, is_edit }, file, reload_failed, restart, log_revision, fitness }
        }
    }

    fn any_body() -> impl Strategy<Value = Body<'static>> {
        let which = prop_oneof![Just(ManifestKind::Config), Just(ManifestKind::Content)];
        let chunk = (which.clone(), any::<u32>(), any::<u32>(), 0..=CHUNK_BYTES);
        prop_oneof![
            any_heartbeat().prop_map(Body::Heartbeat),
            (which, any::<u32>()).prop_map(|(which, chunk)| Body::ManifestRequest { which, chunk }),
            chunk.prop_map(|(which, chunk, chunks, length)| {
                let bytes = &[7; CHUNK_BYTES][..length];
                Body::ManifestChunk { which, chunk, chunks, bytes }
            }),
        ]
    }

    prop_compose! {
        fn any_message()(
            from in any_node(),
            to in prop::option::of(1..=u64::MAX),
            seq in any::<u64>(),
            sent_us in any::<u64>(),
            mut body in any_body(),
            fields in any_fields(),
        ) -> Message<'static> {
            if let Body::Heartbeat(heartbeat) = &mut body {
                heartbeat.fields = (seq & HAS_FIELDS != 0).then_some(fields);
            }
            Message { from, to: to.map(Incarnation), seq, sent_us, body }
        }
    }

    proptest! {
        #[test]
        fn message_round_trips(message in any_message(), padding in 0usize..64) {
            let mut datagram = message.encode(&keys()).to_vec();
            datagram.resize(datagram.len() + padding, 0);
            let mut opened = Datagram::new();
            prop_assert_eq!(Message::decode(&datagram, &keys(), &mut opened), Ok(message));
        }

        /// The test plays a later release, which has a new field and a longer value for an existing one.
        #[test]
        fn field_can_be_added_without_a_new_version(beat in any_heartbeat(), fields in any_fields()) {
            let body = Body::Heartbeat(Heartbeat { fields: Some(fields), ..beat });
            let message = Message { seq: HAS_FIELDS + 1, body, ..query() };
            let mut datagram = message.encode(&keys());
            datagram.truncate(u16::from_le_bytes([datagram[6], datagram[7]]).into());
            let mut later = vec![200, 3, 0, 1, 2, 3];
            fields.write(|bytes| later.extend(bytes));
            later.extend([4, 2, 0, fields.log_revision, 9]);
            let key = keys().control(keys().sealing_id(), message.from.incarnation).unwrap();
            append_fields(&mut datagram, &key, message.seq, &mut later);
            let mut opened = Datagram::new();
            prop_assert_eq!(Message::decode(&datagram, &keys(), &mut opened), Ok(message));
        }

        /// A release without the key exchange must be able to parse a request, and must see a different link version.
        #[test]
        fn key_exchange_request_changes_only_the_link_version(beat in any_heartbeat()) {
            let encode = |beat| Message { body: Body::Heartbeat(beat), ..query() }.encode(&keys());
            let link_version = beat.link_version | KEY_EXCHANGE;
            let request = Heartbeat { key_exchange: KeyExchange::Requested, ..beat.clone() };
            let legacy = Heartbeat { key_exchange: KeyExchange::Off, link_version, ..beat };
            prop_assert_eq!(encode(request), encode(legacy));
        }

        #[test]
        fn any_bit_flip_is_rejected(message in any_message(), at in any::<usize>(), bit in 0..8) {
            let mut datagram = message.encode(&keys()).to_vec();
            let at = at % datagram.len();
            datagram[at] ^= 1u8 << bit;
            prop_assert!(decode_error(&datagram, &keys()).is_some());
        }

        #[test]
        fn truncated_message_is_rejected(message in any_message(), keep in any::<usize>()) {
            let datagram = message.encode(&keys());
            let keep = keep % datagram.len();
            prop_assert!(decode_error(&datagram[..keep], &keys()).is_some());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..1500)) {
            prop_assert!(decode_error(&bytes, &keys()).is_some());
        }

        /// Authenticated content is untrusted too, because the peer may be faulty.
        #[test]
        fn arbitrary_authentic_bytes_never_panic(
            kind in 0u8..5, sender in 0..3_u64, seq in any::<u64>(),
            text in prop::collection::vec(any::<u8>(), 0..600),
        ) {
            let (keys, sender) = (keys(), Incarnation(sender));
            let length = (HEADER_BYTES + text.len() + TAG_BYTES) as u16;
            let mut datagram = MAGIC.to_vec();
            datagram.extend([VERSION, kind]);
            datagram.extend(length.to_le_bytes());
            datagram.extend(keys.sealing_id().0.to_le_bytes());
            datagram.extend(sender.0.to_le_bytes());
            datagram.extend(seq.to_le_bytes());
            datagram.extend(text);
            let (clear, text) = datagram.split_at_mut(HEADER_BYTES);
            let tag = keys.control(keys.sealing_id(), sender).unwrap().seal(seq, clear, text);
            datagram.extend(tag);
            if let Ok(message) = Message::decode(&datagram, &keys, &mut Datagram::new()) {
                prop_assert_eq!(message.encode(&keys).to_vec(), datagram);
            }
        }
    }

    fn query() -> Message<'static> {
        let from =
            NodeId { name: NodeName::new("left-node").unwrap(), incarnation: Incarnation(1) };
        let body = Body::ManifestRequest { which: ManifestKind::Config, chunk: 0 };
        Message { from, to: None, seq: 1, sent_us: 2, body }
    }

    #[test]
    fn wrong_cluster_secret_or_version_gives_specific_error() {
        let mut datagram = query().encode(&keys());
        let unknown = Some(MessageError::UnknownKey(keys().sealing_id()));
        assert_eq!(decode_error(&datagram, &KeyRing::single("lab", b"4567")), unknown);
        assert_eq!(decode_error(&datagram, &KeyRing::single("labs", b"0123")), unknown);
        datagram[HEADER_BYTES] ^= 1;
        assert_eq!(decode_error(&datagram, &keys()), Some(MessageError::Unauthentic));
        datagram[4] = 9;
        assert_eq!(decode_error(&datagram, &keys()), Some(MessageError::Version(9)));
    }

    #[test]
    fn body_is_encrypted_and_any_shared_key_decrypts_it() {
        let datagram = query().encode(&keys());
        assert!(!datagram.windows(4).any(|bytes| bytes == b"left"));
        let several = KeyRing::new("lab", &[b"4567", b"0123"]).unwrap();
        assert_eq!(decode_error(&datagram, &several), None);
        assert_ne!(
            query().encode(&several),
            datagram,
            "the first key should be used for encryption"
        );
    }
}
