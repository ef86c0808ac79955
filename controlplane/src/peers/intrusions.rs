//! Rate-limited logging of datagrams that fail authentication.

use contract::Path;

use crate::events::Event;
use crate::message::MessageError;

/// Minimum interval between two events, in µs, so that a flood of datagrams cannot flood the log.
const INTERVAL_US: u64 = 10_000_000;

#[derive(Debug, Default)]
pub(super) struct Intrusions {
    /// Number of datagrams rejected since the last event.
    refused: u64,
    quiet_until_us: u64,
}

impl Intrusions {
    /// Counts a rejected datagram, and returns an event if one is due.
    pub fn note(&mut self, now_us: u64, path: Path, error: MessageError) -> Option<Event> {
        let key = match error {
            MessageError::UnknownKey(key) => Some(key),
            MessageError::Unauthentic => None,
            // The other errors can be caused by a legitimate peer or by the network.
            _ => return None,
        };
        self.refused += 1;
        if now_us < self.quiet_until_us {
            return None;
        }
        self.quiet_until_us = now_us + INTERVAL_US;
        Some(Event::Intrusion { path, key, refused: std::mem::take(&mut self.refused) })
    }
}

#[cfg(test)]
mod tests {
    use contract::KeyId;

    use super::*;

    #[test]
    fn rejections_are_logged_periodically_with_count() {
        let mut intrusions = Intrusions::default();
        let unknown = MessageError::UnknownKey(KeyId(7));
        let first = intrusions.note(0, Path::Lan, unknown);
        let event = |key, refused| Some(Event::Intrusion { path: Path::Lan, key, refused });
        assert_eq!(first, event(Some(KeyId(7)), 1));
        for now_us in 1..=1_000 {
            assert_eq!(intrusions.note(now_us, Path::Lan, unknown), None);
        }
        let next = intrusions.note(INTERVAL_US, Path::Lan, MessageError::Unauthentic);
        assert_eq!(next, event(None, 1_001));
        assert_eq!(intrusions.note(3 * INTERVAL_US, Path::Lan, MessageError::Replayed), None);
    }
}
