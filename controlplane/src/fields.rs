//! The tagged fields of a heartbeat, which can be extended without a new message version.
//!
//! Each field is a tag (u8), a length (u16) and a value. A reader skips unknown tags and any bytes at the end of a value,
//! and uses the default for an unknown variant or a missing field. Only `REVISION` and `AVAILABILITY` are mandatory.

use contract::decisions::Stamp;
use contract::{Epoch, Outcomes};
use serde::{Deserialize, Serialize};

use crate::fitness::clients::Sample;
use crate::fitness::{Faults, Fitness};
use crate::identity::NodeId;
use crate::message::codec::{Reader, Writer};
use crate::register::{Decided, MAX_IN_SYNC, View};

const VERSION: u8 = 1;
const FILE: u8 = 2;
const RESTART: u8 = 3;
const REVISION: u8 = 4;
const FITNESS: u8 = 5;
const ROUTING: u8 = 6;
const RELAYS: u8 = 7;
const PROPOSAL: u8 = 8;
const PATHS: u8 = 12;
const AVAILABILITY: u8 = 13;
const DECIDED: u8 = 14;
const DOCUMENTS: u8 = 15;
const FULL_CONFIG: u8 = 16;
const FULL_OFFER: u8 = 17;

/// Marks a heartbeat of release 0.7.0 or later. Given a lower value, a primary of 0.7.0 turns features off.
const REQUIRED_REVISION: u8 = 3;

/// Why the fields of a heartbeat cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldsError {
    Truncated,
    /// The sender runs a release before 0.7.0.
    Outdated,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fields {
    pub version: Version,
    pub file: FileState,
    /// The sender's last reload failed, or its change was abandoned.
    pub reload_failed: bool,
    /// The [number](crate::Offer::number) of the offer that the sender has abandoned.
    pub abandoned: Option<u64>,
    pub restart: RestartStage,
    pub fitness: Fitness,
    pub clients: Sample,
    /// Present in routed mode.
    pub routing: Option<RoutingState>,
    /// The sender can pass a learner's proposal to the register.
    pub relays: bool,
    /// The view that the sender, which is a learner, is waiting for.
    pub proposal: Option<ProposedView>,
    pub availability: Availability,
    /// See [`View::decided`].
    pub decided: Decided,
    /// `None` if the sender runs release 0.7.0, which keeps no record of decisions.
    pub documents: Option<Announcement>,
    /// The digest of the sender's configuration, if it differs from that of its [base](crate::Manifest::base).
    pub full_config: Option<[u8; 32]>,
    /// The same for the configuration that the sender offers.
    pub full_offer: Option<[u8; 32]>,
}

/// The state of the documents that the sender shares with its peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Announcement {
    /// The ID of the sender's record of decisions.
    pub decisions: u64,
    /// The ID of its client CAs and revocation lists, or 0 if it has none.
    pub client_trust: u64,
    /// See [`Decided::client_trust_us`].
    pub client_trust_us: u64,
    /// The record is on the sender's disk, and is not marked there as the only current copy.
    pub is_stored: bool,
    /// The sender is the primary, and its record is current and not marked on its disk as the only current copy.
    pub is_author: bool,
}

/// What the peers need in order to continue without the sender, and the sender without them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Availability {
    /// The sender can neither serve nor change its role, so no peer should wait for it.
    pub is_blocked: bool,
    /// An operator has promoted the sender, and the register has yet to confirm that.
    pub is_promoted: bool,
    /// The sender is a node of a pair that receives nothing, so its peer must ignore this heartbeat. It is sent anyway,
    /// because two such nodes would otherwise never notice that their link has returned.
    pub is_deaf: bool,
    /// The sender has recently missed a heartbeat on the LAN, so its peers should test their networks too.
    pub misses_heartbeats: bool,
    /// The sender waits at least this long for an unresponsive holder.
    pub holder_timeout_ms: u16,
}

