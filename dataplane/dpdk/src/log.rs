//! Forwards DPDK's log to `tracing`, and records it during an operation so that failures can be explained.
//!
//! While recording, DPDK's warnings are logged at debug level. Many are harmless, and if the operation fails they are
//! included in its error.

use std::ffi::c_char;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use dpdk_sys as sys;

/// The warnings and errors logged during the current [`record`] call, or `None` outside of such a call.
static RECORDING: Mutex<Option<Vec<String>>> = Mutex::new(None);

/// Redirects DPDK's log to `tracing` for the rest of the process.
pub(crate) fn install() {
    // SAFETY: `sink` has the expected signature, never unwinds, and is valid for the life of the process.
    let result = unsafe { sys::shim_log_to(Some(sink)) };
    if result != 0 {
        tracing::warn!(
            result,
            "cannot create a stream for DPDK's log; it will be written to stderr"
        );
    }
}

/// The warnings that DPDK logged during EAL startup, which is when it probes the devices on a bus.
static STARTUP_WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Stores the warnings from EAL startup. They are logged only if `has_nics` is set, because they are irrelevant without
/// PCI devices.
pub(crate) fn store_startup_warnings(warnings: Vec<String>, has_nics: bool) {
    if has_nics {
        warnings.iter().for_each(|line| tracing::warn!(target: "dpdk", "{line}"));
    }
    *STARTUP_WARNINGS.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = warnings;
}

pub(crate) fn startup_warnings() -> String {
    STARTUP_WARNINGS.lock().unwrap_or_else(std::sync::PoisonError::into_inner).join("; ")
}

/// Runs `attempt` and returns its result along with the warnings that DPDK logged meanwhile.
pub(crate) fn record<T>(attempt: impl FnOnce() -> T) -> (T, Vec<String>) {
    *lock() = Some(Vec::new());
    let result = attempt();
    let warnings = lock().take().unwrap_or_default();
    (result, warnings)
}

fn lock() -> std::sync::MutexGuard<'static, Option<Vec<String>>> {
    RECORDING.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

unsafe extern "C" fn sink(level: u32, text: *const c_char, length: usize) {
    // SAFETY: the C library passes `length` bytes that remain valid for the duration of the call.
    let bytes = unsafe { std::slice::from_raw_parts(text.cast::<u8>(), length) };
    // A panic in a subscriber must not unwind into C. Catching it loses only this message.
    let _ = catch_unwind(AssertUnwindSafe(|| {
        let text = String::from_utf8_lossy(bytes);
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            forward(level, line);
        }
    }));
}

fn forward(level: u32, line: &str) {
    if level <= sys::RTE_LOG_WARNING
        && let Some(warnings) = lock().as_mut()
    {
        warnings.push(line.to_owned());
        tracing::debug!(target: "dpdk", "{line}");
        return;
    }
    match level {
        0..=sys::RTE_LOG_ERR => tracing::error!(target: "dpdk", "{line}"),
        sys::RTE_LOG_WARNING => tracing::warn!(target: "dpdk", "{line}"),
        sys::RTE_LOG_NOTICE => tracing::info!(target: "dpdk", "{line}"),
        sys::RTE_LOG_INFO => tracing::debug!(target: "dpdk", "{line}"),
        _ => tracing::trace!(target: "dpdk", "{line}"),
    }
}
