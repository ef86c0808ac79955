//! Milestones: positions in a worker's log, for commit rule `quorum` only. Backups that exchange
//! what they hold need a common place to begin at.
//!
//! Batches are cut differently for each node, but a step has the same number, its place, in every
//! log. At the end of a loop that logged a step, a milestone names the place, the loop's LSN, and
//! up to which LSN all nodes hold the log.

use replication::record::WATERMARK_BYTES;
use replication::{Lsn, RecordKind, Watermark, confirmed_by_all};

use super::channel::Channel;

/// How far a worker's log has come.
#[derive(Debug, Default)]
pub(crate) struct Watermarks {
    /// Some service waits for a majority: what follows has a use.
    pub enabled: bool,
    /// Steps that went into logs that count.
    pub position: u64,
    /// One has to be set at the end of this loop: of a step, or of a log that begins to count.
    pub due: bool,
}

impl Watermarks {
    pub fn new(enabled: bool) -> Watermarks {
        Watermarks { enabled, ..Watermarks::default() }
    }

    /// A step went into the logs that count.
    #[inline]
    pub fn step(&mut self) {
        self.position += 1;
        self.due = true;
    }

    /// Bytes that the end of a loop needs in each log.
    #[inline]
    pub fn reserved_bytes(&self) -> usize {
        if self.enabled { WATERMARK_BYTES } else { 0 }
    }

    /// Tells all nodes that count where the log is, if there is a reason.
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
