//! The record of decisions about a group's backends, which outlasts the connections and every node's restart.
//!
//! The primary's main worker [observes](Observation) the decisions in its shards. The control plane stores and shares
//! them, and returns the record to the workers as [`Orders`].

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The number of commands that are kept although they only undo an earlier one, which an absent node may still have.
const MAX_UNDONE: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Identifies `writers`.
    pub stamp: Stamp,
    /// The stamp that was in the register when the author made its last change.
    pub base: Option<Stamp>,
    pub writers: Writers,
    pub commands: Commands,
}

/// One version of [`Writers`]. The default is that of a node that has never had any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    pub version: u64,
    /// The incarnation of the primary that made the change.
    pub author: u64,
}

/// Which backends have the current data. Two versions cannot be merged, so only one node at a time may change this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writers {
    /// The pools with a single writer or a stateful standby, by name.
    pub pools: BTreeMap<String, PoolRecord>,
    /// The engine's staleness of each backend address.
    pub marks: BTreeMap<SocketAddr, u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecord {
    /// The fixed addresses of the backends, by which a renamed pool is recognized.
    pub backends: Vec<SocketAddr>,
    pub writer: Option<Writer>,
    /// The pool's entries may be outdated, and an operator has yet to choose a backend.
    pub is_held: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub backend: String,
    pub address: SocketAddr,
}

/// The last command for each backend, sorted by pool and backend. Any two sets can be merged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commands(Vec<Command>);

/// The order of the fields decides which of two commands for a backend is the later one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Command {
    pub pool: String,
    /// The backend's name, or its address if several backends share a host name.
    pub backend: String,
    /// When the command was given, in µs since 1970. It is raised above that of any command that it replaces.
    pub at_us: u64,
    /// `None` if the configured weight applies again.
    pub weight: Option<Weight>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Weight {
    pub set: u16,
    /// The weight in the file at that time. A new one replaces any command except a drain.
    pub configured: u16,
    /// The backend's fixed address, by which it is recognized if it has been renamed.
    pub address: Option<SocketAddr>,
}

/// What the primary's shards have decided since they adopted the record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observation {
    /// `None` if the record may be outdated, unless an operator has chosen a backend.
    pub writers: Option<Writers>,
    /// The commands that differ from the record, without their times.
    pub commands: Vec<Command>,
    /// The names of the pools that serve no client, because their entries may be outdated.
    pub held: Vec<String>,
}

/// The record, and how far the workers can rely on it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Orders {
    pub record: Record,
    /// No node has acted on later [`Writers`].
    pub is_current: bool,
    /// No node will act on earlier [`Writers`], so clients may see the effects of these.
    pub is_settled: bool,
}

impl Record {
    /// Returns whether this record has the decisions with that stamp, or later ones.
    #[must_use]
    pub fn covers(&self, stamp: Stamp) -> bool {
        self.base == Some(stamp) || self.stamp.author == stamp.author && self.stamp >= stamp
    }
}

impl Commands {
    #[must_use]
    pub fn all(&self) -> &[Command] {
        &self.0
    }

    #[must_use]
    pub fn get(&self, pool: &str, backend: &str) -> Option<&Command> {
        self.search(pool, backend).ok().map(|index| &self.0[index])
    }

    /// Adds a new command, which replaces the backend's previous one even if the clock has gone back.
    pub fn give(&mut self, command: Command, unix_us: u64) {
        let previous = self.get(&command.pool, &command.backend);
        let at_us = previous.map_or(0, |known| known.at_us.saturating_add(1)).max(unix_us);
        self.merge(&Commands(vec![Command { at_us, ..command }]));
    }

    /// Keeps the later command for each backend.
    pub fn merge(&mut self, other: &Commands) {
        for command in &other.0 {
            match self.search(&command.pool, &command.backend) {
                Ok(index) if self.0[index] >= *command => {}
                Ok(index) => self.0[index].clone_from(command),
                Err(index) => self.0.insert(index, command.clone()),
            }
        }

        let undone = self.0.iter().filter(|command| command.weight.is_none());
        let mut times = Vec::from_iter(undone.map(|command| command.at_us));
        times.sort_unstable();
        if let Some(&oldest_us) = times.iter().nth_back(MAX_UNDONE - 1) {
            self.0.retain(|command| command.weight.is_some() || command.at_us >= oldest_us);
        }
    }

    fn search(&self, pool: &str, backend: &str) -> Result<usize, usize> {
        self.0.binary_search_by_key(&(pool, backend), |command| (&command.pool, &command.backend))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(backend: &str, set: Option<u16>) -> Command {
        let weight = set.map(|set| Weight { set, configured: 1, address: None });
        Command { pool: "web".into(), backend: backend.into(), at_us: 0, weight }
    }

    fn weights(commands: &Commands) -> Vec<Option<u16>> {
        commands.all().iter().map(|command| command.weight.map(|weight| weight.set)).collect()
    }

    #[test]
    fn later_command_wins_in_either_order_of_merging() {
        let (mut left, mut right) = (Commands::default(), Commands::default());
        left.give(command("a", Some(0)), 10);
        left.give(command("b", Some(5)), 30);
        right.give(command("a", None), 20);
        right.give(command("b", Some(0)), 20);
        right.give(command("c", Some(0)), 20);

        let original = left.clone();
        left.merge(&right);
        right.merge(&original);

        assert_eq!(weights(&left), [None, Some(5), Some(0)]);
        assert_eq!(left, right);
    }

    #[test]
    fn new_command_wins_although_the_clock_has_gone_back() {
        let mut commands = Commands::default();
        commands.give(command("a", Some(0)), 1000);
        commands.give(command("a", None), 5);
        assert_eq!(weights(&commands), [None]);
    }

    #[test]
    fn only_commands_that_undo_others_are_forgotten() {
        let mut commands = Commands::default();
        commands.give(command("drained", Some(0)), 0);
        for number in 1..=2 * MAX_UNDONE as u64 {
            commands.give(command(&number.to_string(), None), number);
        }

        assert_eq!(commands.all().len(), 1 + MAX_UNDONE);
        assert!(commands.get("web", "drained").is_some() && commands.get("web", "1").is_none());
    }
}
