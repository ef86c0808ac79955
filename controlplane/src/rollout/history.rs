//! Orders configurations, so that an outdated file never replaces a newer one.
//!
//! Each configuration that takes effect gets a higher *generation*, which the nodes exchange in their heartbeats. An
//! edited file gets the generation that it would have, and is *outdated* once the cluster has reached that generation
//! with another configuration. Generations follow the files' change times where those increase. They therefore also
//! order the changes that two nodes have made without each other, and a wrong clock affects only that case.
//!
//! A *forced* file gets a new generation even if it is already running, so that it replaces what absent nodes have.

use serde::{Deserialize, Serialize};

use crate::fields::Version;

/// Identifies a version of the operator's file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileStamp {
    /// The digest of the settings that all nodes share.
    pub digest: u64,
    /// When the file was last changed or forced, in milliseconds since the Unix epoch.
    pub changed_ms: u64,
}

/// What a node remembers about its configurations across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The generation of the last configuration that was in effect on this node.
    generation: u64,
    file_digest: u64,
    file_generation: u64,
    /// The [source](crate::Identity::source) of that configuration, if the file is outdated.
    newer_source: Option<String>,
    /// The generation that the running configuration would get, if it has not been in effect yet.
    edit: Option<u64>,
    runs_file: bool,
    /// Whether the file was forced, and its generation has not taken effect yet.
    #[serde(default)]
    is_forced: bool,
}

impl History {
    /// Returns the history of a process that an operator or a supervisor starts with `file`.
    #[must_use]
    pub fn at_start(mut self, file: FileStamp) -> History {
        self.note_file(file);
        self.runs_file = self.newer_source.is_none();
        self.edit = Some(self.file_generation).filter(|edit| *edit > self.generation);
        self
    }

    /// Returns the source of the configuration with which the node must start, because its file is outdated.
    #[must_use]
    pub fn newer_source(&self) -> Option<&str> {
        self.newer_source.as_deref()
    }

    /// Returns whether no configuration has ever been in effect on this node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.generation == 0
    }

    /// Returns the history of a process that cannot run [`Self::newer_source`], and uses its outdated file instead.
    #[must_use]
    pub fn reverted(self) -> History {
        History { generation: self.file_generation, newer_source: None, runs_file: true, ..self }
    }

    /// Records that the file was read. It counts as a new edit if it has changed.
    pub(super) fn note_file(&mut self, file: FileStamp) {
        if std::mem::replace(&mut self.file_digest, file.digest) != file.digest {
            self.file_generation = file.changed_ms.max(self.generation.saturating_add(1));
            self.newer_source = None;
            self.is_forced = false;
        }
    }

    /// Makes the file newer than `generation`, and than anything that this node has run.
    pub(super) fn force_file_after(&mut self, generation: u64) {
        let newest = generation.max(self.generation).saturating_add(1);
        self.file_generation = self.file_generation.max(newest);
        self.newer_source = None;
        self.is_forced = true;
    }

    /// Gives a running file that was forced its generation.
    pub(super) fn commit_force(&mut self) {
        if self.runs_file && std::mem::take(&mut self.is_forced) {
            self.generation = self.generation.max(self.file_generation);
            self.edit = None;
        }
    }

    /// Records that the running configuration is about to replace the primary's. It needs a later generation then, even
    /// if it has had an earlier one on a disk that was restored.
    pub(super) fn succeed(&mut self, generation: u64) {
        if generation >= self.generation {
            self.generation = generation;
            self.edit.get_or_insert(generation);
        }
    }

    pub(super) fn file_generation(&self) -> u64 {
        self.file_generation
    }

    pub(super) fn is_file_outdated(&self) -> bool {
        !self.runs_file && self.file_generation <= self.generation
    }

    /// Returns the version that the node reports to its peers.
    #[must_use]
    pub fn version(&self) -> Version {
        Version { generation: self.generation, is_edit: self.edit.is_some() }
    }

    /// Returns whether a configuration of this generation is newer than both the running one and the file.
    pub(super) fn is_behind(&self, generation: u64) -> bool {
        generation > self.generation.max(self.file_generation)
    }

    /// Records that the node runs an offer, which counts once a node serves with it.
    pub(super) fn adopt(&mut self, generation: u64, is_file: bool) {
        (self.edit, self.runs_file) = (Some(generation), is_file);
    }

    /// Records that the node runs a primary's configuration. `generation` is `None` if the primary has yet to
    /// assign one.
    pub(super) fn follow(&mut self, generation: Option<u64>) {
        // The age of a file on a rebuilt machine is unknown, so it must not count as a new edit.
        if let Some(generation) = generation.filter(|_| self.is_empty() && !self.is_forced) {
            self.file_generation = self.file_generation.min(generation);
        }
        self.generation = generation.unwrap_or(self.generation);
        (self.edit, self.runs_file) = (None, false);
    }

    /// Assigns the running configuration its generation. `shared` is the highest one that a peer reports for it.
    pub fn settle(&mut self, shared: Option<u64>, holds_service: bool) {
        if let Some(shared) = shared.filter(|shared| *shared >= self.generation) {
            (self.generation, self.edit) = (shared, None);
        } else if let Some(edit) = self.edit.take_if(|_| holds_service) {
            self.generation = edit.max(self.generation.saturating_add(1));
        }
    }

    /// Compares the file with the running configuration, whose source is `source`. `runs_file` is `None` until the file
    /// has been loaded again after the start.
    pub(super) fn compare_file(&mut self, runs_file: Option<bool>, source: Option<&str>) {
        self.runs_file = runs_file.unwrap_or(self.runs_file);
        if self.runs_file && self.edit.is_none() && !self.is_forced {
            self.file_generation = self.generation;
        }
        let source = source.filter(|_| self.is_file_outdated());
        if self.newer_source.as_deref() != source {
            self.newer_source = source.map(Into::into);
        }
    }

    /// Returns the values whose change must be stored. The source changes only along with them.
    pub(super) fn key(&self) -> ([u64; 3], bool) {
        ([self.generation, self.file_digest, self.file_generation], self.newer_source.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_file_on_a_rebuilt_machine_counts_as_outdated() {
        let mut history = History::default().at_start(FileStamp { digest: 7, changed_ms: 900 });
        history.follow(Some(500));
        assert!(history.is_file_outdated());
    }
}
