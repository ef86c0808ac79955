//! Process-wide concerns: the incarnation number, signal handling, panics and core dumps.

use std::{
    fs::File,
    io::Read,
    panic, process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::Context;
use contract::Incarnation;
use dpdk::WipingAllocator;
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};
use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2},
    iterator::{Handle, Signals as Caught},
};
use tracing::info;
use zeroize::Zeroizing;

/// Returns a new incarnation number, which is random and never zero.
pub fn incarnation() -> anyhow::Result<Incarnation> {
    Ok(Incarnation(u64::from_le_bytes(*random_bytes()?).max(1)))
}

/// Returns random bytes that are suitable as a key.
pub fn random_bytes<const N: usize>() -> anyhow::Result<Zeroizing<[u8; N]>> {
    let mut bytes = Zeroizing::new([0; N]);
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut *bytes))
        .context("cannot read random bytes from /dev/urandom")?;
    Ok(bytes)
}

/// The signal handlers of a node or witness. Closing the terminal or rotating the log does not stop the process.
#[derive(Debug)]
pub struct Signals {
    caught: Caught,
    is_terminated: Arc<AtomicBool>,
    has_sigint: Arc<AtomicBool>,
}

impl Signals {
    /// Installs handlers for the signals that would otherwise terminate the process.
    pub fn catch() -> anyhow::Result<Self> {
        let signals = [SIGTERM, SIGINT, SIGHUP, SIGUSR1, SIGUSR2];
        let caught = Caught::new(signals).context("cannot install signal handlers")?;
        let is_terminated = Arc::default();
        for signal in [SIGTERM, SIGINT] {
            signal_hook::flag::register(signal, Arc::clone(&is_terminated))?;
        }
        let has_sigint = Arc::default();
        signal_hook::flag::register(SIGINT, Arc::clone(&has_sigint))?;
        Ok(Self { caught, is_terminated, has_sigint })
    }

    pub fn has_sigint(&self) -> bool {
        self.has_sigint.load(Ordering::Relaxed)
    }

    /// Returns whether a termination signal has arrived, and leaves it pending.
    pub fn is_terminated(&self) -> bool {
        self.is_terminated.load(Ordering::Relaxed)
    }

    /// Handles pending signals, calling `reload` on SIGHUP. Returns true to exit; otherwise sleeps for `interval`.
    pub fn poll_exit(&mut self, interval: Duration, reload: impl Fn()) -> bool {
        let should_exit = self.caught.pending().any(|signal| handle_signal(signal, &reload));
        if !should_exit {
            thread::sleep(interval);
        }
        should_exit
    }

    /// Calls `reload` on each SIGHUP. Returns true once a termination signal arrives, or false if it is interrupted.
    pub fn wait(&mut self, reload: impl Fn()) -> bool {
        self.caught.forever().any(|signal| handle_signal(signal, &reload))
    }

    /// Like [`wait`](Self::wait), but also calls `tick` at each `interval`.
    pub fn wait_ticking(&mut self, interval: Duration, tick: impl Fn(), reload: impl Fn()) -> bool {
        while !self.caught.handle().is_closed() {
            if self.poll_exit(interval, &reload) {
                return true;
            }
            tick();
        }
        false
    }

    pub fn interrupter(&self) -> Interrupter {
        Interrupter(self.caught.handle())
    }
}

/// Ends [`Signals::wait`] from another thread.
#[derive(Debug)]
pub struct Interrupter(Handle);

impl Interrupter {
    pub fn interrupt(&self) {
        self.0.close();
    }
}

/// Handles one signal and returns whether the process should exit.
fn handle_signal(signal: i32, reload: impl Fn()) -> bool {
    match signal {
        SIGTERM | SIGINT => {
            let name = if signal == SIGINT { "SIGINT" } else { "SIGTERM" };
            info!(signal = name, "shutting down");
            return true;
        }
        SIGHUP => reload(),
        _ => info!(signal, "signal ignored"),
    }
    false
}

#[global_allocator]
static ALLOCATOR: WipingAllocator = WipingAllocator::new(std::alloc::System);

/// Wipes memory when it is freed, and keeps it out of core dumps and away from debuggers without `CAP_SYS_PTRACE`.
pub fn protect_memory() -> anyhow::Result<()> {
    ALLOCATOR.enable();
    // The kernel ignores the limit if `core_pattern` is a pipe, but it never ignores the flag.
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })
        .and_then(|()| set_dumpable_behavior(DumpableBehavior::NotDumpable))
        .context("cannot disable core dumps, which would contain TLS keys")
}

/// Makes a panic in any thread abort the process. A node with a dead worker would otherwise keep exchanging heartbeats
/// without serving clients.
pub fn abort_on_panic() {
    panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let thread = thread.name().unwrap_or("unnamed");
        eprintln!(
            "holdfast: thread {thread} failed: {panic}\nholdfast: aborting so that the peer can take over; please \
             report this bug"
        );
        process::abort();
    }));
}
