//! The global state of the majority model.

use std::fmt;

use crate::state::Inputs;

pub const MAX_NODES: usize = 4;
pub const MAX_EPOCHS: usize = 6;

/// A set of nodes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Members(u8);

impl Members {
    pub fn first(count: usize) -> Members {
        Members((1 << count) - 1)
    }

    pub fn single(index: usize) -> Members {
        Members(1 << index)
    }

    pub fn contains(self, index: usize) -> bool {
        self.0 >> index & 1 == 1
    }

    pub fn with(self, index: usize) -> Members {
        Members(self.0 | 1 << index)
    }

    pub fn without(self, index: usize) -> Members {
        self.minus(Members::single(index))
    }

    pub fn minus(self, other: Members) -> Members {
        Members(self.0 & !other.0)
    }

    pub fn intersection(self, other: Members) -> Members {
        Members(self.0 & other.0)
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..MAX_NODES).filter(move |index| self.contains(*index))
    }

    /// Models `contract::majority_of`.
    pub fn majority(self) -> usize {
        self.len() / 2 + 1
    }

    /// Returns all subsets, including the empty set and the full set.
    pub fn subsets(self) -> impl Iterator<Item = Members> {
        (0..=self.0).map(Members).filter(move |subset| subset.minus(self).is_empty())
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|index| write!(f, "{}", ["a", "b", "c", "d"][index]))
    }
}

/// The content of the register.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct View {
    pub epoch: u8,
    pub primary: usize,
    pub in_sync: Members,
}

/// The replication state and pending membership changes of a primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct PrimaryState {
    /// The epoch in which this primary's log began.
    pub log: u8,
    /// Number of inputs that each backup has confirmed.
    pub confirmed: [u8; MAX_NODES],
    /// Number of inputs whose responses have been released.
    pub released: u8,
    /// The backups that the primary plans to remove.
    pub leaving: Members,
    /// Number of inputs that had been released when the removal was planned.
    pub released_at_plan: u8,
    /// The joining node, which has received the primary's state.
    pub joining: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    Primary(PrimaryState),
    /// A backup, or a joining node that is not in the view yet.
    Backup {
        primary: usize,
        log: u8,
        frozen: bool,
        /// The nodes that have shared their logs with this node since it learned its current view.
        gathered: Members,
        /// Whether those logs contained a released input that this node was missing.
        gained: bool,
    },
    /// A node that holds no state.
    Spare,
}

/// A running node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Node {
    pub role: Role,
    /// The epoch of the latest view known to this node.
    pub epoch: u8,
    /// The node's pending proposal, kept until the node learns the outcome.
    pub proposal: Option<View>,
    pub state: Inputs,
}

/// The global state. Messages in flight are indexed by sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [Option<Node>; MAX_NODES],
    /// The most recent log that each node has sent as a primary.
    pub sent: [(u8, Inputs); MAX_NODES],
    /// The confirmation in flight from each node, as a log and a position.
    pub confirmations: [Option<(u8, u8)>; MAX_NODES],
    /// Undecided proposals.
    pub requests: [Option<View>; MAX_NODES],
    pub history: [View; MAX_EPOCHS],
    pub epoch: u8,
    /// The inputs whose responses clients have received. Any state that serves clients must start with these.
    pub released: Inputs,
    /// Whether two responses contradicted each other.
    pub conflict: bool,
    /// Whether a node took over while missing a released input.
    pub lost: bool,
    /// Whether a node outside the in-sync set took over.
    pub usurped: bool,
    /// Whether a node took over after collecting missing inputs from other backups.
    pub completed: bool,
    /// Whether a primary removed a backup and then responded to a later input.
    pub served_after_removal: bool,
    pub crashes_left: u8,
    pub inputs_left: u8,
}

