//! Token buckets for connection rates. A bucket is stored as the time at which it will be full again. If two workers
//! take the last token at once, the bucket stays empty for longer, so the sustained rate is still exact.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crate::settings::Rate;
use crate::time::Instant;

const NS_PER_S: u64 = 1_000_000_000;
/// A table tracks up to `SETS * WAYS` buckets at a time.
const SETS: usize = 2048;
const WAYS: usize = 8;

#[derive(Debug)]
pub(crate) struct Rates {
    pub services: Buckets,
    pub sources: Buckets,
}

impl Rates {
    pub fn new() -> Rates {
        let table = || Buckets((0..SETS).map(|_| Default::default()).collect());
        Rates { services: table(), sources: table() }
    }
}

/// The recently used buckets. An evicted key restarts with a full bucket, so the fullest bucket is evicted first.
pub(crate) struct Buckets(Box<[[Bucket; WAYS]]>);

#[derive(Default)]
struct Bucket {
    key: AtomicU64,
    full_at_ns: AtomicU64,
}

impl Buckets {
    fn find(&self, key: u64) -> Option<&Bucket> {
        self.0[key as usize % SETS].iter().find(|bucket| bucket.key.load(Relaxed) == key)
    }

    pub fn is_empty(&self, key: u64, rate: Rate, now: Instant) -> bool {
        let full_at_ns = self.find(key).map_or(0, |bucket| bucket.full_at_ns.load(Relaxed));
        full_at_ns.saturating_sub(nanos(now)) > u64::from(rate.burst - 1) * interval_ns(rate)
    }

    pub fn take(&self, key: u64, rate: Rate, now: Instant) {
        let set = &self.0[key as usize % SETS];
        let fullest = || set.iter().min_by_key(|bucket| bucket.full_at_ns.load(Relaxed));
        let Some(bucket) = self.find(key).or_else(fullest) else { return };
        if bucket.key.swap(key, Relaxed) != key {
            bucket.full_at_ns.store(0, Relaxed);
        }
        bucket.full_at_ns.fetch_max(nanos(now), Relaxed);
        bucket.full_at_ns.fetch_add(interval_ns(rate), Relaxed);
    }
}

impl std::fmt::Debug for Buckets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Buckets").finish_non_exhaustive()
    }
}

fn nanos(now: Instant) -> u64 {
    now.as_micros().saturating_mul(1000)
}

fn interval_ns(rate: Rate) -> u64 {
    NS_PER_S / u64::from(rate.per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_allows_burst_then_sustained_rate() {
        let (buckets, rate) = (Rates::new().services, Rate { per_second: 10, burst: 5 });
        let taken = |ms: std::ops::Range<u64>| {
            let times = ms.map(|ms| Instant::from_micros(ms * 1000));
            let allowed = times.filter(|&now| !buckets.is_empty(1, rate, now));
            allowed.inspect(|&now| buckets.take(1, rate, now)).count()
        };
        assert_eq!([1000..1005, 1005..1100, 1100..3100, 60_000..60_050].map(taken), [5, 0, 20, 5]);
    }

    #[test]
    fn buckets_are_per_key_and_fullest_is_evicted() {
        let (buckets, rate) = (Rates::new().sources, Rate { per_second: 1, burst: 3 });
        let now = Instant::from_micros(5_000_000);
        (0..3).for_each(|_| buckets.take(1, rate, now));
        assert!(buckets.is_empty(1, rate, now) && !buckets.is_empty(2, rate, now));
        // Fill the table with keys that use one token each. The key that used more must not be evicted.
        (2..(2 * SETS * WAYS) as u64).for_each(|key| buckets.take(key, rate, now));
        assert!(buckets.is_empty(1, rate, now));
        assert!(!buckets.is_empty(1, rate, Instant::from_micros(6_000_000)));
    }
}
