//! Watermarks mark positions in a worker's log. They are used only with the majority commit rule (`quorum`), where
//! backups that exchange their tails need a common starting position.
//!
//! Batch boundaries differ between peers, but a step has the same number, its log position, in every log. Each
//! iteration that logs a step ends with a watermark, which contains the log position, the iteration's LSN, and the LSN
//! up to which all nodes have confirmed the log.

use replication::record::WATERMARK_BYTES;
use replication::{Lsn, RecordKind, Watermark, confirmed_by_all};

use super::channel::Channel;

/// The current position of a worker's log, and whether a watermark is due.
#[derive(Debug, Default)]
pub(crate) struct Watermarks {
    /// Whether any service uses the majority rule. Otherwise, the remaining fields are unused.
    pub enabled: bool,
    /// Number of steps that have been appended to the required logs.
    pub position: u64,
    /// This iteration must end with a watermark, because a step was logged or a log has become required.
    pub due: bool,
}

impl Watermarks {
    pub fn new(enabled: bool) -> Watermarks {
        Watermarks { enabled, ..Watermarks::default() }
    }

    #[inline]
    pub fn step(&mut self) {
        self.position += 1;
        self.due = true;
    }

    /// Returns the number of bytes to reserve in each log for the watermark that ends an iteration.
    #[inline]
    pub fn reserved_bytes(&self) -> usize {
        if self.enabled { WATERMARK_BYTES } else { 0 }
    }

    /// Appends a watermark to all required logs if one is due.
    pub fn append(&mut self, channels: &mut [Channel], lsn: Lsn) {
        if !self.enabled || !self.due {
            return;
        }
        let required = channels.iter().filter(|channel| channel.required);
        let held = confirmed_by_all(required.map(|channel| &channel.progress));
        let body = Watermark { position: self.position, lsn, held }.to_bytes();
        self.due = false;
        for channel in channels.iter_mut().filter(|channel| channel.required) {
            let result = channel.session.append(0, RecordKind::Watermark, &[&body]);
            self.due |= result.is_err();
        }
    }
}
