//! Raft's configuration: the identity that votes under each configured name.

use std::collections::BTreeMap;

use controlplane::NodeName;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};

use crate::fields::{Reader, put_bytes};

/// The default is the roster of a *blank* voter, which belongs to no register yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    /// Identifies the register: the ID of the voter that created it, or 0 if it began with state version 1.
    pub origin: u64,
    pub ids: BTreeMap<NodeName, u64>,
}

impl Roster {
    /// Returns the roster of state versions 1 and 2, which derive each ID from the name.
    pub fn legacy(names: impl IntoIterator<Item = NodeName>) -> Roster {
        Roster { origin: 0, ids: names.into_iter().map(|name| (name, legacy_id(name))).collect() }
    }

    pub fn is_blank(&self) -> bool {
        self.ids.is_empty()
    }

    pub fn id_of(&self, name: NodeName) -> Option<u64> {
        self.ids.get(&name).copied()
    }

    pub fn name_of(&self, id: u64) -> Option<NodeName> {
        self.ids.iter().find_map(|(name, other)| (*other == id).then_some(*name))
    }

    pub fn conf_state(&self) -> ConfState {
        ConfState::from((self.ids.values().copied(), []))
    }

    /// Returns the next step toward `id` voting as `name`. The previous identity is removed first, because adding a
    /// voter while another is lost would raise the majority.
    pub fn step_toward(&self, name: NodeName, id: u64) -> ConfChange {
        let (change_type, node_id) = match self.id_of(name) {
            Some(previous) => (ConfChangeType::RemoveNode, previous),
            None => (ConfChangeType::AddNode, id),
        };
        let context = name.as_str().as_bytes().to_vec().into();
        ConfChange { change_type, node_id, context, ..ConfChange::default() }
    }

    /// Applies a committed step. Returns `None` if it is malformed.
    pub fn apply(&mut self, step: &ConfChange) -> Option<()> {
        let name = read_name(&step.context)?;
        match step.change_type {
            ConfChangeType::AddNode => self.ids.insert(name, step.node_id),
            ConfChangeType::RemoveNode => self.ids.remove(&name),
            ConfChangeType::AddLearnerNode => return None,
        };
        Some(())
    }

    /// Appends the origin (u64), the number of voters (u8), and each voter's name (with a u16 length) and ID (u64).
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.origin.to_le_bytes());
        out.push(self.ids.len() as u8);
        for (name, id) in &self.ids {
            put_bytes(out, name.as_str().as_bytes());
            out.extend(id.to_le_bytes());
        }
    }

    pub fn read(reader: &mut Reader<'_>) -> Option<Roster> {
        let (origin, count) = (reader.u64()?, reader.u8()?);
        let ids = (0..count).map(|_| Some((read_name(reader.bytes()?)?, reader.u64()?)));
        Some(Roster { origin, ids: ids.collect::<Option<_>>()? })
    }
}

fn read_name(bytes: &[u8]) -> Option<NodeName> {
    NodeName::new(str::from_utf8(bytes).ok()?).ok()
}

pub(crate) fn legacy_id(name: NodeName) -> u64 {
    derive_id(name.as_str().as_bytes())
}

/// Hashes `input` to a valid Raft ID.
pub(crate) fn derive_id(input: &[u8]) -> u64 {
    let first = blake3::hash(input).as_bytes().first_chunk().copied();
    u64::from_le_bytes(first.unwrap_or_default()).max(1)
}
