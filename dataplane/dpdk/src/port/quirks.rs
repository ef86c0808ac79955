//! Workarounds for DPDK 22.11 drivers that do not behave as their capability flags indicate.

use std::ffi::CStr;

use dpdk_sys as sys;

use super::Offloads;

/// The kind of PCI function that a driver controls. The host decides what a virtual one receives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Function {
    Physical,
    Virtual,
    /// The driver serves both kinds, or a device that a hypervisor provides.
    #[default]
    Either,
}

impl Function {
    fn of(driver: &str) -> Function {
        match driver {
            "net_e1000_em" | "net_e1000_igb" | "net_igc" | "net_ixgbe" | "net_i40e" | "net_ice" => {
                Function::Physical
            }
            "net_iavf" | "net_ixgbe_vf" => Function::Virtual,
            _ => Function::Either,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Quirks {
    pub function: Function,
    /// `ena` advertises TCP checksum offload and TSO if the device supports them for either IP version. EC2 devices do
    /// not support them for IPv6, and `eth_ena_prep_pkts` rejects such frames.
    pub offloads_ipv4_only: bool,
    /// `netvsc` strips the VLAN tag in `hn_xmit_pkts` but keeps `l2_len`, so the host mislocates the TCP header.
    no_offloads_with_vlan: bool,
    /// Before device version 6, `vmxnet3` requires the number of queues to be a power of two.
    power_of_two_queues: bool,
    /// `ionic` frees only the last mbuf of a TSO chain, and overruns its ring because it reserves one descriptor per
    /// frame instead of one per segment. `gve` leaks transmit FIFO space, and `netvsc` computes wrong checksums.
    pub broken_tso: bool,
    /// `igb` does not translate the entries of an RSS table, although the 82575 expects the queue in bits 6 and 7.
    pub raw_rss_entries: bool,
    /// `ixgbe` counts the frames that a full queue drops as errors of that queue, and not as missed.
    pub misses_are_queue_errors: bool,
    /// `mlx5` can shrink its RSS table to one entry per queue when it is configured. An update resizes the table.
    pub resizes_rss_table: bool,
    /// `netvsc` advertises UDP hashing, but never requests it from the host.
    pub ignores_udp_hashing: bool,
    /// These virtual devices accept a request for receive interrupts, but do not provide an eventfd.
    pub no_rx_interrupts: bool,
    /// `tap` advertises link state interrupts, but never runs their callbacks, so a bond must poll it. The same
    /// applies to `em`, whose link state never changes if it relies on the interrupts of an emulated NIC.
    pub no_link_callbacks: bool,
    /// In DPDK 24.11, `tap` dereferences a null pointer when a closing bond releases its queues.
    pub cannot_leave_bond: bool,
}

impl Quirks {
    pub fn of(driver: &str) -> Quirks {
        Quirks {
            function: Function::of(driver),
            offloads_ipv4_only: driver == "net_ena",
            no_offloads_with_vlan: driver == "net_netvsc",
            power_of_two_queues: driver == "net_vmxnet3",
            broken_tso: matches!(driver, "net_ionic_pci" | "net_gve" | "net_netvsc"),
            raw_rss_entries: driver == "net_e1000_igb",
            misses_are_queue_errors: driver == "net_ixgbe",
            resizes_rss_table: driver.starts_with("mlx5"),
            ignores_udp_hashing: driver == "net_netvsc",
            no_link_callbacks: matches!(driver, "net_tap" | "net_e1000_em"),
            cannot_leave_bond: driver == "net_tap",
            no_rx_interrupts: matches!(
                driver,
                "net_memif" | "net_af_packet" | "net_af_xdp" | "net_null" | "net_pcap" | "net_ring"
            ),
        }
    }

    /// Returns the number of queue pairs to use: `possible`, rounded down to a power of two if the driver requires it.
    pub fn queues(self, possible: u16) -> u16 {
        match possible.checked_ilog2() {
            Some(bits) if self.power_of_two_queues => 1 << bits,
            _ => possible,
        }
    }

    pub fn offloads_in_vlan(self, offloads: Offloads) -> Offloads {
        let Offloads { rx_checksum, rss, .. } = offloads;
        match self.no_offloads_with_vlan {
            true => Offloads { rx_checksum, rss, ..Offloads::default() },
            false => offloads,
        }
    }
}

pub(super) fn driver_name(info: &sys::rte_eth_dev_info) -> String {
    if info.driver_name.is_null() {
        return String::new();
    }
    // SAFETY: the name is a C string that lives as long as the driver.
    unsafe { CStr::from_ptr(info.driver_name) }.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vmxnet3_queue_count_is_a_power_of_two() {
        let queues = |driver| [1, 2, 3, 5, 6, 7, 8].map(|wanted| Quirks::of(driver).queues(wanted));
        assert_eq!(queues("net_vmxnet3"), [1, 2, 2, 4, 4, 4, 8]);
        assert_eq!(queues("net_ixgbe"), [1, 2, 3, 5, 6, 7, 8]);
    }

    #[test]
    fn netvsc_computes_checksums_in_software_in_a_vlan() {
        let all = Offloads {
            rx_checksum: true,
            tx_ipv4_checksum: true,
            tx_tcp_checksum: true,
            tx_udp_checksum: true,
            rss: true,
        };
        let left = Quirks::of("net_netvsc").offloads_in_vlan(all);
        assert!(!left.any_tx() && left.rx_checksum && left.rss);
        assert_eq!(Quirks::of("net_ice").offloads_in_vlan(all), all);
    }
}
