//! Notices when a device has been reset, for example a virtual function by its host. Such a device passes no frames
//! until it is opened again.

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

use dpdk_sys as sys;

use super::{Handle, OpenPort, Port, try_step};
use crate::eal::Eal;
use crate::error::PortError;

/// The second event follows a failed attempt of the driver to recover by itself. `mlx4` and `mlx5` report a fatal
/// error as a removal.
const EVENTS: [sys::rte_eth_event_type; 3] = [
    sys::RTE_ETH_EVENT_INTR_RESET,
    sys::RTE_ETH_EVENT_RECOVERY_FAILED,
    sys::RTE_ETH_EVENT_INTR_RMV,
];

static WAS_RESET: [AtomicBool; sys::RTE_MAX_ETHPORTS as usize] =
    [const { AtomicBool::new(false) }; sys::RTE_MAX_ETHPORTS as usize];

impl Port {
    /// Returns whether the driver has reported a reset of the device, or of a member of the bond. The port must then be
    /// closed and opened again.
    pub fn was_reset(&self) -> bool {
        matches!(&self.handle, Handle::Ethdev(open) if open.devices().iter().any(OpenPort::was_reset))
    }
}

impl Eal {
    /// Runs the drivers' timers. The `ena` driver detects a reset only in a timer, which is due once per second on the
    /// thread that has opened the port.
    pub fn run_timers(&self) {
        // SAFETY: EAL is initialized, and the call needs only a thread with an lcore ID. It fails if no driver has timers.
        unsafe {
            if sys::shim_thread_is_registered() {
                sys::rte_timer_manage();
            }
        }
    }
}

impl OpenPort {
    pub(super) fn was_reset(&self) -> bool {
        WAS_RESET[usize::from(self.id)].load(Ordering::Relaxed)
    }
}

/// Returns whether the device can report its removal. It does so only if its configuration requests that.
pub(super) fn reports_removal(info: &sys::rte_eth_dev_info) -> bool {
    // SAFETY: the pointer is null or refers to the flags of an attached port. The shim constant is never written.
    unsafe { info.dev_flags.as_ref().is_some_and(|flags| flags & sys::shim_dev_intr_rmv != 0) }
}

pub(super) fn watch(open: &OpenPort, device: &str) -> Result<(), PortError> {
    WAS_RESET[usize::from(open.id)].store(false, Ordering::Relaxed);
    EVENTS.into_iter().try_for_each(|event| {
        // SAFETY: the port is attached, and the callback uses no argument. DPDK ignores a repeated registration.
        try_step(device, "registering for device resets", || unsafe {
            sys::rte_eth_dev_callback_register(open.id, event, Some(record), std::ptr::null_mut())
        })
    })
}

extern "C" fn record(id: u16, _: sys::rte_eth_event_type, _: *mut c_void, _: *mut c_void) -> c_int {
    if let Some(flag) = WAS_RESET.get(usize::from(id)) {
        flag.store(true, Ordering::Relaxed);
    }
    0
}
