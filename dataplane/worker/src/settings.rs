//! What a reload can change.

use std::sync::Arc;

use arrayvec::ArrayVec;
use engine::config::{Config, PoolOptions};
use engine::content::Content;

use crate::checks::Findings;

/// Settings that a worker remembers: those of the next record, and what was read since.
const MAX_KNOWN: usize = 4;

/// What shards are made with, and can go on with.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Equal on all nodes that have the same; never 0.
    pub number: u64,
    /// For each shard.
    pub config: Arc<Config>,
    /// Further settings of its pools.
    pub pool_options: Arc<[PoolOptions]>,
    /// The files that services send.
    pub content: Arc<Content>,
    /// How servers behind relays are checked, and what that finds.
    pub checks: Arc<Findings>,
}

/// Settings that this worker may meet in the log, the newest last.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownSettings {
    settings: ArrayVec<Arc<Settings>, MAX_KNOWN>,
    /// By which new shards are made; 0: what the node began with.
    pub current: u64,
}

impl KnownSettings {
    pub fn add(&mut self, settings: Arc<Settings>) {
        self.settings.retain(|known| known.number != settings.number);
        if self.settings.is_full() {
            self.settings.remove(0);
        }
        self.settings.push(settings);
    }

    pub fn find(&self, number: u64) -> Option<&Arc<Settings>> {
        self.settings.iter().find(|known| known.number == number)
    }

    /// Frees the settings before the current ones. Their files may take much memory.
    pub fn drop_older(&mut self) {
        if let Some(index) = self.settings.iter().position(|known| known.number == self.current) {
            self.settings.drain(..index);
        }
    }
}
