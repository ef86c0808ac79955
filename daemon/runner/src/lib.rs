//! The daemon's poll loop: a [`Worker`] with DPDK NICs, whose control plane is a [`Control`].
//!
//! The worker is generic, so its code is compiled in the crate that names its types. The functions here are not
//! generic, which keeps all of the packet path in this crate. The rest of the daemon then needs little optimization,
//! and a change to it does not recompile the packet path.

mod control;
mod host_plane;

use std::io;
use std::sync::{Arc, atomic::AtomicBool};
use std::thread::JoinHandle;

use dpdk::{Eal, ThreadRegistration};
use worker::{BuildError, DpdkNic, MonotonicClock, Shares, WorkerConfig};

pub use control::{Channels, Control, PeerCommand, Request, Stamped};
pub use host_plane::HostPlane;

pub type Worker = worker::Worker<DpdkNic, Control>;

/// Builds one worker per core. See [`worker::build_on`].
#[inline(never)]
pub fn build(
    cores: &[u16],
    config: WorkerConfig,
    shares: Vec<Shares<DpdkNic>>,
    control: Control,
) -> Result<worker::Workers<DpdkNic, Control>, BuildError> {
    worker::build_on(cores, config, shares, control)
}

/// Runs a worker on a new thread that is pinned to `core`, until `stop` is set.
#[inline(never)]
pub fn spawn(
    worker: Worker,
    core: u16,
    clock: MonotonicClock,
    stop: Arc<AtomicBool>,
    eal: Arc<Eal>,
) -> io::Result<JoinHandle<Worker>> {
    worker::spawn(worker, Some(core.into()), clock, stop, move || register_thread(&eal))
}

/// Registers a worker thread with EAL, which gives it a private cache in the mbuf pools.
fn register_thread(eal: &Eal) -> Option<ThreadRegistration> {
    let registration = ThreadRegistration::new(eal);
    if let Err(error) = &registration {
        tracing::warn!(%error, "cannot register the worker thread with EAL; frame allocation will be slower");
    }
    registration.ok()
}
