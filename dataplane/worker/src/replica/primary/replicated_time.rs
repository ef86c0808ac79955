//! Tracks the latest shard time that every in-sync backup has received. The next primary's clock starts no earlier, so
//! packets that bypass the gate, such as SYN cookies, may depend on this time.

use engine::time::Instant;
use replication::Lsn;

#[derive(Debug)]
pub(crate) struct ReplicatedTime {
    confirmed: Instant,
    /// A logged time, and the LSN whose confirmation covers it.
    pending: Option<(Instant, Lsn)>,
}

impl ReplicatedTime {
    pub fn new(confirmed: Instant) -> ReplicatedTime {
        ReplicatedTime { confirmed, pending: None }
    }

    pub fn get(&self) -> Instant {
        self.confirmed
    }

    /// Records that the log up to `closed` contains the time `logged`, and that it is confirmed up to `confirmed`.
    pub fn update(&mut self, logged: Instant, closed: Lsn, confirmed: Lsn) {
        // Keep waiting for the same record, because the newest one is never confirmed under continuous load.
        let (time, lsn) = *self.pending.get_or_insert((logged, closed));
        if lsn <= confirmed {
            *self = ReplicatedTime::new(time);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_follows_the_confirmations_and_never_passes_them() {
        let mut time = ReplicatedTime::new(Instant::ZERO);
        for closed in 3..100 {
            // The backup is three records behind, and stops confirming after record 50.
            let confirmed = (closed - 3).min(50);
            time.update(Instant::from_micros(closed), Lsn(closed), Lsn(confirmed));
            let expected = confirmed.saturating_sub(4)..=confirmed;
            assert!(expected.contains(&time.get().as_micros()), "{time:?} at {closed}");
        }
    }
}