/// The sender's part in routed mode. `member/routing.rs` has the rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoutingState {
    /// The heartbeat renews the receiver's lease, counted from the timestamp that it echoes.
    pub grants: bool,
    /// The sender or its kernel has a lease.
    pub forwards: bool,
    pub announces: bool,
    /// A router may still send packets to the sender.
    pub attracts: bool,
    /// A node outside the sender's view may still have a lease.
    pub awaits_lease: bool,
    pub sessions: Sessions,
}

/// The IP versions over which a host has, or lacks, a BGP session with a router. A version in neither mask is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sessions {
    pub up: u8,
    pub down: u8,
}

impl Sessions {
    pub const IPV4: u8 = 1;
    pub const IPV6: u8 = 2;
}

/// A [`View`] that can be copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProposedView {
    epoch: Epoch,
    /// The primary, followed by the in-sync set.
    nodes: [Option<NodeId>; 1 + MAX_IN_SYNC],
    decided: Decided,
}

impl From<&View> for ProposedView {
    fn from(view: &View) -> ProposedView {
        let node = |index| match index {
            0 => view.primary,
            _ => view.in_sync.get(index - 1).copied(),
        };
        ProposedView { epoch: view.epoch, nodes: std::array::from_fn(node), decided: view.decided }
    }
}

impl From<ProposedView> for View {
    fn from(proposed: ProposedView) -> View {
        let ProposedView { epoch, nodes: [primary, in_sync @ ..], decided } = proposed;
        View { epoch, primary, in_sync: in_sync.into_iter().flatten().collect(), decided }
    }
}

/// The position of the sender's configuration in the cluster's [history](crate::History).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Version {
    /// The generation of the last configuration that was in effect on the sender.
    pub generation: u64,
    /// The sender has since started with another one, with which no node has served yet.
    pub is_edit: bool,
}

impl Version {
    /// Returns the generation of the running configuration, if it has been in effect.
    #[must_use]
    pub fn in_effect(self) -> Option<u64> {
        (!self.is_edit).then_some(self.generation)
    }

    /// Returns the precedence in a cold start. An edit that only some nodes have does not replace the last configuration.
    pub(crate) fn rank(self) -> impl Ord {
        (self.generation, !self.is_edit)
    }
}

/// How a node's file, as it was last loaded, relates to the configuration that the node runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileState {
    #[default]
    InEffect = 0,
    /// The file is newer, and has not taken effect yet.
    Pending = 1,
    /// The cluster has changed its configuration since the file was edited.
    Outdated = 2,
}

/// The sender's progress in restarting itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RestartStage {
    #[default]
    None = 0,
    /// It is passing its groups on.
    Yielding = 1,
    /// It is waiting for its turn.
    Queued = 2,
    Restarting = 3,
    /// It has just started, for whatever reason, and is not in sync yet.
    Rejoining = 4,
}

impl RestartStage {
    /// Returns whether the sender is on its way to a restart, and would pass on any group that it was given.
    pub(crate) fn is_leaving(self) -> bool {
        matches!(self, RestartStage::Yielding | RestartStage::Queued | RestartStage::Restarting)
    }
}

