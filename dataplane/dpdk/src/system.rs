//! Operating system queries that help to predict or explain a failure.

use std::ffi::CStr;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::Path;

use dpdk_sys as sys;

/// The kernel drivers that allow DPDK to use a NIC.
pub const KERNEL_DRIVERS: [&str; 5] =
    ["vfio-pci", "uio_pci_generic", "igb_uio", "mlx4_core", "mlx5_core"];

pub(crate) fn rte_errno() -> i32 {
    // SAFETY: the call only reads a thread-local integer.
    unsafe { sys::shim_errno() }
}

/// Returns the description of `errno`, ignoring its sign.
pub(crate) fn errno_text(errno: i32) -> String {
    // SAFETY: the returned C string is in a per-thread buffer and is copied immediately.
    let text = unsafe { CStr::from_ptr(sys::rte_strerror(errno.abs())) };
    text.to_string_lossy().into_owned()
}

/// Returns the description of a failed control call's result. Drivers use -1 as a generic error, so it must not be
/// reported as `EPERM`.
pub(crate) fn result_text(result: i32) -> String {
    if result == -1 { "no reason given".into() } else { errno_text(result) }
}

/// Returns the number of reserved hugepages of all sizes. This includes pages in use, because EAL reuses the pages of
/// an earlier process.
pub(crate) fn reserved_hugepages() -> u64 {
    let Ok(sizes) = std::fs::read_dir("/sys/kernel/mm/hugepages") else { return 0 };
    sizes
        .flatten()
        .filter_map(|size| std::fs::read_to_string(size.path().join("nr_hugepages")).ok())
        .filter_map(|count| count.trim().parse::<u64>().ok())
        .sum()
}

/// Returns whether the process may open raw sockets and create interfaces (CAP_NET_RAW, CAP_NET_ADMIN).
pub(crate) fn may_use_network_devices() -> bool {
    const NET_ADMIN: u64 = 1 << 12;
    const NET_RAW: u64 = 1 << 13;
    status_field("CapEff:")
        .and_then(|mask| u64::from_str_radix(&mask, 16).ok())
        .is_none_or(|mask| mask & NET_RAW != 0 && mask & NET_ADMIN != 0)
}

/// Returns the CPUs that this process may use, as a list such as `0-3,8`.
pub(crate) fn allowed_cpus() -> Option<String> {
    status_field("Cpus_allowed_list:")
}

fn status_field(name: &str) -> Option<String> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.trim().to_owned())
}

/// Returns whether an interface with this name exists in the current network namespace.
pub(crate) fn interface_exists(name: &str) -> bool {
    // Avoid /sys/class/net, which shows the namespace of the process that mounted /sys.
    std::fs::read_to_string("/proc/net/dev")
        .map(|text| text.lines().any(|line| line.split(':').next().map(str::trim) == Some(name)))
        .unwrap_or(true)
}

/// Returns whether an interface in the current network namespace is down.
pub(crate) fn interface_is_down(name: &str) -> bool {
    let request = query_interface(name, libc::SIOCGIFFLAGS);
    // SAFETY: the kernel has written the flags.
    request.is_some_and(|it| unsafe { it.ifr_ifru.ifru_flags } & libc::IFF_UP as i16 == 0)
}

/// Returns the MTU of an interface in the current network namespace. The loopback's 65,536 is clamped to 65,535.
pub(crate) fn interface_mtu(name: &str) -> Option<u16> {
    let request = query_interface(name, libc::SIOCGIFMTU)?;
    // SAFETY: the kernel has written the MTU.
    Some(unsafe { request.ifr_ifru.ifru_mtu }.try_into().unwrap_or(u16::MAX))
}

/// Queries an interface by ioctl (netdevice(7)), since /sys/class/net may show a different network namespace.
pub(crate) fn query_interface(name: &str, query: libc::Ioctl) -> Option<libc::ifreq> {
    let socket = UnixDatagram::unbound().ok()?;
    // SAFETY: an all-zero `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // The last byte must remain zero as the NUL terminator.
    if name.len() >= request.ifr_name.len() {
        return None;
    }
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = byte as libc::c_char;
    }
    // SAFETY: the socket is open, and these ioctls read and write only a single `ifreq`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), query, &mut request) };
    (result == 0).then_some(request)
}

/// Returns the NUMA node of a PCI device, or `None` if the device does not exist or the system has no NUMA.
pub(crate) fn numa_node(address: &str) -> Option<i32> {
    let node = std::fs::read_to_string(format!("/sys/bus/pci/devices/{address}/numa_node")).ok()?;
    node.trim().parse().ok().filter(|node| *node >= 0)
}

/// Removes a Unix socket file that has no listener, such as one left behind by a killed process.
pub(crate) fn remove_stale_socket(path: &Path) {
    let is_socket = std::fs::metadata(path).is_ok_and(|file| file.file_type().is_socket());
    // A live listener of a different socket type causes a different error, so its file is kept.
    let refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(refused) {
        let _ = std::fs::remove_file(path);
    }
}

/// Returns the name of a PCI device's kernel driver, an empty string if the device is unbound, or `None` if the device
/// does not exist.
pub(crate) fn pci_driver(address: &str) -> Option<String> {
    let device = Path::new("/sys/bus/pci/devices").join(address);
    device.exists().then(|| {
        std::fs::read_link(device.join("driver"))
            .ok()
            .and_then(|link| link.file_name().map(|name| name.to_string_lossy().into_owned()))
            .unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces_are_looked_up_in_the_current_namespace() {
        assert!(!interface_is_down("lo") && interface_mtu("lo") >= Some(1500));
        assert!(!interface_is_down("no-such") && interface_mtu("no-such").is_none());
        std::thread::spawn(|| {
            // SAFETY: the call has no preconditions, and only this thread moves to the new namespace.
            if unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0 {
                assert!(
                    interface_is_down("lo"),
                    "lo must be down in the new namespace, although /sys still shows the old one"
                );
            }
        })
        .join()
        .unwrap();
    }
}
