//! Forwards DPDK's log to `tracing`, and records it during an operation to explain a failure.
//!
//! During an operation DPDK's warnings go to the debug level. Many are harmless, and if the
//! operation fails, its error includes them.

use std::ffi::c_char;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use dpdk_sys as sys;

/// Warnings and errors since [`record`] began; `None` outside of it.
static RECORDING: Mutex<Option<Vec<String>>> = Mutex::new(None);

/// Takes DPDK's log over for the rest of the process.
pub(crate) fn install() {
    // SAFETY: `sink` has the wanted signature, never unwinds, and lives for the process.
    let result = unsafe { sys::shim_log_to(Some(sink)) };
    if result != 0 {
        tracing::warn!(result, "DPDK's log stays on stderr: no stream could be made for it");
    }
}

/// DPDK's warnings from the start of EAL, which is when it probes the devices on a bus.
static STARTUP_WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Stores the warnings from the start of EAL. Logs them only if there are `has_nics`; otherwise they
/// are irrelevant.
pub(crate) fn store_startup_warnings(warnings: Vec<String>, has_nics: bool) {
    if has_nics {
        warnings.iter().for_each(|line| tracing::warn!(target: "dpdk", "{line}"));
    }
    *STARTUP_WARNINGS.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = warnings;
}

/// The warnings that [`store_startup_warnings`] stored.
pub(crate) fn startup_warnings() -> String {
    STARTUP_WARNINGS.lock().unwrap_or_else(std::sync::PoisonError::into_inner).join("; ")
}

/// Runs `attempt`, and returns its result with DPDK's warnings.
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
    // SAFETY: the C library hands over `length` bytes that stay valid during the call.
    let bytes = unsafe { std::slice::from_raw_parts(text.cast::<u8>(), length) };
    // A subscriber that panics must not unwind into C; its message is lost, no more.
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
