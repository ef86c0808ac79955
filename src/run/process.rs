//! The process around the workers: its random run number, its signals, its panics.

use std::{fs::File, io::Read, panic, process, thread, time::Duration};

use anyhow::Context;
use replication::Incarnation;
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2},
    iterator::Signals as Caught,
};
use tracing::info;

/// A number that no other run of a node has: random, never zero.
///
/// # Errors
/// The kernel gives no random bytes.
pub fn incarnation() -> anyhow::Result<Incarnation> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut bytes))
        .context("cannot read random bytes from /dev/urandom")?;
    Ok(Incarnation(u64::from_le_bytes(bytes).max(1)))
}

/// The signals of a node or witness. A closed terminal or a rotated log does not end it.
#[derive(Debug)]
pub struct Signals(Caught);

impl Signals {
    /// Catches from now on what would end the process.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn catch() -> anyhow::Result<Self> {
        let signals = [SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGUSR2];
        Caught::new(signals).map(Self).context("cannot catch SIGTERM and other signals")
    }

    /// Waits for a while; returns whether to end. Calls `reload` at a SIGHUP.
    pub fn poll_exit(&mut self, interval: Duration, reload: impl Fn()) -> bool {
        let should_exit = self.0.pending().any(|signal| handle_signal(signal, &reload));
        if !should_exit {
            thread::sleep(interval);
        }
        should_exit
    }

    /// Waits until it is time to end. Calls `reload` at each SIGHUP.
    pub fn wait(&mut self, reload: impl Fn()) {
        self.0.forever().any(|signal| handle_signal(signal, &reload));
    }
}

/// Whether a signal ends the process.
fn handle_signal(signal: i32, reload: impl Fn()) -> bool {
    match signal {
        SIGTERM | SIGINT => {
            let name = if signal == SIGINT { "SIGINT" } else { "SIGTERM" };
            info!(signal = name, "ending");
            return true;
        }
        SIGHUP => reload(),
        _ => info!(signal, "this signal means nothing here"),
    }
    false
}

/// Makes a panic of any thread end the whole process: a node with a dead worker would answer
/// heartbeats and serve nothing.
pub fn abort_on_panic() {
    panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let thread = thread.name().unwrap_or("unnamed");
        eprintln!(
            "holdfast: thread {thread} failed: {panic}\nholdfast: this node ends at once, so that \
             its peer takes over; please report this"
        );
        process::abort();
    }));
}
