//! Finds or creates a device.

use std::ffi::CString;
use std::path::Path;

use dpdk_sys as sys;

use super::config::PortConfig;
use crate::error::PortError;
use crate::log;
use crate::system::{self, KERNEL_DRIVERS};

pub(super) struct Attached {
    pub id: u16,
    /// Whether this crate attached the device and must therefore detach it. Devices on a bus stay attached.
    pub by_us: bool,
}

pub(super) fn attach(config: &PortConfig) -> Result<Attached, PortError> {
    let name = c_string(config.name())?;
    // The PCI devices on EAL's allow list were already attached when EAL started.
    if let Some(id) = port_by_name(&name) {
        return Ok(Attached { id, by_us: false });
    }
    check(config)?;
    if let (Some("server"), Some(socket)) = (config.option("role"), config.option("socket")) {
        system::remove_stale_socket(Path::new(socket));
    }
    if config.name().starts_with("net_tap") {
        occupy_realtime_signals();
    }

    let argument = c_string(&config.device)?;
    // SAFETY: EAL is initialized, and the argument is a C string that the call copies.
    let (result, warnings) = log::record(|| unsafe { sys::rte_dev_probe(argument.as_ptr()) });
    match port_by_name(&name) {
        Some(id) if result == 0 => Ok(Attached { id, by_us: true }),
        _ => Err(explain(config, result, &warnings)),
    }
}

/// Makes `net_tap` poll its device. If the driver finds an unused real-time signal, it has the kernel raise that signal
/// for every received frame, which costs more than the frame itself and interrupts all threads of the process.
/// The driver would also ignore a readable descriptor until the signal has been handled.
fn occupy_realtime_signals() {
    // Unlike `SIG_IGN`, a handler is not inherited by the commands that the process runs.
    extern "C" fn ignore(_signal: libc::c_int) {}
    for signal in libc::SIGRTMIN()..=libc::SIGRTMAX() {
        // SAFETY: an all-zero `sigaction` is valid, and the handler does nothing.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            if libc::sigaction(signal, std::ptr::null(), &mut action) == 0
                && action.sa_sigaction == libc::SIG_DFL
            {
                action.sa_sigaction = ignore as extern "C" fn(libc::c_int) as usize;
                action.sa_flags = libc::SA_RESTART;
                libc::sigaction(signal, &action, std::ptr::null_mut());
            }
        }
    }
}

pub(super) fn c_string(text: &str) -> Result<CString, PortError> {
    CString::new(text)
        .map_err(|_| PortError::InvalidName { device: text.escape_debug().to_string() })
}

fn port_by_name(name: &CString) -> Option<u16> {
    let mut id = 0;
    // SAFETY: EAL is initialized, the name is a C string, and `id` is valid for writes.
    (unsafe { sys::rte_eth_dev_get_port_by_name(name.as_ptr(), &mut id) } == 0).then_some(id)
}

/// Detects common failures up front, because the driver's own error messages are less clear.
pub(super) fn check(config: &PortConfig) -> Result<(), PortError> {
    let name = config.name();
    if let Some(interface) = config.option("iface")
        && (name.starts_with("net_af_packet") || name.starts_with(hw_profiles::PACKET_SOCKET))
    {
        let interface = interface.to_owned();
        if !system::interface_exists(&interface) {
            return Err(PortError::NoSuchInterface { interface });
        }
        if system::interface_is_down(&interface) {
            return Err(PortError::InterfaceDown { interface });
        }
    }
    if is_pci_address(name) {
        return Err(match system::pci_driver(name) {
            None => PortError::NoSuchDevice { address: name.to_owned() },
            Some(driver) if KERNEL_DRIVERS.contains(&driver.as_str()) => PortError::NotTaken {
                address: name.to_owned(),
                driver,
                log: log::startup_warnings(),
            },
            Some(driver) => PortError::NotBound { address: name.to_owned(), driver },
        });
    }
    Ok(())
}

/// Returns whether `name` is a PCI address such as `0000:3b:00.0`, with or without the domain.
fn is_pci_address(name: &str) -> bool {
    name.split_once('.').is_some_and(|(bus, function)| {
        let parts: Vec<_> = bus.split(':').collect();
        (2..=3).contains(&parts.len())
            && parts.iter().all(|part| part.chars().all(|digit| digit.is_ascii_hexdigit()))
            && function.len() == 1
    })
}

fn explain(config: &PortConfig, result: i32, warnings: &[String]) -> PortError {
    let device = config.device.clone();
    let log = warnings.join("; ");
    // rte_dev_probe logs one of these messages when no driver matches the name.
    let unclaimed =
        ["failed to parse device", "failed to find driver", "annot find", "No such device"];
    if !system::may_use_network_devices() || log.contains("not permitted") {
        return PortError::NotPermitted { device, log };
    }
    if unclaimed.iter().any(|words| log.contains(words)) || (log.is_empty() && result != 0) {
        return PortError::NoDriver { device, log };
    }
    PortError::Refused {
        device,
        step: "attaching the device",
        reason: system::result_text(result),
        log,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pci_addresses_are_distinguished_from_names() {
        assert!(is_pci_address("0000:3b:00.0") && is_pci_address("3b:00.1"));
        assert!(!is_pci_address("net_tap0") && !is_pci_address("3b:zz.0"));
        assert!(!is_pci_address("eth0.100") && !is_pci_address("0000:3b:00"));
    }
}
