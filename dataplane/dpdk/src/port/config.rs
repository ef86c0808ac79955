//! The requested settings of a port, and their adjustment to the device's capabilities.

use dpdk_sys as sys;

use super::quirks::{Function, Quirks, driver_name};
use super::{ENOTSUP, LongFrames, OpenPort, Steering, reset, try_step};
use crate::error::PortError;
use crate::mempool::{Mempool, MempoolConfig};
use crate::system;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortConfig {
    /// The DPDK device argument: a virtual device with its options (`net_tap0,iface=hf0`), or the address of a PCI
    /// device on EAL's allow list.
    pub device: String,
    /// Number of queue pairs, one per user, clamped to the device's limits.
    /// [`Port::take_queues`](super::Port::take_queues) returns the pairs that were actually created.
    pub queues: u16,
    /// Number of descriptors per receive queue, clamped to the device's limits.
    pub rx_descriptors: u16,
    /// Number of descriptors per transmit queue, clamped to the device's limits.
    pub tx_descriptors: u16,
    /// The offloads to enable if the device supports them.
    pub offloads: Offloads,
    /// The RSS hash key, repeated to the length that the device requires. RSS is disabled without a key.
    pub rss_key: Option<[u8; 40]>,
    /// Maximum payload of a frame in bytes, from 68 to 9000 or the device's limit.
    pub mtu: u16,
    /// Whether to trust the maximum MTU that the device reports. Virtual devices report the
    /// standard MTU regardless of their buffers. They carry more once `ip link set` has raised the
    /// MTU of their kernel interface, if they have one.
    pub device_limits_mtu: bool,
    pub promiscuous: bool,
    pub all_multicast: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offloads {
    /// Verifies the TCP and UDP checksums of received frames, and the IPv4 header checksum if supported.
    pub rx_checksum: bool,
    pub tx_ipv4_checksum: bool,
    pub tx_tcp_checksum: bool,
    pub tx_udp_checksum: bool,
    /// Distributes received flows across the queues using the configured key.
    pub rss: bool,
}

impl Offloads {
    pub(super) fn any_tx(&self) -> bool {
        self.tx_ipv4_checksum || self.tx_tcp_checksum || self.tx_udp_checksum
    }
}

impl PortConfig {
    /// Creates the settings for the process's `index`th port from a hardware profile. `device` is the name used in the
    /// configuration. Returns `None` if the profile's device does not support the MTU.
    pub fn from_profile(
        profile: &hw_profiles::Profile,
        index: u16,
        device: &str,
        queues: u16,
        mtu: u16,
    ) -> Option<Self> {
        let queues = queues.clamp(1, profile.queues.pairs);
        Some(Self {
            device: profile.device.argument(index, device, queues, mtu)?,
            queues,
            rx_descriptors: profile.queues.rx_descriptors,
            tx_descriptors: profile.queues.tx_descriptors,
            offloads: Offloads {
                rx_checksum: profile.offloads.rx_checksum,
                tx_ipv4_checksum: profile.offloads.tx_ipv4_checksum,
                tx_tcp_checksum: profile.offloads.tx_tcp_checksum,
                tx_udp_checksum: profile.offloads.tx_udp_checksum,
                rss: profile.offloads.rss,
            },
            rss_key: None,
            mtu,
            device_limits_mtu: profile.device.attach == hw_profiles::Attach::Pci,
            promiscuous: false,
            all_multicast: true,
        })
    }

    /// Returns the pool dimensions for this port: enough for each queue pair's descriptors plus the profile's
    /// allowance. Returns `None` if the profile's device does not support the MTU.
    pub fn mempool(&self, profile: &hw_profiles::Profile) -> Option<MempoolConfig> {
        let descriptors = u32::from(self.rx_descriptors) + u32::from(self.tx_descriptors);
        Some(MempoolConfig {
            mbufs: u32::from(self.queues) * (descriptors + profile.mempool.mbufs) - 1,
            cache: profile.mempool.cache,
            data_room: profile.device.frames(self.mtu)?.data_room,
        })
    }

    pub(super) fn name(&self) -> &str {
        self.device.split(',').next().unwrap_or(&self.device)
    }

    pub(super) fn option(&self, key: &str) -> Option<&str> {
        self.device
            .split(',')
            .skip(1)
            .find_map(|option| option.strip_prefix(key)?.strip_prefix('='))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Configured {
    pub offloads: Offloads,
    pub long: LongFrames,
    pub mtu: u16,
    pub queues: u16,
    /// Whether the device drops tagged frames whose VLAN is not in its filter.
    pub filters_vlans: bool,
    pub steering: Option<Steering>,
}

pub(super) fn configure(
    open: &OpenPort,
    info: &sys::rte_eth_dev_info,
    config: &PortConfig,
    pool: &Mempool,
    long: LongFrames,
    steering: Option<Steering>,
    interrupts: bool,
) -> Result<Configured, PortError> {
    let device = config.name();
    let max_queues = info.max_rx_queues.min(info.max_tx_queues);
    if config.queues.min(max_queues) == 0 {
        return Err(PortError::TooFewQueues {
            device: device.to_owned(),
            asked: config.queues,
            max: max_queues,
        });
    }
    let queues = Quirks::of(&driver_name(info)).queues(config.queues.min(max_queues));
    let config = &PortConfig { queues, ..config.clone() };

    let max_mtu = max_mtu(info);
    if config.device_limits_mtu && u32::from(config.mtu) > max_mtu {
        return Err(PortError::MtuTooLarge {
            device: device.to_owned(),
            mtu: config.mtu,
            max: max_mtu,
        });
    }

    let (offloads, rx, tx) = supported_offloads(info, config);
    let key = rss_key(info, config).leak();
    let vlan_filter = vlan_filter(info);
    let mut conf = sys::rte_eth_conf::default();
    conf.rxmode.offloads = rx | vlan_filter;
    conf.txmode.offloads = tx;
    conf.intr_conf.set_rxq(interrupts.into());
    conf.intr_conf.set_rmv(reset::reports_removal(info).into());
    conf.rxmode.mtu = u32::from(config.mtu).min(max_mtu);
    let long = request_tso_and_lro(info, offloads, long, &mut conf);
    if offloads.rss {
        conf.rxmode.mq_mode = sys::RTE_ETH_MQ_RX_RSS;
        conf.rx_adv_conf.rss_conf.rss_key =
            if key.is_empty() { std::ptr::null_mut() } else { key.as_mut_ptr() };
        conf.rx_adv_conf.rss_conf.rss_key_len = key.len() as u8;
        let steers_udp = steering.is_some_and(|steering| steering.udp);
        conf.rx_adv_conf.rss_conf.rss_hf = rss_types(info, steers_udp);
    }

    // SAFETY: the port is attached and stopped. The call copies the configuration, including the pointer to the RSS
    // key, which some drivers read when the port starts. The key is leaked, so it remains valid.
    try_step(device, "configuration", || unsafe {
        sys::rte_eth_dev_configure(open.id, config.queues, config.queues, &conf)
    })?;
    // A bond sets its members' MTU when it starts them.
    if u32::from(config.mtu) <= max_mtu && open.bond.is_none() {
        set_mtu(open, config)?;
    }
    set_up_queues(open, info, config, pool)?;

    let filters_vlans = vlan_filter != 0;
    Ok(Configured {
        offloads,
        long,
        mtu: config.mtu,
        queues: config.queues,
        filters_vlans,
        steering,
    })
}

fn set_up_queues(
    open: &OpenPort,
    info: &sys::rte_eth_dev_info,
    config: &PortConfig,
    pool: &Mempool,
) -> Result<(), PortError> {
    let (device, id) = (config.name(), open.id);
    let (mut rx, mut tx) = (config.rx_descriptors, config.tx_descriptors);
    // SAFETY: the port is configured, and `rx` and `tx` are valid for writes.
    try_step(device, "adjusting the descriptor counts", || unsafe {
        sys::rte_eth_dev_adjust_nb_rx_tx_desc(id, &mut rx, &mut tx)
    })?;
    // SAFETY: the call has no preconditions. A negative result means any socket.
    let socket = unsafe { sys::rte_eth_dev_socket_id(id) } as u32;

    // By default, a full queue of `ixgbe`, `igb` or `igc` blocks all others, including the one with the heartbeats.
    let mut rx_conf = info.default_rxconf;
    rx_conf.rx_drop_en |= u8::from(config.queues > 1);
    for queue in 0..config.queues {
        // SAFETY: the port is configured with this many queues, and the pool is never freed.
        try_step(device, "receive queue setup", || unsafe {
            sys::rte_eth_rx_queue_setup(id, queue, rx, socket, &rx_conf, pool.as_ptr())
        })?;
        // SAFETY: as above. A null queue configuration selects the driver's defaults.
        try_step(device, "transmit queue setup", || unsafe {
            sys::rte_eth_tx_queue_setup(id, queue, tx, socket, std::ptr::null())
        })?;
    }
    Ok(())
}

/// Returns the largest MTU that ethdev accepts for the device. If the driver reports only a frame size, ethdev
/// subtracts the Ethernet header and the FCS.
fn max_mtu(info: &sys::rte_eth_dev_info) -> u32 {
    match info.max_mtu {
        u16::MAX => info.max_rx_pktlen.saturating_sub(18),
        max => u32::from(max),
    }
}

/// Sets the MTU explicitly, for drivers that ignore it during configuration but support this call.
fn set_mtu(open: &OpenPort, config: &PortConfig) -> Result<(), PortError> {
    // Never lower the MTU: some drivers apply it to the kernel interface, which is shared and keeps the change.
    let is_large_enough =
        |interface| system::interface_mtu(interface).is_some_and(|mtu| mtu >= config.mtu);
    if config.option("iface").is_some_and(is_large_enough) {
        return Ok(());
    }
    try_step(config.name(), "setting the MTU", || {
        // SAFETY: the port is configured and not started.
        let result = unsafe { sys::rte_eth_dev_set_mtu(open.id, config.mtu) };
        if result == -ENOTSUP { 0 } else { result }
    })
}

/// Returns the requested offloads that the device supports, and their DPDK receive and transmit flags.
fn supported_offloads(info: &sys::rte_eth_dev_info, config: &PortConfig) -> (Offloads, u64, u64) {
    // SAFETY: these shim constants are never written.
    let (rx_ipv4, rx_l4, rx_hash, tx_ipv4, tx_tcp, tx_udp) = unsafe {
        (
            sys::shim_rx_offload_ipv4_cksum,
            sys::shim_rx_offload_tcp_cksum | sys::shim_rx_offload_udp_cksum,
            sys::shim_rx_offload_rss_hash,
            sys::shim_tx_offload_ipv4_cksum,
            sys::shim_tx_offload_tcp_cksum,
            sys::shim_tx_offload_udp_cksum,
        )
    };
    let wanted = config.offloads;
    let has = |wanted: bool, capable: u64, flags: u64| wanted && capable & flags == flags;
    let rss =
        wanted.rss && config.rss_key.is_some() && config.queues > 1 && rss_types(info, false) != 0;
    let offloads = Offloads {
        rx_checksum: has(wanted.rx_checksum, info.rx_offload_capa, rx_l4),
        tx_ipv4_checksum: has(wanted.tx_ipv4_checksum, info.tx_offload_capa, tx_ipv4),
        tx_tcp_checksum: has(wanted.tx_tcp_checksum, info.tx_offload_capa, tx_tcp),
        tx_udp_checksum: has(wanted.tx_udp_checksum, info.tx_offload_capa, tx_udp),
        rss,
    };
    let flag = |on: bool, flags: u64| if on { flags } else { 0 };
    // virtio and vmxnet3 do not verify the IPv4 header checksum, so `Mbuf::rx_checksum` does that in software.
    let rx = flag(offloads.rx_checksum, info.rx_offload_capa & (rx_ipv4 | rx_l4))
        | flag(has(rss, info.rx_offload_capa, rx_hash), rx_hash);
    let tx = flag(offloads.tx_ipv4_checksum, tx_ipv4)
        | flag(offloads.tx_tcp_checksum, tx_tcp)
        | flag(offloads.tx_udp_checksum, tx_udp);
    (offloads, rx, tx)
}

/// Requests TSO and LRO if the device supports them and a pool was provided. Returns the pools in use.
fn request_tso_and_lro(
    info: &sys::rte_eth_dev_info,
    offloads: Offloads,
    long: LongFrames,
    conf: &mut sys::rte_eth_conf,
) -> LongFrames {
    // SAFETY: these shim constants are never written.
    let (tso, lro, scatter) = unsafe {
        let tso = sys::shim_tx_offload_tcp_tso | sys::shim_tx_offload_multi_segs;
        (tso, sys::shim_rx_offload_tcp_lro, sys::shim_rx_offload_scatter)
    };
    let send = long.send.filter(|_| offloads.tx_tcp_checksum && supports_tso(info, tso));
    let receive = long.receive.filter(|_| offloads.rx_checksum && info.rx_offload_capa & lro != 0);
    if send.is_some() {
        conf.txmode.offloads |= tso;
    }
    if receive.is_some() {
        conf.rxmode.offloads |= lro | info.rx_offload_capa & scatter;
        conf.rxmode.max_lro_pkt_size = info.max_lro_pkt_size;
    }
    LongFrames { send, receive }
}

fn supports_tso(info: &sys::rte_eth_dev_info, flags: u64) -> bool {
    let driver = driver_name(info);
    if Quirks::of(&driver).broken_tso {
        tracing::warn!(
            driver,
            "TSO disabled because of a driver bug; set long_segments.tso = false in the profile file"
        );
        return false;
    }
    info.tx_offload_capa & flags == flags
}

/// Returns the flag that makes ethdev pass VLANs to the device's filter. A virtual function receives only the VLANs
/// that it requests, and virtio's filter is always on if the host has one (virtio 1.1, 5.1.6.5.3). On other devices the
/// flag would enable filtering. A bond cannot set it after the start.
fn vlan_filter(info: &sys::rte_eth_dev_info) -> u64 {
    let driver = driver_name(info);
    let host_filters =
        driver.starts_with("net_virtio") || Quirks::of(&driver).function == Function::Virtual;
    // SAFETY: this shim constant is never written.
    let flag = unsafe { sys::shim_rx_offload_vlan_filter };
    if host_filters { info.rx_offload_capa & flag } else { 0 }
}

/// Returns the TCP flow types, and optionally the UDP flow types, that the device can hash for RSS.
fn rss_types(info: &sys::rte_eth_dev_info, udp: bool) -> u64 {
    // SAFETY: these shim constants are never written.
    let (tcp_types, udp_types) = unsafe { (sys::shim_rss_tcp, sys::shim_rss_udp) };
    info.flow_type_rss_offloads & (tcp_types | if udp { udp_types } else { 0 })
}

/// Returns whether the device can be relied on to include UDP ports in its RSS hash.
pub(super) fn hashes_udp(info: &sys::rte_eth_dev_info) -> bool {
    rss_types(info, true) != rss_types(info, false)
        && !Quirks::of(&driver_name(info)).ignores_udp_hashing
}

/// Since DPDK 23.11, the length must equal the reported size, even if that is 0 as with `vmxnet3`.
fn rss_key(info: &sys::rte_eth_dev_info, config: &PortConfig) -> Vec<u8> {
    config.rss_key.iter().flatten().copied().cycle().take(info.hash_key_size.into()).collect()
}

#[cfg(test)]
mod tests {
    use std::ffi::{CStr, CString};

    use super::*;

    fn config(offloads: Offloads) -> PortConfig {
        let profile = hw_profiles::load("af_packet", None).unwrap();
        let config = PortConfig::from_profile(&profile, 0, "eth0", 2, 1500).unwrap();
        PortConfig { offloads, rss_key: Some([0x6d; 40]), ..config }
    }

    #[test]
    fn only_supported_offloads_are_requested() {
        let all = Offloads {
            rx_checksum: true,
            tx_ipv4_checksum: true,
            tx_tcp_checksum: true,
            tx_udp_checksum: true,
            rss: true,
        };
        let mut info = sys::rte_eth_dev_info::default();
        assert_eq!(supported_offloads(&info, &config(all)), (Offloads::default(), 0, 0));

        // SAFETY: these shim constants are never written.
        unsafe {
            info.tx_offload_capa = sys::shim_tx_offload_tcp_cksum;
            info.flow_type_rss_offloads = sys::shim_rss_tcp;
        }
        let (offloads, rx, tx) = supported_offloads(&info, &config(all));
        assert_eq!(offloads, Offloads { tx_tcp_checksum: true, rss: true, ..Offloads::default() });
        assert_eq!((rx, tx), (0, info.tx_offload_capa));
        assert_eq!(supported_offloads(&info, &config(Offloads::default())).2, 0);
        let one_queue = PortConfig { queues: 1, ..config(all) };
        assert!(!supported_offloads(&info, &one_queue).0.rss);
    }

    /// Returns a device that advertises every capability, with the driver of a built-in profile.
    fn capable_device(profile: &str) -> sys::rte_eth_dev_info {
        let driver = hw_profiles::load(profile, None).unwrap().device.driver;
        sys::rte_eth_dev_info {
            driver_name: CString::new(driver).unwrap().into_raw(),
            tx_offload_capa: u64::MAX,
            flow_type_rss_offloads: u64::MAX,
            ..Default::default()
        }
    }

    #[test]
    fn broken_tso_is_refused_even_if_a_profile_requests_it() {
        let supported =
            ["ionic", "gve", "netvsc", "ice"].map(|name| supports_tso(&capable_device(name), 1));
        assert_eq!(supported, [false, false, false, true]);
    }

    #[test]
    fn missing_udp_hashing_is_detected() {
        assert!(hashes_udp(&capable_device("vmxnet3")) && !hashes_udp(&capable_device("netvsc")));
        let mut old = capable_device("vmxnet3");
        old.flow_type_rss_offloads = rss_types(&old, false);
        assert!(!hashes_udp(&old));
    }

    #[test]
    fn udp_is_hashed_only_on_request() {
        let info = sys::rte_eth_dev_info { flow_type_rss_offloads: u64::MAX, ..Default::default() };
        // SAFETY: these shim constants are never written.
        let (tcp, udp) = unsafe { (sys::shim_rss_tcp, sys::shim_rss_udp) };
        assert_eq!((rss_types(&info, false), rss_types(&info, true)), (tcp, tcp | udp));
    }

    #[test]
    fn rx_checksum_offload_does_not_require_ipv4_header_support() {
        let wanted = config(Offloads { rx_checksum: true, ..Offloads::default() });
        // SAFETY: these shim constants are never written.
        let (ipv4, tcp, udp) = unsafe {
            let ipv4 = sys::shim_rx_offload_ipv4_cksum;
            (ipv4, sys::shim_rx_offload_tcp_cksum, sys::shim_rx_offload_udp_cksum)
        };
        let enabled = |rx_offload_capa| {
            let info = sys::rte_eth_dev_info { rx_offload_capa, ..Default::default() };
            let (offloads, rx, _) = supported_offloads(&info, &wanted);
            (offloads.rx_checksum, rx)
        };
        assert_eq!(enabled(tcp | udp), (true, tcp | udp));
        assert_eq!(enabled(ipv4 | tcp | udp), (true, ipv4 | tcp | udp));
        assert_eq!(enabled(ipv4 | tcp), (false, 0));
    }

    #[test]
    fn vlan_filter_is_enabled_only_if_the_host_filters() {
        // SAFETY: this shim constant is never written.
        let flag = unsafe { sys::shim_rx_offload_vlan_filter };
        let used = |driver: &CStr, rx_offload_capa| {
            let driver_name = driver.as_ptr();
            vlan_filter(&sys::rte_eth_dev_info {
                driver_name,
                rx_offload_capa,
                ..Default::default()
            })
        };
        assert_eq!((used(c"net_virtio", flag), used(c"net_virtio", 0)), (flag, 0));
        assert_eq!((used(c"net_iavf", flag), used(c"net_ixgbe_vf", flag)), (flag, flag));
        assert_eq!(used(c"net_ixgbe", flag), 0);
        assert_eq!(vlan_filter(&sys::rte_eth_dev_info::default()), 0);
    }

    #[test]
    fn rss_key_is_repeated_to_the_device_key_length() {
        let mut info = sys::rte_eth_dev_info::default();
        assert_eq!(rss_key(&info, &config(Offloads::default())).len(), 0);
        info.hash_key_size = 52;
        assert_eq!(rss_key(&info, &config(Offloads::default())), vec![0x6d; 52]);
    }

    #[test]
    fn name_and_options_are_read_from_the_device_argument() {
        let config = config(Offloads::default());
        assert_eq!((config.name(), config.option("iface")), ("packet_socket0", Some("eth0")));
        assert_eq!(config.option("ifac"), None);
    }
}
