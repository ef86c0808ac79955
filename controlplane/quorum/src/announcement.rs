//! What a voter reports about itself to the others, periodically and ahead of its Raft messages.
//!
//! The format is a zero byte, the flags (u8), the ID (u64), the [roster](Roster::write) and a [`Summary`]. No Raft
//! message starts with a zero byte, so a receiver can tell whether an announcement precedes it.

use crate::fields::Reader;
use crate::roster::Roster;
use crate::summary::Summary;

const MARKER: u8 = 0;
const RECEIVES: u8 = 1;
const INIT: u8 = 2;
const FAILED_DISK: u8 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Announcement {
    pub id: u64,
    pub roster: Roster,
    /// Whether the sender has recently received a message from the receiver.
    pub receives: bool,
    /// Whether an operator has declared that the register is new.
    pub init: bool,
    /// Whether the sender cannot save its state. It then clears `receives` too, so that it does not count as connected.
    pub has_failed_disk: bool,
    pub summary: Summary,
}

impl Announcement {
    pub fn encode(&self) -> Vec<u8> {
        let flags =
            [(self.receives, RECEIVES), (self.init, INIT), (self.has_failed_disk, FAILED_DISK)];
        let mut out = vec![MARKER, flags.iter().map(|(set, bit)| u8::from(*set) * bit).sum()];
        out.extend(self.id.to_le_bytes());
        self.roster.write(&mut out);
        self.summary.write(&mut out);
        out
    }

    /// Returns the announcement at the start of `bytes`, if there is one, and the remaining bytes.
    pub fn split(bytes: &[u8]) -> Option<(Announcement, &[u8])> {
        let mut reader = Reader(bytes.strip_prefix(&[MARKER])?);
        let (flags, id) = (reader.u8()?, reader.u64().filter(|id| *id != 0)?);
        let [receives, init, has_failed_disk] =
            [RECEIVES, INIT, FAILED_DISK].map(|bit| flags & bit != 0);
        let roster = Roster::read(&mut reader)?;
        let (summary, rest) = Summary::split(reader.0)?;
        let announcement = Announcement { id, roster, receives, init, has_failed_disk, summary };
        Some((announcement, rest))
    }
}

/// Returns whether a voter's output is only an announcement, without a Raft message.
#[must_use]
pub fn is_announcement(bytes: &[u8]) -> bool {
    Announcement::split(bytes).is_some_and(|(_, rest)| rest.is_empty())
}
