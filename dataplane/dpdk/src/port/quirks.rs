//! Where a driver of DPDK 22.11 cannot do what its capability flags promise.

use std::ffi::CStr;

use dpdk_sys as sys;

use super::{MacFilter, Offloads};

/// The known faults of a driver.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Quirks {
    /// `ena` offers TCP checksums and TSO if the device has them for either IP version. EC2's devices lack them for
    /// IPv6, and `eth_ena_prep_pkts` refuses such frames.
    pub offloads_ipv4_only: bool,
    /// `netvsc` removes a VLAN tag in `hn_xmit_pkts` without shortening `l2_len`, so the host misses the TCP header.
    no_offloads_with_vlan: bool,
    /// `i40e` drops received frames whose source is an address in its filter (DPDK bug 648). Other nodes send from
    /// the VMAC.
    prunes_sources: bool,
    /// `vmxnet3` needs a power of two of queues below device version 6.
    power_of_two_queues: bool,
}

impl Quirks {
    pub fn of(driver: &str) -> Quirks {
        Quirks {
            offloads_ipv4_only: driver == "net_ena",
            no_offloads_with_vlan: driver == "net_netvsc",
            prunes_sources: driver == "net_i40e",
            power_of_two_queues: driver == "net_vmxnet3",
        }
    }

    /// How many queue pairs to use if `possible` are wanted and available.
    pub fn queues(self, possible: u16) -> u16 {
        match possible.checked_ilog2() {
            Some(bits) if self.power_of_two_queues => 1 << bits,
            _ => possible,
        }
    }

    /// The offloads that remain usable in a VLAN.
    pub fn offloads_in_vlan(self, offloads: Offloads) -> Offloads {
        let Offloads { rx_checksum, rss, .. } = offloads;
        match self.no_offloads_with_vlan {
            true => Offloads { rx_checksum, rss, ..Offloads::default() },
            false => offloads,
        }
    }

    /// The filter to try first for an additional address.
    pub fn filter_for(self, mac: [u8; 6]) -> MacFilter {
        match mac[0] & 1 {
            1 => MacFilter::AllMulticast,
            _ if self.prunes_sources => MacFilter::Promiscuous,
            _ => MacFilter::Exact,
        }
    }
}

/// The name of a device's driver.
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

    const VMAC: [u8; 6] = [2, 0, 0, 0, 0, 0x64];

    #[test]
    fn vmxnet3_queue_count_is_a_power_of_two() {
        let queues = |driver| [1, 2, 3, 5, 6, 7, 8].map(|wanted| Quirks::of(driver).queues(wanted));
        assert_eq!(queues("net_vmxnet3"), [1, 2, 2, 4, 4, 4, 8]);
        assert_eq!(queues("net_ixgbe"), [1, 2, 3, 5, 6, 7, 8]);
    }

    #[test]
    fn i40e_receives_frames_both_to_and_from_the_vmac() {
        const OWN: [u8; 6] = [2, 0, 0, 0, 0, 1];
        const CLIENT: [u8; 6] = [2, 0, 0, 0, 0, 9];
        // The NIC's receive filter, with source pruning.
        let receives = |filter, destination, source| {
            let table = if filter == MacFilter::Exact { vec![OWN, VMAC] } else { vec![OWN] };
            let matches = filter == MacFilter::Promiscuous || table.contains(&destination);
            matches && !table.contains(&source)
        };
        let filter = Quirks::of("net_i40e").filter_for(VMAC);
        assert!(receives(filter, VMAC, CLIENT));
        assert!(receives(filter, OWN, VMAC), "a frame that another node dispatched");
        assert_eq!(Quirks::of("net_ixgbe").filter_for(VMAC), MacFilter::Exact);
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
