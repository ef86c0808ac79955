//! The heartbeat and its fixed encoding, which cannot change without a new message version.

use arrayvec::ArrayVec;
use contract::keys::MAX_KEYS;
use contract::{Epoch, KeyId, MAX_LINKS};

use super::codec::{Reader, Writer};
use crate::fields::Fields;
use crate::identity::{Digests, NodeId};
use crate::node_state::NodeState;
use crate::register::{MAX_IN_SYNC, RegisterKind, View};
use crate::status::LanState;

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
/// Set in the link version of a heartbeat that takes part in a key exchange.
pub(super) const KEY_EXCHANGE: u16 = 256;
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
    /// groups other than the first, it is set even if the configuration stays the same.
    pub selects: bool,
    /// `None` until the sender has received a message from the receiver.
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
    /// Digests of the configuration and files that the sender offers for a reload.
    pub offered: Option<Digests>,
    /// New fields belong here.
    pub fields: Fields,
}

impl Heartbeat {
    pub(crate) fn is_blocked(&self) -> bool {
        self.fields.availability.is_blocked
    }

    pub(crate) fn is_promoted(&self) -> bool {
        self.fields.availability.is_promoted
    }

    pub(crate) fn is_from_last_release(&self) -> bool {
        self.fields.documents.is_none()
    }

    pub(crate) fn faults(&self) -> crate::fitness::Faults {
        self.fields.fitness.faults
    }

    /// Returns the digests of the sender's configuration and content.
    #[must_use]
    pub fn digests(&self) -> Digests {
        [self.config_digest, self.content_digest]
    }

    pub(super) fn write(&self, out: &mut Writer) {
        let register = self.register.map_or(0, |kind| kind as u8) << REGISTER_SHIFT;
        let lacks_voters = if self.lacks_voters { LACKS_VOTERS } else { 0 };
        out.u16(self.priority);
        out.put(&[self.state as u8 | register | lacks_voters]);
        out.u16(self.flags());

        let key_exchange = if self.key_exchange == KeyExchange::Off { 0 } else { KEY_EXCHANGE };
        out.u16(self.log_version);
        out.u16(self.link_version | key_exchange);
        out.u16(self.snapshot_version);
        out.u16(self.workers);

        out.u64(self.log.map_or(0, |epoch| epoch.0));
        out.put(&[self.keys.len() as u8]);
        for key in &self.keys {
            out.u32(key.0);
        }
        out.u64(self.echo_sent_us);
        out.put(&self.config_digest);
        out.put(&self.content_digest);
        write_view(&self.view, out);

        if let KeyExchange::PublicKey(key) = &self.key_exchange {
            out.put(key);
        }
        if let Some([config_digest, content_digest]) = &self.offered {
            out.put(config_digest);
            out.put(content_digest);
        }
    }

    fn flags(&self) -> u16 {
        let flag = |set: bool, bit: u16| if set { bit } else { 0 };
        flag(self.silent, SILENT)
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
            | flag(matches!(self.key_exchange, KeyExchange::PublicKey(_)), PUBLIC_KEY)
    }

    /// Returns `None` if the heartbeat is truncated or invalid. The caller adds the tagged fields.
    pub(super) fn read(reader: &mut Reader<'_>) -> Option<Heartbeat> {
        let priority = reader.u16()?;
        let state_byte = reader.u8()?;
        let state = NodeState::from_byte(state_byte & STATE_MASK)?;
        let flags = reader.u16()?;
        let lan = lan_state(flags)?;

        let log_version = reader.u16()?;
        let link_version = reader.u16()?;
        let snapshot_version = reader.u16()?;
        let workers = reader.u16()?;

        let log = reader.epoch()?;
        let mut keys = ArrayVec::new();
        for _ in 0..reader.u8()? {
            keys.try_push(KeyId(reader.u32()?)).ok()?;
        }
        let echo_sent_us = reader.u64()?;
        let config_digest = reader.array()?;
        let content_digest = reader.array()?;
        let view = read_view(reader)?;

        let key_exchange = match (link_version & KEY_EXCHANGE != 0, flags & PUBLIC_KEY != 0) {
            (false, false) => KeyExchange::Off,
            (true, false) => KeyExchange::Requested,
            (true, true) => KeyExchange::PublicKey(reader.array()?),
            (false, true) => return None,
        };

        // The remaining length determines which of the optional fields are present.
        let has_offer = reader.0.len() > size_of::<u64>();
        let offered = if has_offer { Some([reader.array()?, reader.array()?]) } else { None };
        // Release 0.7.0 appends a digest of its client CAs.
        if !reader.0.is_empty() {
            reader.u64()?;
        }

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
            view,
            key_exchange,
            offered,
            fields: Fields::default(),
        })
    }
}

/// Returns `None` if the flags contradict each other.
fn lan_state(flags: u16) -> Option<LanState> {
    match (flags & LAN_RESPONDING != 0, flags & LAN_SILENT != 0) {
        (false, false) => Some(LanState::Untested),
        (true, false) => Some(LanState::Answers),
        (false, true) => Some(LanState::Silent),
        (true, true) => None,
    }
}

fn write_view(view: &View, out: &mut Writer) {
    out.u64(view.epoch.0);
    out.node(view.primary);
    out.put(&[view.in_sync.len() as u8]);
    for node in &view.in_sync {
        out.node(Some(*node));
    }
}

fn read_view(reader: &mut Reader<'_>) -> Option<View> {
    let epoch = Epoch(reader.u64()?);
    let primary = reader.node()?;
    let count = usize::from(reader.u8()?);
    let mut in_sync = ArrayVec::<NodeId, MAX_IN_SYNC>::new();
    for _ in 0..count {
        in_sync.try_push(reader.node()??).ok()?;
    }
    Some(View { epoch, primary, in_sync, decided: Default::default() })
}
