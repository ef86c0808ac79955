//! A node's recent events, retained so that operators can review them later.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::{SystemTime, UNIX_EPOCH},
};

use admin::EventRecord;
use controlplane::Severity;

const CAPACITY: usize = 1000;

/// Events that recur for as long as a fault lasts. They are evicted first, so that a long fault does not displace the
/// history of role changes.
const REPEATED: [&str; 9] = [
    "no_backend",
    "no_return_route",
    "limit_reached",
    "backend_up",
    "backend_down",
    "backend_failing",
    "backend_recovered",
    "pool_down",
    "stalled",
];

/// A bounded list of events, in which new events evict old ones.
#[derive(Debug, Default)]
pub struct EventLog {
    records: Mutex<VecDeque<EventRecord>>,
}

impl EventLog {
    /// Records an event with the current time.
    pub fn push(&self, group: Option<u8>, severity: Severity, name: &str, text: String) {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let severity = match severity {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        let seq = records.back().map_or(1, |last| last.seq + 1);
        if records.len() == CAPACITY {
            let repeated = |record: &EventRecord| REPEATED.contains(&record.name.as_str());
            let victim = records.iter().position(repeated).unwrap_or(0);
            records.remove(victim);
        }
        records.push_back(EventRecord {
            seq,
            group,
            unix_ms: u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX),
            severity: severity.into(),
            name: name.into(),
            text,
        });
    }

    /// Returns the first `limit` events with a sequence number above `after`.
    pub fn after(&self, after: u64, limit: usize) -> Vec<EventRecord> {
        let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        records.iter().filter(|record| record.seq > after).take(limit).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_newest_events_with_sequential_numbers() {
        let log = EventLog::default();
        for after_us in 0..CAPACITY as u64 + 5 {
            log.push(None, Severity::Info, "doubt_settled", after_us.to_string());
        }
        let events = log.after(0, usize::MAX);
        assert_eq!(events.len(), CAPACITY);
        assert_eq!(events[0].seq, 6);
        assert_eq!(log.after(CAPACITY as u64 + 3, 10).len(), 2);
        assert_eq!(log.after(0, 1), events[..1]);
    }

    #[test]
    fn recurring_events_do_not_evict_others() {
        let log = EventLog::default();
        log.push(None, Severity::Warning, "took_over", String::new());
        for _ in 0..2 * CAPACITY {
            log.push(None, Severity::Warning, "no_backend", String::new());
        }
        let events = log.after(0, usize::MAX);
        assert_eq!((events.len(), events[0].name.as_str()), (CAPACITY, "took_over"));
        assert_eq!(events[CAPACITY - 1].seq, 2 * CAPACITY as u64 + 1);
    }
}
