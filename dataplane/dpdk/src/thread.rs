//! Registration of threads that were not started by DPDK.

use std::marker::PhantomData;

use dpdk_sys as sys;

use crate::eal::Eal;
use crate::error::ThreadError;
use crate::system;

/// Keeps the calling thread registered with DPDK while this value lives. A registered thread has an lcore ID, and
/// therefore its own cache in each mempool.
#[derive(Debug)]
pub struct ThreadRegistration {
    /// Whether this value registered the thread. The thread that started EAL is already registered.
    owned: bool,
    /// Makes the type `!Send`, because it must be dropped on the thread that it registered.
    _not_send: PhantomData<*const ()>,
}

impl ThreadRegistration {
    /// Registers the calling thread, unless it is already registered.
    pub fn new(_eal: &Eal) -> Result<Self, ThreadError> {
        // SAFETY: the only precondition is that EAL is initialized, which `_eal` proves.
        if unsafe { sys::shim_thread_is_registered() } {
            return Ok(Self { owned: false, _not_send: PhantomData });
        }
        // SAFETY: as above.
        match unsafe { sys::rte_thread_register() } {
            0 => Ok(Self { owned: true, _not_send: PhantomData }),
            _ => Err(ThreadError::Refused { reason: system::errno_text(system::rte_errno()) }),
        }
    }
}

impl Drop for ThreadRegistration {
    fn drop(&mut self) {
        if self.owned {
            // SAFETY: `new` registered this thread, and the value cannot be sent to another thread.
            unsafe { sys::rte_thread_unregister() }
        }
    }
}

/// Gives the calling thread the `SCHED_BATCH` policy, so that it does not preempt a poll loop when it wakes up. This
/// also replaces an inherited real-time policy.
///
/// # Errors
/// Fails if the kernel rejects the change.
pub fn use_batch_scheduling() -> std::io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call only reads `parameters`, which outlives it.
    let status = unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const parameters) };
    if status == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}
