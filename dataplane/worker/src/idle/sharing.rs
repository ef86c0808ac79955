//! Finds out whether other threads need a worker's core. A separate thread does so, because reading `/proc/stat` is
//! slow on a large machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

const INTERVAL: Duration = Duration::from_millis(250);
/// The unit of `/proc/stat` (proc(5)).
const TICK: Duration = Duration::from_millis(10);
/// A thread that uses less than this fraction of the core counts as idle.
const IDLE_DIVISOR: u32 = 10;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    worker: Duration,
    /// The time for which the core was idle or taken by the hypervisor.
    unused: Duration,
}

impl Sample {
    fn parse(at: Instant, core: usize, stat: &str, schedstat: &str) -> Option<Sample> {
        let name = format!("cpu{core} ");
        let fields = stat.lines().find_map(|line| line.strip_prefix(&name))?;
        let field = |index| fields.split(' ').nth(index)?.parse::<f64>().ok();
        let (idle, iowait, steal) = (field(3)?, field(4)?, field(7)?);
        let worker = Duration::from_nanos(schedstat.split(' ').next()?.parse().ok()?);
        Some(Sample { at, worker, unused: TICK.mul_f64(idle + iowait + steal) })
    }

    /// Returns `None` if the worker was idle, because a local backend is then idle too.
    fn is_shared_since(self, earlier: Sample) -> Option<bool> {
        let (elapsed, worker) = (self.at - earlier.at, self.worker.saturating_sub(earlier.worker));
        let others = elapsed.saturating_sub(worker + self.unused.saturating_sub(earlier.unused));
        (worker >= elapsed / IDLE_DIVISOR).then_some(others >= elapsed / IDLE_DIVISOR)
    }
}

/// Keeps `is_shared` up to date for the calling thread, which runs on `core`, until the flag is dropped.
pub(crate) fn watch(core: usize, is_shared: &Arc<AtomicBool>) -> io::Result<()> {
    let (schedstat, flag) =
        (fs::canonicalize("/proc/thread-self/schedstat")?, Arc::downgrade(is_shared));
    let sample = move || {
        let (stat, own) =
            (fs::read_to_string("/proc/stat").ok()?, fs::read_to_string(&schedstat).ok()?);
        Sample::parse(Instant::now(), core, &stat, &own)
    };
    let mut last = sample().ok_or_else(|| io::Error::other("/proc/stat does not list the core"))?;
    let work = move || {
        thread::sleep(INTERVAL);
        while let Some(flag) = flag.upgrade() {
            let next =
                sample().and_then(|now| now.is_shared_since(std::mem::replace(&mut last, now)));
            next.into_iter().for_each(|is_shared| flag.store(is_shared, Relaxed));
            thread::sleep(INTERVAL);
        }
    };
    thread::Builder::new().name("core-usage".into()).spawn(work).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn core_is_shared_if_time_is_neither_unused_nor_spent_by_a_busy_worker() {
        let start = Sample { at: Instant::now(), worker: Duration::ZERO, unused: Duration::ZERO };
        let after_a_second = |worker_ms: u32, idle: u32, steal: u32| {
            let stat = format!("cpu10 9 9 9 9 9 9 9 9\ncpu1 7 7 7 {idle} 0 7 7 {steal} 0 0\n");
            let (at, own) = (start.at + Duration::from_secs(1), format!("{worker_ms}000000 5 5\n"));
            Sample::parse(at, 1, &stat, &own).unwrap().is_shared_since(start)
        };
        assert_eq!(after_a_second(500, 20, 0), Some(true));
        assert_eq!(after_a_second(500, 20, 25), Some(false));
        assert_eq!(after_a_second(20, 98, 0), None);
    }
}
