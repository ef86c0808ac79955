//! Error types. Each message states what went wrong and how to fix it.

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EalError {
    #[error("cannot start EAL: it can be started only once per process")]
    AlreadyStarted,
    #[error("invalid EAL argument {argument:?}: contains a NUL byte")]
    InvalidArgument { argument: String },
    #[error(
        "no free hugepages; run `holdfast doctor -c FILE --fix` to reserve them now and at every boot, or set \
         `hugepages = false` in the hardware profile if the device is virtual"
    )]
    NoHugepages,
    #[error(
        "cannot allocate {memory_mib} MiB of memory for EAL ({log}); free some memory, reserve more hugepages if they \
         are in use, or lower `eal.memory_mib` in the hardware profile"
    )]
    OutOfMemory { memory_mib: u32, log: String },
    #[error(
        "another DPDK process is using the file prefix `{prefix}`; if the node is already running, stop it, or give \
         this node a different name"
    )]
    PrefixInUse { prefix: String },
    #[error(
        "cannot start EAL: permission denied ({log}); run as root, or grant CAP_NET_ADMIN, CAP_NET_RAW, CAP_IPC_LOCK \
         and write access to the runtime directory"
    )]
    NotPermitted { log: String },
    #[error(
        "PCI device {address} does not exist; run `ls /sys/bus/pci/devices` to list the available devices"
    )]
    NoSuchDevice { address: String },
    #[error("invalid EAL arguments `{arguments}`: {log}")]
    BadArguments { arguments: String, log: String },
    #[error("cannot start EAL: {reason}; DPDK log: {log}")]
    Unknown { reason: String, log: String },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MempoolError {
    #[error("invalid mempool name `{name}`: expected 1 to 25 bytes without NUL")]
    InvalidName { name: String },
    #[error(
        "cannot create mempool `{name}` of {mbufs} mbufs (about {mib} MiB): {reason}; raise `eal.memory_mib` or lower \
         `mempool.mbufs` in the hardware profile"
    )]
    Refused { name: String, mbufs: u32, mib: u64, reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ThreadError {
    #[error("cannot register the thread with DPDK: {reason}; DPDK supports at most 128 threads")]
    Refused { reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    #[error(
        "interface `{interface}` does not exist in this network namespace; run `ip link` to list the available \
         interfaces"
    )]
    NoSuchInterface { interface: String },
    #[error(
        "interface `{interface}` is down; run `ip link set {interface} up`, now and at every boot"
    )]
    InterfaceDown { interface: String },
    #[error(
        "PCI device {address} does not exist; run `ls /sys/bus/pci/devices` to list the available devices"
    )]
    NoSuchDevice { address: String },
    #[error(
        "PCI device {address} {}, so DPDK cannot use it; run `holdfast doctor -c FILE --fix` to bind it to vfio-pci, \
         or to uio_pci_generic on a machine without an IOMMU",
        bound_to(driver)
    )]
    NotBound { address: String, driver: String },
    #[error(
        "no DPDK driver claimed {address} when EAL started, although it is bound to `{driver}`: {log}"
    )]
    NotTaken { address: String, driver: String, log: String },
    #[error(
        "cannot open device `{device}`: not permitted ({log}); run as root, or with CAP_NET_ADMIN and CAP_NET_RAW"
    )]
    NotPermitted { device: String, log: String },
    #[error(
        "no DPDK driver supports device `{device}` ({log}); on Debian, install the packages librte-meta-net and \
         librte-meta-bus"
    )]
    NoDriver { device: String, log: String },
    #[error("invalid device name `{device}`: contains a NUL byte")]
    InvalidName { device: String },
    #[error("cannot set an MTU of {mtu} on device `{device}`: the maximum is {max} bytes")]
    MtuTooLarge { device: String, mtu: u16, max: u32 },
    #[error("cannot use {asked} queue pairs on device `{device}`: the device has {max}")]
    TooFewQueues { device: String, asked: u16, max: u16 },
    #[error(
        "device `{device}` can receive only frames sent to its own MAC address: its driver supports neither \
         additional addresses nor promiscuous mode"
    )]
    OneAddress { device: String },
    #[error("device `{device}` is already open")]
    AlreadyOpen { device: String },
    #[error("device `{device}`: {step} failed: {reason} ({log})")]
    Refused { device: String, step: &'static str, reason: String, log: String },
}

fn bound_to(driver: &str) -> String {
    if driver.is_empty() {
        "has no kernel driver".into()
    } else {
        format!("is bound to the kernel driver `{driver}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_bound_message_handles_a_missing_driver() {
        let text = |driver: &str| {
            PortError::NotBound { address: "0000:3b:00.0".into(), driver: driver.into() }
                .to_string()
        };
        assert!(text("").starts_with("PCI device 0000:3b:00.0 has no kernel driver, so"));
        assert!(text("e1000e").contains("is bound to the kernel driver `e1000e`, so"));
    }
}