impl Fields {
    pub(crate) fn write(&self, mut put: impl FnMut(&[u8])) {
        let mut field = |tag: u8, parts: &[&[u8]]| {
            put(&[tag]);
            put(&(parts.iter().map(|part| part.len()).sum::<usize>() as u16).to_le_bytes());
            parts.iter().for_each(|part| put(part));
        };
        field(VERSION, &[&self.version.generation.to_le_bytes(), &[self.version.is_edit.into()]]);
        let abandoned = self.abandoned.map(u64::to_le_bytes);
        field(
            FILE,
            &[&[self.file as u8, self.reload_failed.into()], abandoned.as_slice().as_flattened()],
        );
        field(RESTART, &[&[self.restart as u8]]);
        field(REVISION, &[&[REQUIRED_REVISION]]);

        // The first and fourth positions are unused, but they determine the offsets of the others.
        let [services, backends, mtu, checks, register, networks] = self.fitness.outcomes;
        let empty = Outcomes::default();
        let masks = [empty, backends, mtu, empty, checks, register, networks]
            .map(|outcomes| [outcomes.failed, outcomes.passed].map(u32::to_le_bytes));
        field(
            FITNESS,
            &[&self.fitness.faults.0.to_le_bytes(), masks.as_flattened().as_flattened()],
        );
        if services != empty || self.clients != Sample::default() {
            let mut out = Writer(Default::default());
            out.u32(services.failed);
            out.u32(services.passed);
            self.clients.write(&mut out);
            field(PATHS, &[&out.0]);
        }

        if let Some(routing) = self.routing {
            let RoutingState { grants, forwards, announces, attracts, awaits_lease, sessions } =
                routing;
            let flags = [grants, forwards, announces, attracts, awaits_lease].map(u8::from);
            field(ROUTING, &[&flags, &[sessions.up, sessions.down]]);
        }

        let own = self.availability;
        let flags = [own.is_blocked, own.is_promoted, own.is_deaf, own.misses_heartbeats];
        field(AVAILABILITY, &[&flags.map(u8::from), &own.holder_timeout_ms.to_le_bytes()]);

        if self.relays {
            field(RELAYS, &[]);
        }
        if let Some(ProposedView { epoch, nodes, decided }) = self.proposal {
            let mut out = Writer(Default::default());
            nodes.into_iter().for_each(|node| out.node(node));
            let decided = decided.if_any().map(decided_bytes);
            field(PROPOSAL, &[&epoch.0.to_le_bytes(), &out.0, decided.as_slice().as_flattened()]);
        }

        if let Some(decided) = self.decided.if_any() {
            field(DECIDED, &[&decided_bytes(decided)]);
        }
        if let Some(own) = self.documents {
            let ids = [own.decisions, own.client_trust, own.client_trust_us].map(u64::to_le_bytes);
            field(DOCUMENTS, &[ids.as_flattened(), &[own.is_stored, own.is_author].map(u8::from)]);
        }

        for (tag, digest) in [(FULL_CONFIG, self.full_config), (FULL_OFFER, self.full_offer)] {
            if let Some(digest) = digest {
                field(tag, &[&digest]);
            }
        }
    }

    pub(crate) fn read(bytes: &[u8]) -> Result<Fields, FieldsError> {
        let mut fields = Fields::default();
        let mut has_revision = false;
        let mut has_availability = false;

        let mut reader = Reader(bytes);
        while let Some(tag) = reader.u8() {
            let value = reader.u16().and_then(|length| reader.take(length.into()));
            let value = value.ok_or(FieldsError::Truncated)?;
            fields.read_field(tag, value).ok_or(FieldsError::Truncated)?;
            has_revision |= tag == REVISION && value.first() >= Some(&REQUIRED_REVISION);
            has_availability |= tag == AVAILABILITY;
        }

        if has_revision && has_availability { Ok(fields) } else { Err(FieldsError::Outdated) }
    }

