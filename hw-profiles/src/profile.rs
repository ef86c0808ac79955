//! The schema of a hardware profile.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::pci::PciId;

/// All settings that depend on the type of NIC.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// The name that selects this profile in a node's configuration.
    pub name: String,
    /// A one-line description, shown by `holdfast profiles`.
    pub description: String,
    /// The default of `node.burst_size`, 1 to 64. Values above 32 act like 32.
    pub burst_size: u16,
    /// The PCI devices that the DPDK 22.11 driver supports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci_ids: Vec<PciId>,
    /// The further devices that the DPDK 24.11 driver supports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci_ids_2411: Vec<PciId>,
    pub eal: Eal,
    pub device: Device,
    pub queues: Queues,
    pub offloads: Offloads,
    #[serde(default)]
    pub long_segments: LongSegments,
    pub mempool: Mempool,
    pub idle: Idle,
    pub timers: Timers,
}

/// Startup options for DPDK's environment abstraction layer (EAL).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Eal {
    /// Additional EAL arguments, passed through unchanged.
    pub args: Vec<String>,
    /// Whether to use hugepages. Required for devices that use DMA.
    pub hugepages: bool,
    /// Memory that EAL reserves at startup, in MiB.
    pub memory_mib: u32,
}

/// How EAL finds the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Attach {
    /// A virtual device that is created with the port, or one on a bus that EAL always scans
    /// (VMBus).
    Vdev,
    /// A PCI device, identified by its address (`0000:3b:00.0`).
    Pci,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    pub attach: Attach,
    /// The DPDK driver name, as reported by the port.
    pub driver: String,
    /// Template for the EAL device argument. `{index}` expands to the port's index in the process, `{device}` to the
    /// configured device name, and `{queues}` to the number of queue pairs.
    pub template: String,
    /// The kernel driver to which the device must be bound, or empty if there is none. With `bifurcated`, the device
    /// stays bound to its native kernel driver.
    #[serde(default)]
    pub kernel_driver: String,
    /// Whether the device receives flooded frames. Cloud networks deliver frames only to the destination address.
    #[serde(default = "yes")]
    pub flooded: bool,
    /// Settings for an MTU of up to 1500 bytes.
    pub standard: Frames,
    /// Settings for a larger MTU, if the driver supports jumbo frames.
    pub jumbo: Option<Frames>,
}

fn yes() -> bool {
    true
}

/// The settings that depend on the frame size.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Frames {
    pub mtu: u16,
    /// Size of an mbuf's data buffer in bytes, including 128 bytes of headroom.
    pub data_room: u16,
    /// Additional device options, appended to the template as `,key=value`.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Queues {
    /// Maximum number of queue pairs. Each worker uses one.
    pub pairs: u16,
    /// Number of descriptors per receive queue, adjusted to the device's limits.
    pub rx_descriptors: u16,
    /// Number of descriptors per transmit queue, adjusted to the device's limits.
    pub tx_descriptors: u16,
}

/// Offloads to request. Those that the device does not support fall back to software.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Offloads {
    pub rx_checksum: bool,
    pub tx_ipv4_checksum: bool,
    pub tx_tcp_checksum: bool,
    pub tx_udp_checksum: bool,
    /// Whether to distribute received flows across the queues with a symmetric Toeplitz hash.
    pub rss: bool,
}

/// Segmentation offloads, which handle many TCP segments as one GSO segment of up to 64 KiB. Features that the device
/// does not support stay off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LongSegments {
    /// Whether the device splits outgoing GSO segments (TSO, or GSO in the kernel). Requires
    /// `offloads.tx_tcp_checksum`.
    pub tso: bool,
    /// Whether the device coalesces incoming segments (LRO, or GRO in the kernel). Requires `offloads.rx_checksum`.
    pub lro: bool,
}

/// The prefix of a device argument that selects our packet socket instead of a DPDK device.
pub const PACKET_SOCKET: &str = "packet_socket";

pub(crate) fn display_name(name: &str) -> &str {
    match name {
        "af_packet" => "packet_socket",
        "af_packet_dpdk" => "net_af_packet",
        "tap" => "net_tap",
        "memif" => "net_memif",
        _ => name,
    }
}

impl Profile {
    /// Returns the name to show to users. For a virtual device, that is its driver, whereas [`name`](Self::name) is the
    /// older alias that JSON output keeps.
    pub fn display_name(&self) -> &str {
        display_name(&self.name)
    }

    /// Returns whether the device is a kernel interface that may deliver GSO segments and partial checksums.
    pub fn takes_kernel_offloads(&self) -> bool {
        self.device.template.starts_with(PACKET_SOCKET)
            && self.long_segments.lro
            && self.offloads.rx_checksum
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mempool {
    /// Number of mbufs per queue pair, in addition to those needed for the descriptors.
    pub mbufs: u32,
    /// Size of the per-thread mbuf cache, 0 to 512.
    pub cache: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IdleStrategy {
    /// Polls continuously. Intended for a dedicated core.
    Spin,
    /// Spins, then yields the core after each poll.
    Yield,
    /// Spins, then yields, then blocks until a frame arrives or work is due.
    Sleep,
}

/// Settings that control when an idle poll loop releases the CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Idle {
    pub strategy: IdleStrategy,
    /// Number of empty polls before the first yield.
    pub spin_polls: u32,
    /// Number of yielding polls before the first sleep.
    pub yield_polls: u32,
    /// Interval at which a device without receive interrupts is polled, in microseconds.
    pub sleep_us: u32,
    /// Delay before the next poll after a partial burst of two or more frames, in microseconds. This produces fewer,
    /// larger bursts on devices where each burst costs a system call and an interrupt. A single packet is not delayed.
    /// On a shared core with many active connections, the `sleep` strategy multiplies it by their number, up to 32.
    #[serde(default)]
    pub coalesce_us: u32,
}

/// Default failover timers, chosen to suit the device's latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timers {
    pub heartbeat_ms: u32,
    /// Time without a heartbeat after which a peer is suspected to have failed, in milliseconds.
    pub detection_timeout_ms: u32,
}

impl Device {
    pub fn is_interface(&self) -> bool {
        [PACKET_SOCKET, "net_af_packet"].contains(&self.driver.as_str())
    }

    /// Returns the frame settings for `mtu` (in bytes), or `None` if the device does not support that MTU.
    pub fn frames(&self, mtu: u16) -> Option<&Frames> {
        std::iter::once(&self.standard).chain(&self.jumbo).find(|frames| mtu <= frames.mtu)
    }

    /// Returns the EAL device argument (for `--vdev` or `--allow`): the expanded template followed by the options for
    /// the MTU. Returns `None` if the MTU is too large.
    pub fn argument(&self, index: u16, device: &str, queues: u16, mtu: u16) -> Option<String> {
        let mut argument = self
            .template
            .replace("{index}", &index.to_string())
            .replace("{device}", device)
            .replace("{queues}", &queues.to_string());
        for (key, value) in &self.frames(mtu)?.options {
            argument.push_str(&format!(",{key}={value}"));
        }
        Some(argument)
    }
}
