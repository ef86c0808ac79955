//! Time in microseconds since the start of the run.

use std::time::{Duration, Instant, SystemTime};

/// Measures elapsed time and converts it to Unix time.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    start: Instant,
    unix_start_us: u64,
}

impl Clock {
    /// Starts a clock at the current time.
    pub fn start() -> Clock {
        let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Clock { start: Instant::now(), unix_start_us: micros(unix.unwrap_or(Duration::ZERO)) }
    }

    /// Returns the microseconds elapsed since the start.
    pub fn now_us(&self) -> u64 {
        micros(self.start.elapsed())
    }

    /// Converts a time on this clock to Unix time in microseconds.
    pub fn unix_us(&self, at_us: u64) -> u64 {
        self.unix_start_us + at_us
    }
}

/// Converts a duration to whole microseconds.
pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