    /// Stores the value of one field. Returns `None` if it is truncated.
    fn read_field(&mut self, tag: u8, value: &[u8]) -> Option<()> {
        match tag {
            VERSION => {
                let &[generation @ .., is_edit] = value.first_chunk::<9>()?;
                self.version =
                    Version { generation: u64::from_le_bytes(generation), is_edit: is_edit != 0 };
            }
            FILE => {
                let (&[file, reload_failed], rest) = value.split_first_chunk()?;
                self.abandoned = rest.first_chunk().copied().map(u64::from_le_bytes);
                let mut known = [FileState::Pending, FileState::Outdated].into_iter();
                self.file = known.find(|known| *known as u8 == file).unwrap_or_default();
                self.reload_failed = reload_failed != 0;
            }
            RESTART => {
                use RestartStage::{Queued, Rejoining, Restarting, Yielding};
                let stage = *value.first()?;
                let mut known = [Yielding, Queued, Restarting, Rejoining].into_iter();
                self.restart = known.find(|known| *known as u8 == stage).unwrap_or_default();
            }
            FITNESS => read_fitness(value, &mut self.fitness)?,
            PATHS => {
                let mut reader = Reader(value);
                let [services, ..] = &mut self.fitness.outcomes;
                *services = read_outcomes(&mut reader)?;
                self.clients = Sample::read(&mut reader)?;
            }
            ROUTING => self.routing = Some(read_routing(value)?),
            AVAILABILITY => {
                let &[is_blocked, is_promoted, is_deaf, misses, timeout @ ..] =
                    value.first_chunk::<6>()?;
                self.availability = Availability {
                    is_blocked: is_blocked != 0,
                    is_promoted: is_promoted != 0,
                    is_deaf: is_deaf != 0,
                    misses_heartbeats: misses != 0,
                    holder_timeout_ms: u16::from_le_bytes(timeout),
                };
            }
            RELAYS => self.relays = true,
            PROPOSAL => self.proposal = Some(read_proposal(value)?),
            DECIDED => self.decided = read_decided(&mut Reader(value))?,
            DOCUMENTS => {
                let mut reader = Reader(value);
                self.documents = Some(Announcement {
                    decisions: reader.u64()?,
                    client_trust: reader.u64()?,
                    client_trust_us: reader.u64()?,
                    is_stored: reader.u8()? != 0,
                    is_author: reader.u8()? != 0,
                });
            }
            FULL_CONFIG => self.full_config = Some(*value.first_chunk()?),
            FULL_OFFER => self.full_offer = Some(*value.first_chunk()?),
            // A newer release may send other fields.
            _ => {}
        }
        Some(())
    }
}

/// Reads the faults, and as many outcomes as both nodes know.
fn read_fitness(value: &[u8], fitness: &mut Fitness) -> Option<()> {
    let mut reader = Reader(value);
    fitness.faults = Faults(reader.u16()?);

    let [services, ..] = fitness.outcomes;
    let [_, backends, mtu, _, checks, register, networks] =
        std::array::from_fn(|_| read_outcomes(&mut reader).unwrap_or_default());
    fitness.outcomes = [services, backends, mtu, checks, register, networks];
    Some(())
}

fn read_outcomes(reader: &mut Reader<'_>) -> Option<Outcomes> {
    Some(Outcomes { failed: reader.u32()?, passed: reader.u32()? })
}

fn read_routing(value: &[u8]) -> Option<RoutingState> {
    let (flags, rest) = value.split_first_chunk()?;
    let [grants, forwards, announces, attracts, awaits_lease] = flags.map(|flag| flag != 0);
    let [up, down] = rest.first_chunk().copied().unwrap_or_default();
    let sessions = Sessions { up, down };
    Some(RoutingState { grants, forwards, announces, attracts, awaits_lease, sessions })
}

fn read_proposal(value: &[u8]) -> Option<ProposedView> {
    let mut reader = Reader(value);
    let epoch = Epoch(reader.u64()?);
    let mut nodes = [None; 1 + MAX_IN_SYNC];
    for node in &mut nodes {
        *node = reader.node()?;
    }
    Some(ProposedView { epoch, nodes, decided: read_decided(&mut reader).unwrap_or_default() })
}

fn decided_bytes(Decided { writers, writers_digest, client_trust_us }: Decided) -> [u8; 32] {
    let words = [writers.version, writers.author, writers_digest, client_trust_us];
    std::array::from_fn(|index| words[index / 8].to_le_bytes()[index % 8])
}

fn read_decided(reader: &mut Reader<'_>) -> Option<Decided> {
    let writers = Stamp { version: reader.u64()?, author: reader.u64()? };
    Some(Decided { writers, writers_digest: reader.u64()?, client_trust_us: reader.u64()? })
}
