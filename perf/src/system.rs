//! System call helpers shared by several commands.

use std::fmt::Display;

use anyhow::{Context, ensure};
pub use probe::output::print;
use rustix::thread::{CpuSet, sched_setaffinity};

/// Pins the calling thread to a core.
///
/// # Errors
/// Fails if the process may not use that core.
pub fn pin(core: u16) -> anyhow::Result<()> {
    let mut cores = CpuSet::new();
    ensure!(usize::from(core) < CpuSet::MAX_CPU, "invalid core {core}: no such CPU");
    cores.set(core.into());
    sched_setaffinity(None, &cores).with_context(|| {
        format!("cannot pin the thread to core {core}; check the number of cores with `nproc`")
    })
}

/// Writes a message of this program to standard error.
pub fn notify(message: impl Display) {
    probe::output::log(format_args!("holdfast-perf: {message}"));
}

/// The time that all cores of this machine have spent since it booted, in clock ticks.
#[derive(Debug, Clone, Copy)]
pub struct CpuTimes {
    idle: u64,
    total: u64,
}

impl CpuTimes {
    pub fn read() -> Option<CpuTimes> {
        // See proc_stat(5). The later columns repeat time that the first eight include.
        let text = std::fs::read_to_string("/proc/stat").ok()?;
        let columns = text.split_whitespace().skip(1).take(8).map(|ticks| ticks.parse().ok());
        let ticks: Vec<u64> = columns.collect::<Option<_>>()?;
        Some(CpuTimes { idle: ticks.get(3)? + ticks.get(4)?, total: ticks.iter().sum() })
    }

    /// Returns the fraction of the time since this reading in which the cores were busy.
    pub fn busy_since(self) -> Option<f64> {
        let now = CpuTimes::read()?;
        let total = now.total.checked_sub(self.total).filter(|total| *total > 0)?;
        Some(1.0 - now.idle.saturating_sub(self.idle).min(total) as f64 / total as f64)
    }
}
