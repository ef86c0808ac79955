//! The part of an announcement on which [recovery](crate::recovery) is based.
//!
//! The format is a tag, the length of the rest (u8), the flags (u8), the digest (u64) and each group's epoch (u64).
//! A reader skips any further bytes within that length, so fields can be appended.

use contract::{Epoch, MAX_GROUPS};
use controlplane::register::Holder;

use crate::fields::Reader;

const TAG: [u8; 2] = [0xfa, 0x7f];
const LENGTH: u8 = 1 + 8 + 8 * MAX_GROUPS as u8;
/// The two lowest bits of the flags are the holder.
const REACHES_ALL: u8 = 4;
const IS_BEHIND: u8 = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub holder: Holder,
    /// Whether the voter exchanges announcements with all others.
    pub reaches_all: bool,
    /// Whether the voter's node knows a newer view than the voter has.
    pub is_behind: bool,
    /// A digest of the voter's roster and decided views.
    pub digest: u64,
    /// For each group, the highest epoch that this process has known, even in a discarded state.
    pub epochs: [Epoch; MAX_GROUPS],
}

impl Summary {
    pub fn knows_a_view(&self) -> bool {
        self.epochs.iter().any(|epoch| epoch.0 > 0)
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let flags = u8::from(self.reaches_all) * REACHES_ALL + u8::from(self.is_behind) * IS_BEHIND;
        out.extend(TAG);
        out.extend([LENGTH, flags | self.holder as u8]);
        out.extend(self.digest.to_le_bytes());
        out.extend(self.epochs.iter().flat_map(|epoch| epoch.0.to_le_bytes()));
    }

    /// Returns the summary at the start of `bytes`, if there is one, and the remaining bytes.
    pub fn split(bytes: &[u8]) -> Option<(Summary, &[u8])> {
        let (length, rest) = bytes.strip_prefix(&TAG)?.split_first()?;
        let (content, rest) = rest.split_at_checked(usize::from(*length))?;

        let mut reader = Reader(content);
        let flags = reader.u8()?;
        let mut summary = Summary {
            holder: Holder::from_bits(flags),
            reaches_all: flags & REACHES_ALL != 0,
            is_behind: flags & IS_BEHIND != 0,
            digest: reader.u64()?,
            ..Summary::default()
        };
        for epoch in &mut summary.epochs {
            *epoch = Epoch(reader.u64()?);
        }
        Some((summary, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_round_trips() {
        let summary = Summary {
            holder: Holder::Peer,
            reaches_all: false,
            is_behind: true,
            digest: u64::MAX,
            epochs: std::array::from_fn(|group| Epoch(group as u64)),
        };
        let mut bytes = Vec::new();
        summary.write(&mut bytes);
        assert!((0..bytes.len()).all(|end| Summary::split(&bytes[..end]).is_none()));

        bytes.extend(b"rest");
        assert_eq!(Summary::split(&bytes), Some((summary, &b"rest"[..])));
    }
}
