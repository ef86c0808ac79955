//! The daemon's poll loop: a [`Worker`] with DPDK NICs, whose control plane is a [`LocalMember`].
//!
//! The worker is generic, so its code is compiled in the crate that names its types. The functions here are not
//! generic, which keeps all of the packet path in this crate. The rest of the daemon then needs little optimization,
//! and a change to it does not recompile the packet path.

mod host_plane;
mod member;

use std::io;
use std::sync::{Arc, atomic::AtomicBool};
use std::thread::JoinHandle;

use dpdk::{Eal, ThreadRegistration};
use worker::{BuildError, DpdkNic, MonotonicClock, Shares, WorkerConfig};

pub use host_plane::HostPlane;
pub use member::{LocalMember, MemberChannels, MemberQuery, PeerCommand, Stamped, TrustDigest};

pub type Worker = worker::Worker<DpdkNic, LocalMember>;

/// Builds one worker per core. See [`worker::build_on`].
#[inline(never)]
pub fn build(
    cores: &[u16],
    config: WorkerConfig,
    shares: Vec<Shares<DpdkNic>>,
    members: Vec<LocalMember>,
) -> Result<worker::Workers<DpdkNic, LocalMember>, BuildError> {
    worker::build_on(cores, config, shares, members)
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
