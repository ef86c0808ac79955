//! The configured names of the voters.

use controlplane::{NodeName, View};

use crate::log::Log;

/// The set of voters: all nodes, plus a witness if the number of nodes is even.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    cluster: String,
    me: NodeName,
    others: Vec<NodeName>,
    witness: Option<NodeName>,
}

impl Voters {
    /// Creates a voter set. `witness` names the voter that is not a node, if any.
    #[must_use]
    pub fn new(
        cluster: &str,
        me: NodeName,
        others: Vec<NodeName>,
        witness: Option<NodeName>,
    ) -> Voters {
        Voters { cluster: cluster.to_owned(), me, others, witness }
    }

    /// Returns the witness, or else the node that serves the fewest groups, so that the leader outlives a failed
    /// primary.
    #[must_use]
    pub fn preferred_leader(&self, views: &[View]) -> Option<NodeName> {
        let primaries = || views.iter().filter_map(View::primary_name);
        let served = |name: &NodeName| primaries().filter(|primary| primary == name).count();
        self.witness
            .or_else(|| primaries().next().and(self.sorted().into_iter().min_by_key(served)))
    }

    #[must_use]
    pub fn me(&self) -> NodeName {
        self.me
    }

    #[must_use]
    pub fn others(&self) -> &[NodeName] {
        &self.others
    }

    /// Returns the state of an unused register of version 1 after its migration, for tests. It needs no creation.
    #[must_use]
    pub fn legacy_state(&self) -> Vec<u8> {
        Log::legacy(self.clone()).encode()
    }

    /// Returns this voter's index among all voters, sorted by name.
    #[must_use]
    pub fn rank(&self) -> usize {
        self.sorted().iter().position(|name| *name == self.me).unwrap_or_default()
    }

    /// Returns the nodes whose names sort before this voter's name.
    pub(crate) fn nodes_before(&self) -> impl Iterator<Item = NodeName> {
        self.others.iter().copied().filter(|name| *name < self.me && Some(*name) != self.witness)
    }

    pub(crate) fn is_pair_with_witness(&self) -> bool {
        self.others.len() == 2 && self.witness.is_some()
    }

    pub(crate) fn sorted(&self) -> Vec<NodeName> {
        let mut all: Vec<NodeName> = self.others.iter().copied().chain([self.me]).collect();
        all.sort();
        all
    }

    /// Returns a digest that identifies the owner of a saved state.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let names: Vec<String> = self.sorted().iter().map(ToString::to_string).collect();
        let text = format!("{}\n{}\n{}\n", self.cluster, self.me, names.join("\n"));
        *blake3::hash(text.as_bytes()).as_bytes()
    }
}