impl World {
    /// Returns a world in which the first `in_sync` nodes have the same state and node 0 is the primary.
    pub fn formed(nodes: usize, in_sync: usize, crashes: u8, inputs: u8) -> World {
        let view = View { epoch: 1, primary: 0, in_sync: Members::first(in_sync) };
        let node = |index: usize| {
            let backup = Role::Backup {
                primary: 0,
                log: 1,
                frozen: false,
                gathered: Members::default(),
                gained: false,
            };
            let role = match index {
                0 => Role::Primary(PrimaryState { log: 1, ..PrimaryState::default() }),
                _ if index < in_sync => backup,
                _ => Role::Spare,
            };
            let node = Node { role, epoch: 1, proposal: None, state: Inputs::default() };
            (index < nodes).then_some(node)
        };
        let mut history = [View::default(); MAX_EPOCHS];
        history[1] = view;
        World {
            nodes: std::array::from_fn(node),
            sent: [(1, Inputs::default()); MAX_NODES],
            confirmations: [None; MAX_NODES],
            requests: [None; MAX_NODES],
            history,
            epoch: 1,
            released: Inputs::default(),
            conflict: false,
            lost: false,
            usurped: false,
            completed: false,
            served_after_removal: false,
            crashes_left: crashes,
            inputs_left: inputs,
        }
    }

    /// Returns the latest view known to `node`.
    pub fn view_of(&self, node: &Node) -> View {
        self.history[usize::from(node.epoch)]
    }

    pub fn is_primary(&self, index: usize) -> bool {
        self.nodes[index].is_some_and(|node| matches!(node.role, Role::Primary(_)))
    }

    /// Applies a client segment. Its ID is unique across all primaries.
    pub fn apply_input(&mut self, index: usize) -> Option<()> {
        let node = self.nodes[index].as_mut()?;
        node.state.push(self.inputs_left << 2 | index as u8);
        self.inputs_left -= 1;
        self.sent[index].1 = node.state;
        Some(())
    }

    pub fn receive_confirmation(&mut self, from: usize) -> Option<()> {
        let (log, count) = self.confirmations[from].take()?;
        let primary = self.nodes.iter_mut().flatten().find_map(|node| match &mut node.role {
            Role::Primary(primary_state) if primary_state.log == log => Some(primary_state),
            _ => None,
        });
        // The log's primary is gone, so the confirmation has no effect.
        let Some(primary_state) = primary else { return Some(()) };
        primary_state.confirmed[from] = primary_state.confirmed[from].max(count);
        Some(())
    }

    /// Proposes a view. A node can have only one pending proposal.
    pub fn propose(
        &mut self,
        index: usize,
        primary: usize,
        in_sync: Members,
        epochs: u8,
    ) -> Option<()> {
        let node = self.nodes[index].as_mut().filter(|node| node.proposal.is_none())?;
        let view = View { epoch: node.epoch + 1, primary, in_sync };
        (view.epoch <= epochs).then_some(())?;
        node.proposal = Some(view);
        // An outdated proposal has no effect.
        if self.epoch < view.epoch {
            self.requests[index] = Some(view);
        }
        Some(())
    }

    /// Commits a node's proposal, which makes all other proposals outdated.
    pub fn commit(&mut self, index: usize) -> Option<()> {
        let view = self.requests[index]?;
        let current = self.history[usize::from(self.epoch)];
        self.usurped |= !current.in_sync.contains(view.primary);
        self.epoch = view.epoch;
        self.history[usize::from(view.epoch)] = view;
        self.requests = Default::default();
        Some(())
    }

    pub fn learn(&mut self, index: usize, epoch: u8) -> Option<()> {
        let view = self.history[usize::from(epoch)];
        let released = self.released;
        let node = self.nodes[index].as_mut()?;
        node.epoch = epoch;
        node.proposal = node.proposal.filter(|proposal| proposal.epoch > epoch);
        match &mut node.role {
            Role::Primary(primary_state) if view.primary == index => {
                primary_state.leaving = Members::default();
                primary_state.joining = None;
            }
            Role::Backup { gained, .. } if view.primary == index => {
                self.lost |= !node.state.starts_with(&released);
                self.completed |= *gained;
                node.role = Role::Primary(PrimaryState { log: epoch, ..PrimaryState::default() });
                self.sent[index] = (epoch, node.state);
            }
            Role::Backup { primary, gathered, .. }
                if view.primary == *primary && view.in_sync.contains(index) =>
            {
                *gathered = Members::default();
            }
            _ => {
                node.role = Role::Spare;
                node.state = Inputs::default();
            }
        }
        Some(())
    }

    /// Records that a client has received the response to these inputs.
    pub fn respond(&mut self, inputs: &Inputs) {
        if inputs.starts_with(&self.released) {
            self.released = *inputs;
        } else if !self.released.starts_with(inputs) {
            self.conflict = true;
        }
    }
}
