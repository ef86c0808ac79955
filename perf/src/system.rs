//! System call helpers shared by several commands.

use std::io::{self, Write};

use anyhow::{Context, ensure};
use rustix::thread::{CpuSet, sched_setaffinity};

/// Pins the calling thread to a core.
pub fn pin(core: u16) -> anyhow::Result<()> {
    let mut cores = CpuSet::new();
    ensure!(usize::from(core) < CpuSet::MAX_CPU, "invalid core {core}: no such CPU");
    cores.set(core.into());
    sched_setaffinity(None, &cores).with_context(|| {
        format!("cannot pin the thread to core {core}; check the number of cores with `nproc`")
    })
}

/// Writes to standard output. A closed pipe (`… | head`) is not an error.
pub fn print(text: &[u8]) -> anyhow::Result<()> {
    match io::stdout().write_all(text) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("cannot write to standard output")
        }
        _ => Ok(()),
    }
}
