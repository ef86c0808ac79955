//! The settings that a reload can change.

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::content::Content;
use engine::settings::Settings;
use engine::shard::{Input, NewSettings};

use crate::checks::Findings;

/// Maximum number of settings that a worker retains: those for the next record, and any that were loaded since.
const MAX_KNOWN: usize = 4;

/// The settings with which shards are created, or to which they switch on a reload.
#[derive(Clone, Debug)]
pub struct LoadedSettings {
    /// Identifies the settings. Equal settings have the same number on all nodes, and it is never 0.
    pub number: u64,
    pub config: Arc<Settings>,
    pub content: Arc<Content>,
    /// The backend health checks and their results.
    pub checks: Arc<Findings>,
}

impl LoadedSettings {
    pub(crate) fn as_input<'a>(&'a self, unchecked: &'a [u8]) -> Input<'a> {
        let LoadedSettings { number, config, content, .. } = self;
        Input::Settings(NewSettings { number: *number, config, content, unchecked })
    }
}

/// The settings that this worker's log may refer to, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownSettings {
    settings: ArrayVec<Arc<LoadedSettings>, MAX_KNOWN>,
    /// The number of the settings used for new shards; 0 means the node's initial settings.
    pub current: u64,
}

impl KnownSettings {
    pub fn add(&mut self, settings: Arc<LoadedSettings>) {
        self.settings.retain(|known| known.number != settings.number);
        if self.settings.is_full() {
            self.settings.remove(0);
        }
        self.settings.push(settings);
    }

    pub fn find(&self, number: u64) -> Option<&Arc<LoadedSettings>> {
        self.settings.iter().find(|known| known.number == number)
    }

    /// Frees the settings that precede the current ones, because their files may use a lot of memory.
    pub fn drop_older(&mut self) {
        if let Some(index) = self.settings.iter().position(|known| known.number == self.current) {
            self.settings.drain(..index);
        }
    }
}
