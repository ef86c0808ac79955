//! Checks the NIC profiles against the DPDK 22.11 drivers: the limits in their sources (`…_info_get`), and the PCI ID
//! table in each plugin.

use std::{
    collections::HashMap,
    fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use hw_profiles::{Offloads, PciId, Profile, builtin, for_nic, load};

/// A driver's limits. Limits that depend on the NIC model are set to the maximum value.
struct Limits {
    profile: &'static str,
    /// The plugin name and the name of the driver within the plugin.
    driver: [&'static str; 2],
    rx_descriptors: RangeInclusive<u16>,
    tx_descriptors: RangeInclusive<u16>,
    queues: u16,
    mtu: u16,
    /// Support for RX checksums, TX checksums (IPv4, TCP, UDP) and a configurable RSS key, in that order.
    offloads: [bool; 5],
}

const ALL: [bool; 5] = [true; 5];
const NO_RSS: [bool; 5] = [true, true, true, true, false];
const NO_IPV4: [bool; 5] = [true, false, true, true, true];

#[rustfmt::skip]
fn limits() -> Vec<Limits> {
    let row = |profile, driver, rx_descriptors, tx_descriptors, queues, mtu, offloads| {
        Limits { profile, driver, rx_descriptors, tx_descriptors, queues, mtu, offloads }
    };
    vec![
        row("e1000", ["e1000", "net_e1000_em"], 32..=4096, 32..=4096, 1, 9216, NO_RSS),
        row("igb", ["e1000", "net_e1000_igb"], 32..=4096, 32..=4096, 16, 16361, ALL),
        row("igc", ["igc", "net_igc"], 8..=32768, 8..=32768, 4, 9702, ALL),
        row("ixgbe", ["ixgbe", "net_ixgbe"], 32..=4096, 32..=4096, 128, 15854, ALL),
        row("i40e", ["i40e", "net_i40e"], 64..=4096, 64..=4096, 64, 9702, ALL),
        row("ice", ["ice", "net_ice"], 64..=4096, 64..=4096, 256, 9702, ALL),
        row("iavf", ["iavf", "net_iavf"], 64..=4096, 64..=4096, 16, 9702, ALL),
        row("ixgbevf", ["ixgbe", "net_ixgbe_vf"], 32..=4096, 32..=4096, 1, 9710, NO_RSS),
        row("bnxt", ["bnxt", "net_bnxt"], 16..=8192, 16..=4096, u16::MAX, 9574, ALL),
        row("mlx4", ["mlx4", "net_mlx4"], 1..=u16::MAX, 1..=u16::MAX, u16::MAX, u16::MAX, NO_RSS),
        row("mlx5", ["mlx5", "mlx5_eth"], 1..=u16::MAX, 1..=u16::MAX, u16::MAX, u16::MAX, ALL),
        row("sfc", ["sfc", "net_sfc_efx"], 512..=4096, 512..=2048, u16::MAX, 9202, ALL),
        row("ionic", ["ionic", "net_ionic_pci"], 16..=32768, 16..=32768, u16::MAX, 9378, ALL),
        row("hinic", ["hinic", "net_hinic"], 128..=4096, 128..=4096, 64, 9600, ALL),
        row("virtio", ["virtio", "net_virtio"], 32..=32768, 32..=32768, 128, 9698, ALL),
        row("vmxnet3", ["vmxnet3", "net_vmxnet3"], 128..=4096, 512..=4096, 8, 9000, NO_IPV4),
        row("netvsc", ["netvsc", "net_netvsc"], 1..=u16::MAX, 1..=4096, 64, 1500, ALL),
        row("ena", ["ena", "net_ena"], 128..=u16::MAX, 128..=u16::MAX, 128, 9216, ALL),
        row("gve", ["gve", "net_gve"], 1..=u16::MAX, 1..=u16::MAX, 16, 1460, [false, false, true, true, false]),
    ]
}

#[test]
fn nic_profiles_stay_within_driver_limits() {
    for limits in limits() {
        let name = limits.profile;
        let Profile { device, queues, offloads, .. } = load(name, None).unwrap();
        for (descriptors, range) in [
            (queues.rx_descriptors, &limits.rx_descriptors),
            (queues.tx_descriptors, &limits.tx_descriptors),
        ] {
            // Some drivers require a multiple of 8 or 32, others a power of two.
            let fits = range.contains(&descriptors) && descriptors.is_power_of_two();
            assert!(fits && descriptors >= 32, "{name}: {descriptors} descriptors");
        }
        assert!(queues.pairs <= limits.queues, "{name}: {} queues", queues.pairs);
        for frames in [Some(&device.standard), device.jumbo.as_ref()].into_iter().flatten() {
            assert!(frames.mtu <= limits.mtu, "{name}: MTU {}", frames.mtu);
            // A frame must fit in one mbuf, including headroom, an Ethernet header with two VLAN tags, and the FCS.
            assert!(frames.data_room >= 128 + frames.mtu + 26, "{name}: MTU {}", frames.mtu);
        }
        let Offloads { rx_checksum, tx_ipv4_checksum, tx_tcp_checksum, tx_udp_checksum, rss } =
            offloads;
        let requested = [rx_checksum, tx_ipv4_checksum, tx_tcp_checksum, tx_udp_checksum, rss];
        let has = |(requested, has): (bool, bool)| has || !requested;
        // With virtio, the host determines which offloads are available.
        assert!(requested.into_iter().zip(limits.offloads).all(has), "{name}: {requested:?}");
    }
    let nics = builtin().into_iter().filter(|profile| !profile.device.kernel_driver.is_empty());
    assert_eq!(nics.count(), limits().len(), "every NIC profile needs an entry in limits()");
}

/// The reasons are documented in the profile files.
#[test]
fn tso_is_off_where_the_driver_breaks_it() {
    for name in ["netvsc", "gve", "vmxnet3", "ionic"] {
        assert!(!load(name, None).unwrap().long_segments.tso, "{name}");
    }
}

#[test]
fn each_pci_id_has_one_profile() {
    let mut owners = HashMap::new();
    for profile in builtin() {
        for id in [profile.pci_ids, profile.pci_ids_2411].concat() {
            let previous = owners.insert(id, profile.name.clone());
            assert_eq!(previous, None, "{id} is also listed in profile {}", profile.name);
        }
    }
    for (id, name) in [
        ("8086:100e", Some("e1000")),
        ("8086:10d3", Some("e1000")),
        ("8086:1521", Some("igb")),
        ("8086:15f3", Some("igc")),
        ("8086:1889", Some("iavf")),
        ("15ad:07b0", Some("vmxnet3")),
        ("1af4:1041", Some("virtio")),
        ("10ec:8168", None),
    ] {
        assert_eq!(for_nic(id.parse().unwrap(), (22, 11)), name, "{id}");
    }
}

#[test]
fn newer_nic_has_a_profile_only_with_a_dpdk_that_supports_it() {
    let e830 = "8086:12d3".parse().unwrap();
    assert_eq!(
        [(22, 11), (23, 11), (24, 11)].map(|dpdk| for_nic(e830, dpdk)),
        [None, None, Some("ice")]
    );
}

#[test]
fn pci_ids_match_installed_drivers() {
    let Some(directory) = plugins() else { return };
    for Limits { profile, driver: [plugin, driver], .. } in limits() {
        let ids = load(profile, None).unwrap().pci_ids;
        let file = fs::read(directory.join(format!("librte_net_{plugin}.so"))).unwrap();
        let text = String::from_utf8_lossy(&file);
        let start = format!("PMD_INFO_STRING= {{\"name\": \"{driver}\"");
        let info = text.split(&start).nth(1).unwrap_or_else(|| panic!("no {driver} in {plugin}"));
        let info = info.split('\0').next().unwrap_or_default();
        let supports =
            |PciId { vendor, device }: PciId| info.contains(&format!("[{vendor}, {device}, "));
        for id in &ids {
            assert!(supports(*id), "{driver} does not support {id}");
        }
        // VMBus devices have no PCI IDs.
        assert_eq!(ids.is_empty(), driver == "net_netvsc", "{profile}");
    }
}

/// Returns Debian's DPDK 22.11 plugin directory, if it exists.
fn plugins() -> Option<PathBuf> {
    let directory = Path::new("/usr/lib/x86_64-linux-gnu/dpdk/pmds-23.0");
    directory.exists().then(|| directory.to_owned())
}
